//! The application-facing API: configuration, the node handle and the state machine trait.

pub(crate) mod async_machine;
pub(crate) mod builder;
pub(crate) mod client_session;
pub(crate) mod compaction;
pub(crate) mod feature_levels;
pub(crate) mod handle;
pub(crate) mod leadership;
pub(crate) mod machine;
mod queue_budget;
pub(crate) mod session_batch;
mod wait;
pub(crate) mod witness;
