//! Detects a node that serves in the place of another: a wiped founder, or a copy of a disk.
//!
//! Only a store ID or a cluster ID counts as evidence. A fence stops the node durably, and deletes
//! nothing.
//!
//! A mistyped address must not fence an unrelated cluster. A member therefore trusts an updated
//! address only after it has reached its peer there, or if the address was already in the
//! membership when it joined.

use kontiki_raft::{Membership, NodeId, StoreId};

use super::{
    admission::Refusal,
    join::overlap,
    record::Record,
    report::{Report, State},
};
use crate::Fence;

/// A member's statement that its cluster has another data directory at the receiver's address.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Claim {
    /// The sender's cluster ID.
    pub cluster: u64,
    /// The address as the membership has it. A stale name may have led to a node with another.
    pub address: String,
    /// The data directory that the cluster expects there. `None` if the member has never run.
    pub store: Option<StoreId>,
    /// See [`Lineage::token`](super::lineage::Lineage::token).
    pub token: Option<u64>,
}

/// What a member knows about a peer apart from its membership.
#[derive(Clone, Copy, Debug)]
#[expect(clippy::exhaustive_structs, reason = "the simulator constructs it")]
pub struct Contact {
    /// The peer's entry in the known peers file. A leader does not record its own store ID.
    pub first_seen: Option<StoreId>,
    /// Whether this process has reached the peer at the address that the membership now has.
    pub is_address_confirmed: bool,
}

/// A running or starting member.
#[derive(Clone, Copy, Debug)]
#[expect(clippy::exhaustive_structs, reason = "the simulator constructs it")]
pub struct Place<'a> {
    /// The member's ID.
    pub id: NodeId,
    /// Its latest membership.
    pub membership: &'a Membership,
    /// The membership with which it first started.
    pub initial: &'a Membership,
    /// The address that it announces to its peers, if one is configured.
    pub advertised: Option<&'a str>,
}

impl<'a> Place<'a> {
    /// Returns the member's address in the membership. It decides between copies of a directory.
    #[must_use]
    pub fn recorded(&self) -> Option<&'a str> {
        self.membership.member(self.id).map(|member| &*member.address)
    }

    /// Returns whether `peer` can provide evidence against this member. The address of a removed
    /// member may lead to any node.
    #[must_use]
    pub fn trusts(&self, peer: NodeId) -> bool {
        !self.membership.has_removed(peer)
    }

    /// Whether the member has never had a peer.
    pub(super) fn has_always_been_alone(&self) -> bool {
        self.initial.members.len() == 1
            && self.initial.members[0].id == self.id
            && self.membership.next_id == self.initial.next_id
    }

    /// Returns the recorded address, if the member is about to announce another one. It must probe
    /// that address first. A copy of a sole member cannot take anything over.
    #[must_use]
    pub fn moves_from(&self) -> Option<&'a str> {
        let has_peers = 1 < self.membership.members.len();
        self.recorded().filter(|recorded| {
            has_peers && self.advertised.is_some_and(|advertised| !overlap(advertised, recorded))
        })
    }
}

impl Record {
    /// Returns the claim to send if `refusal` reveals a stranger at the address of `peer`.
    #[must_use]
    pub fn claim(
        &self,
        place: Place<'_>,
        peer: NodeId,
        refusal: &Refusal,
        contact: Contact,
    ) -> Option<Claim> {
        // A node that was removed no longer learns of changes.
        place.recorded()?;
        let member = place.membership.member(peer).filter(|_| refusal.reveals_stranger(peer))?;
        // An updated address may be mistyped, and belong to an unrelated cluster. Another cluster is
        // therefore only told about an address at which the peer is known to have run.
        // That includes a replacement at the address of an initial member.
        let is_unchanged =
            place.initial.members.iter().any(|first| first.address == member.address);
        let is_foreign = matches!(refusal, Refusal::Cluster { .. });
        if is_foreign && !is_unchanged && !contact.is_address_confirmed {
            return None;
        }
        Some(Claim {
            cluster: self.cluster,
            address: member.address.to_string(),
            store: member.store.or(contact.first_seen),
            token: self.lineage.token,
        })
    }

    /// Returns the fence that follows from a claim.
    #[must_use]
    pub fn on_claim(&self, place: Place<'_>, claim: &Claim) -> Option<Fence> {
        let mut own = place.recorded().into_iter().chain(place.advertised);
        let is_meant = own.any(|address| overlap(address, &claim.address));
        // Another token is the operator's statement that this is a different cluster.
        let is_distinct = claim.token.is_some_and(|token| Some(token) != self.lineage.token);
        // A member that has never run may have been added with a wrong address. But a cluster with
        // this node's cluster ID was bootstrapped by a predecessor with the same settings.
        let is_successor =
            claim.store.map_or(claim.cluster == self.cluster, |store| store != self.store);
        let is_wiped = is_meant && is_successor && !is_distinct;
        (is_wiped && self.is_unproven(place.membership))
            .then_some(Fence::Wiped { cluster: claim.cluster })
    }

    /// Returns the fence that follows from a probe of the node's own recorded address.
    /// `incarnation` identifies this process, which the address may lead to.
    #[must_use]
    pub fn on_own_address(&self, id: NodeId, incarnation: u64, report: &Report) -> Option<Fence> {
        // Members that an older release bootstrapped from one image share their store ID.
        if report.details.as_ref().is_some_and(|details| details.id != id) {
            return None;
        }
        // A rebuilt directory keeps its store ID, but belongs to another cluster.
        let is_same_cluster =
            matches!(report.state, State::Member { cluster, .. } if cluster == self.cluster);
        let is_twin = report.store == self.store && report.incarnation != incarnation;
        (is_same_cluster && is_twin).then_some(Fence::Copy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unconfirmed_address_is_claimed_only_if_an_initial_member_had_it() {
        let initial = Membership::of_voters([(NodeId(1), "a:1"), (NodeId(2), "b:1")]);
        for (address, is_claimed) in [("a:1", true), ("c:1", false)] {
            let membership = Membership::of_voters([(NodeId(2), "b:1"), (NodeId(3), address)]);
            let place = Place {
                id: NodeId(2),
                membership: &membership,
                initial: &initial,
                advertised: None,
            };
            let refusal = Refusal::Cluster { dialer: 1, acceptor: 2 };
            let contact = Contact { first_seen: None, is_address_confirmed: false };
            let claim =
                Record::without_lineage(1, StoreId(1)).claim(place, NodeId(3), &refusal, contact);
            assert_eq!(claim.is_some(), is_claimed, "{address}");
        }
    }
}
