//! Failover over TCP, with a host that has only witnesses.

use std::time::Duration;

use kontiki::{Host, Raft, Role, Typed, Witness, groups::HostBuilder};

use super::{Hosts, Sum, replica};
use crate::support::{WAIT_LIMIT, eventually, quick, small_log};

#[tokio::test]
async fn closed_connections_elect_a_leader_with_a_witness_that_knows_no_kinds() {
    let cluster = Hosts::new(3);
    let start = async |builder: HostBuilder| {
        let builder = builder.tune(|config| config.election_timeout = Duration::from_hours(100));
        builder.request_timeout(WAIT_LIMIT).start().await.unwrap()
    };
    let (first, second) = (start(cluster.builder(1)).await, start(cluster.builder(2)).await);
    let third = crate::support::wiring::host(Host::builder(3));
    let third = third.data_dir(cluster.dir.path().join("3")).log_options(small_log());
    let third = start(third.peers((1..=3).zip(&cluster.addresses)).tune(quick)).await;
    for host in [&first, &second, &third] {
        eventually("the hosts are connected", || async {
            let peers = host.status().await.unwrap().peers;
            (peers.iter().filter(|peer| peer.is_healthy).count() == 2).then_some(())
        })
        .await;
    }
    let sum: Raft<Typed<Sum>> = first.create_with_witness(1, "sum", [1, 2], 3).await.unwrap();
    let survivor = replica::<Typed<Sum>>(&second, 1).await;
    replica::<Witness>(&third, 1).await;
    sum.campaign().unwrap();
    assert_eq!(sum.execute(1).await.unwrap(), 1);
    eventually("the group is quiescent", || async {
        (first.status().await.unwrap().quiescent_groups == 1).then_some(())
    })
    .await;
    drop(first); // this stops the host without a leadership transfer
    eventually("a new leader", || async {
        (survivor.watch().borrow().role == Role::Leader).then_some(())
    })
    .await;
    assert_eq!(survivor.execute(2).await.unwrap(), 3);
    assert_eq!(second.status().await.unwrap().degraded_groups, 1);
}

crate::support::wiring::also_rewired! {
    closed_connections_elect_a_leader_with_a_witness_that_knows_no_kinds,
}
