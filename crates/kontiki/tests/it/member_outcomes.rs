//! Tests the outcomes of membership changes, and of proposals whose entries a snapshot skips.

use std::time::Duration;

use kontiki::{
    Bytes, Change, ChangeError, EntryId, MemberRole, Membership, NodeId, Rejection,
    storage::SnapshotMeta,
    unstable::{Answer, RequestId},
};
use kontiki_raft::Input;

use crate::support::harness::{ELECTION_TIMEOUT, HEARTBEAT, Harness, Outcome};

const LONG: Duration = Duration::from_secs(60);

fn changed(outcome: Outcome) -> (EntryId, Membership) {
    match outcome {
        Outcome::Answer(Answer::MembershipChanged { at, membership }) => {
            (at, Membership::clone(&membership))
        }
        outcome => panic!("the change failed: {outcome:?}"),
    }
}

fn learner(address: &str) -> Change {
    let (address, context) = (address.into(), Bytes::new());
    Change::AddLearner { address, context, auto_promote: false }
}

/// Pitfall M1: the request completes with the final step of the change, on any node.
#[test]
fn a_change_completes_when_its_last_step_is_committed() {
    let mut harness = Harness::new(3);
    let leader = harness.elect();
    let follower = leader % 3 + 1;
    for (number, id) in (0..).zip([leader, follower]) {
        let other = NodeId((follower % 3) + 1);
        let what = if number == 0 { Change::Demote(other) } else { Change::Promote(other) };
        let request = harness.change(id, what, LONG);
        assert_eq!(harness.outcomes(id, request), [], "the change is not committed yet");
        harness.run_for(5 * HEARTBEAT);
        let (at, membership) = changed(harness.outcome(id, request));
        assert!(!membership.is_joint(), "the joint membership is only an intermediate step");
        assert_ne!(at, EntryId::ZERO);
        let is_voter = membership.member(other).unwrap().role == MemberRole::Voter;
        assert_eq!(is_voter, number == 1);
    }
}

#[test]
fn concurrent_changes_run_sequentially() {
    let mut harness = Harness::new(3);
    let leader = harness.elect();
    let requests: Vec<RequestId> = (0..4)
        .map(|number| harness.change(leader, learner(&format!("new{number}")), LONG))
        .collect();
    harness.run_for(10 * HEARTBEAT);
    let mut ids: Vec<EntryId> =
        requests.iter().map(|request| changed(harness.outcome(leader, *request)).0).collect();
    ids.sort_unstable_by_key(|id| id.index);
    ids.dedup();
    assert_eq!(ids.len(), 4, "each change has its own entry");
    let members = harness.node(leader).logic.status().membership.members.len();
    assert_eq!(members, 7);
}

#[test]
fn an_invalid_change_is_rejected_immediately() {
    let mut harness = Harness::new(3);
    let leader = harness.elect();
    let nobody = NodeId(99);
    let request = harness.change(leader, Change::Remove(nobody), LONG);
    harness.settle();
    let why = Rejection::InvalidChange(ChangeError::NoSuchMember(nobody));
    assert_eq!(harness.outcome(leader, request), Outcome::Answer(Answer::Rejected(why)));
}

#[test]
fn a_change_that_times_out_has_an_unknown_outcome() {
    let mut harness = Harness::new(3);
    let leader = harness.elect();
    harness.partitioned.insert(NodeId(leader));
    let request = harness.change(leader, learner("new"), ELECTION_TIMEOUT / 2);
    harness.run_for(ELECTION_TIMEOUT);
    let outcome = harness.outcome(leader, request);
    assert!(matches!(outcome, Outcome::Answer(Answer::Unknown { at: Some(_) })), "{outcome:?}");
}

