//! A node records the context of its builder in the membership.

use std::fs;

use kontiki::{Builder, Member, Raft, StartError, StateMachine};

use crate::support::{Cluster, List, eventually, free_address, quick, small_log};

async fn until_contexts(node: &Raft<List>, expected: &[&str]) {
    eventually("the contexts are recorded", || async {
        let membership = node.status().await.ok()?.membership;
        let mut contexts: Vec<_> = membership.members.iter().map(Member::metadata).collect();
        contexts.sort();
        (contexts == expected).then_some(())
    })
    .await;
}

#[tokio::test]
async fn founders_record_their_contexts_and_keep_them_without_the_setting() {
    let cluster = Cluster::new(3);
    let start = |id, context| cluster.builder(id).context(context).start();
    let (first, second, third) =
        tokio::try_join!(start(1, "a"), start(2, "b"), start(3, "c")).unwrap();
    until_contexts(&first, &["a", "b", "c"]).await;
    second.shutdown().await.unwrap();
    let second = cluster.start(2).await;
    drop(third);
    // This needs the directory, which a task that held a handle would keep locked.
    let _third = eventually("the node has stopped", || async { start(3, "d").await.ok() }).await;
    until_contexts(&second, &["a", "b", "d"]).await;
}

fn seeded<S: StateMachine>(
    builder: Builder<S>,
    cluster: &Cluster,
    number: u64,
    address: &str,
) -> Builder<S> {
    let seeds = cluster.members.iter().map(|(_, address)| address);
    builder
        .data_dir(cluster.data_dir(number))
        .log_options(small_log())
        .tune(quick)
        .listen(address)
        .seeds(seeds)
}

#[tokio::test]
async fn a_replacement_records_its_context_and_a_witness_rejects_one() {
    let cluster = Cluster::new(2);
    let start = |position: usize, context| {
        let (number, address) = &cluster.members[position];
        seeded(Raft::joiner(List::default()), &cluster, *number, address).context(context).start()
    };
    let (first, second) = tokio::try_join!(start(0, "a"), start(1, "b")).unwrap();
    let witness = || seeded(Raft::witness(), &cluster, 3, &free_address());
    assert!(matches!(witness().context("w").start().await, Err(StartError::Setting { .. })));
    let witness = witness().start().await.unwrap();
    until_contexts(&first, &["", "a", "b"]).await;
    eventually("the witness votes", || async {
        let membership = first.status().await.ok()?.membership;
        assert!(membership.is_witness(witness.identity().id));
        (membership.voters().count() == 3 && !membership.is_joint()).then_some(())
    })
    .await;

    second.shutdown().await.unwrap();
    fs::remove_dir_all(cluster.data_dir(2)).unwrap();
    let _replacement = start(1, "c").await.unwrap();
    until_contexts(&first, &["", "a", "c"]).await;
}

#[tokio::test]
async fn a_context_that_cannot_be_recorded_is_rejected() {
    let cluster = Cluster::new(1);
    for context in [vec![0; 4097].into(), Member::witness_context(b"a")] {
        let started = cluster.builder(1).context(context).start().await;
        assert!(matches!(started, Err(StartError::Setting { .. })));
    }
}
