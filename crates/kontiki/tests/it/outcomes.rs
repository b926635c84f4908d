//! Tests that a node gives each request exactly one outcome, and that the outcome is correct.

use std::time::Duration;

use kontiki::{
    Bytes, NodeId, Rejection, Role, Term,
    protocol::Envelope,
    unstable::{Answer, RequestId},
};
use kontiki_raft::{Body, Input, LogWrite};
use proptest::prelude::*;

use crate::support::harness::{ELECTION_TIMEOUT, Flight, HEARTBEAT, Harness, Outcome};

const LONG: Duration = Duration::from_secs(60);

pub(crate) fn assert_applied(outcome: Outcome, expected: &'static str) {
    match outcome {
        Outcome::Applied { command, .. } => {
            assert_eq!(command, Bytes::from_static(expected.as_bytes()));
        }
        Outcome::Answer(answer) => panic!("{expected} was not applied: {answer:?}"),
    }
}

#[test]
fn a_proposal_completes_with_its_entry_on_any_node() {
    let mut harness = Harness::new(3);
    harness.elect();
    for (id, command) in [(1, "one"), (2, "two"), (3, "three")] {
        let request = harness.propose(id, command, LONG);
        harness.run_for(HEARTBEAT);
        assert_applied(harness.outcome(id, request), command);
    }
}

/// Pitfall D1.
#[test]
fn a_single_voter_responds_only_after_the_entry_is_durable() {
    let mut harness = Harness::new(1);
    harness.elect();
    harness.node(1).is_disk_stalled = true;
    let request = harness.propose(1, "x", LONG);
    harness.settle();
    assert_eq!(harness.outcomes(1, request), []);
    harness.node(1).is_disk_stalled = false;
    harness.settle();
    assert_applied(harness.outcome(1, request), "x");
}

#[test]
fn a_proposal_waits_for_a_leader() {
    let mut harness = Harness::new(3);
    let request = harness.propose(1, "early", LONG);
    harness.settle();
    assert_eq!(harness.outcomes(1, request), []);
    harness.elect();
    assert_applied(harness.outcome(1, request), "early");
}

#[test]
fn a_proposal_that_times_out_without_a_leader_is_rejected() {
    let mut harness = Harness::new(3);
    harness.partitioned.extend([NodeId(2), NodeId(3)]);
    let request = harness.propose(1, "alone", 5 * ELECTION_TIMEOUT);
    harness.run_for(4 * ELECTION_TIMEOUT);
    assert_eq!(harness.outcomes(1, request), []);
    harness.run_for(2 * ELECTION_TIMEOUT);
    let rejected = Answer::Rejected(Rejection::NotLeader { leader: None });
    assert_eq!(harness.outcome(1, request), Outcome::Answer(rejected));
}

#[test]
fn a_read_that_times_out_without_a_quorum_is_rejected() {
    let mut harness = Harness::new(3);
    let leader = harness.elect();
    harness.partitioned.insert(NodeId(leader));
    let request = harness.read(leader, ELECTION_TIMEOUT / 2);
    harness.run_for(ELECTION_TIMEOUT);
    let rejected = Answer::Rejected(Rejection::NoQuorum);
    assert_eq!(harness.outcome(leader, request), Outcome::Answer(rejected));
}

#[test]
fn an_overwritten_proposal_is_superseded() {
    let mut harness = Harness::new(3);
    let old = harness.elect();
    harness.partitioned.insert(NodeId(old));
    let request = harness.propose(old, "lost", LONG);
    harness.settle();
    let new = harness.elect();
    let winner = harness.propose(new, "kept", LONG);
    harness.run_for(HEARTBEAT);
    assert_applied(harness.outcome(new, winner), "kept");
    assert_eq!(harness.outcomes(old, request), [], "the outcome is unknown during the partition");

    harness.partitioned.clear();
    harness.run_for(3 * ELECTION_TIMEOUT);
    let outcome = harness.outcome(old, request);
    assert!(matches!(outcome, Outcome::Answer(Answer::Superseded { .. })), "{outcome:?}");
}

