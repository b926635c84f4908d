//! Computes the membership that results from a change, as a pure function (§6, thesis §4.3).
//!
//! A change that does not affect the voters takes a single step. Any other change goes through a
//! joint membership, which requires a majority of both the old and the new voters. Two disjoint
//! sets of nodes can therefore never both form a quorum.

use std::sync::Arc;

use bytes::Bytes;

use crate::{
    Change, ChangeError, ChangeSet, Member, MemberRole, Membership, NodeId, Promotion,
    api::membership::VOTERS_MAX,
};

/// Applies `change` to the non-joint membership `current`. Returns the first membership to append,
/// which is joint if the voters change.
pub(crate) fn change(
    current: &Membership,
    change: &ChangeSet,
    is_caught_up: impl Fn(NodeId) -> bool,
) -> Result<Membership, ChangeError> {
    let mut target = current.clone();
    for change in &change.changes {
        target.change(change, &is_caught_up)?;
    }
    target.members.sort_by_key(|member| member.id);
    if target == *current {
        return Err(ChangeError::Empty);
    }
    check_witnesses(current, &target)?;
    match target.voters().count() {
        0 => Err(ChangeError::NoVoters),
        count if VOTERS_MAX < count => Err(ChangeError::TooManyVoters { count }),
        _ => Ok(enter(current, target)),
    }
}

/// Keeps the commands in every quorum. A second witness is rejected as soon as it is added, unless it
/// replaces the first, because it could never be promoted.
fn check_witnesses(current: &Membership, target: &Membership) -> Result<(), ChangeError> {
    if target.data_voters().next().is_none() {
        return Err(ChangeError::NoVoters);
    }
    let witnesses = || target.members.iter().filter(|member| member.is_witness());
    let is_adding = witnesses().any(|member| current.member(member.id).is_none());
    let count = witnesses()
        .filter(|member| match member.role {
            MemberRole::Learner { promotion: Promotion::Replacing(old) } => {
                is_adding && !target.is_witness(old)
            }
            MemberRole::Learner { .. } | MemberRole::Leaving => is_adding,
            MemberRole::Voter => true,
        })
        .count();
    if 1 < count { Err(ChangeError::SECOND_WITNESS) } else { Ok(()) }
}

/// Returns `target` if the voters are unchanged, and otherwise the joint membership that leads to
/// it.
fn enter(current: &Membership, mut target: Membership) -> Membership {
    let outgoing: Vec<NodeId> = current.voters().collect();
    if target.voters().eq(outgoing.iter().copied()) {
        return target;
    }
    // A removed voter counts until the joint membership ends, so its address must stay listed.
    let gone: Vec<Member> = current
        .members
        .iter()
        .filter(|member| member.role == MemberRole::Voter && target.member(member.id).is_none())
        .map(|member| Member { role: MemberRole::Leaving, ..member.clone() })
        .collect();
    target.members.extend(gone);
    target.members.sort_by_key(|member| member.id);
    target.outgoing = outgoing;
    target
}

/// Returns the final membership that follows a joint one.
pub(crate) fn leave(joint: &Membership) -> Membership {
    let mut members = joint.members.clone();
    members.retain(|member| member.role != MemberRole::Leaving);
    Membership { members, outgoing: Vec::new(), next_id: joint.next_id }
}

impl Membership {
    /// Applies one change. The members may be unsorted afterwards.
    fn change(
        &mut self,
        change: &Change,
        is_caught_up: impl Fn(NodeId) -> bool,
    ) -> Result<(), ChangeError> {
        match change {
            Change::AddLearner { address, context, auto_promote } => {
                let promotion =
                    if *auto_promote { Promotion::WhenCaughtUp } else { Promotion::ByHand };
                self.add_learner(promotion, address, context)
            }
            Change::Replace { old, address, context } => {
                self.member(*old).ok_or(ChangeError::NoSuchMember(*old))?;
                self.add_learner(Promotion::Replacing(*old), address, context)
            }
            &Change::Promote(id) => self.promote(id, is_caught_up(id)),
            &Change::Demote(id) => {
                let member = self.member_mut(id)?;
                if member.role != MemberRole::Voter {
                    return Err(ChangeError::NotAVoter(id));
                }
                member.role = MemberRole::Learner { promotion: Promotion::ByHand };
                Ok(())
            }
            &Change::Remove(id) => self.remove(id),
            Change::Update { id, address, context } => {
                self.check_address(address, Some(*id))?;
                let member = self.member_mut(*id)?;
                member.address = Arc::clone(address);
                member.set_metadata(context);
                Ok(())
            }
        }
    }

