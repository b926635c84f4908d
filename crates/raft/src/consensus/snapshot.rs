//! Snapshot transfer and installation, for followers that need purged entries (§7).
//!
//! The core handles only snapshot metadata. When a follower needs purged entries, the leader asks
//! its driver to send the latest snapshot, and continues to send heartbeats. Only the follower's
//! own reply advances its match index, regardless of the transfer's result (pitfall M11).
//!
//! The follower's driver reports a snapshot once it is complete, verified and durable. If the log
//! already contains the snapshot's last entry, the core keeps the log. A snapshot that ends before
//! the start of the log is ignored. Otherwise, the core resets the log in one atomic write. A crash
//! before that write is durable leaves the old log and state, and a crash afterwards leaves the new
//! ones, never a mixture (pitfall M10).

use super::{
    core::{RaftCore, State},
    node::Node,
    replicate::Replication,
};
use crate::{
    EntryId, Index, NodeId, ProgressState, Session, SnapshotEffect, SnapshotMeta,
    api::id::NUMBER_MAX,
};

impl RaftCore {
    /// Handles a snapshot that is complete and durable on this node. It covers only committed
    /// entries, regardless of its sender. Its metadata is untrusted and is validated here (pitfall
    /// D15).
    pub(crate) fn on_snapshot_received(&mut self, from: NodeId, meta: SnapshotMeta) {
        let last = meta.last;
        if NUMBER_MAX <= last.index.get()
            || NUMBER_MAX <= last.term.get()
            || !meta.membership.is_sound()
        {
            return;
        }
        if self.node.term < last.term {
            self.become_follower(last.term, None); // the snapshot reveals a higher term (§5.1)
        }
        // A leader already has all committed entries and determines the commit index itself
        // (§5.4.3). A stopped node accepts nothing.
        if matches!(self.state, State::Leader(_) | State::Stopped) {
            return;
        }
        let node = &mut self.node;
        if node.log.id_at(last.index) == Some(last) {
            // The log contains the snapshot's last entry, so keep the later entries (pitfall M9).
            node.commit_index = node.commit_index.max(last.index);
            if node.applying.is_awaiting_snapshot() {
                node.applying.install(&meta);
            }
        } else if node.commit_index < last.index {
            if node.applying.hold(from, &meta) {
                return; // the state machine is still reading from the log
            }
            match &mut self.state {
                State::Follower(following) => following.forget_received(node.commit_index.next()),
                // The vote requests advertised a log that is being replaced, so abort the election.
                State::PreCandidate(_) | State::Candidate(_) => {
                    self.become_follower(self.node.term, None);
                }
                State::Leader(_) | State::Stopped => {}
            }
            self.node.reset_log(meta);
        }
        if let State::Follower(following) = &mut self.state {
            following.note_snapshot(&self.node, from, last.index);
        }
    }
}

impl Node {
    /// Discards the log and restarts it after the snapshot. The log either ends before the
    /// snapshot's last entry, or conflicts with that committed entry.
    fn reset_log(&mut self, meta: SnapshotMeta) {
        let committed = self.commit_index;
        self.log.get_mut().reset(meta.last);
        self.commit_index = meta.last.index;
        // The log is now empty, so the snapshot's membership is the current one (pitfall M4).
        self.memberships.get_mut().reset_to(&meta);
        self.applying.install(&meta);
        self.writes.note_reset(committed, meta);
    }
}

impl Replication {
    /// Starts sending a snapshot to a follower that needs purged entries. Transfers run one at a
    /// time, with backoff: a delivered snapshot may not be installed yet, and a failed transfer
    /// would probably fail again (pitfall M16).
    pub(super) fn require_snapshot(&mut self, node: &mut Node, to: NodeId) {
        let at_least = node.log.start().index;
        let Some(progress) = self.progress.get_mut(&to) else { return };
        progress.require_snapshot();
        self.begin_snapshot(node, to, at_least);
    }

    /// Sends a snapshot to a follower that has reported needing one. Log replication to that
    /// follower continues concurrently.
    pub(super) fn send_requested_snapshot(&mut self, node: &mut Node, to: NodeId) {
        let needed = self.progress.get(&to).and_then(|progress| progress.report.needs_snapshot);
        if let Some(needed) = needed {
            self.begin_snapshot(node, to, needed.max(node.log.start().index));
        }
    }

    /// Asks the driver to send a snapshot, unless a transfer is in progress or backing off.
    fn begin_snapshot(&mut self, node: &mut Node, to: NodeId, at_least: Index) {
        let Self { progress, next_session, .. } = self;
        let Some(progress) = progress.get_mut(&to).filter(|progress| !progress.is_witness()) else {
            return;
        };

        // A removed member gets a snapshot only if it is known to have missed its removal.
        let is_enough = progress.leaves_at.is_some() && !progress.is_unaware;
        if is_enough || !progress.sending.can_begin(node.now) {
            return;
        }
        let session = next_session.take_next();
        progress.sending.begin(session);
        progress.catch_up_after = Some(at_least);
        node.outbox.snapshots.push(SnapshotEffect::Send { to, session, at_least });
    }

    /// Handles the end of a transfer. Success does not prove installation, so the leader probes the
    /// follower.
    pub(super) fn on_snapshot_sent(
        &mut self,
        node: &Node,
        to: NodeId,
        session: Session,
        sent: Option<EntryId>,
    ) {
        let last = node.log.last().index;
        let Some(progress) = self.progress.get_mut(&to) else { return };
        if !progress.sending.finish(session, node.now, node.config.heartbeat_interval) {
            return;
        }
        if let Some(leaves_at) = &mut progress.leaves_at {
            *leaves_at = node.now + node.config.election_timeout; // the removal entry may follow
        }
        if let Some(sent) = sent {
            progress.catch_up_after = Some(sent.index.min(last));
            progress.probe_after(sent.index.min(last));
        }
    }

    /// Probes followers whose snapshot backoff has expired. A follower may no longer need a
    /// snapshot, and an unresponsive one should not be sent another.
    pub(super) fn retry_snapshots(&mut self, node: &Node) {
        for progress in self.progress.values_mut() {
            let needs_purged = progress.state() == ProgressState::Snapshot;
            if needs_purged && progress.sending.can_begin(node.now) {
                progress.probe_after(node.log.start().index);
            }
        }
    }

    /// Cancels the transfer to a follower that can replicate from the log again and has not
    /// requested a snapshot.
    pub(super) fn maybe_cancel_snapshot(&mut self, node: &mut Node, to: NodeId) {
        let Some(progress) = self.progress.get_mut(&to) else { return };
        if progress.state() != ProgressState::Replicate || progress.report.needs_snapshot.is_some()
        {
            return;
        }
        let sending = std::mem::take(&mut progress.sending);
        node.outbox.snapshots.extend(sending.cancel(to));
    }

    /// Cancels all transfers when the leader steps down. The next leader starts its own.
    pub(super) fn cancel_snapshots(&self, node: &mut Node) {
        let progress = self.progress.iter();
        node.outbox
            .snapshots
            .extend(progress.filter_map(|(&to, progress)| progress.sending.cancel(to)));
    }
}
