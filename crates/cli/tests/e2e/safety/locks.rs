//! Commands of an abandoned attempt do not release a lock.

use kontiki_server::proto::{etcdserverpb as pb, v3electionpb as election, v3lockpb};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use super::{
    STABLE_LEADER,
    client::{Api, outlast_deadline},
    cluster, isolate, metric, proxied_cluster,
};
use crate::servers::{Links, Servers, run, shared, until};

async fn wait_for_queue(api: &Api, length: i64) {
    until("the queue length", async || {
        (api.count("job/", false).await == Ok(length)).then_some(())
    })
    .await;
}

/// Heals the partition, and waits until the member's delayed commands were applied.
async fn heal(servers: &Servers, links: &Links, index: usize) {
    links.heal();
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
        links.heal();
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

/// Unlike a gRPC library, this client does not cancel its request at the deadline.
#[test]
fn an_unlock_ends_at_its_deadline_without_a_cancellation() {
    let _shared = shared();
    run(async {
        let (servers, links) = proxied_cluster(&[STABLE_LEADER]).await;
        let leader = servers.leader().await;
        let follower = (leader + 1) % 3;
        let api = Api::at(&servers, leader);
        api.grant(1, 600).await;
        api.clone().lock(1).await.unwrap();
        links.cut(follower, leader);
        let unlock = v3lockpb::UnlockRequest { key: "job/1".into() };
        let status =
            outlast_deadline(&servers, follower, "v3lockpb.Lock/Unlock", 50, &unlock).await;
        assert_eq!(status.message(), "etcdserver: request timed out");

        let body = r#"{"key": "am9iLzE="}"#;
        let request = format!(
            "POST /v3/lock/unlock HTTP/1.0\r\ncontent-type: application/json\r\n\
             grpc-timeout: 50m\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut stream = TcpStream::connect(servers.endpoint(follower)).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        assert!(response.contains("deadline exceeded"), "{response}");

        api.clone().lock(1).await.unwrap();
        heal(&servers, &links, follower).await;
        assert_eq!(api.count("job/1", false).await, Ok(1));
    });
}

async fn campaign(api: Api, value: &'static str) -> Option<election::LeaderKey> {
    let request = election::CampaignRequest { name: "job".into(), lease: 1, value: value.into() };
    let response =
        api.call::<election::CampaignResponse>("v3electionpb.Election/Campaign", request);
    response.await.unwrap().leader
}

#[test]
fn a_delayed_campaign_keeps_a_later_proclamation() {
    let _shared = shared();
    run(async {
        let (servers, links) = proxied_cluster(&[STABLE_LEADER]).await;
        let leader = servers.leader().await;
        let follower = (leader + 1) % 3;
        let (api, stale) = (Api::at(&servers, leader), Api::at(&servers, follower));
        let value = async || {
            let request = pb::RangeRequest { key: "job/1".into(), ..Default::default() };
            api.call::<pb::RangeResponse>("KV/Range", request).await.unwrap().kvs.remove(0).value
        };
        api.grant(1, 600).await;
        stale.put("k", "x").await.unwrap();
        links.cut(follower, leader);
        let abandoned = tokio::spawn(campaign(stale.clone(), "old"));
        let leader = campaign(api.clone(), "old").await;
        let request = election::ProclaimRequest { leader, value: "new".into() };
        api.call::<()>("v3electionpb.Election/Proclaim", request).await.unwrap();
        abandoned.abort();
        abandoned.await.unwrap_err();
        stale.count("job/", true).await.unwrap();
        heal(&servers, &links, follower).await;
        assert_eq!(value().await, "new");

        campaign(api.clone(), "again").await;
        assert_eq!(value().await, "again");

        // A leader may resign while its last proclamation is in flight.
        for _ in 0..10 {
            let leader = campaign(api.clone(), "old").await;
            let proclaim =
                election::ProclaimRequest { leader: leader.clone(), value: "new".into() };
            let (_, resigned) = tokio::join!(
                api.call::<()>("v3electionpb.Election/Proclaim", proclaim),
                api.call::<()>("v3electionpb.Election/Resign", election::ResignRequest { leader })
            );
            assert_eq!(resigned, Ok(()));
        }
    });
}

#[test]
fn a_leader_resigns_while_it_proclaims_the_same_value() {
    let _shared = shared();
    run(async {
        let servers = cluster(&[STABLE_LEADER]).await;
        let apis = [0, 1, 2].map(|index| Api::at(&servers, index));
        apis[0].grant(1, 600).await;
        for resigning in apis.iter().cycle().take(9) {
            let leader = campaign(resigning.clone(), "me").await;
            let request = election::ProclaimRequest { leader: leader.clone(), value: "me".into() };
            let proclaim = async |api: &Api| {
                api.call::<()>("v3electionpb.Election/Proclaim", request.clone()).await
            };
            // Like etcd's client, this one rotates through the members.
            let heartbeats = async {
                for api in apis.iter().cycle().take(50) {
                    proclaim(api).await?;
                }
                Ok(())
            };
            let resign = async {
                proclaim(resigning).await.unwrap();
                let request = election::ResignRequest { leader };
                resigning.call::<()>("v3electionpb.Election/Resign", request).await
            };
            let (heartbeats, resigned) = tokio::join!(heartbeats, resign);
            assert_eq!(resigned, Ok(()));
            assert_eq!(heartbeats, Err("election: not leader".to_owned()));
        }
    });
}
