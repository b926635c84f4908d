//! An empty founder that another founder has rejected takes no part in elections.

use std::fs;

use kontiki::{Builder, ChannelTransport, Index, NodeId, Typed};
use tokio::time::timeout;

use super::{
    Node,
    forks::{OBSERVATION, run_on, run_once, until_disputed},
    founder,
};
use crate::{
    session_upgrades::Sum,
    support::{Cluster, concurrently, eventually},
};

/// Founders on the default transport, or on a custom one.
struct Site {
    cluster: Cluster,
    network: Option<ChannelTransport>,
}

impl Site {
    fn on_each_transport(size: u64) -> [Self; 2] {
        [None, Some(ChannelTransport::new())]
            .map(|network| Self { cluster: Cluster::new(size), network })
    }

    fn builder(&self, id: u64) -> Builder<Typed<Sum>> {
        match &self.network {
            Some(network) => founder(&self.cluster, id).transport(network.clone()),
            None => founder(&self.cluster, id),
        }
    }

    async fn start(&self, id: u64) -> Node {
        self.builder(id).start().await.unwrap()
    }

    /// Starts a founder without its data, and waits until it is rejected.
    async fn start_wiped(&self, id: u64) -> Node {
        fs::remove_dir_all(self.cluster.data_dir(id)).unwrap();
        let node = self.start(id).await;
        until_disputed(&node).await;
        node
    }

    /// Lets `n2` record the store ID of `n1`. They are no quorum of five, so both stay empty.
    async fn introduce_two(&self) -> Node {
        let first = self.start(1).await;
        let second = self.start(2).await;
        let peers = self.cluster.data_dir(2).join("peers");
        eventually("n2 has met n1", || async { peers.exists().then_some(()) }).await;
        first.shutdown().await.unwrap();
        second
    }
}

async fn assert_waiting(nodes: &[Node], peer: NodeId) {
    timeout(OBSERVATION, nodes[0].execute(1)).await.expect_err("an empty cluster serves");
    for node in nodes {
        let status = node.status().await.unwrap();
        // It may have adopted the survivor's term before the rejection arrived.
        assert_eq!((status.last.index, status.voted_for), (Index::ZERO, None));
        assert_eq!(status.rejected_by, Some(peer));
    }
}

async fn until_accepted(node: &Node) {
    eventually("the node is accepted", || async {
        node.status().await.unwrap().rejected_by.is_none().then_some(())
    })
    .await;
}

#[tokio::test]
async fn two_wiped_founders_wait_until_they_restart_without_the_survivor() {
    concurrently(Site::on_each_transport(3), async |site| {
        match &site.network {
            Some(network) => {
                for node in run_on(&site.cluster, network).await {
                    node.shutdown().await.unwrap();
                }
            }
            None => run_once(&site.cluster).await,
        }
        let survivor = site.start(3).await;
        let wiped = [site.start_wiped(1).await, site.start_wiped(2).await];
        assert_waiting(&wiped, NodeId(3)).await;
        survivor.shutdown().await.unwrap();
        assert_waiting(&wiped, NodeId(3)).await;

        for node in wiped {
            node.shutdown().await.unwrap();
        }
        let founders = [site.start(1).await, site.start(2).await];
        assert_eq!(founders[0].execute(10).await.unwrap().0, 10);

        // The cluster has had a leader, so the leftover node does not prevent its next election.
        for node in founders {
            node.shutdown().await.unwrap();
        }
        let _leftover = site.start(3).await;
        let first = site.start(1).await;
        until_disputed(&first).await;
        assert_eq!(site.start(2).await.execute(1).await.unwrap().0, 11);
    })
    .await;
}

#[tokio::test]
async fn a_rejected_founder_votes_once_a_leader_has_accepted_it() {
    concurrently(Site::on_each_transport(5), async |site| {
        let rejecter = site.introduce_two().await;
        let wiped = site.start_wiped(1).await;
        rejecter.shutdown().await.unwrap();
        let mut nodes = vec![wiped, site.start(3).await, site.start(4).await];
        timeout(OBSERVATION, nodes[1].execute(1)).await.expect_err("the founder has voted");

        nodes.push(site.start(5).await);
        until_accepted(&nodes[0]).await;
        nodes[0].execute(0).await.unwrap();
        // Unless it leads already, the next election needs its vote.
        let leader = crate::support::leader(&nodes).await;
        nodes.remove(leader.max(1)).shutdown().await.unwrap();
        nodes[0].execute(0).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn a_rejected_founder_votes_once_that_peer_accepts_it() {
    concurrently(Site::on_each_transport(5), async |site| {
        let rejecter = site.introduce_two().await;
        let wiped = site.start_wiped(1).await;
        assert_eq!(wiped.status().await.unwrap().rejected_by, Some(NodeId(2)));
        rejecter.shutdown().await.unwrap();
        fs::remove_file(site.cluster.data_dir(2).join("peers")).unwrap();
        let _second = site.start(2).await;
        until_accepted(&wiped).await;
        let _third = site.start(3).await;
        assert_eq!(wiped.execute(1).await.unwrap().0, 1);
    })
    .await;
}
