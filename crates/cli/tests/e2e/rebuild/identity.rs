//! The data directory determines a server's identity, so its flags may change. The same command
//! line works for a new server, a restarted server and a replacement.

use std::fs;

use etcd_client::Client;

use crate::servers::{Servers, kontiki, run, shared, until};

async fn peer_urls(client: &mut Client) -> Vec<String> {
    let list = client.member_list().await.unwrap();
    let urls = list.members().iter().flat_map(|member| member.peer_urls().to_vec());
    urls.collect()
}

#[test]
fn a_server_publishes_its_new_peer_address() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::three().await;
        servers.stop(1).await;
        servers.move_peer(1);
        servers.start(1);
        servers.until_ready(1).await;
        let url = servers.peer_url(1);
        let mut client = servers.client(0).await;
        until("the peers know the new address", async || {
            peer_urls(&mut client).await.contains(&url).then_some(())
        })
        .await;

        // Its vote is now needed by servers that learned its address from the membership.
        servers.stop(0).await;
        servers.stop(2).await;
        servers.start(2);
        servers.until_ready(2).await;
        servers.client(2).await.put("moved", "yes", None).await.unwrap();
    });
}

/// Two of three servers move, so the quorum must rediscover itself.
#[test]
fn a_majority_can_change_peer_addresses_at_once() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::three().await;
        for index in [0, 1] {
            servers.kill(index);
            servers.move_peer(index);
        }
        servers.start(0);
        servers.start(1);
        for index in 0..3 {
            servers.until_ready(index).await;
        }
        let mut client = servers.client(2).await;
        let urls = [servers.peer_url(0), servers.peer_url(1)];
        until("the cluster has both addresses", async || {
            let known = peer_urls(&mut client).await;
            urls.iter().all(|url| known.contains(url)).then_some(())
        })
        .await;
    });
}

/// An operator's later update takes precedence over the old address in the flags.
#[test]
fn old_flags_do_not_revert_an_updated_address() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::three().await;
        let endpoint = servers.endpoint(0);
        let port = servers.peer_url(2).rsplit(':').next().unwrap().to_owned();
        let url = format!("http://localhost:{port}");
        let mut client = servers.client(0).await;
        let list = client.member_list().await.unwrap();
        let member = list.members().iter().find(|member| member.name() == "n3").unwrap().id();
        for _ in 0..2 {
            client.member_update(member, [url.clone()]).await.unwrap(); // idempotent, as in etcd
        }
        servers.stop(2).await;
        servers.start(2);
        servers.until_ready(2).await;
        client.put("a", "b", None).await.unwrap();
        assert!(peer_urls(&mut client).await.contains(&url), "{endpoint}");
    });
}

/// As in a `StatefulSet`, the flags of a single server cannot be changed.
#[test]
fn a_replaced_server_rejoins_with_unchanged_flags() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::three().await;
        servers.client(0).await.put("hello", "world", None).await.unwrap();
        for is_started_first in [false, true] {
            servers.kill(2);
            fs::remove_dir_all(servers.data_dir(2)).unwrap();
            if is_started_first {
                servers.start(2); // it waits until it is added as a replacement
            }
            let replace = ["members", "replace", "n3", "--endpoints", &servers.endpoint(0)];
            let replaced = kontiki(&replace);
            let told = String::from_utf8_lossy(&replaced.stderr).into_owned();
            assert!(replaced.status.success(), "{told}");
            if !is_started_first {
                servers.start(2);
            }
            servers.until_ready(2).await;
            let mut client = servers.client(0).await;
            until("the old member is removed and the new one is a voter", async || {
                let list = client.member_list().await.ok()?;
                let members = list.members();
                (members.len() == 3 && members.iter().all(|m| !m.is_learner())).then_some(())
            })
            .await;
        }
        servers.stop(2).await;
        servers.start(2);
        servers.until_ready(2).await;
    });
}

#[test]
fn a_rebuilt_cluster_restarts_with_unchanged_flags() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::three().await;
        servers.client(0).await.put("hello", "world", None).await.unwrap();
        servers.client(0).await.get("hello", None).await.unwrap();
        for index in 0..3 {
            servers.kill(index);
        }
        servers.move_peer(0);
        let (dir, url) = (servers.data_dir(0), servers.peer_url(0));
        let dir = dir.to_str().unwrap();
        let args = ["rebuild", "--data-dir", dir, "--i-accept-data-loss", "--peer-url", &url];
        let rebuilt = kontiki(&args);
        assert!(rebuilt.status.success(), "{}", String::from_utf8_lossy(&rebuilt.stderr));
        servers.start(0);
        servers.until_ready(0).await;
        assert_eq!(peer_urls(&mut servers.client(0).await).await, [url]);

        // A second server rejoins while the third still has the data of the old cluster.
        servers.start(2);
        let (endpoint, peer_url) = (servers.endpoint(0), servers.peer_url(1));
        let add = ["members", "add", "n2", "--peer-urls", &peer_url, "--endpoints", &endpoint];
        let added = kontiki(&add);
        assert!(added.status.success(), "{}", String::from_utf8_lossy(&added.stderr));
        fs::remove_dir_all(servers.data_dir(1)).unwrap();
        servers.start(1);
        servers.until_ready(1).await;
        let got = servers.client(1).await.get("hello", None).await.unwrap();
        assert_eq!(got.kvs()[0].value_str().unwrap(), "world");
    });
}
