//! Clusters with seeds that grow and shrink: their voters, `leave`, and what they log.

use std::{fs, time::Duration};

use futures_util::future::join_all;
use kontiki::{Change, ChangeSet, Fault, LeaveError, Raft, Role};

use super::{Node, seeds::node};
use crate::support::{Cluster, WAIT_LIMIT, eventually, leader, log::Log, quick, wiring};

/// Starts all nodes at once. The first three are the seeds.
async fn start_all(cluster: &Cluster) -> Vec<Node> {
    let start = async |position| node(cluster, position, 3).start().await.unwrap();
    join_all((0..cluster.members.len()).map(start)).await
}

async fn until_sizes(node: &Node, voters: usize, members: usize) {
    eventually("the membership has its size", || async {
        let status = node.status().await.ok()?;
        let membership = &status.membership;
        let is_settled =
            !membership.is_joint() && status.membership_at.index <= status.commit_index;
        let sizes = (membership.voters().count(), membership.members.len());
        (is_settled && sizes == (voters, members)).then_some(())
    })
    .await;
}

/// Repeats `change` while a busy machine makes the leader refuse it.
async fn change(node: &Node, change: Change) {
    eventually("the change is accepted", || async {
        match node.change_membership(ChangeSet::one(change.clone())).await {
            Err(error) if error.retry() != kontiki::Retry::No => None,
            _ => Some(()),
        }
    })
    .await;
}

/// Repeats a refusal, which a busy machine can cause by delaying the peers' reports.
async fn leave(node: &Node) {
    eventually("the node leaves", || async { node.leave().await.ok() }).await;
    assert!(matches!(node.stopped().await, Fault::Shutdown));
}

#[tokio::test]
async fn further_nodes_serve_as_learners_and_stop_without_costing_the_quorum() {
    let cluster = Cluster::new(6);
    let mut nodes = start_all(&cluster).await;
    for (sum, node) in (1..).zip(&nodes) {
        assert_eq!(node.execute(1).await.unwrap().0, sum);
    }
    until_sizes(&nodes[0], 3, 6).await;
    for learner in nodes.split_off(3) {
        learner.shutdown().await.unwrap();
    }
    assert_eq!(nodes[0].execute(1).await.unwrap().0, 7);

    let _raised = node(&cluster, 3, 3).voters(4).start().await.unwrap();
    until_sizes(&nodes[0], 4, 6).await;
}

#[tokio::test]
async fn a_leader_that_leaves_is_replaced_by_a_learner_and_each_change_is_logged_once() {
    let log = Log::capture();
    let cluster = Cluster::new(4);
    let mut nodes = start_all(&cluster).await;
    nodes[3].execute(1).await.unwrap();
    let learner = nodes[3].identity().id;
    let position = leader(&nodes).await;
    let gone = nodes.remove(position);
    let id = gone.identity().id;
    leave(&gone).await;
    assert_ne!(gone.watch().borrow().role, Role::Leader);
    until_sizes(&nodes[0], 3, 3).await;
    assert_eq!(nodes[0].execute(1).await.unwrap().0, 2);

    let observer = nodes[0].identity().id;
    let removal = format!("removed {id} at {}", cluster.members[position].1);
    let promotion = format!("promoted {learner} at {} to voter", cluster.members[3].1);
    for text in [removal, promotion] {
        assert_eq!(log.count(observer, &text), 1, "{text}: {log}");
    }
    assert_eq!(log.count(learner, "added learner"), 0, "{log}");
    assert_eq!(log.count(id, "this node was removed"), 1, "{log}");
    assert_eq!(log.count(observer, "this node was removed"), 0, "{log}");

    let restarted = node(&cluster, position, 3).start().await.unwrap();
    leave(&restarted).await;
    assert_eq!(log.count(id, "this node was removed"), 2, "{log}");
}

#[tokio::test]
async fn a_seed_that_returns_takes_its_vote_back_and_its_stand_in_can_vote_again() {
    let cluster = Cluster::new(4);
    let mut nodes = start_all(&cluster).await;
    nodes[3].execute(1).await.unwrap();
    let stand_in = nodes[3].identity().id;
    let until_votes = async |node: &Node, expected: bool| {
        eventually("the stand-in has its role", || async {
            (node.status().await.ok()?.membership.is_voter(stand_in) == expected).then_some(())
        })
        .await;
    };
    leave(&nodes.remove(2)).await;
    until_votes(&nodes[0], true).await;

    fs::remove_dir_all(cluster.data_dir(3)).unwrap();
    let seed = node(&cluster, 2, 3).start().await.unwrap();
    until_votes(&nodes[0], false).await;
    until_sizes(&nodes[0], 3, 4).await;

    leave(&seed).await;
    until_votes(&nodes[0], true).await;
}

