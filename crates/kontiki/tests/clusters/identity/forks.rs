//! Only a node that is provably stale stops. Other conflicts are reported.

use std::{fs, path::Path, time::Duration};

use kontiki::{
    Builder, Bytes, Change, ChangeSet, ChannelTransport, Fault, NodeId, Typed, with_causes,
};
use tokio::time::timeout;

use super::{Node, copy_dir, founder, grow, grow_with, joiner, rebuild, start_all};
use crate::support::{
    Cluster, WAIT_LIMIT, by_majority, concurrently, eventually, free_address, leader, sum::Sum,
};

/// Covers several attempts to connect. A slow machine can only hide a failure.
pub(super) const OBSERVATION: Duration = Duration::from_secs(2);

pub(super) async fn until_disputed(node: &Node) -> NodeId {
    eventually("a dispute is reported", || async { node.status().await.unwrap().disputed_peer })
        .await
}

/// Runs a cluster of three until all members have met, and stops it.
pub(super) async fn run_once(cluster: &Cluster) {
    let nodes = start_all(cluster).await;
    for node in &nodes {
        node.execute(1).await.unwrap();
        eventually("the peers' store IDs are recorded", || async {
            let status = node.status().await.unwrap();
            let recorded = status.membership.members.iter().filter(|member| member.store.is_some());
            (2 <= recorded.count()).then_some(())
        })
        .await;
    }
    for node in nodes {
        node.shutdown().await.unwrap();
    }
}

/// The same steps wipe the majority of a cluster, so neither side is provably stale.
#[tokio::test]
async fn a_leftover_member_and_a_recreated_cluster_report_each_other_and_keep_running() {
    let cluster = Cluster::new(3);
    run_once(&cluster).await;
    let mut healthy = Vec::new();
    for id in [1, 2] {
        fs::remove_dir_all(cluster.data_dir(id)).unwrap();
    }
    for id in [1, 2] {
        healthy.push(founder(&cluster, id).tune(by_majority).start().await.unwrap());
    }
    healthy[0].execute(10).await.unwrap();

    let leftover = founder(&cluster, 3).start().await.unwrap();
    until_disputed(&leftover).await;
    for node in &healthy {
        assert_eq!(until_disputed(node).await, NodeId(3));
    }
    timeout(OBSERVATION, healthy[0].stopped()).await.expect_err("a healthy member has stopped");
    assert_eq!(healthy[1].execute(1).await.unwrap().0, 11);
    assert_eq!(leftover.status().await.unwrap().soft_state.leader, None);
}

#[tokio::test]
async fn a_founder_that_was_rolled_back_to_before_its_cluster_grew_is_fenced() {
    // Each start of a sole voter increases its term. Without peers, one of two voters has no leader.
    concurrently([(0, 2), (3, 2), (0, 1)], async |(extra_terms, running_peers)| {
        let cluster = Cluster::new(1);
        let image = cluster.dir.path().join("image");
        let first = founder(&cluster, 1).start().await.unwrap();
        first.execute(1).await.unwrap();
        first.shutdown().await.unwrap();
        copy_dir(&cluster.data_dir(1), &image);
        let rolled_back = || founder(&cluster, 1).data_dir(&image);
        for _ in 0..extra_terms {
            let alone = rolled_back().start().await.unwrap();
            alone.execute(0).await.unwrap();
            alone.shutdown().await.unwrap();
        }
        let first = founder(&cluster, 1).start().await.unwrap();
        let mut peers = grow(&cluster, &first).await;
        peers[0].execute(1).await.unwrap();
        first.shutdown().await.unwrap();
        for peer in peers.split_off(running_peers) {
            peer.shutdown().await.unwrap();
        }

        let stale = rolled_back().start().await.unwrap();
        let fault = timeout(WAIT_LIMIT, stale.stopped()).await.expect("the founder keeps serving");
        let text = fault.to_string();
        assert!(text.contains("was rolled back") && !text.contains("rebuild"), "{text}");
        let error = with_causes(&rolled_back().start().await.unwrap_err());
        assert!(error.contains("was rolled back"), "{error}");

        let _original = founder(&cluster, 1).start().await.unwrap();
        assert_eq!(peers[0].execute(1).await.unwrap().0, 3);
    })
    .await;
}

