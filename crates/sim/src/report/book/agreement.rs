//! Chapters on replication: a write, the repair of Figure 7, and the commit rule of Figure 8.

use kontiki_raft::NodeId;

use super::stage::{Stage, Told, leader};

pub(super) fn replication(stage: &mut Stage) -> Told {
    let all = [1, 2, 3];
    stage.world.start_all()?;
    stage.elect(1, 1, &all)?;
    stage.part(&[&all]);
    stage.until_committed(&all, 1)?;
    stage.say("n1 leads term 1. Each log holds one entry: a leader begins its term with an entry without a command.");
    stage.write(1, "a")?;
    stage.say("A client asks n1 to store a. n1 appends the entry 2@1, index 2 of term 1, and sends it to both followers.");
    stage.until_held(&[1], 2)?;
    stage.expect("n1 was the first", |world| {
        [2, 3].iter().all(|&id| world.durable_last(NodeId(id)).index.get() < 2)
    })?;
    stage.say("The entry is on the disk of n1. That is one of three: if n1 were lost now, so would be the entry. The client has to wait.");
    stage.until_committed(&[1], 2)?;
    stage.say("One follower has answered that its disk holds the entry, too. Two of three are a majority: the entry is committed. n1 applies it and answers the client.");
    stage.until_committed(&all, 2)?;
    stage.say(
        "The next message tells the followers that 2 is committed, and they apply it as well.",
    );
    stage.part(&[&[1, 2]]);
    stage.write(1, "b")?;
    stage.until_committed(&[1], 3)?;
    stage.write(1, "c")?;
    stage.until_committed(&[1, 2], 4)?;
    stage.say("n3 is cut off. b and c are committed without it: n1 and n2 are a majority.");
    stage.part(&[&all]);
    stage.until_committed(&all, 4)?;
    stage.say("n3 is back. From its answer the leader learns where its log ends, and sends what is missing.");
    stage.wait(150)
}

/// Plays the seven terms that lead to the logs of Figure 7, and then the eighth.
pub(super) fn repair(stage: &mut Stage) -> Told {
    let all = [1, 2, 3, 4, 5, 6, 7];
    stage.world.start_all()?;
    stage.elect(7, 1, &all)?;
    stage.write(7, "a")?;
    stage.write(7, "b")?;
    stage.until_committed(&all, 3)?;
    stage.say("Seven servers agree on three entries of term 1. In the next terms, leaders will fail before everybody has what they wrote.");
    for (term, writes, last) in [(2, 2, 6), (3, 4, 11)] {
        stage.silence()?;
        stage.elect(7, term, &all)?;
        stage.part(&[]);
        (0..writes).try_for_each(|_| stage.write(7, "lost"))?;
        stage.until_held(&[7], last)?;
    }
    stage.say(
        "n7 has led terms 2 and 3, and was cut off both times before anybody had its entries.",
    );
    stage.silence()?;
    stage.elect(6, 4, &[1, 2, 3, 4, 5])?;
    stage.until_held(&[1, 2, 3, 4, 5, 6], 4)?;
    stage.gather(6, &[1, 2, 4, 5]);
    stage.write(6, "c")?;
    stage.until_held(&[1, 2, 4, 5, 6], 5)?;
    stage.part(&[]);
    stage.write(6, "lost")?;
    stage.write(6, "lost")?;
    stage.until_held(&[6], 7)?;
    stage.silence()?;
    stage.elect(1, 5, &[2, 4, 5])?;
    stage.write(1, "d")?;
    stage.until_held(&[1, 2, 4, 5], 7)?;
    stage.silence()?;
    stage.elect(4, 6, &[1, 2, 5])?;
    stage.write(4, "e")?;
    stage.until_held(&[1, 2, 4, 5], 9)?;
    stage.gather(4, &[1, 5]);
    stage.write(4, "f")?;
    stage.until_held(&[1, 4, 5], 10)?;
    stage.part(&[]);
    stage.write(4, "lost")?;
    stage.until_held(&[4], 11)?;
    stage.silence()?;
    stage.elect(5, 7, &[1, 2, 3])?;
    stage.part(&[]);
    stage.write(5, "lost")?;
    stage.until_held(&[5], 12)?;
    stage.silence()?;
    stage.say("These are the logs of Figure 7 in the Raft paper. n2 and n3 lack entries, n4 and n5 have too many, n6 and n7 both. Who may lead now?");
    stage.elect(1, 8, &all)?;
    stage.say("n1 leads term 8. n4 and n5 refused their votes, for their logs are newer than that of n1; the four others are a majority with it.");
    stage.part(&[&all]);
    stage.until("all logs are alike", |world| {
        let last = world.durable_last(NodeId(1));
        last.index.get() == 11 && all.iter().all(|&id| world.durable_last(NodeId(id)) == last)
    })?;
    stage.say("Each follower was asked where its log agrees with that of n1, has cut what came after that, and has got the rest from n1. Nothing that was committed is cut: n1 would not have been elected without it.");
    stage.until_committed(&all, 11)?;
    stage.wait(100)
}

