//! The request and response types, their encoding in the Raft log, and stateless validation.

pub(crate) mod codec;
pub(crate) mod compressed;
pub(crate) mod range_end;
pub(crate) mod request;
pub(crate) mod response;
pub(crate) mod validate;
