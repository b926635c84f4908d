//! What a node does beside the protocol, as steps that a caller drives.
//!
//! A worker here has no thread, no clock, no channel and no socket: jobs go in, reports come out.
//! Production puts a thread around each, the simulator its world's clock, so both run the same
//! code. For the shell of this crate and for the simulator, not for users: it may change with
//! each version.

mod applied_hash;
mod apply;
mod comparison;
pub(crate) mod event;
mod log_worker;
mod node;
mod promotions;
mod recovery;
pub(crate) mod replica;
pub(crate) mod requests;
pub(crate) mod sessions;
mod snapshot_scheduler;
mod space;
mod stored_read;
pub mod transfer;
pub(crate) mod unclaimed;

pub use applied_hash::AppliedHash;
pub use apply::{Applier, ApplierParts, ApplyEvent, ApplyJob, Position, ReadFn, Reply};
pub use comparison::{Comparison, Finding};
pub use log_worker::{
    FULL_RETRY, LogEvent, LogJob, LogNext, LogWorker, UPKEEP_RETRY, UpkeepNext, upkeep_step,
};
pub use node::{Node, NodeAction, NodeSettings};
pub use recovery::{Start, recover, remove_snapshots};
pub use space::{SpaceSource, SpaceSources};
pub use stored_read::{StoredEvent, StoredRead};

pub use crate::storage::snapshot_files::DirSnapshots;
pub use crate::storage::snapshots::{Frozen, SessionCodec, Sessions};