    fn add_learner(
        &mut self,
        promotion: Promotion,
        address: &Arc<str>,
        context: &Bytes,
    ) -> Result<(), ChangeError> {
        // A wiped node may rejoin at its old address, under a new ID.
        let replaced = match promotion {
            Promotion::Replacing(old) => Some(old),
            Promotion::ByHand | Promotion::WhenCaughtUp => None,
        };
        self.check_address(address, replaced)?;
        let id = self.next_id;
        self.next_id = NodeId(id.get() + 1);
        self.members.push(Member {
            id,
            role: MemberRole::Learner { promotion },
            address: Arc::clone(address),
            store: None,
            context: context.clone(),
        });
        Ok(())
    }

    /// Promotes a learner, and removes the member that it replaces, if any.
    fn promote(&mut self, id: NodeId, is_caught_up: bool) -> Result<(), ChangeError> {
        let member = self.member_mut(id)?;
        let MemberRole::Learner { promotion } = member.role else {
            return Err(ChangeError::NotALearner(id));
        };
        if !is_caught_up {
            return Err(ChangeError::NotCaughtUp(id));
        }
        member.role = MemberRole::Voter;
        if let Promotion::Replacing(old) = promotion {
            let old_role = self.member(old).map(|old| old.role);
            self.remove(old)?;
            if old_role != Some(MemberRole::Voter) {
                // The replacement of a learner remains a learner.
                self.member_mut(id)?.role = MemberRole::Learner { promotion: Promotion::ByHand };
            }
        }
        Ok(())
    }

    fn remove(&mut self, id: NodeId) -> Result<(), ChangeError> {
        self.member_mut(id)?;
        self.members.retain(|member| member.id != id);
        // A learner that was to replace the removed member now requires manual promotion.
        for member in &mut self.members {
            if member.role == (MemberRole::Learner { promotion: Promotion::Replacing(id) }) {
                member.role = MemberRole::Learner { promotion: Promotion::ByHand };
            }
        }
        Ok(())
    }

    fn member_mut(&mut self, id: NodeId) -> Result<&mut Member, ChangeError> {
        let member = self.members.iter_mut().find(|member| member.id == id);
        member.ok_or(ChangeError::NoSuchMember(id))
    }

    fn check_address(&self, address: &str, except: Option<NodeId>) -> Result<(), ChangeError> {
        let taken = self
            .members
            .iter()
            .find(|member| &*member.address == address && Some(member.id) != except);
        taken.map_or(Ok(()), |member| Err(ChangeError::AddressInUse(member.id)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replace(old: u64, address: &str) -> ChangeSet {
        let (address, context) = (address.into(), Bytes::new());
        ChangeSet::one(Change::Replace { old: NodeId(old), address, context })
    }

    /// A replacement may reuse the address of the member that it replaces, but no other member's.
    #[test]
    fn a_replacement_may_reuse_the_replaced_members_address() {
        let members = Membership::of_voters([(NodeId(1), "a:1"), (NodeId(2), "b:1")]);
        let next =
            change(&members, &replace(2, "b:1"), |_| false).expect("the address is reusable");
        assert_eq!(next.members.last().map(|member| &*member.address), Some("b:1"));
        assert!(!next.is_joint(), "no voter has changed yet");

        let rejected = change(&members, &replace(2, "a:1"), |_| false);
        assert_eq!(rejected, Err(ChangeError::AddressInUse(NodeId(1))));
    }
}
