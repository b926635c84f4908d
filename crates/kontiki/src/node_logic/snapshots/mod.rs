//! When a node creates snapshots, and how it transfers them.

mod refresh;
pub(super) mod scheduler;
pub mod transfer;
