//! The initial state and the initial version of a cluster.

use std::{
    collections::{HashMap, HashSet},
    time::Duration,
};

use kontiki::{
    ExecuteError, Raft, Typed,
    testing::{Cluster, Release},
    with_causes,
};
use tokio::time::timeout;

use super::{Lossy, Mixed, New, NewCommand, ONE, Old};
use crate::support::{WAIT_LIMIT, quick};

const ADD: NewCommand = NewCommand::Add { times: None, step: 1 };

/// Returns the version at which a command runs.
async fn version_of_command(raft: &Raft<Typed<New<true>>>) -> u32 {
    raft.execute(ADD).await.unwrap().unwrap();
    raft.read(|it| it.last_version).await.unwrap()
}

pub(super) async fn assert_stops_for_its_state<A: kontiki::Application>(raft: Raft<Typed<A>>) {
    let fault = with_causes(&timeout(WAIT_LIMIT, raft.stopped()).await.unwrap());
    assert!(fault.contains("initial state differs from that of n"), "{fault}");
    raft.read(|_| ()).await.unwrap_err();
}

#[tokio::test]
async fn a_joining_member_adopts_the_initial_state_of_the_founders() {
    let mut cluster = Cluster::new(2, || Typed::new(Old { sum: 39 })).await;
    cluster.node(1).execute(ONE).await.unwrap().unwrap();
    let older = cluster.add_node_as(&Release::new(Typed::<Old>::default)).await;
    assert_eq!(cluster.node(older).execute(ONE).await.unwrap(), Ok(41));
    let newer = cluster.add_node_as(&Release::new(Typed::<New<true>>::default)).await;
    cluster.restart(newer).await;
    let newer = cluster.node_as::<Typed<New<true>>>(newer);
    assert_eq!(newer.read(|it| it.sum).await.unwrap(), 41);
}

#[tokio::test]
async fn a_joining_member_stops_if_the_initial_state_does_not_fit_in_the_log() {
    let saved = || Typed::new(Lossy { items: (0..=255).map(|it| ((it, 1), 1)).collect() });
    let small_entries = |it: kontiki::Builder<_>| it.tune(|it| it.entry_bytes_max = 500);
    let mut cluster = Cluster::configured(3, move |_| saved(), small_entries).await;
    cluster.node(1).execute(Lossy { items: [((1, 1), 1)].into() }).await.unwrap();
    let id = cluster.add_node_as(&Release::new(Typed::<Lossy>::default)).await;
    assert_stops_for_its_state(cluster.node(id)).await;
    let repaired = cluster.restart_as(id, &Release::new(saved)).await.unwrap();
    assert_eq!(repaired.read(|it| it.items.len()).await.unwrap(), 1);
}

#[tokio::test]
async fn a_founder_stops_if_it_restarts_with_another_initial_state() {
    let mut cluster = Cluster::new(1, || Typed::new(Old { sum: 40 })).await;
    cluster.node(1).execute(ONE).await.unwrap().unwrap();
    let forgetful = Release::new(Typed::<Old>::default);
    assert_stops_for_its_state(cluster.restart_as(1, &forgetful).await.unwrap()).await;

    let trusting = Release::new(|| Typed::new(Old { sum: 7 }).trust_initial_state());
    let node = cluster.restart_as(1, &trusting).await.unwrap();
    assert_eq!(node.read(|it| it.sum).await.unwrap(), 8);

    let with_new_field = Release::new(|| Typed::new(New::<true> { sum: 40, ..New::default() }));
    let node = cluster.restart_as(1, &with_new_field).await.unwrap();
    node.read_barrier().await.unwrap();
    node.snapshot_now().await.unwrap();
    let node = cluster.restart_as(1, &Release::new(Typed::<New<true>>::default)).await.unwrap();
    assert_eq!(node.read(|it| it.sum).await.unwrap(), 41, "a snapshot replaces the initial state");
}

#[tokio::test]
async fn founders_keep_their_skipped_fields_despite_hash_order() {
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Rates(HashMap<u8, u8>, HashSet<u8>, #[serde(skip)] u8);

    impl kontiki::Application for Rates {
        type Command = ();
        type Response = u8;

        fn apply(&mut self, (): (), _: &kontiki::Context) -> u8 {
            self.2
        }
    }

    for set in [0..0, 0..20] {
        let rates = move || Rates((0..20).zip(0..).collect(), set.clone().collect(), 5);
        let cluster = Cluster::new(2, move || Typed::new(rates())).await;
        for id in [1, 2] {
            assert_eq!(cluster.node(id).execute(()).await.unwrap(), 5);
        }
    }
}

#[tokio::test]
async fn a_new_cluster_runs_its_first_command_at_its_version() {
    for size in [1, 3] {
        let cluster = Cluster::new(size, Typed::<New<true>>::default).await;
        assert_eq!(version_of_command(&cluster.node(1)).await, 2);
    }
}

#[tokio::test]
async fn an_absent_founder_does_not_lower_the_initial_version() {
    let mixed = Mixed::default();
    let nodes = (mixed.start::<New<true>>(1).await, mixed.start::<New<true>>(2).await);
    assert_eq!(version_of_command(&nodes.0).await, 2);
    let fault = with_causes(&mixed.start::<Old>(3).await.stopped().await);
    assert!(fault.contains("upgrade this node"), "{fault}");
}

#[tokio::test]
async fn a_late_data_node_does_not_lower_the_initial_version_of_a_cluster_with_a_witness() {
    let mixed = Mixed::default();
    let witness = Raft::witness()
        .bootstrap([(1, "n1"), (2, "n2"), (3, "n3")])
        .bootstrap_witness(3)
        .log_store(mixed.logs[2].clone())
        .transport(mixed.network.clone())
        .tune(quick);
    let _witness = witness.start().await.unwrap();
    let mut nodes = Vec::new();
    for id in [1, 2] {
        let node = mixed.builder::<New<true>>(id).bootstrap_witness(3).start().await.unwrap();
        assert_eq!(version_of_command(&node).await, 2);
        nodes.push(node);
    }
}

#[tokio::test]
async fn a_held_version_allows_a_rollback_until_it_is_released() {
    let held = || Typed::<New<true>>::default().hold_version(1);
    let machine = move |id| if id == 1 { held() } else { Typed::default() };
    let mut cluster = Cluster::configured(2, machine, |it| it).await;
    assert_eq!(version_of_command(&cluster.node(2)).await, 1);
    let reset = cluster
        .node(2)
        .clone()
        .with_timeout(Duration::from_millis(300))
        .execute(NewCommand::Reset)
        .await;
    assert!(matches!(reset, Err(ExecuteError::Version(_))), "{reset:?}");

    cluster.node(2).snapshot_now().await.unwrap();
    let old = cluster.restart_as(2, &Release::new(Typed::<Old>::default)).await.unwrap();
    assert_eq!(old.execute(ONE).await.unwrap(), Ok(2));

    for id in [1, 2] {
        cluster.restart_as(id, &Release::new(Typed::<New<true>>::default)).await.unwrap();
    }
    cluster.node(1).execute(NewCommand::Reset).await.unwrap().unwrap();
    let node = cluster.restart_as(1, &Release::new(held)).await.unwrap();
    assert_eq!(version_of_command(&node).await, 2, "the version never decreases");
}
