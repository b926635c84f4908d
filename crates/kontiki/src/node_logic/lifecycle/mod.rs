//! The decisions at the edges of a node's life. Every runtime and the simulator call these, and
//! only supply the I/O. Forced recovery is [`kontiki_raft::ForcePlan`], because the log needs it too.

pub mod admission;
pub mod dispute;
pub mod enroll;
pub mod fence;
pub mod history;
pub mod join;
pub mod lineage;
pub mod open;
pub mod owner;
pub(crate) mod rebuild;
pub mod record;
pub mod report;
pub mod reservation;
pub mod seeds;
pub mod sole_founder;
pub mod standby;

pub mod retention;

pub mod space;
