//! Tracks membership changes that complete only when their new members are voters.
//!
//! A change commits long before the added members have caught up. The leader later promotes them
//! automatically and removes the members that they replace. This module tracks the requests that
//! wait for that:
//!
//! ```text
//!   requested ──► committed: new members are learners ──► all are voters: done
//!                                   └──► deadline passed: unfinished
//! ```

use std::{collections::BTreeMap, sync::Arc};

use kontiki_raft::{
    Change, ChangeSet, EntryId, MemberRole, Membership, NodeId, Promotion, Timestamp,
};

use super::answer::RequestId;

/// The requests that are waiting for their new members to become voters.
#[derive(Debug, Default)]
pub(crate) struct Promotions(BTreeMap<RequestId, Awaited>);

#[derive(Debug)]
struct Awaited {
    deadline: Timestamp,
    /// The addresses of the new members.
    addresses: Vec<Arc<str>>,
    /// The entry that committed the change, and the IDs assigned to the new members.
    committed: Option<(EntryId, Vec<NodeId>)>,
}

/// The outcome of a change.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Promoted {
    /// The change is complete. Contains the resulting membership and its entry.
    Done(EntryId, Arc<Membership>),
    /// The change committed at this entry and is still in progress, but the request has timed out.
    Unfinished(EntryId),
}

impl Promotions {
    /// Registers a request that waits for the members added by `change` to become voters.
    pub(crate) fn open(&mut self, id: RequestId, change: &ChangeSet, deadline: Timestamp) {
        let address = |change: &Change| match change {
            Change::AddLearner { address, .. } | Change::Replace { address, .. } => {
                Some(Arc::clone(address))
            }
            Change::Promote(_) | Change::Demote(_) | Change::Remove(_) | Change::Update { .. } => {
                None
            }
        };
        let addresses = change.changes.iter().filter_map(address).collect();
        self.0.insert(id, Awaited { deadline, addresses, committed: None });
    }

    /// Records that the change committed with this membership. Returns whether the request keeps
    /// waiting.
    pub(crate) fn on_committed(
        &mut self,
        id: RequestId,
        at: EntryId,
        membership: &Membership,
    ) -> bool {
        let Some(awaited) = self.0.get_mut(&id) else { return false };
        // The replaced member may have the same address, but it has a lower ID.
        let newest = |address: &Arc<str>| {
            let mut members = membership.members.iter().rev();
            members.find(|member| member.address == *address).map(|member| member.id)
        };
        awaited.committed = Some((at, awaited.addresses.iter().filter_map(newest).collect()));
        true
    }

    /// Stops tracking a request that has completed in another way.
    pub(crate) fn close(&mut self, id: RequestId) {
        self.0.remove(&id);
    }

    /// Returns the requests that have completed or timed out. `newest` is the latest committed
    /// membership, if known.
    pub(crate) fn settle(
        &mut self,
        now: Timestamp,
        newest: Option<&(EntryId, Arc<Membership>)>,
    ) -> Vec<(RequestId, Promoted)> {
        let mut settled = Vec::new();
        self.0.retain(|&id, Awaited { deadline, committed, .. }| {
            let Some((at, new)) = committed else { return true };
            if let Some((at, membership)) = newest.filter(|(_, it)| is_done(it, new)) {
                settled.push((id, Promoted::Done(*at, Arc::clone(membership))));
            } else if *deadline <= now {
                settled.push((id, Promoted::Unfinished(*at)));
            } else {
                return true;
            }
            false
        });
        settled
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the earliest deadline.
    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        self.0.values().map(|awaited| awaited.deadline).min()
    }
}

/// Whether none of these members is still waiting for automatic promotion.
fn is_done(membership: &Membership, new: &[NodeId]) -> bool {
    let waits = |id: &NodeId| {
        matches!(
            membership.member(*id).map(|member| member.role),
            Some(MemberRole::Learner {
                promotion: Promotion::WhenCaughtUp | Promotion::Replacing(_)
            })
        )
    };
    !membership.is_joint() && !new.iter().any(waits)
}
