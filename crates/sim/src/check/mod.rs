//! Checkers: Raft invariants, the reference model and linearizability.

pub(crate) mod invariants;
pub mod linear;
pub(crate) mod log_view;
pub(crate) mod model;
pub(crate) mod node_history;
pub(crate) mod requests;
pub(crate) mod watched_log;
