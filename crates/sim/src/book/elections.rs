//! Chapters on leadership: an election, a split vote and a partition.

use kontiki_raft::{NodeId, Role};

use super::stage::{ScriptResult, Stage, is, leader, leads};
use crate::world::World;

fn how_many_are(world: &World, role: Role) -> usize {
    world.node_ids().filter(|id| is(world, id.get(), role)).count()
}

pub(super) fn election(stage: &mut Stage) -> ScriptResult {
    stage.world.start_all()?;
    stage.note(
        "Three nodes start as followers. There is no leader, so each node waits for a randomized \
         election timeout.",
    );
    stage.until("a pre-vote", |world| 0 < how_many_are(world, Role::PreCandidate))?;
    stage.expect("n1 times out first", |world| is(world, 1, Role::PreCandidate))?;
    stage.note(
        "n1 times out first and asks its peers whether they would vote for it. This pre-vote does \
         not change any node's term or vote.",
    );
    stage.until("n1 becomes a candidate", |world| is(world, 1, Role::Candidate))?;
    stage.note(
        "A majority grants the pre-vote. n1 starts term 1, votes for itself and requests votes.",
    );
    stage.until("n1 becomes the leader", |world| leads(world, 1, 1))?;
    stage.note(
        "Two of three votes form a majority, so n1 wins term 1. It notifies its peers immediately \
         and then sends a heartbeat every 100 ms.",
    );
    stage.wait(700)?;
    stage.world.crash(NodeId(1));
    stage.note(
        "The leader loses power. The followers stop receiving heartbeats, so their election timers \
         are no longer reset.",
    );
    stage.until("another leader", |world| leader(world).is_some())?;
    stage.expect("n2 wins term 2", |world| leads(world, 2, 2))?;
    stage.note(
        "n2 times out first and wins term 2 with the vote of n3. The majority is still two of \
         three, because a node that is down remains a member.",
    );
    stage.wait(300)?;
    stage.world.start(NodeId(1))?;
    stage.until("n1 becomes a follower", |world| {
        world.status(NodeId(1)).is_some_and(|status| status.leader == Some(NodeId(2)))
    })?;
    stage.note(
        "n1 restarts in term 1. When it receives a message from term 2, it updates its term and \
         follows n2.",
    );
    stage.wait(500)
}

pub(super) fn split_vote(stage: &mut Stage) -> ScriptResult {
    let all = [1, 2, 3, 4, 5];
    stage.world.start_all()?;
    stage.elect(1, 1, &all)?;
    stage.part(&[&all]);
    stage.wait(600)?;
    stage.note("n1 is the leader of five nodes. A majority is three votes.");
    stage.world.crash(NodeId(1));
    stage.note(
        "n1 loses power. Each of the other four nodes waits for its own randomized election \
         timeout before requesting votes.",
    );
    stage.until("an election", |world| 0 < how_many_are(world, Role::Candidate))?;
    stage.until("two candidates", |world| {
        how_many_are(world, Role::Candidate) == 2 || leader(world).is_some()
    })?;
    stage.expect("two candidates", |world| how_many_are(world, Role::Candidate) == 2)?;
    stage.note(
        "Two nodes time out at almost the same time. Both become candidates in term 2 and vote for \
         themselves.",
    );
    stage.wait(30)?;
    stage.expect("two votes each", |world| {
        how_many_are(world, Role::Candidate) == 2 && leader(world).is_none()
    })?;
    stage.note(
        "Each node votes at most once per term. Both candidates have two votes but need three, so \
         term 2 has no leader.",
    );
    stage.until("another election", |world| leader(world).is_some())?;
    stage.expect("a leader is elected in term 3", |world| {
        leader(world).is_some_and(|(_, term)| term == 3)
    })?;
    stage.note(
        "Both candidates choose a new random timeout. This time one node times out well before the \
         rest and wins term 3.",
    );
    stage.wait(600)
}

pub(super) fn partition(stage: &mut Stage) -> ScriptResult {
    let all = [1, 2, 3, 4, 5];
    stage.world.start_all()?;
    stage.elect(1, 1, &all)?;
    stage.part(&[&all]);
    stage.write(1, "a")?;
    stage.until_committed(&all, 2)?;
    stage.note("n1 is the leader in term 1, and every node has committed the value a.");
    stage.part(&[&[1, 2], &[3, 4, 5]]);
    stage.write(1, "b")?;
    stage.until_held(&[1, 2], 3)?;
    stage.note(
        "The network is partitioned. n1 still acts as the leader and accepts the write b, but it \
         can only reach n2. Two of five nodes are not a majority, so b is not committed.",
    );
    stage.until("n1 steps down or another leader is elected", |world| {
        !leads(world, 1, 1) || leader(world).is_some_and(|(_, term)| 1 < term)
    })?;
    stage.expect("n1 steps down first", |world| !leads(world, 1, 1))?;
    stage.note(
        "n1 has not heard from a majority for one second, so it steps down. It cannot tell whether \
         the other side has elected a new leader.",
    );
    stage.until("another leader", |world| leader(world).is_some())?;
    stage.expect("n3 wins term 2", |world| leads(world, 3, 2))?;
    stage.note(
        "The other side has three of five nodes, and n3 wins term 2. The minority cannot elect a \
         leader, so only one side can commit.",
    );
    stage.write(3, "c")?;
    stage.until_committed(&[3, 4, 5], 4)?;
    stage.note(
        "The write c is committed. The minority's logs still end with b, at an index where the \
         majority has a different entry.",
    );
    stage.part(&[&all]);
    stage.until_committed(&all, 4)?;
    stage.note(
        "The partition has healed. n1 and n2 follow n3, truncate b from their logs and receive the \
         committed entries that they missed.",
    );
    stage.wait(200)
}
