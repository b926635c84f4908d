//! Coordinates the members of a replicated database through the log.
//!
//! The state machine passes applied entries to the [`Coordinator`]. One task per node asks it what to
//! propose, and repairs the node's copy.

mod comparison;
mod excuse;
pub(crate) mod record;
mod repair;
mod report;
mod space_wait;
pub(super) mod task;
mod upgrade;
pub(super) mod verdict;

use std::{
    collections::BTreeSet,
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::UNIX_EPOCH,
};

use kontiki_raft::{Bytes, Index, Membership, NodeId, Timestamp};
use tokio::sync::{Notify, watch};

use self::{comparison::Comparisons, repair::Repair, space_wait::SpaceWait, upgrade::Upgrade};
use super::{
    DatabaseError, DatabaseStatus, Persistent, SpaceProbe, digest::Scope, error::corruption,
    legacy::Quirk, query::Queries, rehearsal, rows::State,
};
use crate::{
    platform::lock,
    runtime::handle_parts::Adapter,
    typed::{
        stamp::Stamp,
        versions::{Gate, Negotiation},
    },
};

pub(super) struct Coordinator {
    pub(super) upgrade: Upgrade,
    pub(super) comparisons: Comparisons,
    pub(super) repair: Repair,
}

impl Coordinator {
    pub(super) fn on_members(&mut self, at: Index, membership: &Membership) {
        // A witness has no database.
        let members = membership.members.iter().filter(|member| !member.is_witness());
        let members: BTreeSet<u64> = members.map(|member| member.id.get()).collect();
        self.upgrade.on_members(at, members.clone());
        let is_learner = |id: &u64| !membership.is_voter(NodeId(*id));
        self.comparisons.learners = members.iter().copied().filter(is_learner).collect();
        self.comparisons.on_members(members);
        // After a restart or a change of the members, the majority may be another.
        if self.repair.outvoted_by().is_some() {
            self.comparisons.request(Scope::Contents);
        }
    }

    pub(super) fn on_restore(&mut self, state: State) {
        self.upgrade.on_restore(state);
        self.comparisons.on_restore();
        // The other members report this node's differences until a comparison disproves them.
        if self.repair.on_restore() {
            self.comparisons.request(Scope::Contents);
        }
    }

    fn status(&self) -> DatabaseStatus {
        DatabaseStatus {
            version: self.upgrade.version(),
            rules: self.upgrade.rules(),
            migration_failure: self.upgrade.failure().cloned(),
            migration_waits_for: self.upgrade.awaited_members(),
            differences: self.comparisons.differences(),
            comparison: self.comparisons.latest().cloned(),
            corruption: self.repair.evidence(),
            engine_versions: self.comparisons.engines().clone(),
        }
    }
}

/// What a database's state machine shares with its task and its node's handles. It does not keep the
/// database open.
pub(super) struct Shared {
    coordinator: Mutex<Coordinator>,
    negotiation: watch::Sender<Negotiation>,
    /// Also changes with each restored snapshot and each failed repair.
    pub(super) status: watch::Sender<DatabaseStatus>,
    pub(super) space: SpaceProbe,
    pub(super) space_wait: SpaceWait,
    pub(super) queries: Queries,
    pub(super) rehearsals: rehearsal::Queue,
    pub(super) excuse: excuse::Excuse,
    /// These two follow the coordinator, so that requests need no lock.
    is_outvoted: AtomicBool,
    needs_repair: AtomicBool,
    proposer: Notify,
    repairer: Notify,
    closed: Notify,
}

impl Shared {
    pub(super) fn new(
        release: u32,
        state: State,
        negotiation: watch::Sender<Negotiation>,
        space: SpaceProbe,
    ) -> Self {
        let shared = Self {
            coordinator: Mutex::new(Coordinator {
                upgrade: Upgrade::new(release, state),
                comparisons: Comparisons::new(),
                repair: Repair::default(),
            }),
            negotiation,
            status: watch::Sender::default(),
            space,
            space_wait: SpaceWait::default(),
            queries: Queries::default(),
            rehearsals: rehearsal::Queue::default(),
            excuse: excuse::Excuse::default(),
            is_outvoted: AtomicBool::new(false),
            needs_repair: AtomicBool::new(false),
            proposer: Notify::new(),
            repairer: Notify::new(),
            closed: Notify::new(),
        };
        shared.with(|_| {});
        shared
    }