#[test]
fn an_appended_proposal_that_times_out_has_an_unknown_outcome() {
    let mut harness = Harness::new(3);
    let leader = harness.elect();
    harness.partitioned.insert(NodeId(leader));
    let request = harness.propose(leader, "perhaps", ELECTION_TIMEOUT / 2);
    harness.run_for(ELECTION_TIMEOUT);
    let outcome = harness.outcome(leader, request);
    assert!(matches!(outcome, Outcome::Answer(Answer::Unknown { at: Some(_) })), "{outcome:?}");
}

/// The transport reports the proposal as not sent, because it has no connection to the leader yet.
/// The node retries transparently, sooner than it would time out on a lost response.
#[test]
fn an_unsent_proposal_is_retried() {
    let mut harness = Harness::new(3);
    let leader = harness.elect();
    let follower = leader % 3 + 1;
    let request = harness.propose(follower, "once", LONG);
    harness.poll(follower);
    let is_forward = |flight: &Flight| matches!(flight.message.body, Body::Propose(_));
    let at = harness.flights.iter().position(is_forward).unwrap();
    let Flight { to, message, .. } = harness.flights.remove(at).unwrap();
    harness.handle(follower, Input::NotSent(Envelope { to, message }));
    harness.run_for(ELECTION_TIMEOUT / 2);
    assert_applied(harness.outcome(follower, request), "once");
    assert_eq!(harness.times_in_log(leader, &Bytes::from_static(b"once")), 1);
}

/// Proposes on a follower, and delivers all messages except the leader's reply. Returns the
/// follower, its request and the reply.
fn overtake(harness: &mut Harness, command: &'static str) -> (u64, RequestId, Flight) {
    let leader = harness.elect();
    let follower = leader % 3 + 1;
    let request = harness.propose(follower, command, 2 * ELECTION_TIMEOUT);
    let mut held = None;
    for _ in 0..100 {
        for id in 1..=3 {
            harness.work(id);
        }
        let Some(flight) = harness.flights.pop_front() else { break };
        if matches!(flight.message.body, Body::ProposeReply(_)) {
            held = Some(flight);
        } else {
            harness.deliver(flight);
        }
    }
    harness.run_for(2 * HEARTBEAT);
    assert_eq!(harness.outcomes(follower, request), []);
    (follower, request, held.expect("the leader has replied"))
}

/// The entry arrives before the leader's reply. The node has cached the state machine's response.
#[test]
fn a_reply_after_its_entry_claims_the_cached_response() {
    let mut harness = Harness::new(3);
    let (follower, request, reply) = overtake(&mut harness, "overtaken");
    harness.deliver(reply);
    assert_applied(harness.outcome(follower, request), "overtaken");
}

/// The reply arrives while the entry is being applied, so the response is not available yet.
#[test]
fn a_reply_during_apply_waits_for_the_response() {
    let mut harness = Harness::new(3);
    let leader = harness.elect();
    harness.node(leader % 3 + 1).is_machine_stalled = true;
    let (follower, request, reply) = overtake(&mut harness, "slow");
    harness.deliver(reply);
    assert_eq!(harness.outcomes(follower, request), []);
    harness.node(follower).is_machine_stalled = false;
    harness.settle();
    assert_applied(harness.outcome(follower, request), "slow");
}

/// The reply refers to an entry that another leader has overwritten. Any cached response belongs to
/// a different request.
#[test]
fn a_reply_for_an_overwritten_entry_claims_no_response() {
    let mut harness = Harness::new(3);
    let (follower, request, reply) = overtake(&mut harness, "mine");
    let Flight { from, to, mut message } = reply;
    let Body::ProposeReply(results) = &mut message.body else { panic!("{message:?}") };
    let [(_, Ok(at))] = &mut results[..] else { panic!("{results:?}") };
    at.term = Term(at.term.get() - 1);
    harness.deliver(Flight { from, to, message });
    let outcome = harness.outcome(follower, request);
    assert!(matches!(outcome, Outcome::Answer(Answer::Superseded { .. })), "{outcome:?}");
}

