//! The identity of a group that was recovered or restored under an ID that may have been in use.
//!
//! Such a group is a new Raft cluster with one founder. Its founding membership also has a *marker*:
//! a learner that never gets a replica. The marker's address holds a random number, so the cluster
//! ID is new, and the cluster IDs of all predecessors. Every replica stores the founding membership,
//! so every host can recognize the replicas that the group has superseded.

use std::fmt::Write;

use kontiki_log::shared::{HostId, ReplicaSpec};
use kontiki_raft::{Bytes, Member, MemberRole, Membership, NodeId, Promotion};

use super::placement;

const MARKER_PREFIX: &str = "lineage:";

/// The least distance between the known node IDs of a predecessor and those of its successor. The
/// predecessor may have assigned further IDs, and a host's next replica needs a higher one.
const NODE_ID_GAP: u64 = 1_000_000;

/// Returns the marker of a group that succeeds `previous`, or that has no predecessor. `highest` is
/// at least the highest known node ID.
pub(crate) fn marker(previous: Option<&ReplicaSpec>, highest: NodeId, random: u64) -> Member {
    let mut address = format!("{MARKER_PREFIX}{random:016x}");
    let mut highest = highest;
    if let Some(ReplicaSpec { group, node, kind, genesis }) = previous {
        highest = highest.max(*node).max(genesis.next_id);
        for cluster in predecessors(genesis).chain([placement::cluster_id(*group, kind, genesis)]) {
            write!(address, ",{cluster:016x}").unwrap_or_default();
        }
    }
    Member {
        id: NodeId((highest.get() + NODE_ID_GAP).next_multiple_of(NODE_ID_GAP)),
        role: MemberRole::Learner { promotion: Promotion::ByHand },
        address: address.into(),
        store: None,
        context: Bytes::new(),
    }
}

/// The founding membership, which defines the cluster ID. It is never in the log.
pub(crate) fn genesis(founder: Member, marker: Member) -> Membership {
    let next_id = NodeId(founder.id.max(marker.id).get() + 1);
    let mut members = vec![founder, marker];
    members.sort_by_key(|member| member.id);
    Membership { members, outgoing: Vec::new(), next_id }
}

/// The first membership in the log: the founder, and a learner on each of the other `hosts` that the
/// leader promotes once it has caught up.
pub(crate) fn first_membership(genesis: &Membership, hosts: &[HostId]) -> Membership {
    let mut membership = genesis.clone();
    membership.members.retain(|member| member.role == MemberRole::Voter);
    for &host in hosts.iter().filter(|&&host| placement::member_on(genesis, host).is_none()) {
        membership.members.push(Member {
            id: membership.next_id,
            role: MemberRole::Learner { promotion: Promotion::WhenCaughtUp },
            address: placement::address_of(host),
            store: None,
            context: Bytes::new(),
        });
        membership.next_id = NodeId(membership.next_id.get() + 1);
    }
    membership
}

/// Whether the group that `genesis` has founded is a successor of `cluster`.
pub(crate) fn supersedes(genesis: &Membership, cluster: u64) -> bool {
    predecessors(genesis).any(|predecessor| predecessor == cluster)
}

/// Whether `node` may be a member of a successor.
pub(crate) fn is_successor_id(node: NodeId) -> bool {
    NODE_ID_GAP < node.get()
}

/// The cluster IDs of the groups that this one has superseded, oldest first.
pub(crate) fn predecessors(genesis: &Membership) -> impl Iterator<Item = u64> {
    let markers = genesis.members.iter().filter_map(|it| it.address.strip_prefix(MARKER_PREFIX));
    let fields = markers.flat_map(|marker| marker.split(',').skip(1));
    fields.filter_map(|field| u64::from_str_radix(field, 16).ok())
}
