//! Checks quorum arithmetic against a brute-force model that enumerates every subset.

use std::collections::BTreeSet;

use fastrand::Rng;
use kontiki_raft::{Index, Member, MemberRole, Membership, NodeId, Promotion};

fn random_subset(rng: &mut Rng, ids: &[u64]) -> Vec<u64> {
    ids.iter().copied().filter(|_| rng.bool()).collect()
}

/// A random membership of voters, learners and outgoing voters.
struct Case {
    voters: Vec<u64>,
    outgoing: Vec<u64>,
    membership: Membership,
}

impl Case {
    fn random(rng: &mut Rng) -> Self {
        let ids: Vec<u64> = (1..=9).collect();
        let members = random_subset(rng, &ids);
        let voters = random_subset(rng, &members);
        let outgoing = if rng.bool() { Vec::new() } else { random_subset(rng, &ids) };
        let role = |id: &u64| {
            if voters.contains(id) {
                MemberRole::Voter
            } else {
                MemberRole::Learner { promotion: Promotion::ByHand }
            }
        };
        let membership = Membership {
            members: members
                .iter()
                .map(|id| Member {
                    id: NodeId(*id),
                    role: role(id),
                    address: "".into(),
                    store: None,
                    context: Default::default(),
                })
                .collect(),
            outgoing: outgoing.iter().copied().map(NodeId).collect(),
            next_id: NodeId(10),
        };
        Self { voters, outgoing, membership }
    }

    /// Returns the one or two voter sets.
    fn halves(&self) -> Vec<&[u64]> {
        let mut halves = vec![self.voters.as_slice()];
        if !self.outgoing.is_empty() {
            halves.push(&self.outgoing);
        }
        halves
    }

    /// Returns whether `nodes` includes a majority of each voter set.
    fn is_quorum(&self, nodes: &BTreeSet<u64>) -> bool {
        self.halves().iter().all(|half| {
            let (inside, outside): (Vec<u64>, Vec<u64>) =
                half.iter().partition(|id| nodes.contains(id));
            outside.len() < inside.len()
        })
    }
}

/// All subsets of 1..=9.
fn subsets() -> impl Iterator<Item = BTreeSet<u64>> {
    (0..512_u64).map(|bits| (1..=9).filter(|id| bits & (1 << (id - 1)) != 0).collect())
}

#[test]
fn a_quorum_is_a_majority_of_each_voter_set() {
    let mut rng = Rng::with_seed(1);
    for _ in 0..400 {
        let case = Case::random(&mut rng);
        for nodes in subsets() {
            assert_eq!(
                case.membership.has_quorum(|id| nodes.contains(&id.get())),
                case.is_quorum(&nodes),
                "{nodes:?} of {:?} and {:?}",
                case.voters,
                case.outgoing,
            );
        }
    }
}

/// Pitfall B3. The largest value such that the voters who have reached it are a quorum.
#[test]
fn the_quorum_value_is_the_largest_that_a_quorum_has_reached() {
    let mut rng = Rng::with_seed(2);
    for _ in 0..20_000 {
        let case = Case::random(&mut rng);
        let values: Vec<u64> = (0..=9).map(|_| rng.u64(..12)).collect();
        let value = |id: NodeId| values[usize::try_from(id.get()).expect("small")];

        let reached = |bound: u64| {
            let nodes: BTreeSet<u64> = (1..=9).filter(|&id| bound <= value(NodeId(id))).collect();
            case.is_quorum(&nodes)
        };
        // Without voters there is no quorum, and the result is zero.
        let naive = (0..12).rev().find(|&bound| reached(bound)).unwrap_or(0);

        let found = case.membership.quorum_value(|id| Index(value(id)));
        assert_eq!(
            found,
            Index(naive),
            "of {:?} and {:?} with {values:?}",
            case.voters,
            case.outgoing,
        );
    }
}

/// Any two quorums of a membership share a voter, so a term has at most one leader (§5.2).
#[test]
fn two_quorums_intersect() {
    let mut rng = Rng::with_seed(3);
    for _ in 0..20 {
        let case = Case::random(&mut rng);
        let quorums: Vec<BTreeSet<u64>> = subsets()
            .filter(|nodes| case.membership.has_quorum(|id| nodes.contains(&id.get())))
            .collect();
        for one in &quorums {
            for other in &quorums {
                assert!(!one.is_disjoint(other), "{one:?} and {other:?} are both quorums");
            }
        }
    }
}

/// A joint quorum holds a majority of the old voters and one of the new (thesis §4.3).
#[test]
fn neither_half_of_a_joint_membership_decides_alone() {
    let mut membership = Membership::of_voters([1, 2, 3].map(|id| (NodeId(id), "")));
    membership.outgoing = [4, 5, 6].map(NodeId).to_vec();
    let has = |ids: &[u64]| membership.has_quorum(|id| ids.contains(&id.get()));
    assert!(!has(&[1, 2, 3]));
    assert!(!has(&[4, 5, 6]));
    assert!(!has(&[1, 2, 3, 4]));
    assert!(has(&[1, 2, 4, 5]));
}
