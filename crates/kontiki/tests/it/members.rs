//! Tests adding, removing and replacing members over real sockets and under load.

use std::{sync::Arc, time::Duration};

use kontiki::{
    Bytes, Change, ChangeError, ChangeSet, Disk, ForceRequest, LogOptions, Member, MemberRole,
    Membership, NodeId, ProposeError, Raft, RealDisk, Rejection, force_single_member,
};

use crate::{
    corruption::{flip, is_repaired},
    support::{Cluster, List, WAIT_LIMIT, eventually, free_address, leader, quick, small_log},
};

async fn join(cluster: &Cluster, name: &str, address: &str, peers: &[String]) -> Raft<List> {
    Raft::joiner(List::default())
        .data_dir(cluster.dir.path().join(name))
        .listen(address)
        .join(peers.to_vec())
        .log_options(LogOptions { ..small_log() })
        .tune(quick)
        .start()
        .await
        .unwrap()
}

fn addresses(cluster: &Cluster) -> Vec<String> {
    cluster.members.iter().map(|(_, address)| address.clone()).collect()
}

fn learner(address: &str, auto_promote: bool) -> ChangeSet {
    let (address, context) = (address.into(), Bytes::new());
    ChangeSet::one(Change::AddLearner { address, context, auto_promote })
}

fn at<'a>(membership: &'a Membership, address: &str) -> &'a Member {
    let member = membership.members.iter().find(|member| &*member.address == address);
    member.unwrap_or_else(|| panic!("{address} is not a member of {membership:?}"))
}

async fn holds(node: &Raft<List>, count: usize) {
    eventually("the node has caught up", || async {
        let len = node.read_stale(|list| list.0.len()).await.unwrap();
        (len == count).then_some(())
    })
    .await;
}

async fn voters(node: &Raft<List>, count: usize) -> Membership {
    eventually("the voter count matches", || async {
        let membership = node.status().await.unwrap().membership;
        (!membership.is_joint() && membership.voters().count() == count).then_some(membership)
    })
    .await
}

/// Pitfalls M1 and M8.
#[tokio::test]
async fn an_added_node_catches_up_and_is_promoted_automatically() {
    let cluster = Cluster::new(1);
    let first = cluster.start(1).await;
    for count in 0..50u8 {
        first.propose(vec![count; 100]).await.unwrap();
    }
    let address = free_address();
    let membership = first.change_membership(learner(&address, true)).await.unwrap();
    let id = at(&membership, &address).id;
    assert_eq!(id, NodeId(2));
    assert!(matches!(at(&membership, &address).role, MemberRole::Learner { .. }));

    let second = join(&cluster, "second", &address, &addresses(&cluster)).await;
    assert_eq!(second.identity().id, id);
    assert_eq!(second.identity().cluster, first.identity().cluster);
    voters(&first, 2).await;
    holds(&second, 50).await;
    // The new voter participates in commitment.
    second.propose("from the new one").await.unwrap();
    holds(&first, 51).await;

    // After a restart, the node knows its identity without discovery.
    second.shutdown().await.unwrap();
    let second = join(&cluster, "second", &address, &[]).await;
    assert_eq!(second.identity().id, id);
    second.propose("and again").await.unwrap();
    holds(&first, 52).await;
}

/// According to its remaining log, the first node is the only member. It has had peers since then,
/// so it must wait for them. Continuing alone would create a second cluster.
#[tokio::test]
async fn a_corrupt_bootstrap_node_is_resynchronized_after_the_cluster_has_grown() {
    let cluster = Cluster::new(1);
    let first = cluster.start(1).await;
    for count in 0..20 {
        first.propose(format!("number {count:04} of them")).await.unwrap();
    }
    let mut others = Vec::new();
    for name in ["second", "third"] {
        let address = free_address();
        first.change_membership(learner(&address, true)).await.unwrap();
        others.push(join(&cluster, name, &address, &addresses(&cluster)).await);
        voters(&first, 1 + others.len()).await;
    }
    first.shutdown().await.unwrap();
    flip(&cluster, 1, b"number 0010 of them");

    let first = cluster.start(1).await;
    assert!(first.status().await.unwrap().damaged.is_some());
    is_repaired(&first).await;
    holds(&first, 20).await;
    assert_eq!(first.status().await.unwrap().membership.voters().count(), 3);
}

