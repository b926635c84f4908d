//! Rebuilding a cluster from one server after a permanent loss of quorum.

mod identity;

use crate::servers::{Servers, kontiki, run, shared, until};

/// Waits until the server responds, and returns its cluster ID.
async fn cluster_id(servers: &Servers, index: usize) -> u64 {
    until("the server responds", async || {
        let status = servers.client(index).await.status().await.ok()?;
        Some(status.header()?.cluster_id())
    })
    .await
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
