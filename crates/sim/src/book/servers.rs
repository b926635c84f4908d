//! Chapters on membership changes and data loss.

use kontiki_raft::{Bytes, Change, ChangeSet, NodeId, Role};

use super::stage::{ScriptResult, Stage, is, leader};

pub(super) fn members(stage: &mut Stage) -> ScriptResult {
    let all = [1, 2, 3];
    stage.world.start_all()?;
    stage.elect(1, 1, &all)?;
    stage.part(&[&all]);
    stage.write(1, "a")?;
    stage.until_committed(&all, 2)?;
    stage.note(
        "n1, n2 and n3 are voters, so a majority is two. The membership configuration is \
         replicated through the log, like any command.",
    );
    let add =
        Change::AddLearner { address: "n4".into(), context: Bytes::new(), auto_promote: true };
    stage.world.change_membership(NodeId(1), ChangeSet::one(add))?;
    stage.until("n4 is a member", |world| {
        world.committed_membership().1.member(NodeId(4)).is_some()
    })?;
    stage.note(
        "A new node, n4, joins as a learner. It receives the log but does not vote. An empty voter \
         would increase the quorum size before it could acknowledge new entries.",
    );
    for id in stage.world.set_up_members() {
        stage.world.start(id)?;
    }
    stage.until("the membership is joint", |world| {
        let leader = world.nodes.first().and_then(|node| node.process.as_ref());
        leader.is_some_and(|process| process.membership.is_joint())
    })?;
    stage.note(
        "n4 has caught up, and the cluster enters joint consensus. Every decision now needs a \
         majority of the old voters and a majority of the new voters, so neither group can decide \
         alone.",
    );
    stage.until("n4 is a voter", |world| {
        let (_, members) = world.committed_membership();
        !members.is_joint() && members.is_voter(NodeId(4))
    })?;
    stage.note(
        "The cluster leaves joint consensus. It now has four voters, so a majority is three.",
    );
    stage.world.change_membership(NodeId(1), ChangeSet::one(Change::Remove(NodeId(1))))?;
    stage.until("n1 is removed", |world| {
        let (_, members) = world.committed_membership();
        !members.is_joint() && members.member(NodeId(1)).is_none()
    })?;
    stage.note(
        "n1 is asked to remove itself. It remains the leader until the new configuration is \
         committed, and then steps down.",
    );
    stage.until("another leader", |world| {
        leader(world).is_some_and(|(id, _)| id != 1) && !is(world, 1, Role::Leader)
    })?;
    stage.note(
        "The remaining voters elect a new leader. The cluster has three voters again, with n4 in \
         place of n1.",
    );
    stage.wait(200)
}

pub(super) fn damage(stage: &mut Stage) -> ScriptResult {
    let all = [1, 2, 3];
    stage.world.start_all()?;
    stage.elect(1, 1, &all)?;
    stage.part(&[&all]);
    for (value, index) in [("a", 2), ("b", 3), ("c", 4), ("d", 5)] {
        stage.write(1, value)?;
        stage.until_committed(&all, index)?;
    }
    stage.note("Three nodes have the same five committed entries.");
    stage.world.stop(NodeId(3));
    let luck = stage.world.setup.seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    stage.world.rot(NodeId(3), luck);
    stage.part(&[&[1, 2]]);
    stage.world.start(NodeId(3))?;
    stage.expect("n3 runs with a corrupt log", |world| {
        world.is_up(NodeId(3)) && world.is_damaged(NodeId(3))
    })?;
    stage.note(
        "While n3 is down, a bit flips on its disk. At startup, n3 detects a checksum mismatch. It \
         has lost entries that it had already acknowledged.",
    );
    stage.wait(4_000)?;
    stage.expect("n3 remains a follower", |world| is(world, 3, Role::Follower))?;
    stage.note(
        "n3 receives no heartbeats, but it does not campaign. A node that has lost acknowledged \
         entries must not vote or become the leader.",
    );
    stage.part(&[&all]);
    stage.until("the term jumps", |world| leader(world).is_some_and(|(_, term)| 1_000 < term))?;
    stage.expect("n1 remains the leader", |world| leader(world).is_some_and(|(id, _)| id == 1))?;
    stage.note(
        "n3 reconnects. It may also have lost a vote, so n1 wins a new election without it. The \
         new term is a million higher, beyond any term in which n3 could have voted.",
    );
    stage.until("the log of n3 is repaired", |world| !world.is_damaged(NodeId(3)))?;
    stage.note(
        "The leader has resent the lost entries. They are durable on n3, so it can vote again.",
    );
    stage.until_committed(&all, 5)?;
    stage.wait(150)
}
