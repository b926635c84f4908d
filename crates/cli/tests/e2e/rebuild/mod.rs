//! Rebuilding a cluster from one server after a permanent loss of quorum.

mod identity;
mod impostors;

use etcd_client::WatchOptions;

use crate::servers::{Servers, kontiki, run, shared, until};

/// Waits until the server responds, and returns its cluster ID.
async fn cluster_id(servers: &Servers, index: usize) -> u64 {
    until("the server responds", async || {
        let status = servers.client(index).await.status().await.ok()?;
        Some(status.header()?.cluster_id())
    })
    .await
}

/// Checks that a client cannot resume a watch after `seen`, which may be the revision of a lost write.
async fn assert_watch_is_canceled(servers: &Servers, seen: i64) {
    let mut client = servers.client(0).await;
    let revision = client.put("next", "1", None).await.unwrap().header().unwrap().revision();
    assert!(seen < revision, "revision {revision} is reused");
    let options = WatchOptions::new().with_start_revision(seen + 1);
    let mut watch = client.watch("next", Some(options)).await.unwrap();
    assert!(watch.message().await.unwrap().unwrap().created());
    assert!(seen < watch.message().await.unwrap().unwrap().compact_revision());
}

#[test]
fn a_survivor_is_rebuilt_as_a_single_member_cluster() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::three().await;
        let mut client = servers.client(0).await;
        client.put("hello", "world", None).await.unwrap();
        client.get("hello", None).await.unwrap();
        let old_id = cluster_id(&servers, 0).await;
        let dir = servers.data_dir(0);
        let dir = dir.to_str().unwrap();

        let running = kontiki(&["rebuild", "--data-dir", dir, "--i-accept-data-loss"]);
        let told = String::from_utf8(running.stderr).unwrap();
        assert!(!running.status.success() && told.contains("another process"), "{told}");
        for index in 0..3 {
            servers.kill(index);
        }
        let unasked = kontiki(&["rebuild", "--data-dir", dir]);
        assert_eq!(unasked.status.code(), Some(2));
        let nobody = kontiki(&["rebuild", "--data-dir", "/nowhere", "--i-accept-data-loss"]);
        let told = String::from_utf8(nobody.stderr).unwrap();
        assert!(told.contains("/nowhere is not a Kontiki data directory"), "{told}");

        let rebuilt = kontiki(&["rebuild", "--data-dir", dir, "--i-accept-data-loss"]);
        let told = String::from_utf8(rebuilt.stdout).unwrap();
        assert!(rebuilt.status.success() && told.contains("ARE LOST"), "{told}");
        assert!(told.contains("is the only member of"), "{told}");

        servers.start(0);
        servers.until_ready(0).await;
        let mut client = servers.client(0).await;
        let got = client.get("hello", None).await.unwrap();
        assert_eq!(got.kvs()[0].value_str().unwrap(), "world");
        client.put("alone", "yes", None).await.unwrap();
        assert_eq!(client.member_list().await.unwrap().members().len(), 1);
        assert_watch_is_canceled(&servers, 100).await;
        let new_id = cluster_id(&servers, 0).await;
        assert_ne!(new_id, old_id, "the rebuilt cluster has a new ID");

        // The other servers rejoin as new members.
        servers.mark_removed(1);
        servers.mark_removed(2);
        let new = servers.make_joiner();
        servers.add_member(new).await;
        servers.until_ready(new).await;
        let got = servers.client(new).await.get("alone", None).await.unwrap();
        assert_eq!(got.kvs()[0].value_str().unwrap(), "yes");
        for index in [0, new] {
            servers.stop(index).await;
            servers.start(index);
            assert_eq!(cluster_id(&servers, index).await, new_id);
        }
    });
}

#[test]
fn force_new_cluster_takes_effect_once() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::three().await;
        servers.client(0).await.put("hello", "world", None).await.unwrap();
        (0..3).for_each(|index| servers.kill(index));
        let restart = async |servers: &mut Servers| {
            servers.start(0);
            servers.until_ready(0).await;
            let mut client = servers.client(0).await;
            assert_eq!(client.get("hello", None).await.unwrap().count(), 1);
            client.member_list().await.unwrap().members().len()
        };
        servers.set_flag("--force-new-cluster=true");
        assert_eq!(restart(&mut servers).await, 1);
        assert_watch_is_canceled(&servers, 100).await;

        // The flag stays set, also on a member that joins.
        servers.mark_removed(1);
        servers.mark_removed(2);
        let new = servers.make_joiner();
        servers.add_member(new).await;
        servers.until_ready(new).await;
        let id = cluster_id(&servers, 0).await;
        let second = kontiki(&[
            "serve",
            &format!("--name={}", servers.name(0)),
            &format!("--data-dir={}", servers.data_dir(0).display()),
            "--listen-client-urls=http://127.0.0.1:0",
            "--listen-peer-urls=http://127.0.0.1:0",
        ]);
        assert!(!second.status.success(), "a second process must not enable the flag");
        servers.kill(0);
        servers.kill(new);
        servers.start(new);
        assert_eq!(restart(&mut servers).await, 2);
        assert_eq!(cluster_id(&servers, new).await, id);
        assert!(servers.log(0).contains("ignoring --force-new-cluster"));

        // A start without the flag enables it again, even if there is no quorum.
        servers.kill(new);
        servers.kill(0);
        servers.set_flag("--force-new-cluster=false");
        servers.start(0);
        assert_eq!(cluster_id(&servers, 0).await, id);
        servers.kill(0);
        servers.set_flag("--force-new-cluster=true");
        assert_eq!(restart(&mut servers).await, 1);
    });
}
