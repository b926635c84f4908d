//! A node with one group, which has its own threads, log and transport.

pub(crate) mod apply_thread;
mod entry_recovery;
pub(crate) mod log_thread;
mod rebuild;
mod restore;
pub(crate) mod restore_variable;
mod running;
mod seeds;
pub(crate) mod start;
pub(crate) mod stepped;
