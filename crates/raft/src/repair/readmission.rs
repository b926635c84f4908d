//! Corruption repair: how a node that lost acknowledged entries safely rejoins (§5.4.3).
//!
//! # The problem
//!
//! A node that loses acknowledged entries breaks Raft's assumptions. An entry may have been
//! committed with this node's copy, and the node could now vote for a candidate that lacks it. The
//! node may also have lost its term and vote, and could vote twice in one term. Corrupt data is
//! never read, because the log is recovered only up to the corrupt range. The danger lies in the
//! lost acknowledgements and votes.
//!
//! # Repair
//!
//! 1. The corrupt node neither votes nor campaigns. It still accepts entries and snapshots. Every
//!    append reply reports the corruption with a random incarnation ID that changes at each
//!    restart.
//! 2. When the leader sees a new incarnation ID, it resets the follower's progress, starts a new
//!    replication session, and excludes the follower from commit and read quorums. Replies from
//!    earlier sessions are ignored, so a delayed acknowledgement cannot restore the old match
//!    index.
//! 3. Once the follower is replicating again and a quorum of intact voters has acknowledged a later
//!    round, the leader campaigns again. It skips a random number of terms between 2^20 and 2^21,
//!    to pass any term in which the corrupt node could have voted. This election overrides leader
//!    stickiness. It waits for the no-op entry to commit and for any leadership transfer to end.
//! 4. In the new term, the leader counts the follower's acknowledgements again. It sends a
//!    [`Readmission`](crate::Readmission) with the incarnation ID and its last index when the follower first replied in
//!    that term.
//! 5. When the follower has durably stored the log up to that index, and up to its own applied
//!    index, it clears the corruption marker. If it has not voted in the current term, it records a
//!    vote for the leader. It is then an ordinary member again.
//!
//! A corrupt learner is repaired in the same way. If the leader changes during a repair, the new
//! leader starts again at step 2.
//!
//! ```text
//!   term 2          n1 leads; n3 reports corruption. It may have voted in term 3 or 4.
//!   term 2 + 2^20…  n1 is reelected by a quorum without n3. Any vote that n3 lost is obsolete.
//! ```
//!
//! # Safety
//!
//! Corrupt nodes do not vote, so the quorum that reelects the leader has only intact logs. It
//! intersects every quorum that committed an entry with the help of the lost copy, so the leader
//! has all such entries (Leader Completeness). Once the follower has copied that log, it has every
//! entry that its lost acknowledgements could have committed. Its lost votes belong to terms that
//! are over. That last claim is probabilistic (see `TERMS_SKIPPED_MIN`).
//!
//! Repair requires a quorum of intact voters; without one, the node keeps waiting. A corrupt voter
//! in a cluster of two voters is therefore never readmitted. A corrupt node that has never had a
//! peer fails to start.

use super::corruption::CorruptFollower;
use crate::{
    Index, NodeId, ProgressState, Report, Round, Term,
    api::id::NUMBER_MAX,
    consensus::{node::Node, replicate::Replication},
};

/// The minimum number of terms that a leader skips before it readmits a corrupt node. A random
/// amount of up to the same size is added. A lost term is either at most a few elections ahead of
/// the leader's, or comes from an earlier skip, which the random part is unlikely to repeat.
const TERMS_SKIPPED_MIN: u64 = 1 << 20;

impl Replication {
    /// Records a follower's status report. A new corruption report resets the follower's progress.
    /// Returns whether the rest of the reply should be processed.
    pub(crate) fn note_report(&mut self, node: &mut Node, from: NodeId, report: Report) -> bool {
        let last = node.log.last().index;
        let Some(progress) = self.progress.get_mut(&from) else { return false };
        progress.report = report;
        let known = progress.corrupt.map(|corrupt| corrupt.incarnation);
        let Some(incarnation) = report.damaged.filter(|&id| known != Some(id)) else {
            progress.corrupt = progress.corrupt.filter(|_| report.damaged.is_some());
            return true;
        };
        let sending = progress.reset_progress(self.next_session.take_next(), last);
        let since = node.corrupt_peers.first_reported(from, incarnation, node.term());
        let is_past = since.get() + TERMS_SKIPPED_MIN <= node.term().get();
        let upto = is_past.then_some(last);
        progress.corrupt = Some(CorruptFollower { incarnation, reported_at: self.round, upto });
        node.corrupt_peers.retain(|peer| self.progress.contains_key(&peer));
        node.outbox.snapshots.extend(sending.cancel(from));
        false
    }
}

/// Returns a much higher term to campaign in, if a corrupt follower is waiting for that and a quorum of
/// intact voters is responsive. Commits pause for the round trip of the election.
pub(crate) fn maybe_skip_terms(node: &mut Node, replication: &Replication) -> Option<Term> {
    if replication.progress.values().all(|progress| progress.corrupt.is_none()) {
        return None;
    }
    let id = node.config.id;
    let membership = node.memberships.current();
    let answered = membership.quorum_value(|voter| match replication.progress.get(&voter) {
        Some(progress) if progress.corrupt.is_none() => progress.acked_round,
        None if voter == id => Round(u64::MAX),
        Some(_) | None => Round::default(),
    });
    // A follower that needs a snapshot receives it first, because an election would cancel the
    // transfer.
    let is_waited_for = replication.progress.values().any(|progress| {
        progress.state() == ProgressState::Replicate
            && progress
                .corrupt
                .is_some_and(|corrupt| !corrupt.is_proven() && corrupt.reported_at < answered)
    });
    let is_busy = node.commit_index() < replication.noop_index;
    if !is_waited_for || is_busy || !node.can_campaign() {
        return None;
    }
    let skipped = TERMS_SKIPPED_MIN + node.rng.up_to(TERMS_SKIPPED_MIN);
    let term = node.term().get() + skipped;
    (term < NUMBER_MAX).then_some(Term(term))
}

/// Completes a follower's repair once the required entries are durable. Its log matches the leader's up
/// to `received`.
pub(crate) fn maybe_recover(node: &mut Node, leader: NodeId, received: Index) {
    let Some(corruption) = &node.corruption else { return };
    if corruption.is_repaired(node.term(), received.min(node.writes.durable_index())) {
        node.complete_repair(leader, corruption.applied());
    }
}
