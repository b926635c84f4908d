//! Nodes that all have the same seeds.

use std::{collections::BTreeSet, fs, pin::pin, sync::Arc, time::Duration};

use kontiki::{
    Builder, Bytes, Change, ChangeSet, ChannelTransport, FileLog, IdentityRequest, LogStore as _,
    Membership, NodeId, Raft, RealDisk, StartError, StoreId, Typed, with_causes,
};
use tokio::time::timeout;

use super::{
    Node, configured, copy_dir, founder,
    guards::{Database, write_once},
};
use crate::support::{Cluster, eventually, free_address, quick, small_log, sum::Sum};

/// Several rounds of probes. A node that is going to start does so in its second round.
const OBSERVATION: Duration = Duration::from_secs(1);

fn seeds(cluster: &Cluster, count: usize) -> Vec<String> {
    cluster.members[..count].iter().map(|(_, address)| address.clone()).collect()
}

/// The first `count` addresses are the seeds.
pub(super) fn node(cluster: &Cluster, position: usize, count: usize) -> Builder<Typed<Sum>> {
    let (number, address) = &cluster.members[position];
    configured(Raft::joiner(Typed::default()), &cluster.data_dir(*number))
        .listen(address)
        .seeds(seeds(cluster, count))
}

async fn until_voters(node: &Node, count: usize) {
    eventually("all members are voters", || async {
        let membership = node.status().await.ok()?.membership;
        let is_complete = membership.members.len() == count && membership.voters().count() == count;
        (is_complete && !membership.is_joint()).then_some(())
    })
    .await;
}

#[tokio::test]
async fn no_second_cluster_is_bootstrapped_while_a_seed_has_its_data() {
    let cluster = Cluster::new(3);
    let start = |position| node(&cluster, position, 3).start();
    let nodes: [Node; 3] = tokio::try_join!(start(0), start(1), start(2)).unwrap().into();
    nodes[2].execute(1).await.unwrap();
    for node in nodes {
        node.shutdown().await.unwrap();
    }
    for number in [1, 2] {
        fs::remove_dir_all(cluster.data_dir(number)).unwrap();
    }
    let mut either = pin!(async {
        tokio::select! {
            started = start(0) => started,
            started = start(1) => started,
        }
    });
    timeout(OBSERVATION, &mut either).await.expect_err("a seed started while another was down");
    let _survivor = start(2).await.unwrap();
    timeout(OBSERVATION, &mut either).await.expect_err("a seed started without a quorum");
}

#[tokio::test]
async fn a_node_that_is_reimaged_from_a_started_image_returns_as_a_new_member() {
    let cluster = Cluster::new(3);
    let start = |position| node(&cluster, position, 3).start();
    let image = cluster.dir.path().join("image");
    let reserved =
        eventually("the node waits", || async { image.join("lineage").exists().then_some(()) });
    tokio::select! {
        _ = node(&cluster, 2, 3).data_dir(&image).start() => panic!("a seed started alone"),
        () = reserved => {}
    }
    for (number, _) in &cluster.members {
        copy_dir(&image, &cluster.data_dir(*number));
    }
    let (first, second, third) = tokio::try_join!(start(0), start(1), start(2)).unwrap();
    third.execute(1).await.unwrap();
    let stores = [&first, &second, &third].map(|node| node.identity().store);
    let old = third.identity().id;
    third.shutdown().await.unwrap();
    fs::remove_dir_all(cluster.data_dir(3)).unwrap();
    copy_dir(&image, &cluster.data_dir(3));

    let reimaged = start(2).await.unwrap();
    assert_ne!(reimaged.identity().id, old);
    assert_eq!(BTreeSet::from(stores).len(), 3);
    assert_eq!(reimaged.execute(1).await.unwrap().0, 2);
}

