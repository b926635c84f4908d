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
//!    [`Readmission`] with the incarnation ID and its last index when the follower first replied in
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
//!
//! # Loss detection
//!
//! The driver detects most corruption through checksums and reports it in [`Recovered::damaged`]. A
//! data directory that was rolled back to an older copy has also lost entries, but passes all local
//! checks. Only a leader that received the lost acknowledgements can detect this:
//!
//! 1. The follower rejects an append in a way that contradicts its match index, in a round later
//!    than the one in which the leader learned that index (`Progress::detect_data_loss`).
//! 2. The leader excludes the follower from quorums, and sends [`Readmission::LOST`] with the match
//!    index.
//! 3. The follower confirms the loss against its own log, marks itself corrupt, and is repaired as
//!    above. The driver persists the marker (see [`RaftCore::take_lost`]).
//!
//! A newly elected leader has no match indexes, so it cannot detect an earlier rollback. For the
//! detection of lost *messages*, see `link`.

use std::ops::RangeInclusive;

use crate::{
    EntryId, Index, NodeId, ProgressState, RaftCore, Readmission, Recovered, Report, RestoreError,
    Round, Term, VoteKind,
    consensus::append::Following,
    consensus::core::{NUMBER_MAX, Next},
    consensus::node::Node,
    consensus::replicate::Leading,
};

/// The minimum number of terms that a leader skips before it readmits a corrupt node. A random
/// amount of up to the same size is added. A lost term is either at most a few elections ahead of
/// the leader's, or comes from an earlier skip, which the random part is unlikely to repeat.
const TERMS_SKIPPED_MIN: u64 = 1 << 20;

/// The corruption state of this node's log.
#[derive(Clone, Debug)]
pub(crate) struct Corruption {
    range: RangeInclusive<Index>,
    /// A random incarnation ID. A readmission addressed to an earlier incarnation is ignored.
    pub(crate) incarnation: u64,
    /// The state machine's applied index at startup, which may be beyond the end of the log.
    pub(crate) applied: Index,
    /// The term of the latest readmission, and the index that it requires.
    readmission: Option<(Term, Index)>,
    /// Whether the driver has yet to be notified, so that it can persist the corruption marker.
    is_unreported: bool,
}

/// The leader's record of a follower with a corrupt log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CorruptFollower {
    incarnation: u64,
    /// The latest round when this leader received the corruption report.
    reported_at: Round,
    /// The leader's last index at that time. Set only if terms were skipped since the first report.
    upto: Option<Index>,
}

impl CorruptFollower {
    /// Returns whether the term skip is complete. The follower then counts towards quorums, and
    /// only needs to catch up to be readmitted.
    pub(crate) fn is_proven(self) -> bool {
        self.upto.is_some()
    }

    pub(crate) fn readmission(self) -> Option<Readmission> {
        self.upto.map(|upto| Readmission { life: self.incarnation, upto })
    }
}

/// Fails if the log is corrupt and no peer exists to repair it. The corrupt range may include the
/// entries that added the peers, so a node that has ever had one waits for a leader, regardless of
/// the recovered membership.
pub(crate) fn check_corruption(
    id: NodeId,
    recovered: &Recovered,
    has_had_peers: bool,
) -> Result<(), RestoreError> {
    let (Some(damaged), Some((_, membership))) = (&recovered.damaged, recovered.memberships.last())
    else {
        return Ok(());
    };
    let is_alone = membership.is_voter(id) && membership.replicas().len() == 1;
    if is_alone && !has_had_peers {
        return Err(RestoreError::DamagedAlone { damaged: damaged.clone() });
    }
    Ok(())
}

impl Corruption {
    /// Creates the corruption state, deriving the incarnation ID from a random value.
    pub(crate) fn new(range: RangeInclusive<Index>, random: u64, applied: Index) -> Self {
        let incarnation = random.max(Readmission::LOST + 1);
        Self { range, incarnation, applied, readmission: None, is_unreported: false }
    }

    pub(crate) fn range(&self) -> RangeInclusive<Index> {
        self.range.clone()
    }
}

impl RaftCore {
    /// Returns a newly detected range of lost entries, once.
    ///
    /// The leader can detect a loss that local checksums cannot, for example when the data
    /// directory was replaced with an older copy. The driver must persist the range and pass it in
    /// [`Recovered::damaged`] at the next startup.
    #[doc(alias("data loss", "rollback"))]
    pub fn take_lost(&mut self) -> Option<RangeInclusive<Index>> {
        let corruption =
            self.node.corruption.as_mut().filter(|corruption| corruption.is_unreported)?;
        corruption.is_unreported = false;
        Some(corruption.range())
    }
}

