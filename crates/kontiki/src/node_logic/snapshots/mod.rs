//! When a node creates snapshots, and how it transfers them.

pub(super) mod scheduler;
pub mod transfer;
