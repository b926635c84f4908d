//! Tests the reported fault tolerance and the deadlines of proposals, with real sockets and files.

use std::{
    io,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use kontiki::{
    Change, ChangeSet, NodeId, ProposeError, Raft, RealDisk, Rejection, StateMachine, Tolerance,
    health::{Health, Problem},
};
use kontiki_test_support::{DiskHooks, HookedDisk};

use crate::support::{Cluster, eventually, quick, small_log};

/// Blocks syncs while the lock is held.
#[derive(Debug, Default)]
pub(crate) struct Stall(pub(crate) Mutex<()>);

impl DiskHooks for Stall {
    fn before_sync_data(&self) -> io::Result<()> {
        drop(self.0.lock());
        Ok(())
    }
}

/// Waits until the periodic reports show this tolerance and cause.
async fn until_reported<S: StateMachine>(
    node: &Raft<S>,
    failures: usize,
    cause: Option<(NodeId, Problem)>,
) -> Health {
    eventually("the tolerance is reported", || async {
        let health = node.status().await.unwrap().health;
        health
            .filter(|it| it.tolerance == Tolerance::Failures(failures) && it.limited_by() == cause)
    })
    .await
}

#[tokio::test]
#[expect(clippy::await_holding_lock, reason = "the lock blocks the log's thread")]
async fn an_idle_witness_whose_disk_hangs_is_reported() {
    let cluster = Cluster::new(3);
    let stall = Arc::new(Stall::default());
    let witness = Raft::witness().data_dir(cluster.data_dir(3)).tune(quick);
    let witness = witness.log_options(small_log()).bootstrap(cluster.members.clone());
    let disk = HookedDisk::new(RealDisk, Arc::clone(&stall));
    let witness = witness.bootstrap_witness(3).disk(disk).start().await.unwrap();
    let start = async |id| cluster.builder(id).bootstrap_witness(3).start().await.unwrap();
    let nodes = [start(1).await, start(2).await];
    nodes[0].propose("x").await.unwrap();
    let health = until_reported(&witness, 1, None).await;
    assert!(health.members.iter().all(|member| member.is_safe_to_stop), "{health:?}");

    let guard = stall.0.lock().unwrap();
    let health = until_reported(&nodes[0], 0, Some((NodeId(3), Problem::DiskStalled))).await;
    let safe: Vec<bool> = health.members.iter().map(|member| member.is_safe_to_stop).collect();
    assert_eq!(safe, [false, false, true]);
    drop(guard);
    until_reported(&nodes[1], 1, None).await;
}

#[tokio::test]
async fn a_survey_does_not_rely_on_earlier_reports() {
    let cluster = Cluster::new(3);
    let mut nodes = cluster.start_all().await;
    until_reported(&nodes[0], 1, None).await;
    nodes.remove(2).shutdown().await.unwrap();
    let health = nodes[0].health().await.unwrap();
    assert_eq!(health.tolerance, Tolerance::Failures(0));
    assert_eq!(health.limited_by(), Some((NodeId(3), Problem::Unreachable)));
    nodes.remove(1).shutdown().await.unwrap();
    assert_eq!(nodes[0].health().await.unwrap().tolerance, Tolerance::Unavailable);
}

#[tokio::test]
async fn the_last_voter_with_usable_data_cannot_be_removed() {
    let cluster = Cluster::new(2);
    let nodes = cluster.start_all().await;
    nodes[0].propose("x").await.unwrap();
    kontiki::unstable::set_state_corrupt(&nodes[1], true).unwrap();
    until_reported(&nodes[0], 0, None).await;
    // If node 2 was the leader, it hands over. A change during that has an unknown outcome.
    let leads = || async {
        (nodes[0].status().await.unwrap().soft_state.leader == Some(NodeId(1))).then_some(())
    };
    eventually("node 1 leads", leads).await;
    let remove = || nodes[0].change_membership(ChangeSet::one(Change::Remove(NodeId(1))));
    let error = remove().await.unwrap_err();
    assert!(matches!(error, ProposeError::Rejected(Rejection::NoQuorum)), "{error}");
    kontiki::unstable::set_state_corrupt(&nodes[1], false).unwrap();
    assert!(remove().await.unwrap().voters().eq([NodeId(2)]));
}

#[tokio::test]
async fn a_proposal_is_not_submitted_after_its_deadline() {
    let cluster = Cluster::new(2);
    let first = cluster.start(1).await;
    let deadline = Instant::now() + Duration::from_millis(50);
    let error = first.propose_until("without a leader", deadline).await.unwrap_err();
    assert!(matches!(error, ProposeError::Rejected(Rejection::NotLeader { .. })), "{error}");
    let _second = cluster.start(2).await;
    first.propose("newer").await.unwrap();
    let error = first.propose_until("expired", deadline).await.unwrap_err();
    assert!(matches!(error, ProposeError::Rejected(_)), "{error}");
    assert_eq!(first.read(|list| list.0.clone()).await.unwrap(), [b"newer"]);
}