/// The state machine makes no progress, typically because its disk is full.
#[test]
fn a_request_times_out_if_the_state_machine_is_stalled() {
    let mut harness = Harness::new(3);
    let leader = harness.elect();
    harness.node(leader).is_machine_stalled = true;
    let request = harness.propose(leader, "stuck", ELECTION_TIMEOUT);
    harness.run_for(ELECTION_TIMEOUT / 2);
    assert_eq!(harness.outcomes(leader, request), []);
    harness.run_for(ELECTION_TIMEOUT);
    let outcome = harness.outcome(leader, request);
    assert!(matches!(outcome, Outcome::Answer(Answer::Unknown { at: Some(_) })), "{outcome:?}");
    harness.node(leader).is_machine_stalled = false;
    harness.settle();
    assert_eq!(harness.outcome(leader, request), outcome, "the request has already completed");
}

/// Pitfall R11.
#[test]
fn a_read_waits_until_its_index_is_applied() {
    let mut harness = Harness::new(3);
    let leader = harness.elect();
    harness.node(leader).is_machine_stalled = true;
    let written = harness.propose(leader, "seen", LONG);
    harness.run_for(HEARTBEAT);
    let read = harness.read(leader, LONG);
    harness.run_for(HEARTBEAT);
    assert_eq!(harness.outcomes(leader, read), [], "the read must wait until its index is applied");

    harness.node(leader).is_machine_stalled = false;
    harness.run_for(HEARTBEAT);
    assert_applied(harness.outcome(leader, written), "seen");
    let outcome = harness.outcome(leader, read);
    assert!(matches!(outcome, Outcome::Answer(Answer::ReadReady { .. })), "{outcome:?}");
}

/// Pitfall R11. The follower replays its log entry by entry, as after a restart, and serves no read
/// until it has finished.
#[test]
fn a_follower_serves_no_read_during_log_replay() {
    let mut harness = Harness::tuned(3, |config| config.unapplied_bytes_max = 1); // in small steps
    let leader = harness.elect();
    let follower = leader % 3 + 1;
    for command in ["a", "b", "c"] {
        let request = harness.propose(leader, command, LONG);
        harness.run_for(HEARTBEAT);
        assert_applied(harness.outcome(leader, request), command);
    }
    let committed = harness.node(leader).logic.status().commit_index;
    harness.restart(follower);
    harness.node(follower).is_machine_stalled = true;
    let early = harness.read(follower, LONG); // no leader is known yet
    harness.run_for(3 * HEARTBEAT);
    let late = harness.read(follower, LONG); // the commit index is known
    harness.run_for(3 * HEARTBEAT);
    harness.node(follower).is_machine_stalled = false;
    let mut steps = 0;
    loop {
        let applied = harness.node(follower).logic.status().applied_index;
        for read in [early, late] {
            let is_served = !harness.outcomes(follower, read).is_empty();
            assert_eq!(is_served, committed <= applied, "{read:?} at {applied}");
        }
        if committed <= applied {
            break;
        }
        assert!(harness.apply(follower), "there is more to replay");
        steps += 1;
    }
    assert!(1 < steps, "the replay must take several steps");
}

#[test]
fn reads_are_served_on_every_node() {
    let mut harness = Harness::new(3);
    harness.elect();
    for id in 1..=3 {
        let read = harness.read(id, LONG);
        harness.run_for(2 * HEARTBEAT);
        let outcome = harness.outcome(id, read);
        assert!(matches!(outcome, Outcome::Answer(Answer::ReadReady { .. })), "{id}: {outcome:?}");
    }
}

/// Pitfall D14.
#[test]
fn pending_requests_are_bounded_in_bytes_and_number() {
    let mut harness = Harness::tuned(3, |config| {
        config.entry_bytes_max = 10;
        config.uncommitted_bytes_max = 10;
        config.pending_reads_max = 1;
    });
    let busy = Outcome::Answer(Answer::Rejected(Rejection::Busy));
    let first = harness.propose(1, "12345678", LONG);
    let second = harness.propose(1, "123", LONG);
    assert_eq!(harness.outcomes(1, first), []);
    assert_eq!(harness.outcome(1, second), busy);

    let first = harness.read(1, LONG);
    let second = harness.read(1, LONG);
    assert_eq!(harness.outcomes(1, first), []);
    assert_eq!(harness.outcome(1, second), busy);
}

