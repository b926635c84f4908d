//! Log replication and commit on the leader (§5.3, §5.4.2).
//!
//! Entries are sent as soon as they are proposed, concurrently with the leader's own disk write
//! (thesis §10.2.1). They are pipelined within a window that is limited in messages and bytes.
//!
//! Append requests carry a *round*, their send time, which the reply echoes. (A commit index update
//! has no round and requests no reply.) The latest round that a quorum has acknowledged is the
//! latest time at which this node is known to have been the leader. Check-quorum (thesis §6.2),
//! ReadIndex and leases (thesis §6.4) all depend on it.

use std::collections::{BTreeMap, VecDeque};

use crate::{
    AppendEntries, AppendEntriesReply, AppendResult, Body, Entry, EntryId, Envelope, Index,
    Message, NodeId, Outbound, Payload, ProgressState, ProgressStatus, RaftCore, Round, Session,
    Timestamp,
    consensus::core::{Next, State},
    consensus::node::Node,
    flow::progress::Progress,
    leadership::transfer::Transfer,
    membership::promotion::PendingPromotion,
    membership::request::RequestedChange,
    requests::forwarded::Seen,
    requests::read::Reads,
    witness::copies::Copies,
    witness::withholding::Withholding,
};

/// The leader's state, which is dropped when it steps down.
#[derive(Clone, Debug)]
pub(crate) struct Leading {
    /// The progress of every other replica, including recently removed members.
    pub(crate) progress: BTreeMap<NodeId, Progress>,
    /// The next unused ID for a replication session or snapshot transfer.
    pub(crate) next_session: Session,
    /// The index of this term's no-op entry. The commit index may be stale until it commits (§8).
    pub(crate) noop_index: Index,
    /// The latest round sent.
    pub(crate) round: Round,
    heartbeat_due: Timestamp,
    /// When quiescence last ended. No follower was asked for a response while it lasted.
    woken_at: Timestamp,
    pub(crate) reads: Reads,
    pub(crate) transfer: Option<Transfer>,
    /// The pending membership change. There is at most one.
    pub(crate) requested_change: Option<RequestedChange>,
    /// The automatic promotion that is being confirmed.
    pub(crate) promotion: Option<PendingPromotion>,
    /// The uncommitted entries of this term.
    pub(crate) uncommitted: VecDeque<Uncommitted>,
    pub(crate) uncommitted_bytes: usize,
    /// The IDs of recently forwarded proposals, for deduplication.
    pub(crate) seen: BTreeMap<NodeId, Seen>,
    /// The no-op entry appended after the last failed transfer. Until it is committed, the transfer
    /// target could still win an election despite leader stickiness, so the lease is invalid.
    pub(crate) lease_blocked_until: Option<Index>,
    /// The latest round when this leader learned that its removal from the voters was committed.
    pub(crate) retiring_since: Option<Round>,
    /// The last time that an entry committed, replication made progress towards a commit, or there
    /// was nothing to commit.
    pub(crate) progressed_at: Timestamp,
    pub(crate) withholding: Withholding,
    pub(crate) copies: Copies,
}

/// An entry that the leader has appended and not yet committed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Uncommitted {
    pub(crate) index: Index,
    pub(crate) bytes: usize,
    pub(crate) appended_at: Timestamp,
}

impl Leading {
    pub(crate) fn has_uncommitted(&self) -> bool {
        !self.uncommitted.is_empty()
    }

    /// Returns whether follower `id` was within one window of the leader's log at the last poll.
    pub(crate) fn is_caught_up(&self, id: NodeId) -> bool {
        self.progress.get(&id).is_some_and(|progress| progress.caught_up_since.is_some())
    }

    pub(crate) fn progress_status(&self) -> Vec<ProgressStatus> {
        self.progress.iter().map(|(&id, progress)| progress.status(id)).collect()
    }
}

