//! A member that replaces another one inherits its context.

use kontiki::{Bytes, Change, ChangeSet, Host, Member, Raft};

use super::Hosts;
use crate::support::{List, eventually};

/// Gives each member the ID of its host as its metadata.
async fn label_members(raft: &Raft<List>) {
    let label = |member: &Member| Change::Update {
        id: member.id,
        address: member.address.clone(),
        context: member.address.to_string().into(),
    };
    raft.read_barrier().await.unwrap();
    let changes = raft.status().await.unwrap().membership.members.iter().map(label).collect();
    raft.change_membership(ChangeSet { changes, expect: None }).await.unwrap();
}

async fn member_on(raft: &Raft<List>, host: &Host) -> Member {
    eventually("the host has a member", || async {
        let members = raft.status().await.unwrap().membership.members;
        members.into_iter().find(|member| *member.address == host.id().0.to_string())
    })
    .await
}

#[tokio::test]
async fn a_moved_replica_keeps_its_context() {
    let cluster = Hosts::new(4);
    let hosts = cluster.start(|builder| builder).await;
    let raft = hosts[0].create_with_witness::<List>(1, "list", [1, 2], 3).await.unwrap();
    label_members(&raft).await;
    hosts[0].move_replica(1, 2, 4).await.unwrap();
    assert_eq!(member_on(&raft, &hosts[3]).await.context, "2");
    hosts[0].move_replica(1, 3, 2).await.unwrap();
    assert_eq!(member_on(&raft, &hosts[1]).await.context, Member::witness_context(b"3"));
}

#[tokio::test]
async fn the_replacement_of_a_lost_host_keeps_the_contexts_of_voters_and_learners() {
    let cluster = Hosts::new(4);
    let mut hosts = cluster.start(|builder| builder).await;
    let with_voter = hosts[0].create::<List>(1, "list", [1, 2, 4]).await.unwrap();
    let with_learner = hosts[0].create::<List>(2, "list", [1, 2]).await.unwrap();
    with_learner.read_barrier().await.unwrap();
    let add =
        Change::AddLearner { address: "4".into(), context: Bytes::new(), auto_promote: false };
    with_learner.change_membership(ChangeSet::one(add)).await.unwrap();
    label_members(&with_voter).await;
    label_members(&with_learner).await;
    hosts.pop().unwrap().shutdown().await.unwrap();
    hosts[2].replace_host(4).await.unwrap();
    for raft in [with_voter, with_learner] {
        assert_eq!(member_on(&raft, &hosts[2]).await.context, "4");
    }
}