/// Pitfall D4.
#[test]
fn no_request_succeeds_after_a_failed_write() {
    let mut harness = Harness::new(1);
    harness.elect();
    harness.node(1).is_disk_stalled = true;
    let proposal = harness.propose(1, "x", LONG);
    let LogWrite { ticket, .. } = harness.node(1).writes.pop_front().expect("a write is pending");
    harness.handle(1, Input::WriteFailed(ticket));
    harness.poll(1);
    let outcome = harness.outcome(1, proposal);
    assert!(matches!(outcome, Outcome::Answer(Answer::Unknown { .. })), "{outcome:?}");

    assert_eq!(harness.node(1).logic.status().soft_state.role, Role::Stopped);
    let late = harness.propose(1, "y", LONG);
    let stopped = Answer::Rejected(Rejection::Stopped);
    assert_eq!(harness.outcome(1, late), Outcome::Answer(stopped));
    assert!(harness.node(1).applies.is_empty());
}

/// A network or disk fault that is injected between requests.
#[derive(Clone, Copy, Debug)]
enum Disruption {
    Deliver,
    Drop,
    Repeat,
    Delay,
    Work(u64),
    Wait(u16),
    Cut(u64),
    Heal,
    Propose(u64),
    Read(u64),
}

fn disruption() -> impl Strategy<Value = Disruption> {
    let id = || 1..=3u64;
    prop_oneof![
        12 => Just(Disruption::Deliver),
        1 => Just(Disruption::Drop),
        1 => Just(Disruption::Repeat),
        1 => Just(Disruption::Delay),
        6 => id().prop_map(Disruption::Work),
        4 => (1..400u16).prop_map(Disruption::Wait),
        1 => id().prop_map(Disruption::Cut),
        1 => Just(Disruption::Heal),
        4 => id().prop_map(Disruption::Propose),
        2 => id().prop_map(Disruption::Read),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Under any faults, each request gets exactly one outcome, which the log confirms. An applied
    /// command occurs in it once, and a rejected or superseded one never.
    #[test]
    fn every_request_gets_exactly_one_correct_outcome(script in prop::collection::vec(disruption(), 100..600)) {
        let mut harness = Harness::new(3);
        let mut requests = Vec::new();
        harness.elect();
        for step in script {
            match step {
                Disruption::Deliver => {
                    if let Some(flight) = harness.flights.pop_front() {
                        harness.deliver(flight);
                    }
                }
                Disruption::Drop => drop(harness.flights.pop_front()),
                Disruption::Repeat => harness.flights.extend(harness.flights.front().cloned()),
                Disruption::Delay => {
                    let front = harness.flights.pop_front();
                    harness.flights.extend(front);
                }
                Disruption::Work(id) => drop(harness.work(id)),
                Disruption::Wait(ms) => {
                    harness.now = harness.now + Duration::from_millis(ms.into());
                    for id in 1..=3 {
                        harness.poll(id);
                    }
                }
                Disruption::Cut(id) => drop(harness.partitioned.insert(NodeId(id))),
                Disruption::Heal => harness.partitioned.clear(),
                Disruption::Propose(id) => {
                    let command = Bytes::from(requests.len().to_string());
                    let request = harness.propose(id, command.clone(), 2 * ELECTION_TIMEOUT);
                    requests.push((id, request, Some(command)));
                }
                Disruption::Read(id) => {
                    requests.push((id, harness.read(id, 2 * ELECTION_TIMEOUT), None));
                }
            }
        }
        harness.partitioned.clear();
        harness.run_for(20 * ELECTION_TIMEOUT);
        for (id, request, command) in requests {
            let outcome = harness.outcome(id, request);
            let Some(command) = command else { continue };
            let times = harness.times_in_log(1, &command);
            let is_true = match &outcome {
                Outcome::Applied { command: applied, .. } => times == 1 && *applied == command,
                Outcome::Answer(Answer::Unknown { .. }) => times <= 1,
                Outcome::Answer(Answer::Rejected(_) | Answer::Superseded { .. }) => times == 0,
                Outcome::Answer(
                    Answer::ReadReady { .. } | Answer::MembershipChanged { .. },
                ) => false,
            };
            prop_assert!(is_true, "{request:?} of n{id}: {outcome:?}, in the log {times} times");
        }
        let log = harness.node(1).log.entries.clone();
        for node in &harness.nodes {
            prop_assert_eq!(&node.log.entries, &log);
        }
    }
}