impl RaftCore {
    /// Becomes the leader and appends a no-op entry. Committing it also commits the entries of
    /// earlier terms (§5.4.2, §8).
    pub(crate) fn become_leader(&mut self) {
        let node = &mut self.node;
        assert!(
            matches!(self.state, State::Candidate(_)) && node.voted_for == Some(node.config.id),
            "only a candidate that voted for itself can become the leader",
        );
        let mut leading = Box::new(Leading::new(node));
        leading.classify_followers(node);
        if let Some(unblocking) = node.unblocking.take() {
            leading.resume_after_unblocking(node, unblocking);
        }
        node.end_leaderless_period();
        if let (State::Candidate(election), Some(former)) =
            (&self.state, node.tenures.last_leader())
            && election.has_replaced(former)
        {
            leading.presume_down(former);
        }
        leading.append(node, Payload::Blank);
        self.state = State::Leader(leading);
    }

    /// Handles a broken connection. A leader assumes that messages in flight may be lost. A
    /// follower that has lost its leader shortens its election timer.
    pub(crate) fn on_unreachable(&mut self, id: NodeId) {
        match &mut self.state {
            State::Leader(leading) => {
                let (round, start) = (leading.round, self.node.log.start().index);
                if let Some(progress) = leading.progress.get_mut(&id) {
                    progress.on_unreachable(round, start);
                }
            }
            State::Follower(following) if following.leader == Some(id) => {
                following.is_leader_unreachable = true;
                self.node.hurry_election();
            }
            State::Follower(_) | State::PreCandidate(_) | State::Candidate(_) | State::Stopped => {}
        }
    }
}

impl Leading {
    /// Creates the leader state, with every follower in the probe state.
    fn new(node: &Node) -> Self {
        let last = node.log.last().index;
        let since = Round(node.now.0);
        let mut others = node.memberships.current().replicas();
        others.remove(&node.config.id);
        let mut next_session = Session::first(node.is_lease_free());
        let progress = others
            .into_iter()
            .map(|id| (id, Progress::new(next_session.take_next(), last, since)))
            .collect();
        Self {
            progress,
            next_session,
            noop_index: last.next(),
            round: since,
            heartbeat_due: node.now + node.config.heartbeat_interval,
            woken_at: Timestamp(0),
            reads: Reads::default(),
            transfer: None,
            requested_change: None,
            promotion: None,
            uncommitted: VecDeque::new(),
            uncommitted_bytes: 0,
            seen: BTreeMap::new(),
            lease_blocked_until: None,
            retiring_since: None,
            progressed_at: node.now,
            withholding: Withholding::default(),
            copies: Copies::default(),
        }
    }

    /// Records which members are witnesses.
    pub(crate) fn classify_followers(&mut self, node: &Node) {
        for member in &node.memberships.current().members {
            if let Some(progress) = self.progress.get_mut(&member.id) {
                progress.is_witness = Some(member.is_witness());
            }
        }
    }

    /// Performs any work that the last input has made possible.
    pub(crate) fn settle(&mut self, node: &mut Node) -> Next {
        self.maybe_commit(node);
        let mut next = self.maybe_skip_terms(node);
        if next == Next::Same {
            next = self.maybe_unblock(node);
        }
        if next == Next::Same { self.maybe_reconfigure(node) } else { next }
    }

    /// Cancels snapshot transfers and rejects pending requests when the leader steps down.
    pub(crate) fn resign(self, node: &mut Node, leader: Option<NodeId>) {
        self.cancel_snapshots(node);
        self.reject_requested_change(node, leader);
        self.reject_reads(node, leader);
    }

    /// Appends an entry in the current term.
    pub(crate) fn append(&mut self, node: &mut Node, payload: Payload) -> EntryId {
        let id = EntryId { index: node.log.last().index.next(), term: node.term };
        let is_membership = matches!(payload, Payload::Membership(_));
        let entry = Entry::new(id, payload);
        if self.uncommitted.is_empty() {
            self.progressed_at = node.now;
        }
        let bytes = entry.byte_len();
        self.uncommitted.push_back(Uncommitted { index: id.index, bytes, appended_at: node.now });
        self.uncommitted_bytes += bytes;
        node.append_entry(entry);
        if is_membership {
            self.sync_progress(node);
        }
        id
    }

