//! The application-facing API: configuration and the node handle.

pub(crate) mod async_machine;
pub(crate) mod builder;
mod chunks;
pub(crate) mod client_session;
pub(crate) mod feature_levels;
pub(crate) mod handle;
pub(crate) mod leadership;
mod wait;
pub(crate) mod witness;
