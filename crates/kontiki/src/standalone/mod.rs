//! A node with one group, which has its own threads, log and transport.

pub(crate) mod apply_thread;
mod entry_recovery;
pub(crate) mod log_thread;
mod restore;
mod running;
mod seeds;
pub(crate) mod start;
pub(crate) mod stepped;