/// A custom transport exchanges no histories, so only the appends of the other leader are evidence.
#[tokio::test]
async fn a_rolled_back_founder_is_fenced_by_the_entries_of_another_leader() {
    concurrently(
        [(0, true), (1, true), (0, false), (1, false)],
        async |(lead_in_terms, leads_first)| {
            let cluster = Cluster::new(1);
            let network = ChannelTransport::new();
            let start = || founder(&cluster, 1).transport(network.clone());
            let image = cluster.dir.path().join("image");
            let first = start().start().await.unwrap();
            first.execute(1).await.unwrap();
            first.shutdown().await.unwrap();
            copy_dir(&cluster.data_dir(1), &image);
            let first = start().start().await.unwrap();
            let peers =
                grow_with(&cluster, &first, |builder| builder.transport(network.clone())).await;
            for _ in 0..10 {
                peers[0].execute(1).await.unwrap();
            }
            first.shutdown().await.unwrap();
            let term = peers[leader(&peers).await].watch().borrow().term.get() + lead_in_terms;

            // Each start increases the term. The last one leads in the peers' term, or in the next.
            loop {
                let builder =
                    founder(&cluster, 1).data_dir(&image).transport(ChannelTransport::new());
                let alone = builder.start().await.unwrap();
                alone.execute(0).await.unwrap();
                let reached = alone.watch().borrow().term.get();
                alone.shutdown().await.unwrap();
                if term <= reached + 1 {
                    break;
                }
            }
            if leads_first {
                [2, 3].into_iter().for_each(|peer| network.block(peer, 1));
            }
            let stale = start().data_dir(&image).start().await.unwrap();
            if leads_first {
                stale.execute(0).await.unwrap();
                network.heal();
            }
            let fault =
                timeout(WAIT_LIMIT, stale.stopped()).await.expect("the founder keeps serving");
            assert!(fault.to_string().contains("was rolled back"), "{fault}");
            let error = with_causes(&start().data_dir(&image).start().await.unwrap_err());
            assert!(error.contains("was rolled back"), "{error}");
        },
    )
    .await;
}

/// Copies the directory of a founder while its two peers are learners, and then promotes them. Returns the
/// founder and the peers.
async fn grow_after_image(
    cluster: &Cluster,
    image: &Path,
    configure: impl Fn(Builder<Typed<Sum>>) -> Builder<Typed<Sum>>,
) -> Vec<Node> {
    let first = configure(founder(cluster, 1)).start().await.unwrap();
    first.execute(1).await.unwrap();
    let addresses = [free_address(), free_address()];
    for address in &addresses {
        let add = Change::AddLearner {
            address: address.as_str().into(),
            context: Bytes::new(),
            auto_promote: true,
        };
        first.change_membership(ChangeSet::one(add)).await.unwrap();
    }
    first.shutdown().await.unwrap();
    copy_dir(&cluster.data_dir(1), image);
    let mut nodes = vec![configure(founder(cluster, 1)).start().await.unwrap()];
    for (id, address) in (2..).zip(&addresses) {
        let builder = joiner(&cluster.data_dir(id), address, &[&cluster.members[0].1]);
        nodes.push(configure(builder).start().await.unwrap());
    }
    for node in &nodes {
        eventually("the peers are voters", || async {
            let membership = node.status().await.unwrap().membership;
            (membership.voters().count() == 3 && !membership.is_joint()).then_some(())
        })
        .await;
    }
    nodes
}

/// Both histories continue in the same term, so their entries have equal IDs.
#[tokio::test]
async fn a_rolled_back_founder_does_not_follow_a_leader_that_it_knows_as_a_learner() {
    let cluster = Cluster::new(1);
    let network = ChannelTransport::new();
    let image = cluster.dir.path().join("image");
    let mut nodes =
        grow_after_image(&cluster, &image, |builder| builder.transport(network.clone())).await;
    nodes.remove(0).shutdown().await.unwrap();
    nodes[0].execute(1).await.unwrap();
    // Its own entries could otherwise depose that leader.
    [2, 3].into_iter().for_each(|peer| network.block(1, peer));

    let stale = founder(&cluster, 1).transport(network).data_dir(&image).start().await.unwrap();
    until_disputed(&stale).await;
    // Without a history, the append could also be a late one.
    assert_eq!(stale.execute(10).await.unwrap().0, 11);
    assert_eq!(stale.watch().borrow().leader, Some(NodeId(1)));
    assert_eq!(nodes[0].execute(1).await.unwrap().0, 3);
}

