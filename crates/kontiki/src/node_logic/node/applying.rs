//! Passes committed entries to the state machine, and follows its progress.

use super::{Node, NodeAction};

use std::{io, sync::Arc};

use kontiki_raft::{Apply, EntryId, Index, Input, Membership, RaftCore, SnapshotMeta, Timestamp};

use crate::node_logic::{
    Answer, ApplyEvent, ApplyJob, LogJob, RequestId,
    apply::{early::EarlyApply, limit::ApplyLimit, replay::TracedReplay, stall::ApplyStall},
};

use crate::{Fault, StateMachine, machine::durable_log::DurableLog};

/// What the node knows about its state machine.
#[derive(Debug)]
pub(super) struct Applying {
    /// `None` if entries are applied only once they are durable here.
    early: Option<EarlyApply>,
    /// The last index that the state machine has applied.
    applied_index: Index,
    apply_stall: ApplyStall,
    /// `None` if all committed entries are applied.
    apply_limit: Option<ApplyLimit>,
    /// `None` unless the state machine is a database.
    traced_replay: Option<TracedReplay>,
    /// Whether the state machine has skipped entries, so that only a snapshot lets it continue.
    is_state_lost: bool,
    /// Until this index is applied, the state may be older than it was before the restart.
    replay_until: Option<Index>,
    /// Whether the state machine has yet to receive the membership at its applied index.
    lacks_membership: bool,
    /// The last applied index that the state machine has made durable.
    machine_durable: Index,
    /// The state machine will never need the entries up to this index again.
    abandoned: Index,
}

impl Applying {
    pub(super) fn new(core: &RaftCore, applied_index: Index, is_in_memory: bool) -> Self {
        Self {
            early: None,
            applied_index,
            apply_stall: ApplyStall::default(),
            apply_limit: None,
            traced_replay: None,
            is_state_lost: false,
            replay_until: Some(core.status().last.index)
                .filter(|last| applied_index < *last && !core.is_witness()),
            lacks_membership: !core.is_witness(),
            machine_durable: if is_in_memory { Index::ZERO } else { applied_index },
            abandoned: Index::ZERO,
        }
    }

    pub(super) fn applied_index(&self) -> Index {
        self.applied_index
    }

    pub(super) fn durable_index(&self) -> Index {
        self.machine_durable
    }
}

impl<S: StateMachine, W> Node<S, W> {
    /// Applies entries before they are durable here, and reports through `log` when they are.
    pub(crate) fn apply_early(&mut self, log: DurableLog) {
        let mut options = self.core.options();
        options.needs_durable_log = Some(S::needs_durable_log);
        self.core.set_options(options);
        self.applying.early = Some(EarlyApply::new(log));
    }

    /// Applies only the entries below `index`. Call it before the first poll. See
    /// [`Builder::apply_before`](crate::Builder::apply_before).
    pub(crate) fn apply_before(&mut self, index: Index) {
        if self.core.is_witness() {
            return;
        }
        self.applying.apply_limit = Some(ApplyLimit::new(index, self.applying.applied_index));
        let replay_until = self.applying.replay_until.map(|until| until.min(index.prev()));
        self.applying.replay_until =
            replay_until.filter(|until| self.applying.applied_index < *until);
    }

    pub(crate) fn apply_limit(&self) -> Option<Index> {
        self.applying.apply_limit.as_ref().map(ApplyLimit::index)
    }

    /// The end of a received snapshot that the [limit](Self::apply_before) excludes.
    pub(crate) fn excluded_snapshot(&self) -> Option<Index> {
        self.applying.apply_limit.as_ref()?.exceeding_snapshot()
    }

    /// Makes the log messages identify an entry that the state machine cannot apply. Call it before
    /// the first poll, and after [`apply_before`](Self::apply_before).
    pub(crate) fn trace_replay(&mut self) {
        let last = self.applying.replay_until.unwrap_or(Index::ZERO);
        self.applying.traced_replay = Some(TracedReplay::new(self.applying.applied_index, last));
    }

    /// Whether entries that were in the log at startup have not been applied yet.
    pub(crate) fn is_replaying(&self) -> bool {
        self.applying.replay_until.is_some()
    }

