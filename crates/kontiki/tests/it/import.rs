//! A cluster is founded on a snapshot that another library has written.

use std::fs;

use kontiki::{Raft, StateMachine as _, Typed, with_causes};

use crate::{
    session_upgrades::Sum,
    support::{Cluster, List, quick, small_log, until_applied},
};

#[tokio::test]
async fn seeds_import_a_snapshot_once() {
    let cluster = Cluster::new(3);
    let path = cluster.dir.path().join("export");
    fs::write(&path, List(vec![b"old".to_vec()]).snapshot().unwrap()).unwrap();
    let start = |position: usize| {
        let (number, address) = &cluster.members[position];
        let builder =
            Raft::joiner(List::default()).data_dir(cluster.data_dir(*number)).listen(address);
        let seeds = cluster.members.iter().map(|(_, address)| address);
        builder
            .log_options(small_log())
            .tune(quick)
            .seeds(seeds)
            .import_snapshot(&path)
            .sessions()
            .start()
    };
    for expected in [2, 3] {
        let nodes: [Raft<List>; 3] = tokio::try_join!(start(0), start(1), start(2)).unwrap().into();
        assert_eq!(nodes[2].propose("new").await.unwrap().response, expected);
        for node in &nodes {
            until_applied(node, expected).await;
            assert_eq!(node.read_stale(|list| list.0[0].clone()).await.unwrap(), b"old");
        }
        for node in nodes {
            node.shutdown().await.unwrap();
        }
    }
}

#[tokio::test]
async fn an_unusable_import_founds_nothing() {
    let cluster = Cluster::new(1);
    let path = cluster.dir.path().join("export");
    let error = with_causes(&cluster.builder(1).import_snapshot(&path).start().await.unwrap_err());
    assert!(error.contains(&format!("cannot import {}", path.display())), "{error}");

    let own = &cluster.members[0].1;
    let seed = Raft::joiner(List::default()).data_dir(cluster.data_dir(2)).listen(own).seeds([own]);
    let error = with_causes(&seed.import_snapshot(&path).start().await.unwrap_err());
    assert!(error.contains("this node is the first seed"), "{error}");

    fs::write(&path, List(vec![b"old".to_vec()]).snapshot().unwrap()).unwrap();
    let typed = Raft::builder(1, Typed::new(Sum::default())).data_dir(cluster.data_dir(1));
    let typed = typed.bootstrap(cluster.members.clone()).import_snapshot(&path);
    let error = with_causes(&typed.start().await.unwrap_err());
    assert!(error.contains("does not support a typed application"), "{error}");

    let node = cluster.builder(1).import_snapshot(&path).start().await.unwrap();
    assert_eq!(node.read(|list| list.0.len()).await.unwrap(), 1);
}
