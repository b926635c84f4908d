//! Automatic promotion of learners (thesis §4.2.1).
//!
//! A learner is promoted only with proof that it is a useful voter:
//!
//! 1. Its log has stayed caught up for an election timeout, so it will not delay commits.
//! 2. A data learner has also *served* for that long (see `health`), and has applied the current
//!    membership. It has therefore applied every entry before its own addition.
//!    A witness replaces a data voter only while another one serves.
//! 3. The learner, and quorums of the old and new voters, have then acknowledged a new round.
//!
//! The learner can still fail afterwards. That stops a cluster that grows from one voter to two.

use super::reconfigure;
use crate::{
    Change, ChangeSet, Member, MemberRole, Membership, NodeId, Promotion, Round, Timestamp,
    consensus::{node::Node, replicate::Replication},
    health::assessment::Assessment,
};

/// Decides when a leader promotes a learner.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Promoter {
    pending: Option<PendingPromotion>,
}

/// A promotion that waits for the acknowledgements of a new round.
#[derive(Clone, Copy, Debug)]
struct PendingPromotion {
    learner: NodeId,
    /// The latest round when the learner became eligible.
    after: Round,
    /// Acknowledgements that are spread over a longer time do not show a quorum.
    deadline: Timestamp,
}

#[derive(Debug)]
pub(super) enum PromotionStep {
    Wait,
    /// A learner has become eligible, which a new round must confirm.
    StartRound,
    Promote(Membership),
}

impl Promoter {
    /// Promotes the first eligible learner, once that is confirmed.
    pub(super) fn due_promotion(
        &mut self,
        assessment: Assessment<'_>,
        replication: &Replication,
    ) -> PromotionStep {
        let node = assessment.node;
        let pending = self.pending.take();
        let Some((learner, next)) = eligible_learner(assessment, replication) else {
            return PromotionStep::Wait;
        };
        let pending =
            pending.filter(|pending| pending.learner == learner && node.now < pending.deadline);
        let Some(pending) = pending else {
            let deadline = node.now + node.config.election_timeout;
            self.pending = Some(PendingPromotion { learner, after: replication.round, deadline });
            return PromotionStep::StartRound;
        };
        let has_acked = |id| match replication.progress.get(&id) {
            Some(progress) => pending.after < progress.counted_round(),
            None => id == node.config.id,
        };
        if has_acked(learner) && next.has_quorum(has_acked) {
            return PromotionStep::Promote(next);
        }
        self.pending = Some(pending);
        PromotionStep::Wait
    }
}

/// Returns whether a promotion is waiting that depends on the state machine of any member.
pub(super) fn needs_reports(node: &Node, replication: &Replication) -> bool {
    node.memberships.current().members.iter().any(|member| {
        let is_replacing =
            matches!(member.role, MemberRole::Learner { promotion: Promotion::Replacing(_) });
        is_waiting_for_promotion(replication, member) && (!member.is_witness() || is_replacing)
    })
}

/// Returns the first learner that is eligible, and the membership that promotes it.
fn eligible_learner(
    assessment: Assessment<'_>,
    replication: &Replication,
) -> Option<(NodeId, Membership)> {
    let node = assessment.node;
    let current = node.memberships.current();
    let mut eligible =
        current.members.iter().filter(|member| is_eligible(assessment, replication, member));
    eligible.find_map(|member| {
        let promote = ChangeSet::one(Change::Promote(member.id));
        // The learner is not promoted if that would exceed the voter limit.
        let next = reconfigure::change(current, &promote, |_| true).ok()?;

        // A data learner that is eligible is itself the copy.
        let keeps_copy = !member.is_witness() || assessment.keeps_copy(&next, node.commit_index());
        keeps_copy.then_some((member.id, next))
    })
}

fn is_eligible(assessment: Assessment<'_>, replication: &Replication, member: &Member) -> bool {
    let node = assessment.node;
    let id = member.id;
    let has_lasted = |since: Option<Timestamp>| {
        since.is_some_and(|since| since + node.config.election_timeout <= node.now)
    };
    let Some(progress) = replication.progress.get(&id) else { return false };
    if !is_waiting_for_promotion(replication, member) || !has_lasted(progress.caught_up_since) {
        return false;
    }
    // A full voter can stop the writes, unless a full leader has stopped them already.
    if progress.report.is_full && !node.disk.is_full() {
        return false;
    }
    if member.is_witness() {
        return true;
    }
    let has_served = !assessment.has_reports(id) || has_lasted(assessment.serving_since(id));

    has_served && assessment.serves(id, node.memberships.current_at().index)
}

fn is_waiting_for_promotion(replication: &Replication, member: &Member) -> bool {
    let is_automatic = match member.role {
        MemberRole::Learner { promotion } => promotion != Promotion::ByHand,
        MemberRole::Voter | MemberRole::Leaving => false,
    };
    is_automatic && replication.is_caught_up(member.id)
}
