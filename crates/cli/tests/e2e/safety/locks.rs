//! Commands of an abandoned attempt do not release a lock.

use super::{STABLE_LEADER, client::Api, isolate, metric, proxied_cluster};
use crate::{
    proxy::Links,
    servers::{Servers, run, shared, until},
};

async fn wait_for_queue(api: &Api, length: i64) {
    until("the queue length", async || {
        (api.count("job/", false).await == Ok(length)).then_some(())
    })
    .await;
}

/// Heals the partition, and waits until the member's delayed commands were applied.
async fn heal(servers: &Servers, links: &Links, index: usize) {
    links.mend();
    let api = Api::at(servers, index);
    until("no pending proposals", async || {
        api.put("k", "x").await.ok()?;
        (metric(servers, index, "etcd_server_proposals_pending").await? == 0).then_some(())
    })
    .await;
}

#[test]
fn a_delayed_cleanup_keeps_the_lock_of_a_retry() {
    let _shared = shared();
    run(async {
        let (servers, links) = proxied_cluster(&[STABLE_LEADER]).await;
        let leader = servers.leader().await;
        let follower = (leader + 1) % 3;
        let (api, stale) = (Api::at(&servers, leader), Api::at(&servers, follower));
        api.grant(1, 600).await;
        api.grant(2, 600).await;
        api.clone().lock(1).await.unwrap();
        let abandoned = tokio::spawn(stale.clone().lock(2));
        wait_for_queue(&stale, 2).await;
        isolate(&links, follower);
        abandoned.abort();
        api.clone().unlock(1).await.unwrap();
        api.clone().lock(2).await.unwrap();
        heal(&servers, &links, follower).await;
        assert_eq!(api.count("job/2", false).await, Ok(1));
    });
}

#[test]
fn a_delayed_unlock_keeps_a_lock_that_was_acquired_again() {
    let _shared = shared();
    run(async {
        let (servers, links) = proxied_cluster(&[STABLE_LEADER]).await;
        let leader = servers.leader().await;
        let follower = (leader + 1) % 3;
        let (api, stale) = (Api::at(&servers, leader), Api::at(&servers, follower));
        api.grant(1, 600).await;
        api.clone().lock(1).await.unwrap();
        wait_for_queue(&stale, 1).await;
        isolate(&links, follower);
        // Each local read is a round trip that follows the previous step on the same connection.
        let abandoned = tokio::spawn(stale.clone().unlock(1));
        api.clone().unlock(1).await.unwrap();
        stale.count("job/", true).await.unwrap();
        abandoned.abort();
        api.clone().lock(1).await.unwrap();
        stale.count("job/", true).await.unwrap();
        heal(&servers, &links, follower).await;
        assert_eq!(api.count("job/1", false).await, Ok(1));
    });
}

#[test]
fn a_request_cancelled_during_its_write_leaves_the_queue() {
    let _shared = shared();
    run(async {
        let (servers, links) = proxied_cluster(&[STABLE_LEADER]).await;
        let leader = servers.leader().await;
        let follower = (leader + 1) % 3;
        let (api, stale) = (Api::at(&servers, leader), Api::at(&servers, follower));
        api.grant(1, 600).await;
        api.grant(2, 600).await;
        api.clone().lock(1).await.unwrap();
        wait_for_queue(&stale, 1).await;
        links.cut(leader, follower);
        let abandoned = tokio::spawn(stale.clone().lock(2));
        wait_for_queue(&api, 2).await;
        abandoned.abort();
        abandoned.await.unwrap_err();
        stale.count("job/", true).await.unwrap();
        links.mend();
        wait_for_queue(&api, 1).await;
    });
}

#[test]
fn a_delayed_attempt_does_not_evict_its_retry() {
    let _shared = shared();
    run(async {
        let (servers, links) = proxied_cluster(&[STABLE_LEADER]).await;
        let leader = servers.leader().await;
        let follower = (leader + 1) % 3;
        let (api, stale) = (Api::at(&servers, leader), Api::at(&servers, follower));
        api.grant(1, 600).await;
        api.grant(2, 600).await;
        stale.clone().lock(1).await.unwrap();
        links.cut(follower, leader);
        let abandoned = tokio::spawn(stale.clone().lock(2));
        let retry = tokio::spawn(api.clone().lock(2));
        wait_for_queue(&api, 2).await;
        abandoned.abort();
        abandoned.await.unwrap_err();
        stale.count("job/", true).await.unwrap();
        heal(&servers, &links, follower).await;
        api.unlock(1).await.unwrap();
        assert_eq!(retry.await.unwrap(), Ok(()));
    });
}
