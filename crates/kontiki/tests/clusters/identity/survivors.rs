//! Empty founders elect no leader until all founders agree.

use std::fs;

use kontiki::{Builder, ChannelTransport, Index, NodeId, Tolerance, Typed};
use tokio::time::timeout;

use super::{
    Node,
    forks::{OBSERVATION, run_on, run_once, until_disputed},
    founder,
};
use crate::support::{Cluster, concurrently, eventually, sum::Sum};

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

    async fn start_wiped(&self, id: u64) -> Node {
        fs::remove_dir_all(self.cluster.data_dir(id)).unwrap();
        self.start(id).await
    }
}

async fn assert_waiting(nodes: &[Node], peer: NodeId) {
    timeout(OBSERVATION, nodes[0].execute(1)).await.expect_err("an empty cluster serves");
    for node in nodes {
        eventually("the node names the missing founder", || async {
            let status = node.status().await.unwrap();
            assert_eq!(status.last.index, Index::ZERO);
            (status.awaited_founders == [peer]).then_some(())
        })
        .await;
        assert_eq!(node.health().await.unwrap().tolerance, Tolerance::Unavailable);
    }
}

#[tokio::test]
async fn two_wiped_founders_wait_whether_the_survivor_is_down_or_running() {
    concurrently(Site::on_each_transport(3), async |site| {
        match &site.network {
            Some(network) => {
                for node in run_on(&site.cluster, network).await {
                    node.shutdown().await.unwrap();
                }
            }
            None => run_once(&site.cluster).await,
        }
        let wiped = [site.start_wiped(1).await, site.start_wiped(2).await];
        assert_waiting(&wiped, NodeId(3)).await;
        let survivor = site.start(3).await;
        until_disputed(&wiped[0]).await;
        assert_waiting(&wiped, NodeId(3)).await;

        // An operator who wants an empty cluster wipes the survivor too.
        survivor.shutdown().await.unwrap();
        for node in wiped {
            node.shutdown().await.unwrap();
        }
        let founders =
            [site.start_wiped(1).await, site.start_wiped(2).await, site.start_wiped(3).await];
        assert_eq!(founders[0].execute(10).await.unwrap().0, 10);
    })
    .await;
}

#[tokio::test]
async fn only_the_first_election_waits_for_a_late_founder() {
    concurrently(Site::on_each_transport(3), async |site| {
        let early = [site.start(1).await, site.start(2).await];
        assert_waiting(&early, NodeId(3)).await;
        let late = site.start(3).await;
        let before = late.execute(0).await.unwrap().0;
        for node in &early {
            node.execute(0).await.unwrap();
            assert!(node.status().await.unwrap().awaited_founders.is_empty());
        }

        late.shutdown().await.unwrap();
        for node in early {
            node.shutdown().await.unwrap();
        }
        let restarted = [site.start(1).await, site.start(2).await];
        assert!(before < restarted[0].execute(1).await.unwrap().0);
    })
    .await;
}
