//! Tests a node that serves its callers while its disk hangs, with real threads and files.

use std::sync::Arc;

use kontiki::RealDisk;
use kontiki_test_support::HookedDisk;

use crate::{
    health::Stall,
    support::{Cluster, by_majority, leader},
};

#[tokio::test]
#[expect(clippy::await_holding_lock, reason = "the lock blocks the log's thread")]
async fn a_node_whose_disk_hangs_serves_writes_and_reads() {
    let cluster = Cluster::new(3);
    let stall = Arc::new(Stall::default());
    // A leader change would make the third node wait for its disk.
    let builder = |id| {
        let timeout = std::time::Duration::from_secs(3);
        cluster
            .builder(id)
            .apply_early()
            .tune(by_majority)
            .tune(move |config| config.election_timeout = timeout)
    };
    let others = [builder(1).start().await.unwrap(), builder(2).start().await.unwrap()];
    leader(&others).await;
    let disk = HookedDisk::new(RealDisk, Arc::clone(&stall));
    let node = builder(3).disk(disk).start().await.unwrap();
    node.propose("durable").await.unwrap();

    let guard = stall.0.lock().unwrap();
    let early = node.propose("early").await.unwrap().at.index;
    others[0].propose("elsewhere").await.unwrap();
    assert_eq!(node.read(|list| list.0.len()).await.unwrap(), 3);
    assert!(node.status().await.unwrap().durable_index < early);

    drop(guard);
    assert!(early < node.snapshot_now().await.unwrap().last.index);
    node.shutdown().await.unwrap();
    let node = builder(3).start().await.unwrap();
    assert_eq!(node.read(|list| list.0.len()).await.unwrap(), 3);
}
