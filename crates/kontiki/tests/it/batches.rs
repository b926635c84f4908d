//! Tests that each command of a batch has its own deadline, limits and outcome.

use std::{thread, time::Duration};

use kontiki::{
    Application, Context, EntryId, Index, NodeId, ProposeError, Raft, Rejection, SessionError,
    Typed, storage::MemoryLog, unstable::Answer,
};
use tokio::{runtime::Builder, time::timeout};

use crate::{
    outcomes::assert_applied,
    support::{
        List,
        harness::{ELECTION_TIMEOUT, HEARTBEAT, Harness, Outcome},
    },
};

const LONG: Duration = Duration::from_secs(60);

#[test]
fn one_command_times_out_and_its_neighbors_are_applied() {
    let mut harness = Harness::new(1);
    harness.elect();
    harness.node(1).is_disk_stalled = true;
    let last = harness.node(1).logic.status().last;
    let commands = [("a", LONG), ("b", LONG), ("c", HEARTBEAT), ("d", LONG)];
    let requests = commands.map(|(command, timeout)| harness.queue(1, command, timeout));
    harness.poll(1);
    harness.run_for(2 * HEARTBEAT);
    let at = Some(EntryId { index: Index(last.index.get() + 3), ..last });
    assert_eq!(harness.outcome(1, requests[2]), Outcome::Answer(Answer::Unknown { at }));
    harness.node(1).is_disk_stalled = false;
    harness.settle();
    for nth in [0, 1, 3] {
        assert_applied(harness.outcome(1, requests[nth]), commands[nth].0);
    }
}

#[test]
fn a_rejected_command_takes_no_entry_on_any_node() {
    let mut harness = Harness::tuned(3, |config| config.entry_bytes_max = 1_000);
    harness.elect();
    for id in 1..=3 {
        let before = harness.queue(id, "before", LONG);
        let large = harness.queue(id, vec![0; 1_001], LONG);
        let after = harness.propose(id, "after", LONG);
        harness.run_for(HEARTBEAT);
        let outcome = harness.outcome(id, large);
        assert!(matches!(outcome, Outcome::Answer(Answer::Rejected(Rejection::TooLarge { .. }))));
        assert_applied(harness.outcome(id, before), "before");
        assert_applied(harness.outcome(id, after), "after");
    }
}

#[test]
fn the_byte_limit_counts_the_earlier_commands_of_a_batch() {
    let mut harness = Harness::tuned(1, |config| {
        config.entry_bytes_max = 1_000;
        config.uncommitted_bytes_max = 2_500;
    });
    harness.elect();
    harness.node(1).is_disk_stalled = true;
    harness.propose(1, vec![0; 1_000], LONG);
    let fitting = harness.queue(1, vec![1; 1_000], LONG);
    let excess = harness.propose(1, vec![2; 1_000], LONG);
    assert_eq!(harness.outcomes(1, fitting), []);
    assert_eq!(harness.outcome(1, excess), Outcome::Answer(Answer::Rejected(Rejection::Busy)));
}

#[test]
fn no_command_of_an_overwritten_batch_gets_the_response_to_another() {
    let mut harness = Harness::new(3);
    let old = harness.elect();
    harness.partitioned.insert(NodeId(old));
    let requests = ["a", "b", "c"].map(|command| harness.queue(old, command, LONG));
    harness.poll(old);
    harness.settle();
    let new = harness.elect();
    for command in ["x", "y", "z"] {
        harness.propose(new, command, LONG);
    }
    harness.partitioned.clear();
    harness.run_for(3 * ELECTION_TIMEOUT);
    for request in requests {
        let outcome = harness.outcome(old, request);
        assert!(matches!(outcome, Outcome::Answer(Answer::Superseded { .. })), "{outcome:?}");
    }
}

