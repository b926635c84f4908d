//! Time in which the cluster cannot process renewals does not count against a lease.

use std::time::Duration;

use super::{client::Api, cluster, isolate, proxied_cluster, start};
use crate::{
    failing_disk::FailingDisk,
    load::pause,
    servers::{Servers, run, shared, until},
};

#[test]
fn a_lease_survives_stalled_follower_disks() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted();
        let disks: Vec<_> = (0..3).map(|index| FailingDisk::below(&mut servers, index)).collect();
        start(&mut servers, &[]).await;
        let leader = servers.leader().await;
        let followers = [1, 2].map(|offset| &disks[(leader + offset) % 3]);
        let api = Api::at(&servers, leader);
        api.grant(1, 600).await;
        api.grant(2, 3).await;
        followers.iter().for_each(|disk| disk.stall());
        // The second renewal is on time, but arrives while the first is in flight.
        let second = async {
            pause(Duration::from_secs(1)).await;
            api.renew(2).await
        };
        let stall = async {
            pause(Duration::from_secs(4)).await;
            followers.iter().for_each(|disk| disk.heal());
        };
        let (_, renewed, ()) = tokio::join!(api.renew(1), second, stall);
        assert_ne!(renewed, Ok(0));
        assert_eq!(api.renew(2).await, Ok(3));
    });
}

#[test]
fn a_lease_keeps_its_time_through_an_outage_and_then_expires() {
    let _shared = shared();
    run(async {
        let (servers, links) = proxied_cluster(&[]).await;
        let leader = servers.leader().await;
        let follower = (leader + 1) % 3;
        let api = Api::at(&servers, leader);
        api.grant(1, 7).await;
        isolate(&links, leader);
        isolate(&links, follower);
        pause(Duration::from_secs(7)).await;
        links.heal();
        let remaining = until("a quorum", async || api.time_to_live(1).await.ok()).await;
        assert!(2 <= remaining, "{remaining} s");
        until("the expiry", async || (api.time_to_live(1).await == Ok(-1)).then_some(())).await;
    });
}

#[test]
fn an_election_restarts_the_ttl() {
    let _shared = shared();
    run(async {
        let mut servers = cluster(&[]).await;
        let leader = servers.leader().await;
        let api = Api::at(&servers, (leader + 1) % 3);
        api.grant(1, 600).await;
        until("time passes", async || (api.time_to_live(1).await.ok()? < 595).then_some(())).await;
        servers.kill(leader);
        let remaining = until("a new leader", async || api.time_to_live(1).await.ok()).await;
        assert!((595..=601).contains(&remaining), "{remaining} s");
    });
}

#[test]
fn a_restarted_follower_reports_the_remaining_time() {
    let _shared = shared();
    run(async {
        let mut servers = cluster(&[]).await;
        let leader = servers.leader().await;
        let (api, follower) = (Api::at(&servers, leader), (leader + 1) % 3);
        api.grant(1, 60).await;
        servers.stop(follower).await;
        until("time passes", async || (api.time_to_live(1).await.ok()? < 56).then_some(())).await;
        servers.start(follower);
        servers.until_ready(follower).await;
        let reported = Api::at(&servers, follower).time_to_live(1).await.unwrap();
        assert!((1..=56).contains(&reported), "{reported} s");
    });
}

#[test]
fn an_abandoned_lease_expires_while_every_commit_is_slow() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted();
        let disks: Vec<_> = (0..3).map(|index| FailingDisk::below(&mut servers, index)).collect();
        start(&mut servers, &[]).await;
        let leader = servers.leader().await;
        let followers = [1, 2].map(|offset| &disks[(leader + offset) % 3]);
        let api = Api::at(&servers, leader);
        api.grant(1, 2).await;
        until("the expiry", async || {
            followers.iter().for_each(|disk| disk.stall());
            let stall = async {
                pause(Duration::from_millis(800)).await;
                followers.iter().for_each(|disk| disk.heal());
            };
            tokio::join!(api.put("k", "x"), stall).0.ok()?;
            (api.time_to_live(1).await == Ok(-1)).then_some(())
        })
        .await;
    });
}
