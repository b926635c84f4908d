//! Three nodes in one process, over real sockets and on real disks.

use kontiki::unstable::{Isolation, with_isolation};

use crate::support::{Cluster, eventually, leader};

#[tokio::test]
async fn a_write_on_any_node_is_readable_on_every_node() {
    let cluster = Cluster::new(3);
    let nodes = cluster.start_all().await;
    for (node, command) in nodes.iter().zip(["one", "two", "three"]) {
        let applied = node.propose(command).await.unwrap();
        assert!(0 < applied.response);
    }
    for node in &nodes {
        let list = node.read(|list| list.0.clone()).await.unwrap();
        assert_eq!(list, ["one", "two", "three"].map(|c| c.as_bytes().to_vec()));
    }
    for node in nodes {
        node.shutdown().await.unwrap();
    }
}

#[tokio::test]
async fn a_killed_leader_is_replaced_and_catches_up_after_a_restart() {
    let cluster = Cluster::new(3);
    let mut nodes = cluster.start_all().await;
    nodes[0].propose("before").await.unwrap();

    let old = leader(&nodes).await;
    let killed = nodes.remove(old);
    let id = killed.identity().id.get();
    drop(killed);
    leader(&nodes).await; // a proposal forwarded to the dead leader has an unknown outcome
    nodes[0].propose("without it").await.unwrap();
    nodes[1].propose("still without it").await.unwrap();

    let back = cluster.start(id).await;
    let count = eventually("the node has caught up", || async {
        let count = back.read(|list| list.0.len()).await.unwrap();
        (count == 3).then_some(count)
    })
    .await;
    assert_eq!(count, 3);
}

/// The entries that a partitioned leader appends are overwritten by those of the new leader.
#[tokio::test]
async fn a_partitioned_leader_is_replaced_and_its_log_is_truncated() {
    let cluster = Cluster::new(3);
    let switches: [Isolation; 3] = Default::default();
    let mut nodes = Vec::new();
    for (id, switch) in (1..).zip(&switches) {
        let builder = with_isolation(cluster.builder(id), switch);
        nodes.push(builder.start().await.expect("the node starts"));
    }
    let old = leader(&nodes).await;
    nodes[old].propose("before").await.unwrap();
    switches[old].set(true);
    let last = nodes[old].status().await.unwrap().last.index;
    let unheard = tokio::spawn({
        let node = nodes[old].clone();
        async move { node.propose("unheard").await }
    });
    eventually("only the old leader has the entry", || async {
        (last < nodes[old].status().await.unwrap().last.index).then_some(())
    })
    .await;
    let cut_off = nodes.remove(old);
    assert_eq!(cut_off.status().await.unwrap().last_cut, None);
    leader(&nodes).await;
    nodes[0].propose("without it").await.unwrap();

    switches[old].set(false);
    let cut = eventually("the log matches those of the peers", || async {
        cut_off.status().await.unwrap().last_cut
    })
    .await;
    assert_eq!(cut.start().get(), last.get() + 1);
    assert!(unheard.await.unwrap().is_err());
    let list = cut_off.read(|list| list.0.clone()).await.unwrap();
    assert_eq!(list, ["before", "without it"].map(|text| text.as_bytes().to_vec()));
}
