//! Decides whether a node without data bootstraps a cluster, joins one, or waits.
//!
//! Callers ask the peers in their own way, and describe each cluster that they find as a
//! [`Response`]. A peer that is unreachable or has no data yields none.

use std::collections::BTreeSet;

use kontiki_raft::{MemberRole, Membership, NodeId};

/// What a node without data is allowed to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "every caller chooses one")]
pub enum Policy {
    /// It is an initial member by its settings. Only an operator adds it to an existing cluster.
    Bootstrap,
    /// It waits until an operator has added it.
    Join,
    /// It adds itself, or replaces the member that had its address.
    Enroll {
        /// Whether there is proof that no cluster exists, apart from one that lists this data
        /// directory as an initial member.
        may_bootstrap: bool,
    },
}

/// What a member of a cluster reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_structs, reason = "every caller sets all fields")]
pub struct Response {
    /// The responder's cluster ID.
    pub cluster: u64,
    /// Whether the responder is the node that was dialed. A stale name may lead to any cluster.
    pub is_verified: bool,
    /// The newest member at the asking node's address.
    pub member: Listing,
}

/// How a cluster lists an address. IDs increase over time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "every caller distinguishes these")]
pub enum Listing {
    /// No member has the address.
    Absent,
    /// The member has never run, or its data directory is that of the asking node.
    Awaited {
        /// The member's ID.
        id: u64,
        /// Whether this is the cluster that the asking node would bootstrap.
        is_initial: bool,
    },
    /// The member may have run with another data directory.
    Taken {
        /// The member's ID.
        id: u64,
        /// Whether it is a learner.
        is_learner: bool,
    },
}

impl Listing {
    /// Describes the member `id` that `membership` awaits, for a node whose settings make it
    /// `founder` among the initial `voters`.
    #[must_use]
    pub fn awaited(
        membership: &Membership,
        id: NodeId,
        founder: NodeId,
        voters: &Membership,
    ) -> Self {
        fn listed(membership: &Membership) -> impl Iterator<Item = (NodeId, &str)> {
            let voters = membership.members.iter().filter(|it| it.role == MemberRole::Voter);
            voters.map(|voter| (voter.id, &*voter.address))
        }
        // With another ID, the node replaces the initial member at its address, which remains a
        // voter until the replacement completes.
        let is_initial = id == founder && listed(membership).eq(listed(voters));
        Self::Awaited { id: id.get(), is_initial }
    }
}

/// The next step of a node without data. `response` is the position of the deciding response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "every caller must handle each step")]
#[expect(missing_docs, reason = "the fields are described above")]
pub enum Step {
    /// Start as an initial member.
    Bootstrap,
    /// Start as the member that the cluster awaits.
    Start { response: usize },
    /// Add a member for this node.
    Add { response: usize },
    /// Add a member that replaces the voter `id`.
    Replace { response: usize, id: u64 },
    /// Remove the learner of an earlier attempt, which may be bound to a lost data directory.
    RemoveLearner { response: usize, id: u64 },
    /// Ask again later.
    Wait(Wait),
}

/// Why a node without data cannot proceed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "every caller explains each reason")]
#[expect(missing_docs, reason = "the fields are those of `Step`")]
pub enum Wait {
    /// No cluster has responded, and the node may not bootstrap one.
    NoCluster,
    /// Only unverified nodes have responded.
    Unverified,
    /// The responders belong to these different clusters.
    Clusters(u64, u64),
    /// The cluster has no member at the node's address.
    NotAMember,
    /// The member at the node's address has run with another data directory.
    Taken { response: usize, id: u64 },
}

/// Chooses the next step of a node without data.
#[must_use]
pub fn decide(policy: Policy, responses: &[Response]) -> Step {
    let may_bootstrap =
        matches!(policy, Policy::Bootstrap | Policy::Enroll { may_bootstrap: true });
    let may_enroll = matches!(policy, Policy::Enroll { .. });
    // Even an unverified responder may be a member whose address has changed.
    if responses.is_empty() {
        return if may_bootstrap { Step::Bootstrap } else { Step::Wait(Wait::NoCluster) };
    }
    let candidates = match one_cluster(responses) {
        Ok(candidates) => candidates,
        Err(why) => return Step::Wait(why),
    };
    // Responders may lag. The newest member at the address counts, and one responder that has met
    // it outweighs those that still await it.
    let age = |&position: &usize| match responses[position].member {
        Listing::Absent => (0, false),
        Listing::Awaited { id, .. } => (id, false),
        Listing::Taken { id, .. } => (id, true),
    };
    let Some(response) = candidates.into_iter().rev().max_by_key(age) else {
        return Step::Wait(Wait::Unverified);
    };
    match responses[response].member {
        Listing::Awaited { is_initial: true, .. } if may_bootstrap => Step::Bootstrap,
        Listing::Awaited { .. } => Step::Start { response },
        Listing::Taken { id, .. } if !may_enroll => Step::Wait(Wait::Taken { response, id }),
        Listing::Taken { id, is_learner: true } => Step::RemoveLearner { response, id },
        Listing::Taken { id, is_learner: false } => Step::Replace { response, id },
        Listing::Absent if may_enroll => Step::Add { response },
        Listing::Absent => Step::Wait(Wait::NotAMember),
    }
}

