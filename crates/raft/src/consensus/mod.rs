//! The Raft algorithm of Figure 2.

pub(crate) mod append;
pub(crate) mod core;
pub(crate) mod election;
pub(crate) mod invariant;
pub(crate) mod node;
pub(crate) mod replicate;
pub(crate) mod snapshot;
