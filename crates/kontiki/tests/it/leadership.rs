//! The leadership handle and `wait_until`.

use std::{pin::pin, time::Duration};

use kontiki::{NodeId, ProposeError, ReadError, Rejection, testing::Cluster};
use tokio::time::timeout;

use crate::support::{List, WAIT_LIMIT};

async fn is_pending(future: impl Future) -> bool {
    timeout(Duration::ZERO, future).await.is_err()
}

#[tokio::test]
async fn a_new_leader_has_applied_all_earlier_entries() {
    let mut cluster = Cluster::new(3, List::default).await;
    let leader = cluster.node(cluster.leader().await);
    assert!(leader.propose_many(vec!["x"; 2000]).await.iter().all(Result::is_ok));
    for id in 1..=3 {
        cluster.stop(id).await;
    }
    for id in 1..=3 {
        cluster.restart(id).await;
    }
    let leader = cluster.node(cluster.leader().await);
    assert_eq!(leader.read_stale(|list| list.0.len()).await.unwrap(), 2000);
}

#[tokio::test]
async fn a_handle_never_proposes_in_a_later_term() {
    let cluster = Cluster::new(3, List::default).await;
    let id = cluster.leader().await;
    let (first, second) = (cluster.node(id), cluster.node(id % 3 + 1));
    let term = first.leadership().await.unwrap();
    assert_eq!(term.propose("in time").await.unwrap().at.term, term.term());
    assert!(term.is_held() && is_pending(term.lost()).await);
    assert!(is_pending(second.leadership()).await);

    first.transfer_leadership(Some(second.identity().id)).await.unwrap();
    term.lost().await;
    assert!(term.term() < second.leadership().await.unwrap().term());
    let is_rejected = |it| matches!(it, Err(ProposeError::Rejected(Rejection::NotLeader { .. })));
    assert!(is_rejected(term.propose("forwarded").await));

    second.transfer_leadership(Some(NodeId(id))).await.unwrap();
    first.leadership().await.unwrap();
    assert!(!term.is_held() && is_rejected(term.propose("reelected").await));
    assert_eq!(first.read(|list| list.0.clone()).await.unwrap(), [b"in time"]);
}

#[tokio::test]
async fn a_partitioned_leader_loses_its_handle_and_its_proposal() {
    let mut cluster = Cluster::new(3, List::default).await;
    let old = cluster.leader().await;
    let term = cluster.node(old).leadership().await.unwrap();
    cluster.isolate(old);
    let mut stale = pin!(term.propose("stale"));
    assert!(is_pending(&mut stale).await);
    let new = cluster.leader().await;
    assert_ne!(new, old);
    term.lost().await;
    cluster.heal();
    assert!(stale.await.is_err());

    let (node, term) = (cluster.node(new), cluster.node(new).leadership().await.unwrap());
    assert!(node.read(|list| list.0.is_empty()).await.unwrap());
    cluster.stop(new).await;
    term.lost().await;
    assert!(!term.is_held());
    assert!(matches!(node.leadership().await, Err(ReadError::Stopped(_))));
}

#[tokio::test]
async fn wait_for_sees_current_and_later_states_but_no_replayed_ones() {
    let mut cluster = Cluster::new(3, List::default).await;
    let id = cluster.leader().await;
    let (leader, follower) = (cluster.node(id), cluster.node(id % 3 + 1));
    let waiting =
        tokio::spawn(async move { follower.wait_for(|list| list.0.get(1).cloned()).await });
    for command in ["first", "second"] {
        leader.propose(command).await.unwrap();
    }
    assert_eq!(timeout(WAIT_LIMIT, waiting).await.unwrap().unwrap().unwrap(), b"second");

    cluster.restart(id % 3 + 1).await;
    assert_eq!(cluster.node(id % 3 + 1).wait_for(|list| Some(list.0.len())).await.unwrap(), 2);
}

#[tokio::test]
async fn wait_until_fails_if_the_predicate_panics_or_the_node_stops() {
    let mut cluster = Cluster::new(1, List::default).await;
    let node = cluster.node(1);
    assert!(matches!(node.wait_until(|list| list.0[0].is_empty()).await, Err(ReadError::Panicked)));
    let (started, mut has_started) = tokio::sync::mpsc::unbounded_channel();
    let waiting =
        tokio::spawn(async move { node.wait_until(move |_| started.send(()).is_err()).await });
    has_started.recv().await.unwrap();
    cluster.stop(1).await;
    assert!(matches!(waiting.await.unwrap(), Err(ReadError::Stopped(_))));
}

#[tokio::test]
async fn waiting_fails_on_a_removed_node() {
    let cluster = Cluster::new(3, List::default).await;
    let leader = cluster.leader().await;
    let follower = cluster.node(leader % 3 + 1);
    let remove = kontiki::ChangeSet::one(kontiki::Change::Remove(follower.identity().id));
    let leader = cluster.node(leader);
    let all = async {
        tokio::join!(
            follower.leadership(),
            follower.wait_until(|_| false),
            leader.change_membership(remove)
        )
    };
    let (leadership, waited, removed) = timeout(WAIT_LIMIT, all).await.unwrap();
    assert!(leadership.is_err() && waited.is_err() && removed.is_ok());
}