    /// Changes the coordinator, and wakes the task.
    pub(super) fn update<T>(&self, change: impl FnOnce(&mut Coordinator) -> T) -> T {
        let result = self.with(change);
        self.proposer.notify_one();
        self.repairer.notify_one();
        result
    }

    /// Runs `access`, and publishes its effects on requests and the status.
    pub(super) fn with<T>(&self, access: impl FnOnce(&mut Coordinator) -> T) -> T {
        let mut coordinator = lock(&self.coordinator);
        let result = access(&mut coordinator);
        let is_outvoted = coordinator.repair.outvoted_by().is_some();
        self.is_outvoted.store(is_outvoted, Ordering::Release);
        self.needs_repair.store(coordinator.repair.is_needed(), Ordering::Release);
        let status = coordinator.status();
        self.status.send_if_modified(|current| std::mem::replace(current, status) != *current);
        let gate = if is_outvoted { Gate::Outvoted } else { coordinator.upgrade.gate() };
        self.negotiation.send_if_modified(|current| {
            current.forbids_stamps = Quirk::NoStamps.is_in(coordinator.upgrade.rules());
            std::mem::replace(&mut current.gate, gate) != gate
        });
        result
    }

    /// Fails while this node must serve nothing from its copy, because a comparison has outvoted it.
    pub(super) fn check_serving(&self) -> Result<(), DatabaseError> {
        if self.is_outvoted.load(Ordering::Acquire) { Err(DatabaseError::Outvoted) } else { Ok(()) }
    }

    /// Whether this node's copy is neither corrupt, nor outvoted, nor about to be replaced.
    pub(super) fn is_intact(&self) -> bool {
        !self.needs_repair.load(Ordering::Acquire)
    }

    /// Called for every transaction, so it usually wakes nothing.
    pub(super) fn on_commit(&self, state: State, has_changed: bool) {
        let is_relevant = lock(&self.coordinator).upgrade.on_commit(state, has_changed);
        if is_relevant {
            self.update(|_| {});
        }
    }

    /// Starts a repair if `error` proves that this node's copy is corrupt.
    pub(super) fn on_error(&self, error: &io::Error) {
        if let Some(evidence) = corruption(error) {
            self.update(|coordinator| coordinator.repair.on_corruption(evidence));
        }
    }

    /// Ends the task, any wait for space, and the queries' access to the database.
    pub(super) fn close(&self) {
        self.queries.reset();
        self.space_wait.set_interrupt(None);
        self.closed.notify_one();
    }
}

impl Adapter for Shared {
    fn space_probe(&self) -> Option<SpaceProbe> {
        Some(self.space.clone())
    }
}

impl<A, D> Persistent<A, D> {
    /// Offers no migration of an existing schema until the returned function is called.
    #[doc(hidden)] // public for `kontiki-sqlite`
    pub fn postpone_migrations(&self) -> impl FnOnce() + Send + use<A, D> {
        let shared = Arc::clone(&self.shared);
        shared.with(|coordinator| coordinator.upgrade.is_postponed = true);
        move || shared.update(|coordinator| coordinator.upgrade.is_postponed = false)
    }
}

/// Returns the entry that node `me` must propose to found or upgrade its cluster, and the value for
/// `proposed_in` once that entry is applied. A migration gets a time and a seed that follow from `now`.
pub fn poll_upgrade<A, D>(
    machine: &Persistent<A, D>,
    me: NodeId,
    now: Timestamp,
    proposed_in: Option<u64>,
) -> Option<(Bytes, u64)> {
    let seed = std::array::from_fn(|at| now.0.to_le_bytes()[at % 8]);
    let stamp = || Some(Stamp::new(UNIX_EPOCH + (now - Timestamp(0)), seed));
    machine.shared.with(|Coordinator { upgrade, .. }| {
        Some((upgrade.poll(me, now, proposed_in, &stamp)?, upgrade.epoch()))
    })
}
