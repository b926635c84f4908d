//! When a learner with seeds asks to become a voter.
//!
//! A data node joins as a learner that no leader promotes automatically. It proposes its own promotion while
//! its cluster has fewer data voters than its target. The leader checks that like any requested change, and
//! accepts it only for the membership that the learner has seen, so two learners never fill one vacancy.
//! A deployment that shrinks keeps its seeds, so a seed also takes the vote of a node that is not one.
//! The membership needs no new state, and a leader of an earlier release can take part.

use std::ops::RangeInclusive;

use kontiki_raft::{
    Change, ChangeSet, Health, Member, MemberRole, Membership, NodeId, Problem, Promotion,
    RaftCore, Timestamp,
};

use super::{join::overlap, record::Record};

/// The protocol's limit, which includes a witness.
pub(crate) const VOTERS_MAX: usize = 7;

/// Fewer voters tolerate no failure.
const VOTERS_MIN: usize = 3;

/// How long other learners wait for a seed that is not a voter to join or to report, in election timeouts.
const ABSENT_SEED_TIMEOUTS: u32 = 3;

/// How long they wait for a seed that is catching up.
const LAGGING_SEED_TIMEOUTS: u32 = 60;

const UNPROMOTED: MemberRole = MemberRole::Learner { promotion: Promotion::ByHand };

/// Returns the valid numbers of data voters. The first is the default.
#[must_use]
pub fn voter_targets(seed_count: usize) -> RangeInclusive<usize> {
    seed_count.max(VOTERS_MIN)..=VOTERS_MAX
}

/// Decides when a data node with seeds proposes its own promotion.
#[derive(Debug)]
pub struct Standby {
    target: usize,
    seeds: Vec<String>,
    /// Whether this node is known to have had a vote, and not to have yielded it to a seed. If it is a
    /// learner, it was demoted on request.
    has_been_voter: bool,
    /// Since when this node could have filled a vacancy.
    eligible_since: Option<Timestamp>,
}

impl Standby {
    /// `initial` is the membership with which the node `id` has first started.
    #[must_use]
    pub fn new(target: usize, seeds: Vec<String>, id: NodeId, initial: &Membership) -> Self {
        // Only a promotion ends the second role.
        let automatic = MemberRole::Learner { promotion: Promotion::WhenCaughtUp };
        let has_been_voter = initial
            .member(id)
            .is_some_and(|member| [MemberRole::Voter, automatic].contains(&member.role));
        Self { target, seeds, has_been_voter, eligible_since: None }
    }

    /// Records a demotion, which must outlast its log entries. Call this after each change of the membership.
    pub fn observe(&mut self, core: &RaftCore, record: &mut Record) {
        let id = core.config().id;
        // The joint membership that promotes a node may still be overwritten. No later one can undo that.
        let proves_vote = |membership: &Membership| {
            membership.outgoing.contains(&id) || (!membership.is_joint() && membership.is_voter(id))
        };
        for (_, membership) in core.memberships() {
            if proves_vote(membership) {
                self.has_been_voter = !self.yields_to_seed(id, membership);
            }
        }
        let own = core.status().membership.member(id);
        record.is_demoted |= self.has_been_voter && own.is_some_and(|own| own.role == UNPROMOTED);
    }

    /// Returns the change to propose now, if any. Call this about once per second.
    pub fn poll(
        &mut self,
        now: Timestamp,
        core: &RaftCore,
        record: &mut Record,
    ) -> Option<ChangeSet> {
        self.observe(core, record);
        let eligible_since = self.eligible_since.take().unwrap_or(now);
        let status = core.status();
        let membership = status.membership;
        let own = membership.member(status.id)?;
        let has_vacancy = self.has_vacancy(membership);
        if own.role != UNPROMOTED || record.is_demoted || !(has_vacancy || self.is_seed(own)) {
            return None;
        }
        let health = core.health()?;
        if !health.member(own.id)?.problems.is_empty() {
            return None;
        }
        let mut changes = vec![Change::Promote(own.id)];
        if !has_vacancy {
            changes.push(Change::Demote(self.stand_in(
                membership,
                &health,
                status.soft_state.leader,
            )?));
        }
        self.eligible_since = Some(eligible_since);
        let delay = core.config().election_timeout * self.delay(own, membership, &health);
        let is_due = eligible_since + delay <= now
            && status.soft_state.leader.is_some()
            && !membership.is_joint();
        is_due.then_some(ChangeSet { changes, expect: Some(status.last) })
    }

    fn is_seed(&self, member: &Member) -> bool {
        self.seeds.iter().any(|seed| overlap(seed, &member.address))
    }

    /// Returns the voter that is not a seed, and that the cluster would miss the least. Voters beyond the
    /// target were an operator's choice, or stem from an earlier release, so none of them is demoted.
    fn stand_in(
        &self,
        membership: &Membership,
        health: &Health,
        leader: Option<NodeId>,
    ) -> Option<NodeId> {
        let is_healthy = |id| health.member(id).is_some_and(|known| known.problems.is_empty());
        let others = membership
            .data_voters()
            .filter(|id| membership.member(*id).is_some_and(|member| !self.is_seed(member)));
        let least_needed = others.min_by_key(|id| (is_healthy(*id), leader == Some(*id)));
        least_needed.filter(|_| membership.data_voters().count() <= self.target)
    }

    /// Whether `membership` is the joint one that passes the vote of `id` to a seed.
    fn yields_to_seed(&self, id: NodeId, membership: &Membership) -> bool {
        let votes = |member: &&Member| member.role == MemberRole::Voter;
        let mut incoming = membership.members.iter().filter(votes);
        membership.is_joint()
            && incoming.clone().all(|member| member.id != id)
            && incoming
                .any(|member| !membership.outgoing.contains(&member.id) && self.is_seed(member))
    }

    fn has_vacancy(&self, membership: &Membership) -> bool {
        membership.data_voters().count() < self.target && membership.voters().count() < VOTERS_MAX
    }

    /// Returns for how many election timeouts `own` leaves a vacancy to the seeds.
    fn delay(&self, own: &Member, membership: &Membership, health: &Health) -> u32 {
        if self.is_seed(own) {
            return 0;
        }
        let is_reachable = |member: &Member| {
            let known = health.member(member.id);
            known.is_some_and(|known| !known.problems.contains(&Problem::Unreachable))
        };
        let delay_for = |seed: &String| {
            let mut here =
                membership.members.iter().filter(|member| overlap(&member.address, seed));
            if here.clone().any(|member| membership.is_voter(member.id)) {
                0
            } else if here.any(is_reachable) {
                LAGGING_SEED_TIMEOUTS
            } else {
                ABSENT_SEED_TIMEOUTS
            }
        };
        self.seeds.iter().map(delay_for).max().unwrap_or_default()
    }
}
