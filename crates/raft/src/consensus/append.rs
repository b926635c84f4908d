//! Log replication on the follower: handling of `AppendEntries` (§5.3).
//!
//! A follower acknowledges entries only once they are durable (thesis §3.8). It does not queue a
//! reply for each request. Instead, it tracks the last index at which its log matches the leader's,
//! and derives the reply from that index and the durable index when the reply is sent. This
//! coalesces acknowledgements, and makes it impossible to acknowledge entries that have since been
//! truncated (pitfall B7, CCF #5674). A request that fails the consistency check is rejected with
//! its own reply.

use super::{
    core::{RaftCore, State},
    follower_commit::Committing,
    node::Node,
};
use crate::{
    AppendEntries, AppendEntriesReply, AppendResult, Body, EntryId, Index, NodeId, Payload, Round,
    Session, Term, api::id::NUMBER_MAX, log::early, repair::rollback, witness,
};

/// The follower's state for its current leader.
#[derive(Clone, Debug, Default)]
pub(crate) struct Following {
    leader: Option<NodeId>,
    /// Set when the connection to the leader breaks, until its next append arrives. A request
    /// forwarded during that time would be lost, with an unknown outcome.
    is_leader_unreachable: bool,
    session: Session,
    /// The newest round seen in this session.
    round: Round,
    /// The last index known to match this leader's log.
    received: Index,
    /// The leader's commit index, while it is beyond `received`. A heartbeat can overtake entries.
    pending_commit: Option<Index>,
    /// The match index last reported to the leader.
    reported: Index,
    /// Whether a reply is due even if the durable match index has not advanced.
    is_reply_due: bool,
    /// The number of appends with entries since the last reply, if entries are applied early.
    unanswered: usize,
    pub(super) committing: Committing,
}

/// The result of merging an append request into the log.
enum Merged {
    /// The logs match up to this index.
    Agreed(Index),
    /// The logs do not match at `prev`. They may match at this entry.
    Conflict(EntryId),
    /// The request conflicts with a locally committed entry, so no valid leader could have sent it.
    Impossible { committed: EntryId, theirs: EntryId },
}

/// Evidence that the leader's log conflicts with a locally committed entry.
///
/// Every leader has all committed entries (§5.4.3). A conflict therefore means that more than a
/// minority of the nodes lost acknowledged data and elected a leader without it. The protocol
/// cannot determine which history clients depend on.
#[doc(alias = "divergence")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Contradiction {
    /// The leader.
    pub leader: NodeId,
    /// The locally committed entry.
    pub committed: EntryId,
    /// The leader's entry at the same index.
    pub theirs: EntryId,
}

impl RaftCore {
    /// Handles an append request of the current term. `on_message` has rejected an earlier one, which
    /// is step 1 in Figure 2.
    pub(super) fn on_append_entries(&mut self, from: NodeId, mut append: AppendEntries) {
        if self.drops_append(from, &append) {
            return;
        }
        // A candidate steps down when it receives an append from the leader of its term (§5.2).
        if self.is_seeking_leader() {
            self.become_follower(self.node.term, Some(from));
        }
        self.maybe_reset_witness(from, &mut append);
        if let State::Follower(following) = &mut self.state
            && following.leader == Some(from)
        {
            self.node.renew_stickiness(self.node.now);
            self.witness.end_leaderless_period();
            let contradiction = following.on_append_entries(&mut self.node, from, append);
            self.contradiction = contradiction.or(self.contradiction);
        }
    }

    /// Returns whether a check that Figure 2 lacks drops the request without a reply.
    #[inline]
    fn drops_append(&mut self, from: NodeId, append: &AppendEntries) -> bool {
        if !is_well_formed(append, self.node.term) {
            return true;
        }
        // A term has at most one leader (§5.2), so a second sender is only reported (pitfall D15).
        if self.soft_state().leader.is_some_and(|leader| leader != from) {
            self.second_leader = Some(from);
            return true;
        }
        // A throttled node keeps one write in flight. The leader resends the dropped entries.
        let is_throttled = self.node.is_throttled && self.node.writes.oldest().is_some();
        !witness::entries::can_store(&self.node, append)
            || (is_throttled && !append.entries.is_empty())
    }

    fn is_seeking_leader(&self) -> bool {
        match &self.state {
            State::Follower(following) => following.leader.is_none(),
            State::PreCandidate(_) | State::Candidate(_) => true,
            State::Leader(_) | State::Stopped => false,
        }
    }

