//! The state that the simulated clients share with the members and the checkers.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    sync::{Arc, atomic::AtomicI64},
    time::Duration,
};

use kontiki::{Index, NodeId};
use tokio::sync::watch;

use super::{
    Coverage, bucket::Bucket, check::Model, draw::Parameters, executor::Scheduler, member::Member,
};
use crate::report::trace::Note;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// Clients work while faults are injected. With scarce resources, they continue after that.
    Faults,
    /// The faults have ended for a quorum. Clients abandon their leases, and only watchers remain.
    Recovering,
    /// The quorum has caught up, and every service must work.
    Recovered,
}

/// What the heavy clients of a run with scarce resources are doing.
#[derive(Debug, Default)]
pub(super) struct Load {
    pub(super) fill: Option<Fill>,
    /// The number of writes of this fill that were rejected for lack of space.
    pub(super) rejections: u64,
    /// The latest surge.
    pub(super) surge: Option<Surge>,
    pub(super) has_ended: bool,
}

/// The writes that fill the disks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fill {
    pub(super) writers: u64,
    /// The number of puts in each request.
    pub(super) puts: u64,
    pub(super) key_bytes: u64,
    pub(super) value_bytes: u64,
    /// The number of distinct sets of keys. With few, most of the data is history.
    pub(super) key_count: u64,
}

/// Heavy reads that arrive at one member together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Surge {
    pub(super) member: NodeId,
    /// The revision from which the watchers resume.
    pub(super) revision: i64,
    /// The limit of each range, or `None` if only watchers take part.
    pub(super) range_limit: Option<i64>,
    /// Distinguishes otherwise equal surges.
    pub(super) began: Duration,
}

pub(super) struct Cluster {
    pub(super) parameters: Parameters,
    /// The clients' scheduler. Its clock is exact.
    pub(super) scheduler: Scheduler,
    /// The archive's destination, in a run with continuous backup.
    pub(super) bucket: Option<Bucket>,
    /// How many milliseconds the wall clock of each machine is ahead.
    wall_clock_errors: RefCell<BTreeMap<NodeId, Arc<AtomicI64>>>,
    /// When the only data node started with a wrong wall clock, which it cannot notice, and how many
    /// milliseconds that clock was ahead.
    pub(super) misdated_starts: RefCell<Vec<(Duration, i64)>>,
    pub(super) phase: Cell<Phase>,
    pub(super) members: RefCell<BTreeMap<NodeId, Member>>,
    /// For each member, the oldest state that it may serve: what was committed when it last
    /// started with an empty store.
    pub(super) floors: RefCell<BTreeMap<NodeId, Index>>,
    /// The intact voters of the connected quorum, once it has recovered.
    pub(super) healthy: RefCell<Vec<NodeId>>,
    /// With scarce resources, the time at which the faults ended for the `healthy` members.
    pub(super) stable_since: Cell<Option<Duration>>,
    pub(super) load: watch::Sender<Load>,
    pub(super) model: RefCell<Model>,
    /// Trace events that the world has not recorded yet.
    pub(super) notes: RefCell<Vec<Note>>,
    /// The first check that failed in a client.
    pub(super) violation: RefCell<Option<String>>,
}

impl Cluster {
    pub(super) fn new(
        parameters: Parameters,
        scheduler: Scheduler,
        model: Model,
        bucket: Option<Bucket>,
    ) -> Self {
        Self {
            parameters,
            scheduler,
            bucket,
            wall_clock_errors: RefCell::default(),
            misdated_starts: RefCell::default(),
            phase: Cell::new(Phase::Faults),
            members: RefCell::default(),
            floors: RefCell::default(),
            healthy: RefCell::default(),
            stable_since: Cell::new(None),
            load: watch::Sender::default(),
            model: RefCell::new(model),
            notes: RefCell::default(),
            violation: RefCell::default(),
        }
    }

    pub(super) fn wall_clock_error(&self, id: NodeId) -> Arc<AtomicI64> {
        Arc::clone(self.wall_clock_errors.borrow_mut().entry(id).or_default())
    }

    /// Lists the disk usage of the running members, for a failure message.
    pub(super) fn describe_disks(&self) -> String {
        let members = self.members.borrow();
        members.values().map(Member::describe_disk).collect::<Vec<_>>().join("; ")
    }

    pub(super) fn coverage(&self) -> Coverage {
        self.model.borrow().coverage.clone()
    }
}