/// Version 0.1.3 bootstrapped such clusters from clones of one image.
#[tokio::test]
async fn members_that_share_a_store_id_start_and_may_exchange_their_addresses() {
    let cluster = Cluster::new(2);
    let voters = cluster.members.iter().map(|(id, address)| (NodeId(*id), address.as_str()));
    let mut genesis = Membership::of_voters(voters);
    let new_store = StoreId(7);
    for member in &mut genesis.members {
        member.store = Some(new_store);
    }
    for (id, _) in &cluster.members {
        let log = FileLog::new(Arc::new(RealDisk), cluster.data_dir(*id), small_log());
        let genesis = genesis.clone();
        let request = IdentityRequest { cluster: 1, node: NodeId(*id), genesis, new_store };
        Box::new(log).open(&request).unwrap();
    }
    for (sum, positions) in [(1, [0, 1]), (2, [1, 0])] {
        let mut nodes = Vec::new();
        for (id, position) in (1..).zip(positions) {
            let builder = node(&cluster, position, 2).data_dir(cluster.data_dir(id));
            nodes.push(builder.start().await.unwrap());
        }
        assert_eq!(nodes[0].execute(1).await.unwrap().0, sum);
        for node in nodes {
            node.shutdown().await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_node_joins_only_a_cluster_that_has_seeds_and_its_token() {
    let cluster = Cluster::new(2);
    let first =
        Cluster { members: cluster.members[..1].to_vec(), dir: tempfile::tempdir().unwrap() };
    let closed = founder(&first, 1).start().await.unwrap();
    closed.execute(1).await.unwrap();
    timeout(OBSERVATION, node(&cluster, 1, 1).start()).await.unwrap_err();
    closed.shutdown().await.unwrap();

    // An existing cluster can switch to seeds.
    let open = node(&first, 0, 1).bootstrap_once().start().await.unwrap();
    timeout(OBSERVATION, node(&cluster, 1, 1).cluster_token("other").start()).await.unwrap_err();
    assert_eq!(open.status().await.unwrap().membership.members.len(), 1);
    let joined = node(&cluster, 1, 1).start().await.unwrap();
    assert_eq!(joined.execute(1).await.unwrap().0, 2);
    assert_eq!(joined.lineage(), open.lineage());
}

#[tokio::test]
async fn a_moved_member_records_its_address_and_outlives_the_reuse_of_the_old_one() {
    let cluster = Cluster::new(3);
    let start = |position| node(&cluster, position, 2).start();
    let (first, _second, third) = tokio::try_join!(start(0), start(1), start(2)).unwrap();
    until_voters(&first, 3).await;
    let id = third.identity().id;
    third.shutdown().await.unwrap();
    let address = free_address();
    let _moved = node(&cluster, 2, 2).listen(&address).start().await.unwrap();
    eventually("the membership has the new address", || async {
        (*first.status().await.ok()?.membership.member(id)?.address == *address).then_some(())
    })
    .await;
    let _new = node(&cluster, 2, 2).voters(4).data_dir(cluster.data_dir(4)).start().await.unwrap();
    until_voters(&first, 4).await;
}

#[tokio::test]
async fn a_node_completes_the_replacement_that_an_operator_has_registered() {
    let cluster = Cluster::new(4);
    let start = |position| node(&cluster, position, 3).start();
    let (first, _second, third) = tokio::try_join!(start(0), start(1), start(2)).unwrap();
    let old = third.identity().id;
    third.shutdown().await.unwrap();
    first.execute(1).await.unwrap();
    let address = cluster.members[3].1.as_str().into();
    let replace = Change::Replace { old, address, context: Bytes::new() };
    first.change_membership(ChangeSet::one(replace)).await.unwrap();
    let _new = start(3).await.unwrap();
    until_voters(&first, 3).await;
    assert!(first.status().await.unwrap().membership.has_removed(old));
}

#[tokio::test]
async fn a_witness_joins_and_replaces_itself() {
    let cluster = Cluster::new(3);
    let start = |position| node(&cluster, position, 2).start();
    let (first, _second) = tokio::try_join!(start(0), start(1)).unwrap();
    for expected in [3, 4] {
        let builder = Raft::witness().data_dir(cluster.data_dir(3)).listen(&cluster.members[2].1);
        let builder = crate::support::wiring::node(builder);
        let witness = builder.seeds(seeds(&cluster, 2)).tune(quick).start().await.unwrap();
        let id = witness.identity().id;
        assert!(expected <= id.get());
        until_voters(&first, 3).await;
        assert!(first.status().await.unwrap().membership.is_witness(id));
        witness.shutdown().await.unwrap();
        fs::remove_dir_all(cluster.data_dir(3)).unwrap();
    }
}

#[tokio::test]
async fn a_node_whose_data_is_partly_lost_does_not_pass_for_empty() {
    let cluster = Cluster::new(1);
    let database = Database::default();
    write_once(&cluster, &database).await.unwrap();
    let start = |database: Database| {
        let builder = Raft::joiner(database).data_dir(cluster.data_dir(1));
        builder.listen(&cluster.members[0].1).seeds(seeds(&cluster, 1)).start()
    };
    fs::remove_file(cluster.data_dir(1).join("identity")).unwrap();
    let error = with_causes(&start(Database::default()).await.unwrap_err());
    assert!(error.contains("has a node's data, but no identity file"), "{error}");
    fs::remove_dir_all(cluster.data_dir(1)).unwrap();
    let error = with_causes(&start(database).await.unwrap_err());
    assert!(error.starts_with("the state machine has data"), "{error}");
}

#[tokio::test]
async fn invalid_settings_are_rejected_before_anything_is_written() {
    let cluster = Cluster::new(1);
    let valid = || node(&cluster, 0, 1);
    let own = &cluster.members[0].1;
    for (builder, expected) in [
        (valid().seeds([""; 0]), "between 1 and 7"),
        (valid().seeds((1..=8).map(|port| format!("a:{port}"))), "between 1 and 7"),
        (valid().seeds(["http://a:1"]), "is not the `host:port` of a node"),
        (valid().seeds([" a:1"]), "is not the `host:port` of a node"),
        (valid().seeds([own.clone(), format!("{own},a:1")]), "more than one address"),
        (valid().listen("0.0.0.0:7000"), "set `advertise`"),
        (valid().listen("127.0.0.1:0"), "set `advertise`"),
        (valid().voters(2), "`voters` must be between 3 and 7"),
        (valid().voters(8), "`voters` must be between 3 and 7"),
        (valid().seeds((1..=5).map(|port| format!("a:{port}"))).voters(4), "between 5 and 7"),
        (founder(&cluster, 1).voters(3), "`voters` requires `seeds`"),
        (valid().join([free_address()]), "cannot be combined"),
        (valid().bootstrap(cluster.members.clone()), "cannot be combined"),
        (valid().transport(ChannelTransport::new()), "requires the default transport"),
    ] {
        match builder.start().await {
            Err(StartError::Setting { what }) => assert!(what.contains(expected), "{what}"),
            other => panic!("{expected}: {other:?}"),
        }
        assert!(!cluster.data_dir(1).exists());
    }
}

crate::support::wiring::also_rewired! {
    no_second_cluster_is_bootstrapped_while_a_seed_has_its_data,
    a_node_that_is_reimaged_from_a_started_image_returns_as_a_new_member,
    members_that_share_a_store_id_start_and_may_exchange_their_addresses,
    a_node_joins_only_a_cluster_that_has_seeds_and_its_token,
    a_moved_member_records_its_address_and_outlives_the_reuse_of_the_old_one,
    a_node_completes_the_replacement_that_an_operator_has_registered,
    a_witness_joins_and_replaces_itself,
}
