//! The simulated operator of a swarm run. It adds, removes and replaces members, and provisions the
//! servers that join.

use std::time::Duration;

use kontiki_raft::{Change, ChangeSet, EntryId, Member, MemberRole, NodeId};

use super::{clients::leader, play::Play};
use crate::{
    report::trace::Failure,
    scenario::{LEADER, What},
};

/// The maximum number of nodes in one run.
const NODES_MAX: usize = 24;

impl Play {
    /// Provisions the committed members that do not exist yet.
    pub(super) fn set_up(&mut self) -> Result<(), Failure> {
        let (at, _) = self.world.committed_membership();
        if at == self.membership_at {
            return Ok(());
        }
        self.membership_at = at;
        for id in self.world.set_up_members() {
            self.seen.members_joined += 1;
            self.world.start(id)?;
        }
        Ok(())
    }

    /// Requests a membership change on some node.
    pub(super) fn change_members(&mut self, what: What, arg: u64) -> Result<(), Failure> {
        let up: Vec<NodeId> = self.world.node_ids().filter(|&id| self.world.is_up(id)).collect();
        // Usually send the request to the leader.
        let any = usize::try_from(arg % 7).ok().and_then(|at| up.get(at % up.len().max(1)));
        let asked = leader(&self.world).filter(|_| !arg.is_multiple_of(3)).or(any.copied());
        let (Some(asked), Some(member)) = (asked, self.member(what, arg)) else { return Ok(()) };
        let nodes = self.world.node_ids().count();
        if NODES_MAX <= nodes && matches!(what, What::AddLearner | What::Replace) {
            return Ok(());
        }
        // A careless operator skips the check and relies on the leader to reject the change.
        let takes_away = !self.scenario.is_careless
            && matches!(what, What::Remove | What::Demote | What::Replace);
        if !self.world.are_all_intact()
            && (self.is_changing() || (takes_away && !self.world.can_remove(member)))
        {
            return Ok(()); // a careful operator checks first
        }
        self.last_change = self.world.now();
        self.addresses += 1;
        if let Some(application) = &self.world.application
            && application.change_members(asked, what, member, arg)
        {
            return Ok(());
        }
        let address = format!("a{}", self.addresses).into();
        let mut context = self.world.member_context();
        if self.requests_witness(what, member) {
            context = Member::witness_context(&context);
        }
        let change = match what {
            What::AddLearner => Change::AddLearner { address, context, auto_promote: arg == 1 },
            What::Promote => Change::Promote(member),
            What::Demote => Change::Demote(member),
            What::Remove => Change::Remove(member),
            What::Replace => {
                return self.world.replace(asked, member, address, context).map(|_| ());
            }
            What::Update => Change::Update { id: member, address, context },
            _ => return Ok(()),
        };
        self.world.change_membership(asked, ChangeSet::one(change)).map(|_| ())
    }

    /// Usually keeps one witness. Every fourth request asks for the other kind of member, which the
    /// leader may have to reject.
    fn requests_witness(&self, what: What, member: NodeId) -> bool {
        let (_, membership) = self.world.committed_membership();
        let is_needed = match what {
            What::AddLearner => !membership.has_witness(),
            _ => membership.is_witness(member),
        };
        self.scenario.trial.has_witness() && is_needed != self.addresses.is_multiple_of(4)
    }

    /// Whether a requested change may still take effect.
    pub(super) fn is_changing(&self) -> bool {
        let patience = self.world.setup.request_timeout + Duration::from_secs(3);
        self.world.now() < self.last_change + patience && self.addresses != 0
    }

    /// Maps a step's argument to a member, preferring one to which the change applies.
    fn member(&self, what: What, arg: u64) -> Option<NodeId> {
        if arg == LEADER && what != What::Promote {
            return leader(&self.world);
        }
        let (_, membership) = self.world.committed_membership();
        let is_learner = |role: MemberRole| matches!(role, MemberRole::Learner { .. });
        let mut fitting: Vec<NodeId> = membership
            .members
            .iter()
            .filter(|member| match what {
                What::Promote => is_learner(member.role),
                What::Demote => member.role == MemberRole::Voter,
                _ => true,
            })
            .map(|member| member.id)
            .collect();
        // Replace members that have lost their disk first.
        if matches!(what, What::Replace | What::Remove) {
            let is_lost = |id: &NodeId| self.world.is_dead(*id);
            if fitting.iter().any(is_lost) {
                fitting.retain(is_lost);
            }
        }
        let at = usize::try_from(arg).unwrap_or_default() % fitting.len().max(1);
        fitting.get(at).copied()
    }
}

/// The membership entry ID before the first change.
pub(super) const NO_MEMBERSHIP: EntryId = EntryId::ZERO;