#[tokio::test]
async fn a_learner_is_promoted_manually_demoted_and_removed() {
    let cluster = Cluster::new(1);
    let first = cluster.start(1).await;
    first.propose("x").await.unwrap();
    let address = free_address();
    let membership = first.change_membership(learner(&address, false)).await.unwrap();
    let id = at(&membership, &address).id;
    let error = first.change_membership(ChangeSet::one(Change::Promote(id))).await.unwrap_err();
    let expected = Rejection::InvalidChange(ChangeError::NotCaughtUp(id));
    assert!(matches!(&error, ProposeError::Rejected(why) if *why == expected), "{error:?}");

    let second = join(&cluster, "second", &address, &addresses(&cluster)).await;
    holds(&second, 1).await;
    // The learner forwards the request to the leader.
    let promote = || second.change_membership(ChangeSet::one(Change::Promote(id)));
    let membership = eventually("the learner is promoted", || async { promote().await.ok() }).await;
    assert_eq!(membership.voters().count(), 2);
    assert!(!membership.is_joint());

    first.change_membership(ChangeSet::one(Change::Demote(id))).await.unwrap();
    assert!(!second.status().await.unwrap().is_removed());
    let membership = first.change_membership(ChangeSet::one(Change::Remove(id))).await.unwrap();
    assert_eq!(membership.members.len(), 1);
    tokio::time::timeout(WAIT_LIMIT, second.removed()).await.unwrap().unwrap();
    assert!(!first.status().await.unwrap().is_removed());
    second.shutdown().await.unwrap();
    first.propose("alone again").await.unwrap();
}

/// Two concurrent changes are queued, and both take effect.
#[tokio::test]
async fn concurrent_changes_are_queued_and_conditional_changes_are_checked() {
    let cluster = Cluster::new(3);
    let nodes = cluster.start_all().await;
    leader(&nodes).await;
    let (a, b) = (free_address(), free_address());
    let (first, second) = tokio::join!(
        nodes[0].change_membership(learner(&a, false)),
        nodes[1].change_membership(learner(&b, false)),
    );
    assert_ne!(at(&first.unwrap(), &a).id, at(&second.unwrap(), &b).id);
    let status = eventually("both members are added", || async {
        let status = nodes[0].status().await.unwrap();
        let members = &status.membership.members;
        // The leader records the store IDs of its two peers with its own membership changes.
        let recorded = members.iter().filter(|member| member.store.is_some()).count();
        (members.len() == 5 && 2 <= recorded).then_some(status)
    })
    .await;

    let id = at(&status.membership, &a).id;
    let remove = ChangeSet { expect: Some(status.last), ..ChangeSet::one(Change::Remove(id)) };
    nodes[0].change_membership(remove.clone()).await.unwrap();
    let error = nodes[0].change_membership(remove).await.unwrap_err();
    let is_changed = matches!(error, ProposeError::Rejected(Rejection::MembershipChanged { .. }));
    assert!(is_changed, "{error:?}");
}