/// The new leader's log ends before the last two commands, so no entry takes their place.
#[test]
fn a_later_term_settles_the_commands_beyond_the_new_leaders_log() {
    let mut harness = Harness::new(3);
    let old = harness.elect();
    harness.partitioned.insert(NodeId(old));
    let requests = ["a", "b", "c"].map(|command| harness.queue(old, command, LONG));
    harness.poll(old);
    harness.settle();
    harness.elect();
    harness.partitioned.clear();
    harness.run_for(3 * ELECTION_TIMEOUT);
    for request in requests {
        let outcome = harness.outcome(old, request);
        assert!(matches!(outcome, Outcome::Answer(Answer::Superseded { .. })), "{outcome:?}");
    }
}

#[test]
fn a_command_that_can_never_be_queued_is_too_large() {
    let mut harness = Harness::tuned(1, |config| {
        config.entry_bytes_max = 1_000;
        config.uncommitted_bytes_max = 2_500;
    });
    harness.elect();
    let request = harness.propose(1, vec![0; 3_000], LONG);
    let too_large = Answer::Rejected(Rejection::TooLarge { bytes_max: 1_000 });
    assert_eq!(harness.outcome(1, request), Outcome::Answer(too_large));
}

#[tokio::test]
async fn a_batch_that_can_never_be_queued_is_too_large() {
    let builder = Raft::builder(1, List::default()).log_store(MemoryLog::new()).tune(|config| {
        config.entry_bytes_max = 1_000;
        config.uncommitted_bytes_max = 4_500;
    });
    let raft = builder.bootstrap([(1, "127.0.0.1:0")]).start().await.unwrap();
    let mut results = raft.propose_many(vec![vec![0; 1_000]; 5]).await;
    results.push(raft.propose(vec![0; 5_000]).await);
    assert_eq!(results.len(), 6);
    for error in results.into_iter().map(Result::unwrap_err) {
        let too_large = Rejection::TooLarge { bytes_max: 4_500 };
        assert!(matches!(&error, ProposeError::Rejected(why) if *why == too_large), "{error}");
    }
    assert!(raft.propose_many(vec![vec![0; 1_000]; 4]).await.iter().all(Result::is_ok));
}

#[test]
fn a_command_times_out_while_the_runtime_of_its_node_is_blocked() {
    let dir = tempfile::tempdir().unwrap();
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let session = runtime.block_on(async {
        let builder = Raft::builder(1, List::default()).data_dir(dir.path()).sessions();
        let raft = builder.bootstrap([(1, "127.0.0.1:0")]).start().await.unwrap();
        raft.clone().with_timeout(LONG).session().await.unwrap()
    });
    let other = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let result = other.block_on(async { timeout(2 * LONG, session.propose("a")).await });
    assert!(matches!(result, Ok(Err(SessionError::Unknown))), "{result:?}");
}

/// Responds with whether it ran on the apply thread.
#[derive(serde::Serialize, serde::Deserialize)]
struct Locator<const IS_BRIEF: bool>;

impl<const IS_BRIEF: bool> Application for Locator<IS_BRIEF> {
    type Command = String;
    type Response = bool;

    const IS_BRIEF: bool = IS_BRIEF;

    fn apply(&mut self, _: String, _: &Context) -> bool {
        thread::current().name() == Some("kontiki-n1-apply")
    }
}

/// A job goes to the thread while that is still busy, so only some commands are applied inline.
async fn is_ever_inline<const IS_BRIEF: bool>(bytes: usize) -> bool {
    let builder = Raft::builder(1, Typed::new(Locator::<IS_BRIEF>)).log_store(MemoryLog::new());
    let raft = builder.bootstrap([(1, "127.0.0.1:0")]).start().await.expect("the node starts");
    for _ in 0..500 {
        if !raft.execute("x".repeat(bytes)).await.expect("the command is applied") {
            return true;
        }
    }
    false
}

#[tokio::test]
async fn only_the_small_commands_of_a_brief_application_are_applied_inline() {
    assert!(is_ever_inline::<true>(100).await);
    assert!(!is_ever_inline::<true>(9_000).await);
    assert!(!is_ever_inline::<false>(100).await);
}
