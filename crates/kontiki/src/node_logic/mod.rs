//! The deterministic node logic around the Raft core.
//!
//! Workers take jobs and return events, without threads, clocks or sockets. The runtime drives them
//! from threads and the simulator from its event queue, so both run the same code. Other crates import
//! this module from [`unstable`](crate::unstable).

mod apply;
pub mod lifecycle;
pub(crate) mod log;
mod node;
mod observation;
mod recovery;
pub(crate) mod requests;
mod snapshots;
pub(crate) mod status;

pub use apply::{
    Applier, ApplierParts, ApplyEvent, ApplyJob, Position, ReadFn, WatchFn,
    comparison::{Comparison, Finding},
};
pub(crate) use lifecycle::retention::{PurgeUrgency, start_removal};
pub use lifecycle::{
    retention::{discard_diverged, remove_fallback, remove_snapshots, remove_snapshots_upto},
    space::{SpaceSource, SpaceSources},
};
pub(crate) use log::worker::{ERASE_AFTER, IDLE_AFTER};
pub use log::{
    reserve::SpacePressure,
    stored_read::{StoredEvent, StoredRead},
    worker::{
        FULL_RETRY, LogEvent, LogJob, LogNext, LogWorker, UPKEEP_RETRY, UpkeepNext, upkeep_step,
    },
};
pub(crate) use node::Control;
pub use node::{Node, NodeAction, NodeSettings};
pub use observation::{Observation, Observer};
pub use recovery::{Start, recover};
pub(crate) use requests::allowance::Allowance;
pub use requests::answer::{Answer, RequestId};
pub use snapshots::transfer;

pub use crate::machine::{
    applied_hash::AppliedHash,
    sessions::SessionPolicy,
    snapshots::{Frozen, Reply, SessionCodec, Sessions, WrittenSnapshot},
};
pub use crate::storage::snapshot_files::DirSnapshots;
pub use kontiki_log::last_entry;
