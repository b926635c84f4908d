//! What a write passes before and while it is proposed: admission, pacing, deadlines and failover.

pub(crate) mod admission;
pub(super) mod base_latency;
mod bulk_window;
pub(super) mod bulk_writes;
pub(crate) mod deadline;
pub(crate) mod failover;
pub(super) mod memory;
