//! What applications call: the builder, the `Host` handle and its operations.

pub(super) mod backup;
pub(super) mod builder;
pub(super) mod error;
pub(super) mod events;
pub(super) mod handle;
pub(super) mod machines;
pub(super) mod recovery;
pub(super) mod topology;
mod witnesses;
