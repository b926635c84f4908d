//! A node whose settings would bootstrap a cluster alone adds no member.

use std::fs;

use kontiki::{Builder, Bytes, Change, ChangeSet, ProposeError, Raft, Retry, Typed};
use tokio::time::timeout;

use super::{Node, configured, forks::OBSERVATION, grow, joiner, listed};
use crate::support::{Cluster, concurrently, free_address, sum::Sum};

async fn assert_refuses_to_grow(node: &Node) {
    let address = free_address().into();
    let add = Change::AddLearner { address, context: Bytes::new(), auto_promote: true };
    let error = node.change_membership(ChangeSet::one(add)).await.unwrap_err();
    assert!(matches!(error, ProposeError::SoleFounder), "{error:?}");
    assert_eq!(error.retry(), Retry::No);
}

#[tokio::test]
async fn a_sole_founder_grows_once_it_is_configured_to_join() {
    concurrently([true, false], async |is_restored| {
        let cluster = Cluster::new(1);
        let mut first = listed(&cluster, 1).start().await.unwrap();
        first.execute(100).await.unwrap();
        if is_restored {
            let (backup, _) = first.backup(Vec::new()).await.unwrap();
            first.shutdown().await.unwrap();
            fs::remove_dir_all(cluster.data_dir(1)).unwrap();
            let builder = listed(&cluster, 1).restore(std::io::Cursor::new(backup));
            first = builder.start().await.unwrap();
        }
        assert_refuses_to_grow(&first).await;
        first.shutdown().await.unwrap();

        let first = joiner(&cluster.data_dir(1), &cluster.members[0].1, &[]).start().await.unwrap();
        let peers = grow(&cluster, &first).await;
        assert_eq!(peers[0].execute(1).await.unwrap().0, 101);

        // With the old settings, it still starts.
        first.shutdown().await.unwrap();
        let first = listed(&cluster, 1).start().await.unwrap();
        assert_eq!(first.execute(1).await.unwrap().0, 102);
        assert_refuses_to_grow(&first).await;
    })
    .await;
}

#[tokio::test]
async fn a_sole_seed_grows_once_it_lists_three_seeds() {
    let cluster = Cluster::new(3);
    let seeded = |id: u64, seeds: usize| -> Builder<Typed<Sum>> {
        let (_, address) = cluster.members.iter().find(|(member, _)| *member == id).unwrap();
        configured(Raft::joiner(Typed::default()), &cluster.data_dir(id))
            .listen(address)
            .seeds(cluster.members[..seeds].iter().map(|(_, address)| address))
    };
    let first = seeded(1, 1).start().await.unwrap();
    first.execute(100).await.unwrap();
    assert_refuses_to_grow(&first).await;
    let mut second = Box::pin(seeded(2, 3).start());
    timeout(OBSERVATION, &mut second).await.expect_err("a node has joined the sole seed");
    assert_eq!(first.status().await.unwrap().membership.members.len(), 1);

    first.shutdown().await.unwrap();
    let _first = seeded(1, 3).start().await.unwrap();
    assert_eq!(second.await.unwrap().execute(1).await.unwrap().0, 101);
}
