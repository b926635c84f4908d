//! Whether a leader accepts a requested membership change (§6, thesis §4).
//!
//! At most one change is in progress, and none starts before the leader has committed an entry in
//! its term (pitfall B1). A requested change of voters is confirmed like a linearizable read: a
//! quorum of the old voters and a quorum of the new voters must acknowledge a round that started
//! after the request. Earlier acknowledgements may be stale, and a newly elected leader has none.
//! New health reports must also show that the change leaves a usable copy of the data, and that the
//! remaining voters work.

use std::sync::Arc;

use super::reconfigure;
use crate::{
    Body, ChangeError, ChangeSet, EntryId, Index, Membership, NodeId, Payload, ProposalId,
    ProposalOutcome, Rejection, Round, Timestamp,
    consensus::{node::Node, replicate::Replication},
    health::assessment::Assessment,
    witness::withholding::Withholding,
};

/// A requested change that the leader has not yet accepted or rejected.
#[derive(Clone, Debug)]
pub(crate) struct RequestedChange {
    requester: Requester,
    change: ChangeSet,
    /// The latest round at the time of the request. Acknowledging a later round proves liveness.
    after: Round,
    /// The same for health reports.
    reports_after: Round,
    /// The commit index at the time of the request.
    committed: Index,
    deadline: Timestamp,
}

/// The recipient of a change's outcome.
#[derive(Clone, Copy, Debug)]
pub(super) enum Requester {
    Here(ProposalId),
    /// A follower that forwarded the change, and its ID for the request.
    Follower(NodeId, ProposalId),
}

impl Requester {
    pub(super) fn reply(self, node: &mut Node, result: Result<EntryId, Rejection>) {
        match self {
            Self::Here(id) => node.outbox.proposals.push(match result {
                Ok(at) => ProposalOutcome::Appended { id, at },
                Err(why) => ProposalOutcome::Rejected { id, why },
            }),
            Self::Follower(from, number) => {
                node.send(from, Body::ProposeReply(vec![(number, result)]));
            }
        }
    }
}

impl RequestedChange {
    pub(super) fn new(
        node: &Node,
        requester: Requester,
        change: ChangeSet,
        after: Round,
        reports_after: Round,
    ) -> Self {
        // A forwarding follower waits for one election timeout, and must receive a rejection before
        // then.
        let deadline = node.now + node.config.election_timeout / 2;
        Self { requester, change, after, reports_after, committed: node.commit_index(), deadline }
    }

    pub(super) fn requester(&self) -> Requester {
        self.requester
    }

    /// Returns the membership to append or the rejection, or `None` while responses are outstanding.
    pub(super) fn decide(
        &self,
        assessment: Assessment<'_>,
        replication: &Replication,
        withholding: &Withholding,
    ) -> Option<Result<Membership, Rejection>> {
        let node = assessment.node;
        match plan_change(node, replication, &self.change) {
            Ok(next) if next.is_joint() => {
                match self.confirm_voters(assessment, replication, withholding, &next) {
                    Err(_) if node.now < self.deadline => None,
                    result => Some(result.map(|()| next)),
                }
            }
            result => Some(result),
        }
    }

    /// Checks the replies and reports since the request of the joint membership `next`.
    fn confirm_voters(
        &self,
        assessment: Assessment<'_>,
        replication: &Replication,
        withholding: &Withholding,
        next: &Membership,
    ) -> Result<(), Rejection> {
        let node = assessment.node;
        if !would_decide(assessment, replication, next, self.after) {
            return Err(Rejection::NoQuorum);
        }
        let assessment = assessment.after(self.reports_after);
        let added_by = node.memberships.current_at().index;
        let mut promoted = next.data_voters().filter(|id| !next.outgoing.contains(id));
        if let Some(id) = promoted.find(|&id| !assessment.serves(id, added_by)) {
            return Err(Rejection::InvalidChange(ChangeError::NotCaughtUp(id)));
        }
        if !assessment.keeps_copy(next, self.committed) {
            return Err(Rejection::NoQuorum);
        }
        // A member that answers heartbeats may still be unable to write.
        let remaining = reconfigure::leave(next);
        let leaving: Vec<NodeId> =
            next.outgoing.iter().copied().filter(|&id| !remaining.is_voter(id)).collect();
        let behind_witness = withholding.behind_witness(node, replication);
        if leaving.is_empty() || assessment.survives_removal(&remaining, &behind_witness) {
            return Ok(());
        }
        // Until the deadline, a member that seems to have failed may only have a report in flight.
        let is_repair = self.deadline <= node.now && assessment.is_repair(&remaining, &leaving);
        if is_repair { Ok(()) } else { Err(Rejection::NoQuorum) }
    }

