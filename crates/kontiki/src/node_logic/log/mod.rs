//! The node's side of the log: queued writes, the disk reserve, and reads of old entries.

pub(crate) mod compaction;
pub(crate) mod queue;
pub(super) mod reserve;
pub(super) mod stored_read;
pub(crate) mod worker;