    /// Starts the time after which waiting entries count as a stall again.
    pub(crate) fn excuse_stall(&mut self) {
        self.applying.apply_stall.excuse();
    }

    /// See [`abandon_state`](crate::unstable::abandon_state).
    pub(crate) fn abandon_state(&mut self, now: Timestamp, upto: Index) {
        // An entry that was applied early may not be in the durable log yet.
        let upto = upto.min(self.applying.applied_index).min(self.status().durable_index);
        self.applying.abandoned = self.applying.abandoned.max(upto);
        self.report_applied(now);
    }

    /// See [`Raft::report_durable`](crate::Raft::report_durable).
    pub(crate) fn report_durable(&mut self, now: Timestamp, upto: Index) {
        let Applying { applied_index, machine_durable, .. } = self.applying;
        let durable = upto.min(applied_index).min(self.status().durable_index);
        if machine_durable < durable && !self.scheduler.is_in_memory() {
            self.note_applied(now, applied_index, durable);
        }
    }

    /// Handles the result of a state machine job.
    pub fn on_apply(&mut self, now: Timestamp, event: ApplyEvent<S::Response>) {
        match event {
            ApplyEvent::Applied { upto, durable, bytes, responses } => {
                self.scheduler.on_applied(now, upto, bytes);
                self.note_applied(now, upto, durable);
                self.on_responses(now, responses);
            }
            ApplyEvent::Restored { meta, durable } => {
                self.applying.is_state_lost = false;
                self.outvoted_by = None;
                self.scheduler.on_restored(&meta);
                self.report_space(now);
                self.note_applied(now, meta.last.index, durable);
            }
            ApplyEvent::Durable(durable) => {
                self.note_applied(now, self.applying.applied_index, durable);
            }
            ApplyEvent::Hashed(hash) => self.on_hashes(self.id(), vec![hash]),
            ApplyEvent::SessionMaintenance(due) => self.callers.session_maintenance().set(due),
            ApplyEvent::SnapshotSize(bytes) => self.scheduler.on_size(bytes),
            ApplyEvent::NotFrozen(error) => self.on_snapshot(now, Err(error)),
            ApplyEvent::StateLost(fault) => self.on_state_lost(fault),
            ApplyEvent::Skipped(requests) => {
                self.is_poll_due = true;
                for id in requests.into_iter().filter(|id| *id != RequestId::UNCLAIMED) {
                    self.answer(id, Answer::Unknown { at: None });
                }
            }
            ApplyEvent::Failed(fault) => {
                // A node that is too old for an entry needs an upgrade, and its cluster no repair.
                if let (Some(replay), Fault::Machine { upto, source }) =
                    (&self.applying.traced_replay, &fault)
                    && source.kind() != io::ErrorKind::Unsupported
                {
                    replay.report_suspects(self.applying.applied_index, upto.index);
                }
                self.fail(fault);
            }
        }
    }

    /// Waits for a peer's copy of the state. Only a leader sends one, so the peer must be a voter.
    fn on_state_lost(&mut self, fault: Fault) {
        let id = self.id();
        let has_source = self.status().membership.data_voters().any(|voter| voter != id);
        if !has_source || !self.settings.can_save {
            return self.fail(fault);
        }
        tracing::error!(
            %id, error = crate::with_causes(&fault),
            "the state is unusable; waiting for a snapshot from the leader",
        );
        self.applying.is_state_lost = true;
        self.core_mut().replace_failed_state();
    }

    /// Continues with the current state instead of a requested snapshot, if that is possible.
    pub(crate) fn cancel_snapshot_request(&mut self) {
        if !self.applying.is_state_lost {
            self.core_mut().cancel_snapshot_request();
        }
    }

    /// Records that the state machine has applied the log up to `upto`.
    fn note_applied(&mut self, now: Timestamp, upto: Index, durable: Index) {
        self.applying.applied_index = upto;
        // Entries that were truncated since the restart had never been applied.
        self.applying
            .replay_until
            .take_if(|until| (*until).min(self.core.status().last.index) <= upto);
        if std::mem::replace(&mut self.applying.machine_durable, durable) < durable {
            self.on_flushed();
        }
        self.report_applied(now);
        self.settle_snapshots();
    }