#[tokio::test]
async fn a_node_does_not_leave_at_the_cost_of_the_quorum_or_the_last_copy() {
    let cluster = Cluster::new(3);
    let mut nodes = start_all(&cluster).await;
    nodes[2].execute(1).await.unwrap();
    let down = nodes[2].identity().id;
    nodes.pop().unwrap().shutdown().await.unwrap();
    for node in &nodes {
        // A request that a new leader has lost leaves the outcome open.
        eventually("the refusal names the member that is down", || async {
            match node.clone().with_timeout(WAIT_LIMIT / 4).leave().await.unwrap_err() {
                LeaveError::NoQuorum { member, .. } if member == down => Some(()),
                _ => None,
            }
        })
        .await;
        node.execute(1).await.unwrap();
    }
    change(&nodes[0], Change::Remove(down)).await;
    leave(&nodes[1]).await;
    let error = nodes[0].leave().await.unwrap_err();
    assert!(matches!(error, LeaveError::LastCopy), "{error}");
    assert_eq!(nodes[0].execute(1).await.unwrap().0, 4);
}

#[tokio::test]
async fn witnesses_and_explicit_changes_exceed_the_target() {
    let cluster = Cluster::new(5);
    let start = |position| node(&cluster, position, 3).start();
    let (first, _second, _third) = tokio::try_join!(start(0), start(1), start(2)).unwrap();
    let address = cluster.members[3].1.as_str().into();
    change(&first, Change::AddLearner { address, context: "".into(), auto_promote: true }).await;
    let _fourth = start(3).await.unwrap();
    until_sizes(&first, 4, 4).await;

    let witness = wiring::node(Raft::witness()).data_dir(cluster.data_dir(5)).tune(quick);
    let witness = witness.listen(&cluster.members[4].1).seeds([&cluster.members[0].1]);
    let witness = witness.start().await.unwrap();
    until_sizes(&first, 5, 5).await;
    assert!(matches!(witness.leave().await, Err(LeaveError::Witness)));
}

/// The simulation covers a demotion that is still in the log.
#[tokio::test]
async fn a_demotion_outlasts_its_log_entries() {
    let cluster = Cluster::new(4);
    let mut nodes = start_all(&cluster).await;
    nodes.pop().unwrap().shutdown().await.unwrap();
    let start = async || {
        let builder = node(&cluster, 3, 3).voters(4);
        builder
            .tune(|config| (config.log_keep_bytes, config.purge_entries_min) = (0, 1))
            .start()
            .await
    };
    let fourth = start().await.unwrap();
    let id = fourth.identity().id;
    until_sizes(&nodes[0], 4, 4).await;
    change(&nodes[0], Change::Demote(id)).await;
    until_sizes(&fourth, 3, 4).await;
    let demoted_at = fourth.status().await.unwrap().membership_at;
    eventually("the demotion is purged", || async {
        fourth.execute(1).await.ok()?;
        fourth.snapshot_now().await.ok()?;
        (demoted_at.index < fourth.status().await.ok()?.log_start.index).then_some(())
    })
    .await;
    fourth.shutdown().await.unwrap();

    let fourth = start().await.unwrap();
    fourth.execute(1).await.unwrap();
    let mut statuses = fourth.watch_status().await.unwrap();
    let promotion = statuses.wait_for(|status| status.membership.is_voter(id));
    assert!(tokio::time::timeout(Duration::from_secs(3), promotion).await.is_err());
    fourth.shutdown().await.unwrap();

    fs::remove_file(cluster.data_dir(4).join("demoted")).unwrap();
    let _fourth = start().await.unwrap();
    until_sizes(&nodes[0], 4, 4).await;
}

#[tokio::test]
async fn voters_and_learners_log_a_lost_quorum_and_its_return_once() {
    let log = Log::capture();
    let cluster = Cluster::new(4);
    let mut nodes = start_all(&cluster).await;
    nodes[3].execute(1).await.unwrap();
    for voter in nodes.drain(1..3).collect::<Vec<_>>() {
        voter.shutdown().await.unwrap();
    }
    let ids = [nodes[0].identity().id, nodes[1].identity().id];
    // A busy machine may lose the quorum at other times too.
    let open_losses = |id| log.count(id, "quorum lost") - log.count(id, "quorum restored");
    eventually("the loss is logged", || async { (ids.map(open_losses) == [1, 1]).then_some(()) })
        .await;
    let _returned = node(&cluster, 1, 3).start().await.unwrap();
    eventually("the return is logged", || async { (ids.map(open_losses) == [0, 0]).then_some(()) })
        .await;
    let text = log.to_string();
    let mut lines = text
        .lines()
        .filter(|line| line.contains("quorum lost") || line.contains("quorum restored"));
    assert!(lines.all(|line| line.contains("WARN")), "{text}");
}