/// One request replaces a member under load, without ever reducing fault tolerance.
#[tokio::test]
async fn a_server_is_replaced_under_load() {
    let cluster = Cluster::new(3);
    let mut nodes = cluster.start_all().await;
    let at_leader = leader(&nodes).await;
    let old = nodes.remove((at_leader + 1) % 3);
    let old_id = old.identity().id;
    let writer = nodes[0].clone();
    let writes = tokio::spawn(async move {
        let mut count = 0usize;
        for number in 0..300u32 {
            // Proposals with an unknown outcome during the change are not counted.
            count += usize::from(writer.propose(number.to_string()).await.is_ok());
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        count
    });
    let address = free_address();
    let replace =
        Change::Replace { old: old_id, address: (*address).into(), context: Bytes::new() };
    let membership = nodes[0].change_membership(ChangeSet::one(replace)).await.unwrap();
    let id = at(&membership, &address).id;
    let new = join(&cluster, "new", &address, &addresses(&cluster)).await;
    assert_eq!(new.identity().id, id);
    eventually("the old member is removed", || async {
        let membership = nodes[0].status().await.unwrap().membership;
        let is_replaced = membership.member(old_id).is_none() && !membership.is_joint();
        (is_replaced && membership.is_voter(id)).then_some(())
    })
    .await;
    let count = writes.await.unwrap();
    assert!(250 < count, "{count} of 300 writes");
    old.shutdown().await.unwrap();
    nodes.push(new);
    let lens = eventually("all nodes have the same state", || async {
        let mut lens = Vec::new();
        for node in &nodes {
            lens.push(node.read(|list| list.0.len()).await.ok()?);
        }
        lens.windows(2).all(|pair| pair[0] == pair[1]).then_some(lens)
    })
    .await;
    assert!(count <= lens[0]);
}

/// The request completes once the new member is a voter and the old one is removed. This holds on
/// the leader, on a follower and on the member being replaced.
#[tokio::test]
async fn change_membership_and_wait_completes_a_replacement() {
    let cluster = Cluster::new(3);
    let mut nodes = cluster.start_all().await;
    for (number, (old, asked)) in [(1, 0), (0, 1), (0, 0), (1, 1)].into_iter().enumerate() {
        // Number the nodes so that the leader is 0.
        let at_leader = leader(&nodes).await;
        nodes.rotate_left(at_leader);
        let (asked, old) = (nodes[asked].clone(), nodes.remove(old));
        let old_id = old.identity().id;
        let (address, context) = (free_address(), Bytes::new());
        let replace = Change::Replace { old: old_id, address: (*address).into(), context };
        // All initial members may have been replaced by now.
        let members = asked.status().await.unwrap().membership;
        let peers: Vec<String> = members.members.iter().map(|it| it.address.to_string()).collect();
        let name = format!("new{number}");
        let (membership, new) = tokio::join!(
            asked.change_membership_and_wait(ChangeSet::one(replace), WAIT_LIMIT),
            join(&cluster, &name, &address, &peers),
        );
        let membership = membership.unwrap();
        assert!(!membership.is_joint() && membership.member(old_id).is_none(), "{membership:?}");
        assert_eq!(at(&membership, &address).role, MemberRole::Voter);
        drop(asked);
        old.shutdown().await.unwrap();
        nodes.push(new);
    }
}

/// The new node never starts. The request times out and reports that the change is still in
/// progress.
#[tokio::test]
async fn a_replacement_that_never_starts_returns_unfinished() {
    let cluster = Cluster::new(1);
    let node = cluster.start(1).await;
    let address = free_address();
    let wait = Duration::from_millis(300);
    let error = node.change_membership_and_wait(learner(&address, true), wait).await.unwrap_err();
    assert!(matches!(error, ProposeError::Unfinished { .. }), "{error:?}");
    let membership = node.status().await.unwrap().membership;
    let id = at(&membership, &address).id;

    // The request does not wait for a learner without automatic promotion, or for a removed member.
    let by_hand = learner(&free_address(), false);
    node.change_membership_and_wait(by_hand, WAIT_LIMIT).await.unwrap();
    let remove = ChangeSet::one(Change::Remove(id));
    node.change_membership_and_wait(remove, WAIT_LIMIT).await.unwrap();
}

/// Pitfall M6: the removed leader steps down, and the remaining members elect a new one.
#[tokio::test]
async fn the_cluster_stays_available_after_removing_the_leader() {
    let cluster = Cluster::new(3);
    let mut nodes = cluster.start_all().await;
    let at = leader(&nodes).await;
    let old = nodes.remove(at);
    let remove = ChangeSet::one(Change::Remove(old.identity().id));
    let membership = old.change_membership(remove).await.unwrap();
    assert_eq!(membership.voters().count(), 2);
    old.removed().await.unwrap();
    leader(&nodes).await;
    nodes[0].propose("without it").await.unwrap();
    holds(&nodes[1], 1).await;
}

/// Follows the quorum loss procedure in `docs/library/recovery.md`.
#[tokio::test]
async fn a_forced_survivor_restarts_as_a_joiner_and_accepts_new_members() {
    let cluster = Cluster::new(3);
    let nodes = cluster.start_all().await;
    nodes[leader(&nodes).await].propose("before").await.unwrap();
    holds(&nodes[0], 1).await;
    for node in nodes {
        node.shutdown().await.unwrap();
    }

    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let request = ForceRequest {
        cluster: 42,
        address: None,
        accept_loss: false,
        applied: None,
        log: small_log(),
    };
    force_single_member(&disk, &cluster.data_dir(1), &request).unwrap();

    let peers = &addresses(&cluster)[..1];
    let survivor = join(&cluster, "1", &peers[0], &[]).await;
    assert_eq!(survivor.identity().cluster, 42);
    assert_eq!(survivor.propose("after").await.unwrap().response, 2);

    let address = free_address();
    survivor.change_membership(learner(&address, true)).await.unwrap();
    holds(&join(&cluster, "new", &address, peers).await, 2).await;
}