    /// Reports the applied and durable indexes to the core. Entries that a snapshot covers count
    /// as durable, and so do abandoned ones.
    pub(super) fn report_applied(&mut self, now: Timestamp) {
        let durable = self
            .applying
            .machine_durable
            .max(self.scheduler.durable_index())
            .max(self.applying.abandoned);
        let upto = self.applying.applied_index;
        assert!(
            upto <= self.dispatched_index,
            "applied index {upto} exceeds the dispatched index {}",
            self.dispatched_index
        );
        self.requests.on_applied(upto);
        self.handle(now, Input::Applied { upto, durable });
    }

    pub(super) fn report_stall(&mut self, now: Timestamp) {
        if self
            .applying
            .apply_limit
            .as_mut()
            .is_some_and(|limit| limit.observe(self.applying.applied_index))
        {
            // The node cannot serve, so its peers must not count it as healthy.
            return self.core.set_state_stalled(true);
        }
        // A full disk has its own report, and a restart may be the way to free space.
        let has_work = self.applying.applied_index < self.dispatched_index
            && !self.purging.is_disk_full()
            && !self.applying.is_state_lost
            && !self.core.is_witness();
        let was_stalled = self.applying.apply_stall.is_stalled();
        let is_stalled =
            self.applying.apply_stall.observe(now, self.applying.applied_index, has_work);
        // The installation of a large snapshot also takes long, but no entry is at fault.
        if is_stalled
            && !was_stalled
            && !self.scheduler.has_unsettled()
            && let Some(replay) = &self.applying.traced_replay
        {
            replay.report_suspects(self.applying.applied_index, self.dispatched_index);
        }
        self.core.set_state_stalled(is_stalled);
    }

    /// Lets the state machine store what the log now covers.
    pub(super) fn follow_log(&mut self) {
        let Some(early) = &mut self.applying.early else { return };
        early.publish(&self.core);
        if early.take_due_snapshot(&self.core) {
            self.actions.push(NodeAction::Apply(ApplyJob::Freeze));
            let is_stopping = self.is_stopping();
            self.core_mut().pause_early_apply(is_stopping);
        }
    }

    /// Passes committed entries or a snapshot to the state machine.
    #[inline]
    pub(super) fn dispatch(&mut self, mut what: Apply, mut waiters: Vec<(Index, RequestId)>) {
        if let Some(limit) = &self.applying.apply_limit {
            self.actions.extend(limit.announce(&what).map(NodeAction::Apply));
            let Some(admitted) = limit.admit(what) else { return };
            what = admitted;
            waiters.retain(|(index, _)| *index < limit.index());
        }
        let mut submit = |job| self.actions.push(NodeAction::Apply(job));
        match &self.applying.traced_replay {
            Some(replay) => replay.split(what, waiters, submit),
            None => submit(ApplyJob::Apply { what, waiters }),
        }
    }

    /// The latest committed membership that was dispatched to the state machine, if known.
    pub(crate) fn committed_membership(&self) -> Option<(EntryId, Arc<Membership>)> {
        self.core.committed_membership(self.dispatched_index)
    }

    /// Passes on the membership at the applied index, once the log provides it. A corrupt or purged
    /// log may not provide it at startup.
    pub(super) fn dispatch_recovered_membership(&mut self) {
        if self.applying.lacks_membership
            && let Some((at, membership)) = self.committed_membership()
        {
            self.applying.lacks_membership = false;
            if self.apply_limit().is_none_or(|limit| at.index < limit) {
                self.actions.push(NodeAction::Apply(ApplyJob::Membership(at, membership)));
            }
        }
    }

    /// Returns the first step of taking a snapshot, which must contain only durable entries.
    pub(super) fn order_freeze(&mut self) -> NodeAction<S, W> {
        let core = &mut self.core;
        if self.applying.early.as_mut().is_some_and(|early| early.defer_snapshot(core)) {
            NodeAction::Log(LogJob::Expedite(self.dispatched_index))
        } else {
            NodeAction::Apply(ApplyJob::Freeze)
        }
    }

    pub(super) fn check_received_snapshot(&mut self, meta: &SnapshotMeta) {
        if let Some(limit) = &mut self.applying.apply_limit {
            limit.on_snapshot_received(meta);
        }
    }
}
