//! Chapters on replication: a write, the repair of Figure 7, and the commit rule of Figure 8.

use kontiki_raft::NodeId;

use super::stage::{ScriptResult, Stage, leader};

pub(super) fn replication(stage: &mut Stage) -> ScriptResult {
    let all = [1, 2, 3];
    stage.world.start_all()?;
    stage.elect(1, 1, &all)?;
    stage.part(&[&all]);
    stage.until_committed(&all, 1)?;
    stage.note(
        "n1 is the leader in term 1. Each log contains one entry, the no-op that a leader appends \
         at the start of its term.",
    );
    stage.write(1, "a")?;
    stage.note(
        "A client asks n1 to write the value a. n1 appends entry 2@1 (index 2, term 1) and sends \
         it to both followers.",
    );
    stage.until_held(&[1], 2)?;
    stage.expect("n1 syncs the entry first", |world| {
        [2, 3].iter().all(|&id| world.durable_last(NodeId(id)).index.get() < 2)
    })?;
    stage.note(
        "The entry is durable only on n1, so it would be lost if n1 failed permanently. The client \
         must keep waiting.",
    );
    stage.until_committed(&[1], 2)?;
    stage.note(
        "One follower acknowledges that the entry is durable. Two of three nodes form a majority, \
         so the entry is committed. n1 applies it and responds to the client.",
    );
    stage.until_committed(&all, 2)?;
    stage.note(
        "The next message carries the new commit index, 2. The followers then apply the entry too.",
    );
    stage.part(&[&[1, 2]]);
    stage.write(1, "b")?;
    stage.until_committed(&[1], 3)?;
    stage.write(1, "c")?;
    stage.until_committed(&[1, 2], 4)?;
    stage.note(
        "n3 is partitioned. The writes b and c commit without it, because n1 and n2 form a \
         majority.",
    );
    stage.part(&[&all]);
    stage.until_committed(&all, 4)?;
    stage.note(
        "n3 has reconnected. Its response told the leader where its log ends, and the leader sent \
         the missing entries.",
    );
    stage.wait(150)
}

/// Runs the seven terms that produce the logs of Figure 7, and then the eighth term.
pub(super) fn repair(stage: &mut Stage) -> ScriptResult {
    let all = [1, 2, 3, 4, 5, 6, 7];
    stage.world.start_all()?;
    stage.elect(7, 1, &all)?;
    stage.write(7, "a")?;
    stage.write(7, "b")?;
    stage.until_committed(&all, 3)?;
    stage.note(
        "Seven nodes have committed three entries in term 1. In the following terms, each leader \
         will fail before it has fully replicated its entries.",
    );
    for (term, writes, last) in [(2, 2, 6), (3, 4, 11)] {
        stage.silence()?;
        stage.elect(7, term, &all)?;
        stage.part(&[]);
        (0..writes).try_for_each(|_| stage.write(7, "lost"))?;
        stage.until_held(&[7], last)?;
    }
    stage.note("n7 won terms 2 and 3, but was partitioned before it could replicate any entries.");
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
    stage.note(
        "The logs now match Figure 7 of the Raft paper. n2 and n3 are missing entries, n4 and n5 \
         have extra entries, and n6 and n7 have both problems. Which nodes can win an election?",
    );
    stage.elect(1, 8, &all)?;
    stage.note(
        "n1 wins term 8. n4 and n5 do not vote for it because their logs are more up to date. The \
         other four nodes and n1 form a majority.",
    );
    stage.part(&[&all]);
    stage.until("all logs match", |world| {
        let last = world.durable_last(NodeId(1));
        last.index.get() == 11 && all.iter().all(|&id| world.durable_last(NodeId(id)) == last)
    })?;
    stage.note(
        "n1 found the last matching entry in each follower's log. The followers truncated \
         everything after it and received the missing entries. No committed entry was removed, \
         because n1 could not have won without having all of them.",
    );
    stage.until_committed(&all, 11)?;
    stage.wait(100)
}

/// Runs up to Figure 8 (c): an entry of term 2 is on three of five servers, and the leader of term
/// 4 knows it.
fn spread_an_old_entry(stage: &mut Stage) -> ScriptResult {
    let all = [1, 2, 3, 4, 5];
    stage.world.start_all()?;
    stage.elect(1, 1, &all)?;
    stage.until_committed(&all, 1)?;
    stage.silence()?;
    stage.elect(1, 2, &all)?;
    stage.gather(1, &[2]);
    stage.write(1, "x")?;
    stage.until_held(&[1, 2], 3)?;
    stage.note(
        "n1 is the leader in term 2. A client writes x, which becomes entry 3@2. n1 replicates it \
         only to n2 and then loses power.",
    );
    stage.world.crash(NodeId(1));
    stage.elect(5, 3, &[3, 4])?;
    stage.part(&[]);
    stage.until_held(&[5], 2)?;
    stage.note(
        "n3 and n4 do not have x, so they can elect n5. It starts term 3 by appending entry 2@3, \
         then loses power before replicating it.",
    );
    stage.world.crash(NodeId(5));
    stage.world.start(NodeId(1))?;
    stage.elect(1, 4, &[2, 3])?;
    stage.note("n1 restarts and wins term 4. It continues replicating its log, including x.");
    stage.until_held(&[3], 3)?;
    Ok(())
}

pub(super) fn old_entry_is_replaced(stage: &mut Stage) -> ScriptResult {
    let all = [1, 2, 3, 4, 5];
    spread_an_old_entry(stage)?;
    stage.world.cut(NodeId(1), NodeId(3));
    stage.wait(25)?;
    stage.note(
        "n1 knows that x is stored on three of five nodes: n1, n2 and n3. It still does not commit \
         x, because x is from term 2 and the current term is 4. If it counted replicas, it would \
         acknowledge the write now.",
    );
    stage.world.crash(NodeId(1));
    stage.world.start(NodeId(5))?;
    stage.elect(5, 5, &[2, 3, 4])?;
    stage.note(
        "n1 loses power and n5 restarts. n3 and n4 vote for n5 because its last entry, from term \
         3, is newer than theirs. n5 becomes the leader without x.",
    );
    stage.world.start(NodeId(1))?;
    stage.part(&[&all]);
    stage.until_committed(&all, 3)?;
    stage.note(
        "n5 replicates its log to every node. This overwrites x, even though a majority had stored \
         it. That is safe because the write was never acknowledged.",
    );
    stage.wait(100)
}

pub(super) fn old_entry_is_committed(stage: &mut Stage) -> ScriptResult {
    let all = [1, 2, 3, 4, 5];
    spread_an_old_entry(stage)?;
    stage.until_committed(&[1], 4)?;
    stage.note(
        "This time n1 stays up long enough to replicate 4@4, its first entry of term 4, to n3. A \
         leader can commit entries of its own term by counting replicas. Committing 4@4 also \
         commits all earlier entries, including x.",
    );
    stage.world.crash(NodeId(1));
    stage.world.start(NodeId(5))?;
    stage.gather(5, &[2, 3, 4]);
    stage.wait(5_000)?;
    stage.expect("there is no leader", |world| leader(world).is_none())?;
    stage.note(
        "n1 loses power. Now n5 cannot win an election, because n2 and n3 have an entry from term \
         4 and its own log ends in term 3. A node that lacks a committed entry never gets a \
         majority.",
    );
    stage.part(&[&all]);
    stage.until("a new leader", |world| leader(world).is_some())?;
    stage.world.start(NodeId(1))?;
    stage.until_committed(&all, 5)?;
    stage.note("A node that has x wins the election and replicates x to the rest of the cluster.");
    stage.wait(100)
}
