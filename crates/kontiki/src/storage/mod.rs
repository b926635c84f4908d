//! Durable state: the log storage traits and snapshot files.

pub(crate) mod log_store;
pub(crate) mod memory_log;
pub(crate) mod recovered;
pub(crate) mod snapshot_files;
pub(crate) mod snapshot_store;
