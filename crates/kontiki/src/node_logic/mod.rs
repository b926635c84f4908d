//! The deterministic node logic around the Raft core.
//!
//! Workers take jobs and return events, without threads, clocks or sockets. The runtime drives them
//! from threads and the simulator from its event queue, so both run the same code. This module is
//! internal and has no stability guarantee.

mod allowance;
mod apply;
mod apply_stall;
pub(crate) mod compaction;
mod comparison;
mod early_apply;
pub(crate) mod event;
pub mod lifecycle;
pub(crate) mod log_queue;
mod log_reserve;
pub(crate) mod log_worker;
mod node;
mod observation;
mod promotions;
mod recovery;
pub(crate) mod replica;
pub(crate) mod requests;
pub(crate) mod sequence_map;
mod session_maintenance;
mod snapshot_scheduler;
pub(crate) mod status;
mod stored_read;
mod surveys;
pub mod transfer;
pub(crate) mod unclaimed;

pub(crate) use allowance::Allowance;
pub use apply::{Applier, ApplierParts, ApplyEvent, ApplyJob, Position, ReadFn, WatchFn};
pub use comparison::{Comparison, Finding};
pub use lifecycle::{
    retention::{remove_fallback, remove_snapshots, remove_snapshots_upto},
    space::{SpaceSource, SpaceSources},
};
pub use log_reserve::SpacePressure;
pub use log_worker::{
    FULL_RETRY, LogEvent, LogJob, LogNext, LogWorker, UPKEEP_RETRY, UpkeepNext, upkeep_step,
};
pub(crate) use node::PurgeUrgency;
pub use node::{Node, NodeAction, NodeSettings};
pub use observation::{Observation, Observer};
pub use recovery::{Start, recover};
pub use stored_read::{StoredEvent, StoredRead};

pub use crate::machine::{
    applied_hash::AppliedHash,
    sessions::SessionPolicy,
    snapshots::{Frozen, Reply, SessionCodec, Sessions},
};
pub use crate::storage::snapshot_files::DirSnapshots;
pub use kontiki_log::{append_forced, last_entry};
