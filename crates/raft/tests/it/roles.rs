//! A node's role follows from its current membership, whether that came from the log or a snapshot.

use std::{sync::Arc, time::Duration};

use kontiki_raft::{
    Config, Effects, EntryId, HardState, Input, MemberRole, Membership, NodeId, Promotion,
    RaftCore, Recovered, Role, SnapshotMeta, Term, Timestamp,
};

/// Three members, of whom `learner` has no vote.
fn membership(learner: Option<u64>) -> Arc<Membership> {
    let mut membership = Membership::of_voters([1, 2, 3].map(|id| (NodeId(id), id.to_string())));
    for member in &mut membership.members {
        if Some(member.id.get()) == learner {
            member.role = MemberRole::Learner { promotion: Promotion::ByHand };
        }
    }
    Arc::new(membership)
}

fn node(membership: Arc<Membership>) -> RaftCore {
    let recovered = Recovered {
        hard_state: HardState { term: Term(1), ..HardState::default() },
        memberships: vec![(EntryId::ZERO, membership)],
        is_pristine: true,
        ..Recovered::default()
    };
    RaftCore::new(Config::new(NodeId(3), 1), recovered, Timestamp(1)).expect("the state is valid")
}

/// Completes the node's pending write.
fn persist(node: &mut RaftCore, now: Timestamp) {
    let mut effects = Effects::default();
    node.poll(now, &mut effects);
    if let Some(write) = effects.write.take() {
        node.step(now, Input::Persisted(write.ticket));
    }
}

/// Returns whether the node campaigns after a long time without a leader.
fn campaigns(node: &mut RaftCore) -> bool {
    let late = Timestamp(Duration::from_secs(1_000).as_nanos().try_into().expect("small"));
    node.step(late, Input::Timeout);
    node.status().soft_state.role == Role::PreCandidate
}

/// Pitfall M20. Learner status is stored only in the membership, so a snapshot's membership takes
/// effect as soon as the log is reset to it.
#[test]
fn a_snapshot_promotes_or_demotes_the_node() {
    for (before, after) in [(Some(3), None), (None, Some(3))] {
        assert_eq!(campaigns(&mut node(membership(before))), before.is_none());

        let mut node = node(membership(before));
        let last = EntryId::new(9, 1);
        let meta = SnapshotMeta { last, membership: membership(after) };
        node.step(Timestamp(2), Input::SnapshotReceived { from: NodeId(1), meta });
        persist(&mut node, Timestamp(2));
        assert_eq!(node.status().log_start, last);
        assert_eq!(campaigns(&mut node), after.is_none());
    }
}
