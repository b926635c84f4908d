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

use crate::{
    Change, ChangeSet, Member, MemberRole, Membership, NodeId, Promotion, Round, Timestamp,
    consensus::node::Node, consensus::replicate::Leading, health::assessment::Assessment,
    membership::reconfigure,
};

/// A promotion that waits for the acknowledgements of a new round.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingPromotion {
    learner: NodeId,
    /// The latest round when the learner became eligible.
    after: Round,
    /// Acknowledgements that are spread over a longer time do not show a quorum.
    deadline: Timestamp,
}

/// Returns whether the promotion of `learner` depends on the state machine of any member.
fn needs_reports(learner: &Member) -> bool {
    !learner.is_witness()
        || matches!(learner.role, MemberRole::Learner { promotion: Promotion::Replacing(_) })
}

impl Leading {
    /// Returns the membership that promotes the first eligible learner, once that is confirmed.
    pub(crate) fn due_promotion(&mut self, node: &mut Node) -> Option<Membership> {
        let pending = self.promotion.take();
        let members = &node.memberships.current().members;
        if members.iter().any(|it| self.is_waiting_for_promotion(it) && needs_reports(it)) {
            node.keep_requesting_reports();
        }
        let (learner, next) = self.eligible_learner(node)?;
        let pending = pending.filter(|it| it.learner == learner && node.now < it.deadline);
        let Some(pending) = pending else {
            let deadline = node.now + node.config.election_timeout;
            self.promotion = Some(PendingPromotion { learner, after: self.round, deadline });
            self.broadcast_heartbeat(node);
            return None;
        };
        let has_acked = |id| match self.progress.get(&id) {
            Some(progress) => pending.after < progress.counted().1,
            None => id == node.config.id,
        };
        if has_acked(learner) && next.has_quorum(has_acked) {
            return Some(next);
        }
        self.promotion = Some(pending);
        None
    }

    /// Returns the first learner that is eligible, and the membership that promotes it.
    fn eligible_learner(&self, node: &Node) -> Option<(NodeId, Membership)> {
        let current = node.memberships.current();
        let mut eligible = current.members.iter().filter(|member| self.is_eligible(node, member));
        eligible.find_map(|member| {
            let promote = ChangeSet::one(Change::Promote(member.id));
            // The learner is not promoted if that would exceed the voter limit.
            let next = reconfigure::change(current, &promote, |_| true).ok()?;
            let assessment = Assessment { node, leading: Some(self), after: Round::default() };
            // A data learner that is eligible is itself the copy.
            let keeps_copy =
                !member.is_witness() || assessment.keeps_copy(&next, node.commit_index);
            keeps_copy.then_some((member.id, next))
        })
    }

    fn is_waiting_for_promotion(&self, member: &Member) -> bool {
        let is_automatic = match member.role {
            MemberRole::Learner { promotion } => promotion != Promotion::ByHand,
            MemberRole::Voter | MemberRole::Leaving => false,
        };
        is_automatic && self.is_caught_up(member.id)
    }

    fn is_eligible(&self, node: &Node, member: &Member) -> bool {
        let id = member.id;
        let has_lasted = |since: Option<Timestamp>| {
            since.is_some_and(|since| since + node.config.election_timeout <= node.now)
        };
        let Some(progress) = self.progress.get(&id) else { return false };
        if !self.is_waiting_for_promotion(member) || !has_lasted(progress.caught_up_since) {
            return false;
        }
        // A full voter can stop the writes, unless a full leader has stopped them already.
        if progress.report.is_full && !node.storage.is_full {
            return false;
        }
        if member.is_witness() {
            return true;
        }
        let has_served = !node.reports.is_supported_by(id)
            || has_lasted(node.current_report(id).and_then(|report| report.serving_since));
        let assessment = Assessment { node, leading: Some(self), after: Round::default() };
        has_served && assessment.serves(id, node.memberships.current_at().index)
    }
}