#[tokio::test]
async fn a_rolled_back_founder_that_no_peer_can_dial_is_fenced_when_it_dials_one() {
    let cluster = Cluster::new(1);
    let image = cluster.dir.path().join("image");
    let mut nodes = grow_after_image(&cluster, &image, |builder| builder).await;
    nodes.remove(0).shutdown().await.unwrap();
    remove(&nodes[0], NodeId(1)).await;
    nodes[1].execute(1).await.unwrap();

    let hidden = founder(&cluster, 1).listen(free_address()).advertise(&cluster.members[0].1);
    let stale = hidden.data_dir(&image).start().await.unwrap();
    let fault = timeout(WAIT_LIMIT, stale.stopped()).await.expect("the founder keeps serving");
    assert!(fault.to_string().contains("was rolled back"), "{fault}");
    assert_eq!(nodes[0].execute(1).await.unwrap().0, 3);
}

/// A cluster of one moves to another node, and the founder's old disk returns with a higher term.
#[tokio::test]
async fn a_rolled_back_founder_does_not_stop_the_sole_voter_that_has_replaced_it() {
    concurrently([None, Some(ChannelTransport::new())], async |network| {
        let configure = |builder: Builder<Typed<Sum>>| match &network {
            Some(network) => builder.transport(network.clone()),
            None => builder,
        };
        let cluster = Cluster::new(1);
        let image = cluster.dir.path().join("image");
        let mut nodes = grow_after_image(&cluster, &image, configure).await;
        let successor = nodes.remove(1);
        for node in nodes {
            remove(&successor, node.identity().id).await;
            node.shutdown().await.unwrap();
        }
        successor.execute(1).await.unwrap();
        let before = *successor.watch().borrow();
        for _ in 0..before.term.get() {
            let builder = founder(&cluster, 1).data_dir(&image).transport(ChannelTransport::new());
            let alone = builder.start().await.unwrap();
            alone.execute(100).await.unwrap();
            alone.shutdown().await.unwrap();
        }

        // A last message to the removed founder would fence it before it sends anything.
        network.iter().for_each(|network| network.block(2, 1));
        let stale = configure(founder(&cluster, 1)).data_dir(&image).start().await.unwrap();
        match &network {
            Some(_) => assert_eq!(until_disputed(&successor).await, NodeId(1)),
            None => {
                let fault =
                    timeout(WAIT_LIMIT, stale.stopped()).await.expect("the founder keeps serving");
                assert!(fault.to_string().contains("was rolled back"), "{fault}");
            }
        }
        assert_eq!(successor.execute(1).await.unwrap().0, 3);
    })
    .await;
}

pub(super) async fn remove(node: &Node, id: NodeId) {
    eventually("the removal is committed", || async {
        drop(node.change_membership(ChangeSet::one(Change::Remove(id))).await);
        let status = node.status().await.unwrap();
        let is_committed = status.membership_at.index <= status.commit_index;
        (status.membership.has_removed(id) && is_committed).then_some(())
    })
    .await;
}

/// Runs a cluster of three until each member has led, and so has met the others.
pub(super) async fn run_on(cluster: &Cluster, network: &ChannelTransport) -> Vec<Node> {
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(founder(cluster, id).transport(network.clone()).start().await.unwrap());
    }
    for node in &nodes {
        eventually("the member leads", || async {
            let id = node.identity().id;
            let current = &nodes[leader(&nodes).await];
            // A transfer to the leader itself would only time out.
            if current.identity().id != id {
                drop(current.transfer_leadership(Some(id)).await);
            }
            (node.watch().borrow().leader == Some(id)).then_some(())
        })
        .await;
        for peer in &nodes {
            peer.execute(0).await.unwrap();
        }
    }
    nodes
}

#[tokio::test]
async fn on_a_custom_transport_a_leftover_member_stops_nobody() {
    let cluster = Cluster::new(3);
    let network = ChannelTransport::new();
    let start = |id| founder(&cluster, id).transport(network.clone()).start();
    for node in run_on(&cluster, &network).await {
        node.shutdown().await.unwrap();
    }
    let mut healthy = Vec::new();
    for id in [1, 2] {
        fs::remove_dir_all(cluster.data_dir(id)).unwrap();
        let builder = founder(&cluster, id).transport(network.clone()).tune(by_majority);
        healthy.push(builder.start().await.unwrap());
    }
    healthy[0].execute(10).await.unwrap();
    let leftover = start(3).await.unwrap();
    for node in healthy.iter().chain([&leftover]) {
        until_disputed(node).await;
    }
    assert_eq!(healthy[1].execute(1).await.unwrap().0, 11);
    assert_eq!(leftover.status().await.unwrap().soft_state.leader, None);
}

