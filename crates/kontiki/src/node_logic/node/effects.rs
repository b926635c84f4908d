//! Polls the core, and turns its [`Effects`](kontiki_raft::Effects) into actions.

use std::ops::RangeInclusive;

use kontiki_raft::{
    Extension, Index, NodeId, Outbound, Role, SnapshotEffect, SoftState, Timestamp,
};

use super::{Node, NodeAction};
use crate::{
    StateMachine,
    node_logic::{LogJob, StoredRead},
};

/// The effects whose actions follow the messages, entries and responses of a poll.
#[derive(Debug, Default)]
pub(super) struct Deferred {
    extensions: Vec<(NodeId, Extension)>,
    probes_disk: bool,
    lost: Option<RangeInclusive<Index>>,
}

impl<S: StateMachine, W> Node<S, W> {
    pub(super) fn poll_core(&mut self, now: Timestamp) {
        let mut effects = std::mem::take(&mut self.effects);
        self.core.poll(now, &mut effects);
        // Another leader may replace the entries of this one.
        if effects.soft_state.is_some() {
            self.requests.expand_runs();
        }
        for outbound in effects.messages.drain(..) {
            match outbound {
                Outbound::Send(envelope) => self.actions.push(NodeAction::Send(envelope)),
                Outbound::SendStored { envelope, range, bytes_max, session } => {
                    self.read_stored(StoredRead { envelope, range, bytes_max, session });
                }
            }
        }
        if let Some(write) = effects.write.take() {
            self.actions.push(NodeAction::Log(LogJob::Write(write)));
        }
        // Outcomes precede applying: with one voter, an entry can be appended and applied in the
        // same poll.
        for outcome in effects.proposals.drain(..) {
            self.on_proposal_outcome(outcome);
        }
        for outcome in effects.reads.drain(..) {
            self.on_read_outcome(outcome);
        }
        for what in effects.apply.drain(..) {
            self.on_committed(what);
        }
        if self.core.is_witness() {
            self.dispatched_index = self.core.status().applied_index;
        }
        self.resolve_forwarded();
        if let Some(upto) = effects.purge {
            self.actions.push(NodeAction::Log(LogJob::Purge(upto)));
        }
        for effect in effects.snapshots.drain(..) {
            match effect {
                SnapshotEffect::Send { to, session, at_least } => {
                    self.send_snapshot(now, to, session, at_least);
                }
                SnapshotEffect::Cancel { to, session } => self.cancel_snapshot(to, session),
            }
        }
        if let Some((at, membership)) = effects.membership.take() {
            self.actions.push(NodeAction::Membership(at, membership));
        }
        if let Some(soft_state) = effects.soft_state {
            self.on_soft_state(soft_state);
        }
        if let Some(leader) = effects.second_leader {
            self.actions.push(NodeAction::SecondLeader(leader));
        }
        self.deferred.extensions.append(&mut effects.extensions);
        self.deferred.probes_disk |= effects.probes_disk;
        if let Some(lost) = effects.lost.take() {
            self.deferred.lost = Some(lost);
        }
        self.effects = effects;
    }

    /// Sends the core's extensions, and starts its disk probe.
    pub(super) fn send_extensions(&mut self) {
        for (to, extension) in self.deferred.extensions.drain(..) {
            self.actions.push(NodeAction::SendExtension(to, extension));
        }
        if std::mem::take(&mut self.deferred.probes_disk) {
            self.actions.push(NodeAction::Log(LogJob::Probe));
        }
    }

    /// Persists the range of entries that the leader has found missing.
    pub(super) fn record_lost(&mut self) {
        if let Some(lost) = self.deferred.lost.take() {
            self.actions.push(NodeAction::Log(LogJob::Lost(lost)));
        }
    }

    fn on_soft_state(&mut self, soft_state: SoftState) {
        self.soft_state = soft_state;
        if soft_state.leader.is_some() {
            self.retry_soon();
        }
        if soft_state.role == Role::Stopped {
            self.requests.stop();
        }
        self.actions.push(NodeAction::SoftState(soft_state));
    }
}
