//! Chapters on leadership: an election, a split vote and a partition.

use kontiki_raft::{NodeId, Role};

use super::stage::{Stage, Told, is, leader, leads};
use crate::world::World;

fn how_many_are(world: &World, role: Role) -> usize {
    world.node_ids().filter(|id| is(world, id.get(), role)).count()
}

pub(super) fn election(stage: &mut Stage) -> Told {
    stage.world.start_all()?;
    stage.say("Three servers start. None of them hears a leader, so each waits. How long, it draws at random.");
    stage.until("a pre-vote", |world| 0 < how_many_are(world, Role::PreCandidate))?;
    stage.expect("n1 is the first", |world| is(world, 1, Role::PreCandidate))?;
    stage.say("The wait of n1 ends first. It asks the others whether they would vote for it: a pre-vote, which changes nothing yet.");
    stage.until("n1 stands", |world| is(world, 1, Role::Candidate))?;
    stage.say("A majority would. So n1 begins term 1, votes for itself, and asks for votes.");
    stage.until("n1 leads", |world| leads(world, 1, 1))?;
    stage.say("Two votes of three are a majority: n1 leads term 1. It says so at once, and again every 100 ms: these messages are heartbeats.");
    stage.wait(700)?;
    stage.world.crash(NodeId(1));
    stage.say("The leader loses power. Nobody tells the others; they only hear no heartbeat any more, and each waits for a time of its own.");
    stage.until("another leader", |world| leader(world).is_some())?;
    stage.expect("n2 leads term 2", |world| leads(world, 2, 2))?;
    stage.say("n2 was the first to give up waiting. With the vote of n3 it leads term 2. A majority is counted of all three servers, also of the one that is down.");
    stage.wait(300)?;
    stage.world.start(NodeId(1))?;
    stage.until("n1 follows", |world| {
        world.status(NodeId(1)).is_some_and(|status| status.leader == Some(NodeId(2)))
    })?;
    stage.say("n1 is back and still knows term 1. The first message of term 2 tells it that its time is over: it follows.");
    stage.wait(500)
}

pub(super) fn split_vote(stage: &mut Stage) -> Told {
    let all = [1, 2, 3, 4, 5];
    stage.world.start_all()?;
    stage.elect(1, 1, &all)?;
    stage.part(&[&all]);
    stage.wait(600)?;
    stage.say("n1 leads five servers. Three votes are a majority.");
    stage.world.crash(NodeId(1));
    stage.say(
        "It loses power. The other four wait, each for a time of its own, and then ask for votes.",
    );
    stage.until("an election", |world| 0 < how_many_are(world, Role::Candidate))?;
    stage.until("two candidates", |world| {
        how_many_are(world, Role::Candidate) == 2 || leader(world).is_some()
    })?;
    stage.expect("two candidates", |world| how_many_are(world, Role::Candidate) == 2)?;
    stage.say("Two waits ended at almost the same time. Both servers stand in term 2, and each has voted for itself.");
    stage.wait(30)?;
    stage.expect("two votes each", |world| {
        how_many_are(world, Role::Candidate) == 2 && leader(world).is_none()
    })?;
    stage.say("A server has one vote a term. Two votes went to one, two to the other, and three are needed: term 2 has no leader.");
    stage.until("another election", |world| leader(world).is_some())?;
    stage.expect("it takes one more term", |world| {
        leader(world).is_some_and(|(_, term)| term == 3)
    })?;
    stage.say("Both draw a new time to wait. This time one is clearly first, and wins term 3 before anybody else stands.");
    stage.wait(600)
}

pub(super) fn partition(stage: &mut Stage) -> Told {
    let all = [1, 2, 3, 4, 5];
    stage.world.start_all()?;
    stage.elect(1, 1, &all)?;
    stage.part(&[&all]);
    stage.write(1, "a")?;
    stage.until_committed(&all, 2)?;
    stage.say("n1 leads term 1, and everybody has committed the value a.");
    stage.part(&[&[1, 2], &[3, 4, 5]]);
    stage.write(1, "b")?;
    stage.until_held(&[1, 2], 3)?;
    stage.say("The network breaks in two. n1 still takes itself for the leader and accepts b, but only n2 hears of it. Two of five are no majority: b is not committed.");
    stage.until("n1 gives up, or another leads", |world| {
        !leads(world, 1, 1) || leader(world).is_some_and(|(_, term)| 1 < term)
    })?;
    stage.expect("n1 gives up first", |world| !leads(world, 1, 1))?;
    stage.say("n1 has heard of no majority for a second, and stops leading. It cannot know whether the others have a new leader.");
    stage.until("another leader", |world| leader(world).is_some())?;
    stage.expect("n3 leads term 2", |world| leads(world, 3, 2))?;
    stage.say("On the other side are three of five: n3 wins term 2. The small side could not elect anybody, so there are never two that can commit.");
    stage.write(3, "c")?;
    stage.until_committed(&[3, 4, 5], 4)?;
    stage.say("c is committed. On the small side the log still ends with b, at an index where the others hold something else.");
    stage.part(&[&all]);
    stage.until_committed(&all, 4)?;
    stage.say("The network is whole again. n1 and n2 follow n3, cut b from their logs and take what was committed without them.");
    stage.wait(200)
}
