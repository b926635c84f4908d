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

use crate::{
    EntryId, Index, NodeId, ProgressState, RaftCore, Session, SnapshotEffect, SnapshotMeta,
    Timestamp,
    consensus::append::Following,
    consensus::core::{NUMBER_MAX, State},
    consensus::node::Node,
    consensus::replicate::Leading,
};

/// The state of snapshot transfers to one follower.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sending {
    /// The transfer in progress. Each attempt has its own ID, so that a late result from an earlier
    /// attempt is ignored.
    in_flight: Option<Session>,
    /// The earliest start time of the next transfer.
    again_at: Timestamp,
    /// The number of attempts since the follower last replicated from the log.
    attempts: u32,
}

/// The backoff between attempts starts at two heartbeat intervals and doubles up to this many
/// times. The limit is an estimate: long enough to outlast a transient fault, and short enough for
/// an operator to wait for.
const BACKOFF_DOUBLINGS_MAX: u32 = 5;

impl Sending {
    /// Returns whether a transfer is in progress.
    pub(crate) fn is_in_flight(self) -> bool {
        self.in_flight.is_some()
    }

    /// Returns the effect that cancels the transfer in progress, if any.
    pub(crate) fn cancel(self, to: NodeId) -> Option<SnapshotEffect> {
        self.in_flight.map(|session| SnapshotEffect::Cancel { to, session })
    }
}

impl RaftCore {
    /// Returns the index up to which no replica is known to need this node's entries.
    ///
    /// A leader that is sending a snapshot needs its whole log, because the receiver continues from
    /// the end of that snapshot.
    #[must_use]
    pub fn unneeded_index(&self) -> Index {
        if self.node.is_witness {
            return self.node.commit_index;
        }
        let followers = self.state.leading().into_iter().flat_map(|it| it.progress.values());
        followers
            .filter(|it| !it.is_witness())
            .map(|it| if it.sending.is_in_flight() { Index::ZERO } else { it.match_index() })
            .fold(self.node.held_by_all, Index::min)
    }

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

impl Leading {
    /// Starts sending a snapshot to a follower that needs purged entries. Transfers run one at a
    /// time, with backoff: a delivered snapshot may not be installed yet, and a failed transfer
    /// would probably fail again (pitfall M16).
    pub(crate) fn require_snapshot(&mut self, node: &mut Node, to: NodeId) {
        let at_least = node.log.start().index;
        let Some(progress) = self.progress.get_mut(&to) else { return };
        progress.require_snapshot();
        self.begin_snapshot(node, to, at_least);
    }

    /// Asks the driver to send a snapshot, unless a transfer is in progress or backing off.
    pub(crate) fn begin_snapshot(&mut self, node: &mut Node, to: NodeId, at_least: Index) {
        let Self { progress, next_session, .. } = self;
        let Some(progress) = progress.get_mut(&to).filter(|it| !it.is_witness()) else { return };
        let sending = progress.sending;
        // A removed member gets a snapshot only if it is known to have missed its removal.
        let is_enough = progress.leaves_at.is_some() && !progress.is_unaware;
        if is_enough || sending.in_flight.is_some() || node.now < sending.again_at {
            return;
        }
        let session = next_session.take_next();
        progress.sending.in_flight = Some(session);
        progress.catch_up_after = Some(at_least);
        node.snapshot_effects.push(SnapshotEffect::Send { to, session, at_least });
    }

    /// Handles the end of a transfer. Success does not prove installation, so the leader probes the
    /// follower.
    pub(crate) fn on_snapshot_sent(
        &mut self,
        node: &Node,
        to: NodeId,
        session: Session,
        sent: Option<EntryId>,
    ) {
        let (now, last) = (node.now, node.log.last().index);
        let heartbeat = node.config.heartbeat_interval;
        let Some(progress) = self.progress.get_mut(&to) else { return };
        let sending = &mut progress.sending;
        if sending.in_flight != Some(session) {
            return;
        }
        sending.in_flight = None;
        sending.again_at = now + heartbeat * (2 << sending.attempts.min(BACKOFF_DOUBLINGS_MAX));
        sending.attempts += 1;
        if let Some(leaves_at) = &mut progress.leaves_at {
            *leaves_at = now + node.config.election_timeout; // the removal entry may follow
        }
        if let Some(sent) = sent {
            progress.catch_up_after = Some(sent.index.min(last));
            progress.probe_after(sent.index.min(last));
        }
    }

    /// Probes followers whose snapshot backoff has expired. A follower may no longer need a
    /// snapshot, and an unresponsive one should not be sent another.
    pub(crate) fn retry_snapshots(&mut self, node: &Node) {
        let (now, start) = (node.now, node.log.start().index);
        for progress in self.progress.values_mut() {
            let sending = progress.sending;
            let needs_purged = progress.state() == ProgressState::Snapshot;
            if needs_purged && sending.in_flight.is_none() && sending.again_at <= now {
                progress.probe_after(start);
            }
        }
    }

    /// Cancels the transfer to a follower that can replicate from the log again and has not
    /// requested a snapshot.
    pub(crate) fn maybe_cancel_snapshot(&mut self, node: &mut Node, to: NodeId) {
        let Some(progress) = self.progress.get_mut(&to) else { return };
        if progress.state() != ProgressState::Replicate || progress.report.needs_snapshot.is_some()
        {
            return;
        }
        let sending = std::mem::take(&mut progress.sending);
        node.snapshot_effects.extend(sending.cancel(to));
    }

    /// Cancels all transfers when the leader steps down. The next leader starts its own.
    pub(crate) fn cancel_snapshots(&self, node: &mut Node) {
        let progress = self.progress.iter();
        node.snapshot_effects.extend(progress.filter_map(|(&to, p)| p.sending.cancel(to)));
    }
}

impl Following {
    /// Schedules a reply after a snapshot. A snapshot from the current leader matches its log, so
    /// it advances the match index. For any other sender, the leader finds the match by probing.
    fn note_snapshot(&mut self, node: &Node, from: NodeId, upto: Index) {
        if self.leader == Some(from) && upto <= node.commit_index {
            self.note_received(upto);
        }
        self.schedule_reply();
    }
}

impl Node {
    /// Discards the log and restarts it after the snapshot. The log either ends before the
    /// snapshot's last entry, or conflicts with that committed entry.
    fn reset_log(&mut self, meta: SnapshotMeta) {
        let committed = self.commit_index;
        self.log.reset(meta.last);
        self.commit_index = meta.last.index;
        // The log is now empty, so the snapshot's membership is the current one (pitfall M4).
        self.memberships.reset_to(&meta);
        self.applying.install(&meta);
        self.writes.note_reset(committed, meta);
    }
}
