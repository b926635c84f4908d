//! Tests fast failover, and the outcome of proposals that were forwarded to the failed leader.

use std::time::Duration;

use kontiki::{
    Bytes, NodeId, Raft,
    protocol::Body,
    unstable::{Answer, RequestId},
};
use kontiki_raft::Input;

use crate::support::{
    Cluster, List, WAIT_LIMIT, eventually,
    harness::{Flight, HEARTBEAT, Harness, Outcome},
};

const LONG: Duration = Duration::from_secs(60);

fn is_reply(flight: &Flight) -> bool {
    matches!(flight.message.body, Body::ProposeReply(_))
}

fn is_append(flight: &Flight) -> bool {
    matches!(flight.message.body, Body::AppendEntries(_))
}

/// Returns a cluster, its leader and a follower. Commands that start with `id:` are unique.
fn start() -> (Harness, u64, u64) {
    let mut harness = Harness::new(3);
    let leader = harness.elect();
    (harness, leader, leader % 3 + 1)
}

/// Delivers the messages that are not lost, and then lets the leader exit.
fn fail_over(harness: &mut Harness, leader: u64, is_lost: fn(&Flight) -> bool) {
    loop {
        (1..=3).for_each(|id| harness.poll(id));
        let Some(flight) = harness.flights.pop_front() else { break };
        if !is_lost(&flight) {
            harness.deliver(flight);
        }
    }
    harness.partitioned.insert(NodeId(leader));
    for id in (1..=3).filter(|&id| id != leader) {
        harness.handle(id, Input::PeerExited { id: NodeId(leader) });
        harness.poll(id);
    }
    harness.run_for(HEARTBEAT / 2);
}

fn assert_applied_once(harness: &mut Harness, id: u64, request: RequestId, command: &'static str) {
    let outcome = harness.outcome(id, request);
    assert!(matches!(outcome, Outcome::Applied { .. }), "{command}: {outcome:?}");
    assert_eq!(harness.times_in_log(id, &Bytes::from(command)), 1, "{command}");
}

#[test]
fn forwarded_proposals_are_applied_once_whichever_messages_the_leader_sent() {
    let losses: [fn(&Flight) -> bool; 4] =
        [|_| true, |_| false, is_append, |flight| is_append(flight) || is_reply(flight)];
    for is_lost in losses {
        let (mut harness, leader, follower) = start();
        let requests = ["a", "b", "c"].map(|it| (harness.propose(follower, it, LONG), it));
        fail_over(&mut harness, leader, is_lost);
        for (request, command) in requests {
            assert_applied_once(&mut harness, follower, request, command);
        }
    }
}

#[test]
fn a_unique_command_is_recognized_without_the_leaders_reply() {
    let (mut harness, leader, follower) = start();
    let request = harness.propose(follower, "id:1", LONG);
    fail_over(&mut harness, leader, is_reply);
    assert_applied_once(&mut harness, follower, request, "id:1");
}

/// The follower cannot distinguish its own entry from an equal one of another caller.
#[test]
fn an_equal_command_without_the_leaders_reply_has_an_unknown_outcome() {
    let (mut harness, leader, follower) = start();
    let request = harness.propose(follower, "increment", LONG);
    fail_over(&mut harness, leader, is_reply);
    assert_eq!(harness.outcome(follower, request), Outcome::Answer(Answer::Unknown { at: None }));
    assert_eq!(harness.times_in_log(follower, &Bytes::from("increment")), 1);
}

#[tokio::test]
async fn closed_connections_replace_a_leader_without_an_election_timeout() {
    let cluster = Cluster::new(3);
    let mut nodes: Vec<Raft<List>> = Vec::new();
    for id in 1..=3 {
        let builder = cluster.builder(id).tune(|config| config.election_timeout = LONG * 10_000);
        nodes.push(builder.request_timeout(WAIT_LIMIT).start().await.unwrap());
    }
    nodes[0].campaign().unwrap();
    for node in &nodes {
        node.propose("before").await.unwrap();
    }
    drop(nodes.remove(0)); // this stops the node without a leadership transfer
    eventually("a new leader", || async {
        nodes[0].watch().borrow().leader.filter(|leader| *leader != NodeId(1))
    })
    .await;
    nodes[0].propose("after").await.unwrap();
    assert_eq!(nodes[1].read(|list| list.0.len()).await.unwrap(), 4);
}

crate::support::wiring::also_rewired! {
    closed_connections_replace_a_leader_without_an_election_timeout,
}
