//! Chapters on membership changes and data loss.

use kontiki_raft::{Bytes, Change, ChangeSet, NodeId, Role};

use super::stage::{Stage, Told, is, leader};

pub(super) fn members(stage: &mut Stage) -> Told {
    let all = [1, 2, 3];
    stage.world.start_all()?;
    stage.elect(1, 1, &all)?;
    stage.part(&[&all]);
    stage.write(1, "a")?;
    stage.until_committed(&all, 2)?;
    stage.say("n1, n2 and n3 are the voters. Two of them are a majority. The list of members is an entry of the log, like any command.");
    let add =
        Change::AddLearner { address: "n4".into(), context: Bytes::new(), auto_promote: true };
    stage.world.change_membership(NodeId(1), ChangeSet::one(add))?;
    stage.until("n4 is a member", |world| {
        world.committed_membership().1.member(NodeId(4)).is_some()
    })?;
    stage.say("A new server, n4, is added as a learner: it gets the log and has no vote. An empty server that counted would make majorities harder to find.");
    for id in stage.world.set_up_members() {
        stage.world.start(id)?;
    }
    stage.until("both majorities are needed", |world| {
        let leader = world.nodes.first().and_then(|node| node.process.as_ref());
        leader.is_some_and(|process| process.membership.is_joint())
    })?;
    stage.say("n4 has caught up. For a moment two majorities are needed, one of the old voters and one of the new: this is joint consensus. No two groups can decide without each other.");
    stage.until("n4 votes", |world| {
        let (_, members) = world.committed_membership();
        !members.is_joint() && members.is_voter(NodeId(4))
    })?;
    stage.say("The new list alone is in force. Four voters: three are a majority.");
    stage.world.change_membership(NodeId(1), ChangeSet::one(Change::Remove(NodeId(1))))?;
    stage.until("n1 has left", |world| {
        let (_, members) = world.committed_membership();
        !members.is_joint() && members.member(NodeId(1)).is_none()
    })?;
    stage.say("n1 is told to remove itself. It leads until the list without it is committed; then it is free to go.");
    stage.until("another leader", |world| {
        leader(world).is_some_and(|(id, _)| id != 1) && !is(world, 1, Role::Leader)
    })?;
    stage.say("The others elect one of them. They are three again, and one of them is new.");
    stage.wait(200)
}

pub(super) fn damage(stage: &mut Stage) -> Told {
    let all = [1, 2, 3];
    stage.world.start_all()?;
    stage.elect(1, 1, &all)?;
    stage.part(&[&all]);
    for (value, index) in [("a", 2), ("b", 3), ("c", 4), ("d", 5)] {
        stage.write(1, value)?;
        stage.until_committed(&all, index)?;
    }
    stage.say("Three servers hold the same five entries, all committed.");
    stage.world.stop(NodeId(3));
    let luck = stage.world.setup.seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    stage.world.rot(NodeId(3), luck);
    stage.part(&[&[1, 2]]);
    stage.world.start(NodeId(3))?;
    stage.expect("entries are damaged, and the server runs", |world| {
        world.is_up(NodeId(3)) && world.is_damaged(NodeId(3))
    })?;
    stage.say("While n3 is down, a bit on its disk flips. When it starts, a checksum does not fit: it knows which entries it has lost, and that others may count on them.");
    stage.wait(4_000)?;
    stage.expect("it does not stand", |world| is(world, 3, Role::Follower))?;
    stage.say("n3 hears nobody, and yet it does not stand for election. It has promised to hold entries that it no longer holds, so it neither leads nor votes.");
    stage.part(&[&all]);
    stage.until("a term far ahead", |world| leader(world).is_some_and(|(_, term)| 1_000 < term))?;
    stage.expect("n1 leads on", |world| leader(world).is_some_and(|(id, _)| id == 1))?;
    stage.say("The links are whole again. n3 may have forgotten a vote, too, so n1 has itself elected once more without it, in a term a million ahead: nobody asks for old votes there.");
    stage.until("its log is whole", |world| !world.is_damaged(NodeId(3)))?;
    stage.say("The leader has sent the lost entries once more. n3 has them on its disk, and takes part again.");
    stage.until_committed(&all, 5)?;
    stage.wait(150)
}
