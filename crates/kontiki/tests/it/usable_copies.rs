//! Tests that a vote or a heartbeat is not mistaken for a working copy of the data.

use std::{
    fs, io,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use kontiki::{
    Builder, Bytes, Change, ChangeSet, Command, EntryId, NodeId, ProposeError, Raft, Rejection,
    StateMachine,
    unstable::{Isolation, with_isolation},
};
use tokio::time::timeout;

use crate::support::{
    Cluster, List, WAIT_LIMIT, eventually, free_address, leader, quick, small_log,
};
use crate::witnesses::propose_during_failure;

fn add_learner(address: &str, auto_promote: bool) -> ChangeSet {
    let address = address.into();
    ChangeSet::one(Change::AddLearner { address, context: Bytes::new(), auto_promote })
}

fn joiner<S: StateMachine>(cluster: &Cluster, id: u64, address: &str, machine: S) -> Builder<S> {
    let builder = Raft::joiner(machine).data_dir(cluster.data_dir(id)).listen(address);
    builder.join([cluster.members[0].1.clone()]).log_options(small_log()).tune(quick)
}

#[tokio::test]
async fn a_dropped_proposal_is_not_submitted_once_there_is_a_leader() {
    let cluster = Cluster::new(2);
    let first = cluster.start(1).await;
    timeout(Duration::from_millis(50), first.propose("dropped")).await.unwrap_err();
    let _second = cluster.start(2).await;
    first.propose("newer").await.unwrap();
    assert_eq!(first.read(|list| list.0.clone()).await.unwrap(), [b"newer"]);
}

/// Applies nothing while the lock is held.
struct Blocked(Arc<Mutex<()>>);

impl StateMachine for Blocked {
    type Response = ();
    type Snapshot = Vec<u8>;

    fn apply(&mut self, _: Command<'_>) {
        drop(self.0.lock());
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        Ok(Vec::new())
    }

    fn restore(&mut self, _: EntryId, _: &mut dyn io::Read) -> io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
#[expect(clippy::await_holding_lock, reason = "the lock blocks the state machine's thread")]
async fn a_learner_is_promoted_only_once_it_applies_the_log() {
    let cluster = Cluster::new(1);
    let first = cluster.start(1).await;
    first.propose("x").await.unwrap();
    let lock = Arc::new(Mutex::new(()));
    let guard = lock.lock().unwrap();
    let address = free_address();
    let (learner, changed) = tokio::join!(
        joiner(&cluster, 2, &address, Blocked(Arc::clone(&lock))).start(),
        first.change_membership_and_wait(add_learner(&address, true), Duration::from_secs(3)),
    );
    let _learner = learner.unwrap();
    assert!(matches!(changed, Err(ProposeError::Unfinished { .. })), "{changed:?}");
    drop(guard);
    let is_voter = async || first.status().await.unwrap().membership.is_voter(NodeId(2));
    eventually("the learner is promoted", || async { is_voter().await.then_some(()) }).await;
}

/// Inverts a bit of `text` in the files below `path`. Returns whether it was found.
fn flip(path: &Path, text: &[u8]) -> bool {
    if let Ok(files) = fs::read_dir(path) {
        return files.flatten().any(|file| flip(&file.path(), text));
    }
    let mut bytes = fs::read(path).unwrap_or_default();
    let Some(at) = bytes.windows(text.len()).position(|it| it == text) else { return false };
    bytes[at] ^= 1;
    // The file keeps its length and its inode, because the log has it open.
    io::Write::write_all(&mut fs::File::options().write(true).open(path).unwrap(), &bytes[..=at])
        .is_ok()
}

#[tokio::test]
async fn a_follower_gets_a_snapshot_instead_of_an_unreadable_entry() {
    let cluster = Cluster::new(1);
    let start = || cluster.builder(1).tune(|config| config.log_cache_bytes_max = 0).start();
    let first = start().await.unwrap();
    first.propose("a command that rots").await.unwrap();
    assert!(flip(&cluster.data_dir(1), b"a command that rots"));

    let address = free_address();
    first.change_membership(add_learner(&address, false)).await.unwrap();
    let learner = joiner(&cluster, 2, &address, List::default()).start().await.unwrap();
    let read = || async { learner.read(|list| list.0.clone()).await.ok() };
    assert_eq!(eventually("the learner has caught up", read).await, [b"a command that rots"]);

    // The segment is gone, so the restarted leader does not find a corrupt log.
    first.shutdown().await.unwrap();
    assert_eq!(start().await.unwrap().propose("x").await.unwrap().response, 2);
}

/// Only the data voters have the setting. The learner learns of it from their reports.
#[tokio::test]
async fn a_learner_does_not_acknowledge_a_single_copy_if_two_are_required() {
    let cluster = Cluster::new(3);
    let isolations = [Isolation::default(), Isolation::default()];
    let start = async |id, isolation| {
        let builder = cluster.builder(id).bootstrap_witness(3).require_two_copies();
        with_isolation(builder, isolation).start().await.unwrap()
    };
    let witness = Raft::witness().data_dir(cluster.data_dir(3)).tune(quick);
    let witness = witness.log_options(small_log()).bootstrap(cluster.members.clone());
    let _witness = witness.bootstrap_witness(3).start().await.unwrap();
    let nodes = [start(1, &isolations[0]).await, start(2, &isolations[1]).await];
    let address = free_address();
    let added = timeout(WAIT_LIMIT, nodes[0].change_membership(add_learner(&address, false)));
    added.await.unwrap().unwrap();
    let learner = joiner(&cluster, 4, &address, List::default()).start().await.unwrap();
    eventually("the learner serves", || async { learner.propose("two copies").await.ok() }).await;

    let at = leader(&nodes).await;
    let follower = &isolations[1 - at];
    follower.set(true);
    let error = propose_during_failure(&learner, &nodes[at]).await;
    assert!(matches!(error, ProposeError::Unknown { .. }), "{error}");
    let error = learner.propose("later").await.unwrap_err();
    assert!(matches!(error, ProposeError::Rejected(Rejection::NoQuorum)), "{error}");
    learner.read_barrier().await.unwrap();

    follower.set(false);
    eventually("writes resume", || async { learner.propose("two copies").await.ok() }).await;
}
