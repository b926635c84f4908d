//! How hosts and deletion are recorded in a group's membership.
//!
//! A member's address is the decimal ID of its host. A group is deleted once a membership is
//! committed in which a member has the deletion marker as its metadata.

use std::{fmt::Write, sync::Arc};

use kontiki_log::shared::{GroupId, HostId};
use kontiki_raft::{Bytes, Change, ChangeSet, Member, MemberRole, Membership, NodeId, StoreId};

use super::kind;
use crate::node_logic::lifecycle::lineage::cluster_hash;

const DELETED: &[u8] = b"\0kontiki: group deleted\0";

pub(crate) fn address_of(host: HostId) -> Arc<str> {
    host.0.to_string().into()
}

pub(crate) fn host_of(member: &Member) -> Option<HostId> {
    // Another spelling of an ID would put two members on one host.
    let is_canonical = &*member.address == "0" || !member.address.starts_with(['0', '+']);
    member.address.parse().ok().filter(|_| is_canonical).map(HostId)
}

pub(crate) fn member_on(membership: &Membership, host: HostId) -> Option<&Member> {
    membership.members.iter().find(|member| host_of(member) == Some(host))
}

/// Returns the member on `host` if it is the only one there.
pub(crate) fn sole_member_on(membership: &Membership, host: HostId) -> Option<&Member> {
    let mut members = membership.members.iter().filter(|member| host_of(member) == Some(host));
    members.next().filter(|_| members.next().is_none())
}

/// The founding membership. It names each host's data directory, so that a wiped host cannot found
/// the group again. `founders` must be sorted.
pub(crate) fn genesis(founders: &[(HostId, StoreId)], witness: Option<HostId>) -> Membership {
    let voters = (1..).zip(founders).map(|(id, (host, _))| (NodeId(id), address_of(*host)));
    let mut genesis = Membership::of_voters(voters);
    for (member, (host, store)) in genesis.members.iter_mut().zip(founders) {
        member.store = Some(*store);
        if witness == Some(*host) {
            member.context = Member::witness_context(&[]);
        }
    }
    genesis
}

/// Derives the cluster ID of a group from everything that defines its creation.
pub(crate) fn cluster_id(group: GroupId, kind: &str, genesis: &Membership) -> u64 {
    let mut token = format!("{}\0{}", group.0, kind::of_group(kind));
    for member in &genesis.members {
        write!(token, "\0{}", member.store.unwrap_or_default().get()).unwrap_or_default();
    }
    cluster_hash(genesis, &token)
}

/// Marks every member, so that the marker survives a later change.
pub(crate) fn deletion(membership: &Membership) -> ChangeSet {
    let staying = membership.members.iter().filter(|member| member.role != MemberRole::Leaving);
    let mark = |member: &Member| Change::Update {
        id: member.id,
        address: Arc::clone(&member.address),
        context: Bytes::from_static(DELETED),
    };
    ChangeSet { changes: staying.map(mark).collect(), expect: None }
}

pub(crate) fn is_deleted(membership: &Membership) -> bool {
    membership.members.iter().any(|member| member.metadata() == DELETED)
}
