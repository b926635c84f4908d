//! The names of the headers that every request is checked for.
//!
//! A lookup by text would validate and copy the name each time.

use http::HeaderName;

pub(crate) static API_VERSION: HeaderName = HeaderName::from_static("client-api-version");
pub(crate) static ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
pub(crate) static HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");
pub(crate) static STATUS: HeaderName = HeaderName::from_static("grpc-status");
pub(crate) static TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
pub(crate) static TOKEN: HeaderName = HeaderName::from_static("token");
