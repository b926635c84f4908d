//! Authorization is decided on current state.

use kontiki_server::proto::{etcdserverpb as pb, v3electionpb};
use kontiki_test_support::incompressible;

use super::{
    STABLE_LEADER,
    client::{Api, next},
    cluster, enable_auth, isolate, metric, proxied_cluster, start,
};
use crate::{
    failing_disk::FailingDisk,
    released::restored_founders,
    servers::{Servers, run, shared, until},
};

/// Sends a read, a write, a backup and a role grant at once, and asserts that none succeeds.
async fn assert_locked_out(api: &Api) {
    let grant = pb::AuthUserGrantRoleRequest { user: "app".into(), role: "root".into() };
    let results = tokio::join!(
        api.count("secret", false),
        api.put("intruder", "x"),
        api.call::<()>("Maintenance/Snapshot", ()),
        api.call::<()>("Auth/UserGrantRole", grant)
    );
    assert!(matches!(results, (Err(_), Err(_), Err(_), Err(_))), "{results:?}");
}

#[test]
fn a_member_that_missed_auth_enable_rejects_anonymous_requests() {
    let _shared = shared();
    run(async {
        let (servers, links) = proxied_cluster(&[]).await;
        let leader = servers.leader().await;
        let follower = (leader + 1) % 3;
        let stale = Api::at(&servers, follower);
        isolate(&links, follower);
        let root = enable_auth(&Api::at(&servers, leader)).await;
        root.put("secret", "x").await.unwrap();
        let mut watch = stale.watch("secret").await.unwrap();
        let heal = async {
            // This round trip follows the requests on the same connection.
            assert_eq!(stale.count("secret", true).await, Ok(0));
            links.heal();
        };
        tokio::join!(assert_locked_out(&stale), heal);
        assert!(next(&mut watch).await.unwrap().canceled);
        assert_eq!(stale.put("intruder", "x").await.unwrap_err(), "user name is empty");
        assert_eq!(root.count("intruder", false).await, Ok(0));
    });
}

/// Waits until a member responds to a request that needs no state.
async fn until_listening(api: &Api) {
    let list = async || api.call::<()>("Cluster/MemberList", ()).await;
    until("a response", async || {
        list().await.err().is_none_or(|error| error == "user name is empty").then_some(())
    })
    .await;
}

#[test]
fn a_restarted_member_catches_up_before_it_serves_local_reads() {
    let _shared = shared();
    run(async {
        let (mut servers, links) = proxied_cluster(&[STABLE_LEADER]).await;
        let leader = servers.leader().await;
        let follower = (leader + 1) % 3;
        Api::at(&servers, follower).put("secret", "x").await.unwrap();
        servers.stop(follower).await;
        enable_auth(&Api::at(&servers, leader)).await;
        isolate(&links, follower);
        servers.start(follower);
        let anonymous = Api::at(&servers, follower);
        until_listening(&anonymous).await;
        let heal = async {
            until_listening(&anonymous).await;
            links.heal();
        };
        let (found, ()) = tokio::join!(anonymous.count("secret", true), heal);
        assert_eq!(found.unwrap_err(), "user name is empty");
    });
}

#[test]
fn auth_changes_survive_a_crash_without_a_quorum() {
    let _shared = shared();
    run(async {
        let mut servers = cluster(&[]).await;
        let api = Api::at(&servers, 0);
        api.put("secret", "x").await.unwrap();
        enable_auth(&api).await;
        (0..3).for_each(|index| servers.kill(index));
        servers.start(0);
        let anonymous = Api::at(&servers, 0);
        until_listening(&anonymous).await;
        assert_eq!(anonymous.count("secret", true).await.unwrap_err(), "user name is empty");

        (1..3).for_each(|index| servers.start(index));
        let root = until("a login", async || anonymous.login("root", "root").await.ok()).await;
        let app = anonymous.login("app", "app").await.unwrap();
        root.revoke_app().await.unwrap();
        (0..3).for_each(|index| servers.kill(index));
        servers.start(0);
        until_listening(&anonymous).await;
        assert_eq!(app.count("app/", true).await.unwrap_err(), "permission denied");
    });
}

#[test]
fn a_joining_member_rejects_anonymous_requests() {
    let _shared = shared();
    run(async {
        let mut servers = cluster(&[]).await;
        let root = enable_auth(&Api::at(&servers, 0)).await;
        for _ in 0..10 {
            root.put("secret", &incompressible(500_000)).await.unwrap();
        }
        let new = servers.make_joiner();
        root.call::<()>(
            "Cluster/MemberAdd",
            pb::MemberAddRequest { peer_ur_ls: vec![servers.peer_url(new)], is_learner: false },
        )
        .await
        .unwrap();
        servers.start(new);
        let anonymous = Api::at(&servers, new);
        until("the member has joined", async || {
            let ((), local) =
                tokio::join!(assert_locked_out(&anonymous), anonymous.count("secret", true));
            (local.unwrap_err() == "user name is empty").then_some(())
        })
        .await;
    });
}

#[test]
fn a_write_behind_a_revocation_in_the_log_is_rejected() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted();
        let disks: Vec<_> = (0..3).map(|index| FailingDisk::below(&mut servers, index)).collect();
        start(&mut servers, &[STABLE_LEADER]).await;
        assert_revocation_stops_pending_write(&servers, &disks).await;
    });
}

#[test]
fn a_restored_cluster_with_a_missing_member_checks_permissions_at_apply() {
    let _shared = shared();
    run(Box::pin(async {
        let mut servers = restored_founders().await;
        let disks: Vec<_> = (0..2).map(|index| FailingDisk::below(&mut servers, index)).collect();
        servers.set_flag(STABLE_LEADER);
        (0..2).for_each(|index| servers.start(index));
        for index in 0..2 {
            servers.until_ready(index).await;
        }
        assert_revocation_stops_pending_write(&servers, &disks).await;
    }));
}