    /// Sends entries to each follower, up to its window. An idle follower gets a commit index
    /// update instead, if one is due.
    pub(crate) fn replicate(&mut self, node: &mut Node) {
        let ids: Vec<NodeId> = self.progress.keys().copied().collect();
        for &id in &ids {
            while self.send_entries(node, id) {}
            self.maybe_send_commit(node, id);
        }
        if self.reads.next_round_at().is_some_and(|at| at <= node.now) {
            self.broadcast_heartbeat(node);
        }
    }

    /// Sends one append request, if there are entries to send and the window allows it. Returns
    /// whether to try sending another.
    fn send_entries(&mut self, node: &mut Node, to: NodeId) -> bool {
        let Some(progress) = self.progress.get_mut(&to) else { return false };
        let first = progress.next_index();
        let last = match progress.is_witness {
            Some(false) => node.log.last().index,
            Some(true) => self.withholding.released.max(first.prev()),
            None => first.prev(), // only probe it, because a witness must not receive commands
        };
        let config = &node.config;
        let is_nothing_to_send = last < first && !progress.needs_probe(node.log.last().index);
        if is_nothing_to_send
            || !progress.can_send(config.inflight_messages_max, config.inflight_bytes_max)
        {
            return false;
        }
        let Some(prev) = node.log.id_at(first.prev()) else {
            if progress.is_witness() {
                self.reset_witness(node, to);
                return false;
            }
            // The next entry is purged. Probe first, because the follower may have it (pitfall
            // M12).
            progress.probe_after(node.log.start().index);
            return true;
        };
        let is_stored = first <= last && first < node.log.cache_start() && !progress.is_witness();
        if is_stored && !progress.can_read_stored(config.inflight_bytes_max) {
            return false;
        }
        let session = progress.session;
        let round = self.round.advance(node.now);
        let entries = if last < first {
            Vec::new()
        } else if progress.is_witness() {
            node.stripped_entries(first..=last)
        } else {
            node.log.cached(first..=last, config.append_bytes_max)
        };
        // With no entries to send, the request probes whether the logs match at the last entry.
        let at_end = (last < first).then_some(last);
        let cached = entries.last().map(|entry| entry.id.index).or(at_end);
        match cached {
            Some(upto) => {
                progress.on_sent(upto, entries.iter().map(Entry::byte_len).sum(), round);
            }
            None => progress.on_stored_sent(round),
        }
        progress.note_commit_sent(node.commit_index, round);
        let envelope = self.append_envelope(node, to, session, round, prev, entries);
        if cached.is_some() {
            node.ready.push(Outbound::Send(envelope));
        } else {
            let range = first..=node.log.cache_start().prev();
            let bytes_max = node.config.append_bytes_max;
            node.ready.push(Outbound::SendStored { envelope, range, bytes_max, session });
        }
        cached.is_some()
    }

    /// Moves a witness that needs purged entries to the commit index.
    fn reset_witness(&mut self, node: &mut Node, to: NodeId) {
        let Some(progress) = self.progress.get_mut(&to) else { return };
        let Some((prev, entry)) = node.reset_for_witness() else { return };
        let (session, round) = (progress.session, self.round.advance(node.now));
        progress.probe_after(prev.index);
        progress.on_sent(entry.id.index, entry.byte_len(), round);
        progress.note_commit_sent(node.commit_index, round);
        let envelope = self.append_envelope(node, to, session, round, prev, vec![entry]);
        node.ready.push(Outbound::Send(envelope));
    }