/// Up to the moment of Figure 8 (c): an entry of term 2 is on three of five servers, and the leader
/// of term 4 knows it.
fn spread_an_old_entry(stage: &mut Stage) -> Told {
    let all = [1, 2, 3, 4, 5];
    stage.world.start_all()?;
    stage.elect(1, 1, &all)?;
    stage.until_committed(&all, 1)?;
    stage.silence()?;
    stage.elect(1, 2, &all)?;
    stage.gather(1, &[2]);
    stage.write(1, "x")?;
    stage.until_held(&[1, 2], 3)?;
    stage.say("n1 leads term 2. A client asks for x, which becomes 3@2. Only n2 has got it when n1 loses power.");
    stage.world.crash(NodeId(1));
    stage.elect(5, 3, &[3, 4])?;
    stage.part(&[]);
    stage.until_held(&[5], 2)?;
    stage.say("n3 and n4 know nothing of x, and elect n5. It begins term 3 with an entry of its own, 2@3, and loses power before anybody has it.");
    stage.world.crash(NodeId(5));
    stage.world.start(NodeId(1))?;
    stage.elect(1, 4, &[2, 3])?;
    stage.say("n1 is back and leads term 4. It goes on to spread its log, and so x as well.");
    stage.until_held(&[3], 3)?;
    Ok(())
}

pub(super) fn old_entry_is_replaced(stage: &mut Stage) -> Told {
    let all = [1, 2, 3, 4, 5];
    spread_an_old_entry(stage)?;
    stage.world.cut(NodeId(1), NodeId(3));
    stage.wait(25)?;
    stage.say("x is on n1, n2 and n3: three of five, and n1 knows it. Yet it does not commit x, for x is of term 2 and n1 leads term 4. Had it counted, the client would now hear that x is stored.");
    stage.world.crash(NodeId(1));
    stage.world.start(NodeId(5))?;
    stage.elect(5, 5, &[2, 3, 4])?;
    stage.say("n1 loses power, and n5 is back. n3 and n4 vote for it: its last entry is of term 3, and theirs are older. So n5 leads without x.");
    stage.world.start(NodeId(1))?;
    stage.part(&[&all]);
    stage.until_committed(&all, 3)?;
    stage.say("All follow the log of n5, and x is gone, though a majority had it. Nobody was told that it was stored.");
    stage.wait(100)
}

pub(super) fn old_entry_is_committed(stage: &mut Stage) -> Told {
    let all = [1, 2, 3, 4, 5];
    spread_an_old_entry(stage)?;
    stage.until_committed(&[1], 4)?;
    stage.say("This time n1 lives a moment longer. n3 gets 4@4, too, the first entry of term 4. It is of the leader's own term, so it may be counted, and all before it is committed with it: x as well.");
    stage.world.crash(NodeId(1));
    stage.world.start(NodeId(5))?;
    stage.gather(5, &[2, 3, 4]);
    stage.wait(5_000)?;
    stage.expect("nobody leads", |world| leader(world).is_none())?;
    stage.say("n1 loses power. Now n5 asks in vain: n2 and n3 have an entry of term 4, and its own log ends with term 3. What is committed cannot be outvoted.");
    stage.part(&[&all]);
    stage.until("a new leader", |world| leader(world).is_some())?;
    stage.world.start(NodeId(1))?;
    stage.until_committed(&all, 5)?;
    stage.say("One of those who have x is elected, and brings it to everybody.");
    stage.wait(100)
}