#[tokio::test]
async fn on_a_custom_transport_a_wiped_member_stops() {
    concurrently([true, false], async |hears_leader| {
        let cluster = Cluster::new(3);
        let network = ChannelTransport::new();
        let mut nodes = run_on(&cluster, &network).await;
        nodes.remove(0).shutdown().await.unwrap();
        fs::remove_dir_all(cluster.data_dir(1)).unwrap();
        if !hears_leader {
            [2, 3].into_iter().for_each(|peer| network.block(peer, 1));
        }
        let wiped = founder(&cluster, 1).transport(network).start().await.unwrap();
        let fault = timeout(WAIT_LIMIT, wiped.stopped()).await.expect("the member keeps running");
        assert!(matches!(fault, Fault::StoreChanged { .. }), "{fault:?}");
    })
    .await;
}

#[tokio::test]
async fn a_sole_member_whose_log_was_rolled_back_keeps_its_snapshot() {
    let cluster = Cluster::new(1);
    let image = cluster.dir.path().join("image");
    let node = founder(&cluster, 1).start().await.unwrap();
    node.execute(1).await.unwrap();
    node.shutdown().await.unwrap();
    copy_dir(&cluster.data_dir(1), &image);
    let node = founder(&cluster, 1).start().await.unwrap();
    node.execute(10).await.unwrap();
    node.snapshot_now().await.unwrap();
    node.shutdown().await.unwrap();
    let snapshots = image.join("snapshot");
    copy_dir(&cluster.data_dir(1).join("snapshot"), &snapshots);

    let start = || founder(&cluster, 1).data_dir(&image).start();
    let error = with_causes(&start().await.unwrap_err());
    assert!(error.contains("restore the current log"), "{error}");
    assert_eq!(fs::read_dir(&snapshots).unwrap().count(), 1);
    rebuild(&image);
    let rebuilt = joiner(&image, &cluster.members[0].1, &[]).start().await.unwrap();
    assert_eq!(rebuilt.execute(0).await.unwrap().0, 11);
}

#[tokio::test]
async fn a_mistyped_address_does_not_fence_an_unrelated_cluster() {
    let cluster = Cluster::new(3);
    let mut nodes = start_all(&cluster).await;
    for node in &nodes {
        node.execute(1).await.unwrap();
    }
    let moved = nodes.remove((leader(&nodes).await + 1) % 3);
    let id = moved.identity().id;
    moved.shutdown().await.unwrap();
    for token in ["other", ""] {
        let other = Cluster::new(1);
        let unrelated = founder(&other, 1).cluster_token(token).start().await.unwrap();
        let address = other.members[0].1.as_str().into();
        let update = ChangeSet::one(Change::Update { id, address, context: Bytes::new() });
        eventually("the address is updated", || async {
            let membership = nodes[0].status().await.unwrap().membership;
            if *membership.member(id)?.address == *other.members[0].1 {
                return Some(());
            }
            // The leader may still be recording store IDs.
            nodes[0].change_membership(update.clone()).await.ok().map(drop)
        })
        .await;
        timeout(OBSERVATION, unrelated.stopped()).await.expect_err("the cluster was fenced");
        assert_eq!(unrelated.execute(1).await.unwrap().0, 1);
    }
}

#[tokio::test]
async fn members_that_have_exchanged_their_addresses_reach_each_other() {
    concurrently([2, 3], async |count| {
        let cluster = Cluster::new(3);
        run_once(&cluster).await;
        // Each takes the address of the next one, so no member is where its peers expect it.
        let mut nodes = Vec::new();
        for (position, (id, _)) in cluster.members[..count].iter().enumerate() {
            let address = &cluster.members[(position + 1) % count].1;
            let builder = founder(&cluster, *id).listen(address).advertise(address);
            nodes.push(builder.start().await.unwrap());
        }
        let sum = timeout(WAIT_LIMIT, nodes[0].execute(1)).await.expect("there is no quorum");
        assert_eq!(sum.unwrap().0, 4);
    })
    .await;
}

crate::support::wiring::also_rewired! {
    a_leftover_member_and_a_recreated_cluster_report_each_other_and_keep_running,
    a_founder_that_was_rolled_back_to_before_its_cluster_grew_is_fenced,
    a_mistyped_address_does_not_fence_an_unrelated_cluster,
    members_that_have_exchanged_their_addresses_reach_each_other,
}