    /// Sends a commit index update to a follower, because its clients may be waiting for it. While
    /// appends follow each other closely, the follower learns the commit index from the next one.
    ///
    /// If the update is lost, the next heartbeat carries the commit index.
    ///
    /// Deviation: in Figure 2, every append gets a reply. This one gets none, because that would
    /// double the number of replies.
    fn maybe_send_commit(&mut self, node: &mut Node, to: NodeId) {
        let Some(progress) = self.progress.get_mut(&to) else { return };
        let is_due = progress.state() == ProgressState::Replicate
            && progress.sent_commit() < node.commit_index
            && (progress.is_idle()
                || progress.is_commit_overdue(node.now)
                || node.does_peer_apply_early(to));
        if is_due {
            let index = progress.match_index();
            // Every later round also carries this commit index, so a reply to one confirms receipt.
            progress.note_commit_sent(node.commit_index, self.round.next());
            self.send_empty_append(node, to, Round::UNANSWERED, index);
        }
    }

    /// Sends an empty append at the follower's match index. An intact follower cannot reject it, so
    /// a rejection immediately reveals data loss (pitfall M6).
    ///
    /// While a probe is overdue, the heartbeat repeats the probed index instead. The probe or its
    /// reply may have been lost, and the loss timeout is much longer than the heartbeat interval.
    ///
    /// Deviation: in Figure 2, a heartbeat refers to the entry before `nextIndex`, like any append.
    fn send_heartbeat(&mut self, node: &mut Node, to: NodeId) {
        let round = self.round.advance(node.now);
        let Some(progress) = self.progress.get_mut(&to) else { return };
        let is_overdue = progress.is_overdue(node.now, node.config.heartbeat_interval * 3 / 4);
        let asked = is_overdue.then(|| progress.next_index().prev());
        let index = asked.filter(|index| node.log.id_at(*index).is_some());
        let index = index.unwrap_or(progress.match_index());
        progress.note_commit_sent(node.commit_index, round);
        self.send_empty_append(node, to, round, index);
    }

    fn send_empty_append(&self, node: &mut Node, to: NodeId, round: Round, index: Index) {
        let Some(session) = self.progress.get(&to).map(|progress| progress.session) else { return };
        let prev = node.log.id_at(index).unwrap_or(EntryId::ZERO);
        let envelope = self.append_envelope(node, to, session, round, prev, Vec::new());
        node.ready.push(Outbound::Send(envelope));
    }

    pub(crate) fn broadcast_heartbeat(&mut self, node: &mut Node) {
        self.reads.on_round(node.now, self.round);
        let ids: Vec<NodeId> = self.progress.keys().copied().collect();
        for id in ids {
            self.send_heartbeat(node, id);
        }
    }

    fn append_envelope(
        &self,
        node: &Node,
        to: NodeId,
        session: Session,
        round: Round,
        prev: EntryId,
        entries: Vec<Entry>,
    ) -> Envelope {
        assert!(node.writes.is_hard_state_durable(), "a leader's term and vote must be durable");
        assert!(
            entries.first().is_none_or(|first| first.id.index == prev.index.next()),
            "entries must be contiguous with {prev}",
        );
        let (commit, held_by_all) = (node.commit_index, node.held_by_all);
        let readmission = self.progress.get(&to).and_then(Progress::readmission);
        let append =
            AppendEntries { session, round, prev, commit, held_by_all, readmission, entries };
        Envelope { to, message: Message { term: node.term, body: Body::AppendEntries(append) } }
    }