    /// Executes a [reset](AppendEntries::witness_reset), and leaves a heartbeat in its place.
    #[inline]
    fn maybe_reset_witness(&mut self, from: NodeId, append: &mut AppendEntries) {
        if let Some(meta) = append.witness_reset().filter(|_| self.follows(from)) {
            append.prev = meta.last;
            append.entries = Vec::new();
            self.on_snapshot_received(from, meta);
        }
    }

    /// Returns the conflict between a leader's log and a locally committed entry, if one was
    /// detected. The core rejects that leader's entries. The driver should stop, because this
    /// node's state has diverged from the cluster.
    #[must_use]
    pub fn contradiction(&self) -> Option<Contradiction> {
        self.contradiction
    }
}

impl Following {
    /// Runs steps 2 to 5 of Figure 2.
    fn on_append_entries(
        &mut self,
        node: &mut Node,
        from: NodeId,
        append: AppendEntries,
    ) -> Option<Contradiction> {
        if !self.join_session(&append) {
            return None;
        }
        if let Some(readmission) = append.readmission {
            rollback::on_notice(node, readmission, append.prev);
        }
        let AppendEntries { prev, round, commit, held_by_all, .. } = append;
        let is_empty = append.entries.is_empty();
        match self.merge(node, append) {
            Merged::Agreed(upto) => {
                self.schedule_reply(node, upto, round, is_empty);
                self.on_agreed(node, upto, commit, held_by_all);
            }
            Merged::Conflict(hint) => self.reply(node, from, AppendResult::Conflict { prev, hint }),
            Merged::Impossible { committed, theirs } => {
                return Some(Contradiction { leader: from, committed, theirs });
            }
        }
        None
    }

    /// Records the session and the round that replies echo. Returns `false` if the request is from an
    /// earlier replication session.
    #[inline]
    fn join_session(&mut self, append: &AppendEntries) -> bool {
        self.is_leader_unreachable = false;
        if append.session < self.session {
            return false;
        }
        if self.session < append.session {
            self.session = append.session;
            self.round = Round::default();
        }
        self.round = self.round.max(append.round);
        true
    }

    /// Decides whether the next poll replies to a request that matches the log up to `upto`.
    #[inline]
    fn schedule_reply(&mut self, node: &Node, upto: Index, round: Round, is_empty: bool) {
        // Entries that are not durable yet are acknowledged when their write completes.
        let is_durable = upto <= node.writes.durable_index();
        self.is_reply_due |= round != Round::UNANSWERED && (is_empty || is_durable);
        self.unanswered += usize::from(!is_empty && node.options.needs_durable_log.is_some());
        self.is_reply_due |= early::is_receipt_due(node, self.unanswered);
    }

    /// Appends the new entries. Truncates the log only at the first conflicting entry, because a
    /// delayed or duplicated request must not remove entries that a newer one added (pitfall M15).
    fn merge(&mut self, node: &mut Node, append: AppendEntries) -> Merged {
        let AppendEntries { prev, mut entries, .. } = append;
        match node.log.id_at(prev.index) {
            Some(known) if known == prev => {}
            // A purged entry was committed, so every later leader has it (§5.4.3).
            None if prev.index < node.log.start().index => {}
            Some(committed) if prev.index <= node.commit_index => {
                return Merged::Impossible { committed, theirs: prev };
            }
            Some(_) | None => return Merged::Conflict(node.log.last_not_after(prev)),
        }

        let upto = entries.last().map_or(prev.index, |entry| entry.id.index);
        for (nth, entry) in entries.iter().enumerate() {
            let index = entry.id.index;
            let known = node.log.id_at(index);
            if known == Some(entry.id) || index < node.log.start().index {
                continue;
            }
            if let Some(known) = known {
                // This also covers the last purged entry, which is committed.
                if index <= node.commit_index {
                    return Merged::Impossible { committed: known, theirs: entry.id };
                }
                node.truncate_log(index);
                self.forget_received(index);
            }
            entries.drain(..nth);
            node.append_entries(entries);
            break;
        }
        Merged::Agreed(upto)
    }

    /// Lowers the match state after the log was truncated at `from`. A correct leader never
    /// contradicts what it sent in the same term, but a faulty one might (pitfall D15).
    pub(super) fn forget_received(&mut self, from: Index) {
        self.received = self.received.min(from.prev());
        self.reported = self.reported.min(from.prev());
    }