/// Pitfall M19: a request whose entry is skipped by a snapshot gets the most precise outcome that
/// is known.
#[test]
fn proposals_skipped_by_a_snapshot_have_an_unknown_outcome() {
    let mut harness = Harness::new(3);
    let old = harness.elect();
    harness.partitioned.insert(NodeId(old));
    let lost = harness.propose(old, "in the way", LONG);
    let superseded = harness.propose(old, "at the end", LONG);
    harness.settle();
    let appended = harness.node(old).log.last();
    let new = harness.elect();
    assert_ne!(old, new);
    // The other nodes commit entries at both indexes.
    while harness.node(new).log.last().index < appended.index {
        harness.propose(new, "instead", LONG);
        harness.settle();
    }
    let at = usize::try_from(appended.index.get() - 1).unwrap();
    let last = harness.node(new).log.entries[at].id;
    let membership = harness.node(new).logic.status().membership.clone().into();
    let meta = SnapshotMeta { last, membership };
    harness.handle(old, Input::SnapshotReceived { from: NodeId(new), meta });
    harness.poll(old);
    harness.settle();
    let outcome = harness.outcome(old, lost);
    assert!(matches!(outcome, Outcome::Answer(Answer::Unknown { at: Some(_) })), "{outcome:?}");
    // The snapshot's last entry is known, and differs from the proposal's.
    let expected = Outcome::Answer(Answer::Superseded { at: appended });
    assert_eq!(harness.outcome(old, superseded), expected);
    let status = harness.node(old).logic.status();
    assert_eq!((status.applied_index, status.log_start), (last.index, last));

    // The node continues from the snapshot.
    harness.partitioned.clear();
    harness.run_for(5 * HEARTBEAT);
    let request = harness.propose(old, "after", LONG);
    harness.run_for(5 * HEARTBEAT);
    assert!(matches!(harness.outcome(old, request), Outcome::Applied { .. }));
}

/// An overloaded cluster may need a membership change to recover.
#[test]
fn a_change_is_accepted_while_the_proposal_queue_is_full() {
    let mut harness = Harness::tuned(3, |config| {
        config.entry_bytes_max = 1000;
        config.uncommitted_bytes_max = 1000;
    });
    harness.propose(1, "x".repeat(1000), LONG);
    let request = harness.change(1, learner("new"), LONG);
    harness.elect();
    harness.run_for(5 * HEARTBEAT);
    changed(harness.outcome(1, request));
}

/// Once the core is notified of a full disk, it rejects proposals and still serves reads.
#[test]
fn a_single_voter_with_a_full_disk_rejects_writes_and_serves_reads() {
    let mut harness = Harness::new(1);
    let leader = harness.elect();
    harness.handle(leader, Input::StorageSpace { is_full: true });
    let refused = harness.propose(leader, "no room", LONG);
    let read = harness.read(leader, LONG);
    harness.settle();
    let no_space = Outcome::Answer(Answer::Rejected(Rejection::NoSpace));
    assert_eq!(harness.outcome(leader, refused), no_space);
    assert!(matches!(harness.outcome(leader, read), Outcome::Answer(Answer::ReadReady { .. })));
    harness.handle(leader, Input::StorageSpace { is_full: false });
    let taken = harness.propose(leader, "room", LONG);
    harness.settle();
    assert!(matches!(harness.outcome(leader, taken), Outcome::Applied { .. }));
}

/// Leaders ignore a removed node. Forwarding a request would only make the client wait for a
/// timeout, with an unknown outcome.
#[test]
fn a_removed_node_rejects_requests_immediately() {
    let mut harness = Harness::new(3);
    let leader = harness.elect();
    let follower = leader % 3 + 1;
    let remove = harness.change(leader, Change::Remove(NodeId(follower)), LONG);
    harness.run_for(5 * HEARTBEAT);
    changed(harness.outcome(leader, remove));
    let asked = [
        harness.propose(follower, "x", LONG),
        harness.read(follower, LONG),
        harness.change(follower, learner("new"), LONG),
    ];
    for request in asked {
        let refused = Outcome::Answer(Answer::Rejected(Rejection::Stopped));
        assert_eq!(harness.outcome(follower, request), refused);
    }
}