    pub(crate) fn on_append_entries_reply(
        &mut self,
        node: &mut Node,
        from: NodeId,
        reply: AppendEntriesReply,
    ) {
        let (start, last) = (node.log.start().index, node.log.last().index);
        let next_to_commit = self.next_to_commit(node);
        let Some(progress) = self.progress.get_mut(&from) else { return };
        let AppendEntriesReply { session, round, received, result, report } = reply;
        // Ignore replies from an earlier session, and impossible values (pitfalls M5, D15).
        if self.round < round || last < received || !progress.accept_session(session) {
            return;
        }
        if !self.note_report(node, from, report) {
            return; // the follower's progress was reset
        }
        let Some(progress) = self.progress.get_mut(&from) else { return };
        let (arrived_before, newest) = (progress.arrived(), self.round);
        progress.note_delivered(node.now, received);
        let mut needs_purged = false;
        match result {
            AppendResult::Match(matched) if last < matched => return,
            AppendResult::Match(matched) => {
                progress.time_stored(node.now, received);
                progress.on_match((matched, received), start, newest);
                if node.early.is_some() {
                    progress.merge_arrived(received, node.config.inflight_messages_max);
                }
            }
            AppendResult::Conflict { prev, hint } => {
                progress.detect_data_loss(prev.index, hint.index, round);
                let hint = node.log.last_not_after(hint).index;
                needs_purged = progress.on_conflict(prev.index, hint.min(last))
                    && progress.next_index() <= start
                    && !progress.is_witness();
            }
        }
        progress.on_reply(node.now, round);
        // Less than a full interval, so that the first heartbeat after a loss detects it.
        let grace = node.config.heartbeat_interval * 3 / 4;
        progress.maybe_resend(received, round, (grace, start));
        // A slow link that still delivers entries is not stuck. Entries beyond the next one to
        // commit do not count as progress, and neither do deliveries to a removed member.
        if progress.leaves_at.is_none() && arrived_before < next_to_commit.min(progress.arrived()) {
            self.progressed_at = node.now;
        }
        if needs_purged {
            self.require_snapshot(node, from); // it needs purged entries (pitfall M12)
        }
        self.send_requested_snapshot(node, from);
        self.maybe_cancel_snapshot(node, from);
        self.confirm_reads(node);
        self.maybe_send_timeout_now(node);
    }

    /// Commits the highest index that is durable on a quorum. The leader counts like any other
    /// voter.
    ///
    /// Only an entry of the current term is committed by counting replicas (§5.4.2). An entry of an
    /// earlier term can be on a majority and still be overwritten by a leader that lacks it. It
    /// commits together with the first entry of the current term (Figure 8).
    pub(crate) fn maybe_commit(&mut self, node: &mut Node) {
        let durable = node.writes.durable_index();
        let id = node.config.id;
        let quorum =
            node.memberships.current().quorum_value(|voter| match self.progress.get(&voter) {
                Some(progress) => progress.counted().0,
                None if voter == id => durable,
                None => Index::ZERO,
            });
        let is_ours = node.log.term_at(quorum) == Some(node.term);
        if quorum <= node.commit_index || !is_ours {
            return;
        }
        node.commit_index = quorum;
        self.progressed_at = node.now;
        while self.uncommitted.front().is_some_and(|entry| entry.index <= quorum) {
            if let Some(entry) = self.uncommitted.pop_front() {
                self.uncommitted_bytes -= entry.bytes;
            }
        }
        self.confirm_reads(node);
    }

    /// Returns the latest round that a quorum has acknowledged. The leader implicitly acknowledges
    /// every round.
    pub(crate) fn quorum_round(&self, node: &Node) -> Round {
        let id = node.config.id;
        node.memberships.current().quorum_value(|voter| match self.progress.get(&voter) {
            Some(progress) => progress.counted().1,
            None if voter == id => Round(u64::MAX),
            None => Round::default(),
        })
    }

    /// Returns the check-quorum deadline, at which the leader steps down unless a quorum has
    /// acknowledged a later round (thesis §6.2).
    pub(crate) fn quorum_expires(&self, node: &Node) -> Timestamp {
        Timestamp(self.quorum_round(node).0).max(self.woken_at) + node.config.election_timeout
    }

    /// Gives the followers one election timeout to respond after quiescence.
    pub(crate) fn restart_timers(&mut self, node: &Node) {
        self.woken_at = node.now;
        self.withholding.resume(node.now);
        self.heartbeat_due = node.now + node.config.heartbeat_interval;
    }

