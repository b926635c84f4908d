//! Leases across a leader change.

use std::time::{Duration, Instant};

use etcd_client::{Client, PutOptions};

use crate::harness::{Cluster, TIMEOUT, runtime};

/// Waits until a key is deleted, and returns the elapsed time.
async fn until_gone(client: &mut Client, key: &str) -> Duration {
    let start = Instant::now();
    while client.get(key, None).await.unwrap().count() != 0 {
        assert!(start.elapsed() < TIMEOUT, "{key} still exists");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    start.elapsed()
}

/// A lease expires, but never early, even across a leader change.
#[test]
fn a_lease_expires_on_time_after_its_last_renewal() {
    runtime().block_on(async {
        let mut cluster = Cluster::start(3).await;
        let mut first = Client::connect([cluster.endpoint(0)], None).await.unwrap();
        let leader = cluster.leader().await;
        let other = (leader + 1) % 3;
        let mut client = Client::connect([cluster.endpoint(other)], None).await.unwrap();
        let lease = first.lease_grant(3, None).await.unwrap().id();
        let options = Some(PutOptions::new().with_lease(lease));
        client.put("k", "1", options).await.unwrap();
        // Renew through a follower. The next leader must honor the renewal.
        tokio::time::sleep(Duration::from_secs(1)).await;
        let mut kept = client.lease_keep_alive(lease).await.unwrap();
        // The second renewal is not written to the log, and must be honored too.
        tokio::time::sleep(Duration::from_millis(300)).await;
        kept.0.keep_alive().await.unwrap();
        assert_eq!(kept.1.message().await.unwrap().unwrap().ttl(), 3);
        let renewed = Instant::now();
        cluster.stop(leader).await;
        until_gone(&mut client, "k").await;
        let lived = renewed.elapsed();
        drop(kept);
        assert!(Duration::from_millis(2_900) < lived, "{lived:?}");
        eprintln!("a lease of 3 s expired after {lived:?}, across a leader change");
    });
}