impl Leading {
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
        let (_, since) = *node
            .corrupt_peers
            .entry(from)
            .and_modify(|known| {
                if known.0 != incarnation {
                    *known = (incarnation, node.term);
                }
            })
            .or_insert((incarnation, node.term));
        let is_past = since.get() + TERMS_SKIPPED_MIN <= node.term.get();
        let upto = is_past.then_some(last);
        progress.corrupt = Some(CorruptFollower { incarnation, reported_at: self.round, upto });
        node.corrupt_peers.retain(|peer, _| self.progress.contains_key(peer));
        node.snapshot_effects.extend(sending.cancel(from));
        false
    }

    /// Campaigns in a much higher term if a corrupt follower is waiting for that and a quorum of
    /// intact voters is responsive. Commits pause for the round trip of the election.
    pub(crate) fn maybe_skip_terms(&self, node: &mut Node) -> Next {
        if self.progress.values().all(|progress| progress.corrupt.is_none()) {
            return Next::Same;
        }
        let id = node.config.id;
        let membership = node.memberships.current();
        let answered = membership.quorum_value(|voter| match self.progress.get(&voter) {
            Some(progress) if progress.corrupt.is_none() => progress.acked_round,
            None if voter == id => Round(u64::MAX),
            Some(_) | None => Round::default(),
        });
        // A follower that needs a snapshot receives it first, because an election would cancel the
        // transfer.
        let is_waited_for = self.progress.values().any(|progress| {
            progress.state() == ProgressState::Replicate
                && progress.corrupt.is_some_and(|it| it.upto.is_none() && it.reported_at < answered)
        });
        let is_busy = self.transfer.is_some() || node.commit_index < self.noop_index;
        if !is_waited_for || is_busy || !node.can_campaign() {
            return Next::Same;
        }
        let skipped = TERMS_SKIPPED_MIN + node.rng.up_to(TERMS_SKIPPED_MIN);
        let term = node.term.get() + skipped;
        if term < NUMBER_MAX { Next::Candidate(VoteKind::Transfer, Term(term)) } else { Next::Same }
    }
}

impl Following {
    /// Completes the repair once the required entries are durable. The node records a vote for the
    /// leader, so that it cannot vote for another candidate in this term. Requests from earlier
    /// terms are rejected anyway.
    ///
    /// Deviation: thesis §3.8 requires a server that has lost its state to rejoin under a new ID.
    pub(crate) fn maybe_recover(&self, node: &mut Node) {
        let Some(corruption) = &node.corruption else { return };
        let (Some(leader), Some((term, upto))) = (self.leader, corruption.readmission) else {
            return;
        };
        let matched = self.received().min(node.writes.durable_index());
        // Applied entries were committed, so a correct leader's `upto` already covers them.
        if term != node.term || matched < upto.max(corruption.applied) {
            return;
        }
        node.commit_index = node.commit_index.max(corruption.applied);
        node.corruption = None;
        node.voted_for = node.voted_for.or(Some(leader));
        node.writes.note_hard_state();
        node.writes.note_repair();
    }
}

impl Node {
    /// Records the index that the leader requires for readmission, if it is for this incarnation.
    pub(crate) fn note_readmission(&mut self, readmission: Option<Readmission>) {
        let term = self.term;
        if let (Some(corruption), Some(Readmission { life, upto })) =
            (&mut self.corruption, readmission)
            && corruption.incarnation == life
        {
            corruption.readmission = Some((term, upto));
        }
    }

    /// Handles the leader's notice that this node had acknowledged entries up to `upto`. If they
    /// are missing, the log was rolled back and is marked corrupt. The older copy either ends
    /// before `upto`, or contains different entries and fails the consistency check at `prev`.
    pub(crate) fn note_lost(&mut self, readmission: Option<Readmission>, prev: EntryId) {
        let Some(Readmission { life: Readmission::LOST, upto }) = readmission else { return };
        let (last, committed) = (self.log.last().index, self.commit_index);
        let is_other = committed < prev.index && self.log.id_at(prev.index) != Some(prev);
        let first = if last < upto { last.next() } else { committed.next() };
        if self.corruption.is_none() && (last < upto || is_other) && first <= upto {
            let random = self.rng.next_u64() ^ self.now.0;
            let corruption = Corruption::new(first..=upto, random, Index::ZERO);
            self.corruption = Some(Corruption { is_unreported: true, ..corruption });
        }
    }
}