    /// Rejects the pending change when the leader steps down. The change is not in the log. A
    /// forwarding follower gets no reply, because it detects the leader change itself.
    pub(crate) fn abandon(&self, node: &mut Node, leader: Option<NodeId>) {
        if let Requester::Here(id) = self.requester {
            let why = Rejection::NotLeader { leader };
            node.outbox.proposals.push(ProposalOutcome::Rejected { id, why });
        }
    }
}

/// Validates a change and returns the first membership to append for it.
fn plan_change(
    node: &Node,
    replication: &Replication,
    change: &ChangeSet,
) -> Result<Membership, Rejection> {
    // Until the no-op entry commits, an earlier leader may have a pending change that this one
    // lacks, and the two changes could commit with disjoint quorums (pitfall B1).
    if node.commit_index() < replication.noop_index {
        return Err(Rejection::NotReady);
    }
    let at = node.memberships.current_at();
    let current = node.memberships.current();
    if node.commit_index() < at.index || current.is_joint() {
        return Err(Rejection::MembershipInProgress { at });
    }
    if change.expect.is_some_and(|expected| !is_unchanged_since(node, expected)) {
        return Err(Rejection::MembershipChanged { now: at });
    }
    let next = reconfigure::change(current, change, |id| replication.is_caught_up(id))
        .map_err(Rejection::InvalidChange)?;
    node.check_size(Payload::Membership(Arc::new(next.clone())).byte_len())?;
    Ok(next)
}

/// Returns whether the joint membership `next` could be completed. A quorum of the old voters
/// and a quorum of the new voters must have acknowledged a round later than `after`, have a working
/// disk with space, and be able to vote. A follower that is still repairing its log does not count,
/// because it could not help to elect a replacement if this leader failed.
///
/// Without this check, a change could start and never finish, blocking all commits. For
/// example, a voter that is needed for the quorum must not be removed while another is down.
fn would_decide(
    assessment: Assessment<'_>,
    replication: &Replication,
    next: &Membership,
    after: Round,
) -> bool {
    let node = assessment.node;
    next.has_quorum(|voter| match replication.progress.get(&voter) {
        _ if assessment.is_disk_hung(voter) => false, // it still answers heartbeats
        Some(progress) => {
            let may_vote = progress.readmission().is_none();
            after < progress.counted_round() && may_vote && !progress.report.is_full
        }
        None => voter == node.config.id && !node.disk.is_full(),
    })
}

/// Returns whether the current membership and an entry of this term are both committed. Until
/// then, a recovered membership may still be overwritten, and a joint membership may be stored
/// by only one of its voter sets (pitfall M2).
pub(super) fn is_membership_settled(node: &Node, replication: &Replication) -> bool {
    replication.noop_index.max(node.memberships.current_at().index) <= node.commit_index()
}

/// Returns whether `entry` is in the log and the membership has not changed since. A node
/// restored from a snapshot knows only an entry at which its membership was in effect, and not
/// the entry that introduced it.
fn is_unchanged_since(node: &Node, entry: EntryId) -> bool {
    let at = node.memberships.current_at();
    entry == at || (at.index < entry.index && node.log.id_at(entry.index) == Some(entry))
}
