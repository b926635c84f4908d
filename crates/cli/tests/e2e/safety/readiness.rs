//! A member does not answer from state that it does not have yet.

use std::{
    fs,
    time::{Duration, Instant},
};

use kontiki_server::proto::etcdserverpb as pb;
use kontiki_test_support::incompressible;

use super::{
    client::{Api, http_get, next},
    cluster, isolate, proxied_cluster,
};
use crate::servers::{Servers, alone, assert_within, run, shared, until};

async fn passes(servers: &Servers, index: usize, probe: &str) -> bool {
    until("a response", async || http_get(servers, index, probe).await).await.contains(" 200 OK")
}

#[test]
fn a_repairing_member_is_alive_and_serves_nothing_even_after_a_restart() {
    let _shared = shared();
    run(async {
        let (mut servers, links) = proxied_cluster(&[]).await;
        let leader = servers.leader().await;
        let follower = (leader + 1) % 3;
        let api = Api::at(&servers, leader);
        api.put("k", "x").await.unwrap();
        servers.stop(follower).await;
        api.grant(7, 600).await;
        isolate(&links, follower);
        fs::write(servers.data_dir(follower).join("member/store/STATE"), [7; 64]).unwrap();
        let repairing = Api::at(&servers, follower);
        for _ in 0..2 {
            servers.kill(follower);
            servers.start(follower);
            assert!(passes(&servers, follower, "/livez").await);
            assert!(passes(&servers, follower, "/health?serializable=true").await);
            assert!(!passes(&servers, follower, "/readyz/serializable_read").await);
        }
        let results = tokio::join!(repairing.count("k", true), repairing.renew(7));
        assert!(matches!(results, (Err(_), Err(_))), "{results:?}");
        links.heal();
        servers.until_ready(follower).await;
        assert_eq!(repairing.renew(7).await, Ok(600));

        // Once repaired, it serves local reads without a quorum again.
        (0..3).for_each(|index| servers.kill(index));
        servers.start(follower);
        assert!(passes(&servers, follower, "/readyz/serializable_read").await);
    });
}

#[test]
fn a_new_member_serves_once_it_has_the_data_and_a_vote() {
    let _shared = shared();
    run(async {
        let mut servers = cluster(&[]).await;
        let api = Api::at(&servers, 0);
        for _ in 0..10 {
            api.put("k", &incompressible(500_000)).await.unwrap();
        }
        let mut client = api.etcd().await;
        let new = servers.make_joiner();
        client.member_add([servers.peer_url(new)], None).await.unwrap();
        servers.start(new);
        let joining = Api::at(&servers, new);
        let (count, mut watch) = tokio::join!(
            until("a local read", async || joining.count("k", true).await.ok()),
            until("a watch", async || joining.watch("k").await.ok())
        );
        assert_eq!(count, 1);
        let list: pb::MemberListResponse = joining.call("Cluster/MemberList", ()).await.unwrap();
        assert!(list.members.iter().all(|member| !member.is_learner), "{list:?}");
        api.put("k", "new").await.unwrap();
        assert_eq!(next(&mut watch).await.unwrap().events[0].kv.as_ref().unwrap().version, 11);
    });
}

#[test]
fn a_member_can_stop_as_soon_as_a_readded_one_serves() {
    let _shared = shared();
    run(async {
        let mut servers = cluster(&[]).await;
        let leader = servers.leader().await;
        let (readded, other) = ((leader + 1) % 3, (leader + 2) % 3);
        let id =
            servers.client(readded).await.status().await.unwrap().header().unwrap().member_id();
        servers.kill(readded);
        fs::remove_dir_all(servers.data_dir(readded)).unwrap();
        let mut client = servers.client(leader).await;
        client.member_remove(id).await.unwrap();
        client.member_add([servers.peer_url(readded)], None).await.unwrap();
        servers.become_joiner(readded);
        servers.start(readded);
        servers.until_ready(readded).await;
        servers.kill(other);
        Api::at(&servers, leader).put("k", "x").await.unwrap();
    });
}

#[test]
fn probes_respond_within_a_second_after_quorum_loss() {
    let _alone = alone();
    run(async {
        // The follower must still believe in its leader for the whole probe.
        let (servers, links) = proxied_cluster(&["--election-timeout=2500"]).await;
        let leader = servers.leader().await;
        let follower = (leader + 1) % 3;
        isolate(&links, follower);
        let began = Instant::now();
        assert!(!passes(&servers, follower, "/readyz").await);
        // The margin is for a busy machine.
        assert_within(Duration::from_millis(1_500), began.elapsed(), "the probe");
    });
}

#[test]
fn a_watch_from_now_skips_events_that_a_restarted_member_missed() {
    let _shared = shared();
    run(async {
        let (mut servers, links) = proxied_cluster(&[]).await;
        let leader = servers.leader().await;
        let follower = (leader + 1) % 3;
        let (api, restarted) = (Api::at(&servers, leader), Api::at(&servers, follower));
        servers.stop(follower).await;
        api.put("k", "old").await.unwrap();
        isolate(&links, follower);
        servers.start(follower);
        assert!(passes(&servers, follower, "/livez").await);
        let heal = async {
            assert_eq!(restarted.count("k", true).await, Ok(0));
            links.heal();
        };
        let (watch, ()) = tokio::join!(restarted.watch("k"), heal);
        api.put("k", "new").await.unwrap();
        assert_eq!(
            next(&mut watch.unwrap()).await.unwrap().events[0].kv.as_ref().unwrap().value,
            "new"
        );
    });
}