/// `disks` are those of the running members.
async fn assert_revocation_stops_pending_write(servers: &Servers, disks: &[FailingDisk]) {
    let leader = servers.leader().await;
    let followers = || (0..disks.len()).filter(|&index| index != leader).map(|index| &disks[index]);
    let root = enable_auth(&Api::at(servers, leader)).await;
    let app = root.login("app", "app").await.unwrap();
    let pending = async |count| {
        until("pending proposals", async || {
            (count <= metric(servers, leader, "etcd_server_proposals_pending").await?).then_some(())
        })
        .await;
    };
    followers().for_each(|disk| disk.stall());
    let put = async {
        pending(1).await;
        app.put("app/k", "x").await
    };
    let resume = async {
        pending(2).await;
        followers().for_each(|disk| disk.heal());
    };
    let (revoked, put, ()) = tokio::join!(root.revoke_app(), put, resume);
    revoked.unwrap();
    assert_eq!(put.unwrap_err(), "permission denied");
    assert_eq!(root.count("app/", false).await, Ok(0));
}

#[test]
fn a_watch_ends_when_its_member_applies_a_revocation() {
    let _shared = shared();
    run(async {
        let (servers, links) = proxied_cluster(&[]).await;
        let leader = servers.leader().await;
        let follower = (leader + 1) % 3;
        let root = enable_auth(&Api::at(&servers, leader)).await;
        let app = Api::at(&servers, follower).login("app", "app").await.unwrap();
        let mut watch = app.watch("app/k").await.unwrap();
        // The follower still receives entries, but its read barriers fail.
        links.cut(follower, leader);
        root.revoke_app().await.unwrap();
        root.put("app/k", "secret").await.unwrap();
        let response = next(&mut watch).await.unwrap();
        assert!(response.canceled && response.events.is_empty(), "{response:?}");
    });
}

#[test]
fn an_observer_is_canceled_when_its_permission_is_revoked() {
    let _shared = shared();
    run(async {
        let servers = cluster(&[]).await;
        let root = enable_auth(&Api::at(&servers, 0)).await;
        let app = root.login("app", "app").await.unwrap();
        root.put("app/boss/1", "first").await.unwrap();
        let request = v3electionpb::LeaderRequest { name: "app/boss".into() };
        let mut leaders = app.stream::<()>("v3electionpb.Election/Observe", request).await.unwrap();
        next(&mut leaders).await.unwrap();
        root.revoke_app().await.unwrap();
        root.put("app/boss/1", "secret").await.unwrap();
        assert_eq!(next(&mut leaders).await.unwrap_err(), "permission denied");
    });
}

#[test]
fn access_can_be_revoked_at_the_quota() {
    let _shared = shared();
    run(async {
        let servers = cluster(&["--quota-backend-bytes=1000000"]).await;
        let root = enable_auth(&Api::at(&servers, 0)).await;
        until("the quota", async || root.put("k", &incompressible(300_000)).await.err()).await;
        until("all members are full", async || {
            (metric(&servers, 0, "kontiki_alarms").await? == 3).then_some(())
        })
        .await;
        root.revoke_app().await.unwrap();
        root.set_password("app", "new").await.unwrap();
        assert_eq!(root.add_role("more").await.unwrap_err(), "mvcc: database space exceeded");
    });
}

#[test]
fn auth_changes_are_small_and_keep_the_revision() {
    let _shared = shared();
    run(async {
        let servers = cluster(&[]).await;
        let root = enable_auth(&Api::at(&servers, 0)).await;
        for number in 0..100 {
            root.add_role(&format!("{number:0200}")).await.unwrap();
        }
        let status: pb::StatusResponse = root.call("Maintenance/Status", ()).await.unwrap();
        assert!(status.db_size < 200_000, "{status:?}");
        assert_eq!(status.header.unwrap().revision, 1);
    });
}

#[test]
fn auth_requests_obey_the_size_limit() {
    let _shared = shared();
    run(async {
        let servers = cluster(&[]).await;
        let root = enable_auth(&Api::at(&servers, 0)).await;
        assert_eq!(
            root.add_role(&"r".repeat(1_800_000)).await.unwrap_err(),
            "request is too large"
        );
    });
}

#[test]
fn a_lease_with_a_foreign_key_cannot_be_used() {
    let _shared = shared();
    run(async {
        let servers = cluster(&[]).await;
        let root = enable_auth(&Api::at(&servers, 0)).await;
        let app = root.login("app", "app").await.unwrap();
        // Keys before the permitted range, at its end, and after it.
        for (lease, foreign) in [(1, "a"), (2, "app0"), (3, "z")] {
            let put =
                |key: &'static str| pb::PutRequest { key: key.into(), lease, ..Default::default() };
            app.grant(lease, 600).await;
            for key in ["app/1", "app/2"] {
                app.call::<()>("KV/Put", put(key)).await.unwrap();
            }
            root.call::<()>("KV/Put", put(foreign)).await.unwrap();
            assert_eq!(app.renew(lease).await.unwrap_err(), "permission denied");
            let leader =
                Some(v3electionpb::LeaderKey { key: "app/3".into(), lease, ..Default::default() });
            let request = v3electionpb::ProclaimRequest { leader, value: "x".into() };
            assert_eq!(
                app.call::<()>("v3electionpb.Election/Proclaim", request).await.unwrap_err(),
                "permission denied"
            );
        }
    });
}