/// Returns the positions of the verified responses from the cluster that the node belongs in.
fn one_cluster(responses: &[Response]) -> Result<Vec<usize>, Wait> {
    let mut verified: Vec<_> =
        responses.iter().enumerate().filter(|(_, it)| it.is_verified).collect();
    // A leftover node of an old cluster does not know the members that were added to the new one.
    let awaiting: BTreeSet<u64> = verified
        .iter()
        .filter(|(_, it)| matches!(it.member, Listing::Awaited { .. }))
        .map(|(_, it)| it.cluster)
        .collect();
    verified.retain(|(_, it)| awaiting.is_empty() || awaiting.contains(&it.cluster));
    let mut clusters = verified.iter().map(|(_, it)| it.cluster);
    if let Some(first) = clusters.next()
        && let Some(other) = clusters.find(|cluster| *cluster != first)
    {
        return Err(Wait::Clusters(first, other));
    }
    Ok(verified.into_iter().map(|(position, _)| position).collect())
}

/// Returns whether a node that enrolls itself may give up its data, because the cluster that it
/// belongs in has no member at its address. The responses must come from linearizable reads.
///
/// Without such a response, the node must start with its data, because the quorum may need it.
#[must_use]
pub fn is_removed(responses: &[Response]) -> bool {
    matches!(decide(Policy::Enroll { may_bootstrap: false }, responses), Step::Add { .. })
}

/// Returns whether two addresses have an alternative in common. Each is a comma-separated list.
#[must_use]
pub fn overlap(one: &str, other: &str) -> bool {
    one.split(',').any(|at| other.split(',').any(|it| it == at))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENROLL: Policy = Policy::Enroll { may_bootstrap: true };

    fn of(cluster: u64, member: Listing) -> Response {
        Response { cluster, is_verified: true, member }
    }

    fn awaited(id: u64) -> Listing {
        Listing::Awaited { id, is_initial: false }
    }

    fn taken(id: u64) -> Listing {
        Listing::Taken { id, is_learner: false }
    }

    #[test]
    fn only_the_absence_of_any_cluster_allows_a_bootstrap() {
        assert_eq!(decide(Policy::Bootstrap, &[]), Step::Bootstrap);
        assert_eq!(decide(Policy::Join, &[]), Step::Wait(Wait::NoCluster));
        let initial = of(1, Listing::Awaited { id: 2, is_initial: true });
        assert_eq!(decide(Policy::Bootstrap, &[initial]), Step::Bootstrap);
        assert_eq!(decide(Policy::Join, &[initial]), Step::Start { response: 0 });
        let absent = of(1, Listing::Absent);
        assert_eq!(decide(Policy::Bootstrap, &[absent]), Step::Wait(Wait::NotAMember));
    }

    #[test]
    fn an_unverified_responder_decides_nothing() {
        for member in [Listing::Absent, awaited(1), taken(1)] {
            let foreign = Response { is_verified: false, ..of(9, member) };
            assert_eq!(decide(ENROLL, &[foreign]), Step::Wait(Wait::Unverified));
            assert!(!is_removed(&[foreign]));
            assert_eq!(
                decide(ENROLL, &[foreign, of(1, Listing::Absent)]),
                Step::Add { response: 1 }
            );
        }
        assert!(!is_removed(&[]));
        assert!(is_removed(&[of(1, Listing::Absent)]));
    }

    #[test]
    fn of_several_clusters_only_one_that_awaits_the_node_is_joined() {
        let old = of(1, taken(7));
        assert_eq!(decide(ENROLL, &[old, of(2, awaited(2))]), Step::Start { response: 1 });
        assert_eq!(decide(ENROLL, &[old, of(2, taken(2))]), Step::Wait(Wait::Clusters(1, 2)));
    }

    #[test]
    fn the_newest_member_at_the_address_decides() {
        let step = |one, other| decide(ENROLL, &[of(1, one), of(1, other)]);
        assert_eq!(step(taken(2), awaited(4)), Step::Start { response: 1 });
        assert_eq!(step(awaited(4), taken(4)), Step::Replace { response: 1, id: 4 });
        assert_eq!(step(taken(4), Listing::Absent), Step::Replace { response: 0, id: 4 });
    }
}