    fn on_agreed(&mut self, node: &mut Node, upto: Index, commit: Index, held_by_all: Index) {
        self.received = self.received.max(upto);
        self.on_committed(node, commit);
        node.held_by_all = node.held_by_all.max(held_by_all.min(node.commit_index));
    }

    /// Records that the leader has committed its log up to `commit`.
    pub(super) fn on_committed(&mut self, node: &mut Node, commit: Index) {
        let commit = self.pending_commit.map_or(commit, |pending| pending.max(commit));
        self.pending_commit = (self.received < commit).then_some(commit);
        // Entries after `received` may come from another leader. Figure 2 therefore uses the
        // minimum of the leader's commit index and the last new entry.
        let commit = commit.min(self.received);
        node.commit_index = node.commit_index.max(commit);
    }

    /// Reports the durable match index to the leader, if it has advanced or a reply is due.
    ///
    /// Deviation: in Figure 2, each request gets its own `success` reply. Here, one reply with an
    /// index covers all earlier requests.
    pub(super) fn maybe_reply_to_leader(&mut self, node: &mut Node) {
        let Some(leader) = self.leader else { return };
        let matched = self.received.min(node.writes.durable_index());
        if !self.is_reply_due && matched <= self.reported {
            return;
        }
        self.is_reply_due = false;
        self.unanswered = 0;
        self.reported = matched;
        self.reply(node, leader, AppendResult::Match(matched));
    }

    fn reply(&self, node: &mut Node, leader: NodeId, result: AppendResult) {
        let &Self { session, round, received, .. } = self;
        let session = session.echoed_by(node.is_witness);
        let report = node.report();
        let reply = AppendEntriesReply { session, round, received, result, report };
        node.send(leader, Body::AppendEntriesReply(reply));
    }
}

impl Following {
    pub(super) fn of(leader: Option<NodeId>) -> Self {
        Self { leader, ..Self::default() }
    }

    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    /// Returns the leader, unless the connection to it is broken. In that case, a rejection is more
    /// useful to the client than forwarding with an unknown outcome.
    pub(crate) fn reachable_leader(&self) -> Option<NodeId> {
        self.leader.filter(|_| !self.is_leader_unreachable)
    }

    pub(super) fn note_leader_unreachable(&mut self) {
        self.is_leader_unreachable = true;
    }

    pub(crate) fn received(&self) -> Index {
        self.received
    }

    /// Returns whether the leader has announced that it never holds a lease.
    pub(crate) fn is_leader_lease_free(&self) -> bool {
        self.session.is_lease_free()
    }

    /// Schedules a reply after a snapshot. A snapshot from the current leader matches its log, so
    /// it advances the match index. For any other sender, the leader finds the match by probing.
    pub(super) fn note_snapshot(&mut self, node: &Node, from: NodeId, upto: Index) {
        if self.leader == Some(from) && upto <= node.commit_index {
            self.received = self.received.max(upto);
        }
        self.is_reply_due = true;
    }
}

impl Node {
    /// Rejects an append from an earlier term, so that its sender learns the current term. The
    /// reply acknowledges no entries.
    pub(super) fn reject_append(&mut self, from: NodeId, append: &AppendEntries) {
        let reply = AppendEntriesReply {
            session: append.session.echoed_by(self.is_witness),
            round: append.round,
            received: Index::ZERO,
            result: AppendResult::Match(Index::ZERO),
            report: self.report(),
        };
        self.send(from, Body::AppendEntriesReply(reply));
    }
}

/// Validates an untrusted append request. Indexes must be consecutive, terms must be non-decreasing
/// and at most `term`, and memberships must be well-formed.
fn is_well_formed(append: &AppendEntries, term: Term) -> bool {
    let mut last = append.prev;
    append.entries.iter().all(|entry| {
        let follows = last.index.get().checked_add(1) == Some(entry.id.index.get())
            && last.term <= entry.id.term
            && is_payload_sound(&entry.payload);
        last = entry.id;
        follows
    }) && last.term <= term
        && last.index.get() < NUMBER_MAX
}

fn is_payload_sound(payload: &Payload) -> bool {
    match payload {
        Payload::Membership(membership) => membership.is_sound(),
        Payload::Blank | Payload::Command(_) | Payload::Session(_) => true,
    }
}