    pub(crate) fn shrink_to_fit(&mut self) {
        self.uncommitted.shrink_to_fit();
        self.reads.shrink_to_fit();
        self.progress.values_mut().for_each(Progress::shrink_to_fit);
    }

    pub(crate) fn leader_deadline(&self, node: &Node) -> Timestamp {
        let transfer = self.transfer.as_ref().map(|transfer| transfer.deadline);
        [self.heartbeat_due, self.quorum_expires(node)]
            .into_iter()
            .chain(node.stall_deadline())
            .chain(transfer)
            .chain(self.reads.deadline())
            .fold(self.heartbeat_due, Timestamp::min)
    }

    /// Steps down if this node can no longer lead. Otherwise, sends heartbeats if they are due.
    pub(crate) fn on_leader_timeout(&mut self, node: &mut Node) -> Next {
        let is_deposed = self.quorum_expires(node) <= node.now;
        if !is_deposed && self.is_stuck(node) && self.is_replaceable(node) {
            node.stuck_in = Some(node.term);
            return Next::Follower;
        }
        if is_deposed || node.is_storage_stalled() {
            return Next::Follower;
        }
        if self.expire_transfer(node) == Next::Follower {
            return Next::Follower;
        }
        if self.heartbeat_due + node.config.election_timeout / 4 <= node.now {
            self.withholding.resume(node.now);
        }
        if self.heartbeat_due <= node.now {
            self.heartbeat_due = node.now + node.config.heartbeat_interval;
            self.retry_snapshots(node);
            if !self.can_skip_heartbeat(node) {
                self.broadcast_heartbeat(node);
            }
            self.transfer_if_unfit(node);
            self.maybe_yield(node);
            self.maybe_yield_to_faster(node);
        }
        Next::Same
    }

    /// Updates which followers are caught up: responsive, intact, and with all missing entries in
    /// flight.
    pub(crate) fn note_caught_up(&mut self, node: &Node) {
        let (now, last) = (node.now, node.log.last().index);
        let timeout = node.config.election_timeout;
        for progress in self.progress.values_mut() {
            let is_alive = now < Timestamp(progress.acked_round.0) + timeout;
            let sendable = if progress.is_witness() { self.withholding.released } else { last };
            let is_caught_up = is_alive
                && progress.state() == ProgressState::Replicate
                && sendable < progress.next_index()
                && progress.report.damaged.is_none();
            let since = progress.caught_up_since.unwrap_or(now);
            progress.caught_up_since = is_caught_up.then_some(since);
        }
    }

    /// Updates the highest committed index that is durable on every member. A witness that has fallen
    /// behind does not count, because it needs no entries to catch up.
    pub(crate) fn update_held_by_all(&self, node: &mut Node) {
        let is_skipped = |it: &Progress| it.is_witness() && it.caught_up_since.is_none();
        let durable = node.writes.durable_index();
        let held = node
            .memberships
            .current()
            .replica_ids()
            .filter(|id| !self.progress.get(id).is_some_and(is_skipped))
            .map(|id| self.progress.get(&id).map_or(durable, Progress::match_index))
            .fold(node.commit_index, Index::min);
        node.held_by_all = node.held_by_all.max(held);
    }
}

impl Node {
    /// Returns whether a write has been pending for longer than `storage_stall_timeout`.
    pub(crate) fn is_storage_stalled(&self) -> bool {
        self.stall_deadline().is_some_and(|deadline| deadline <= self.now)
    }

    fn stall_deadline(&self) -> Option<Timestamp> {
        // A full disk is not a stall. It is reported and handled separately.
        let oldest = self.writes.oldest().filter(|_| !self.storage.is_full)?;
        Some(oldest.max(self.storage.space_since) + self.config.storage_stall_timeout)
    }
}
