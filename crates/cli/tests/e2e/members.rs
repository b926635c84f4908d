//! What a server reports about new members, wiped members and logins.

use std::fs::{self, File};

use serde_json::Value;

use crate::servers::{Servers, free_ports, run, shared, spawn, until};

#[test]
fn under_the_name_etcd_an_added_voter_is_listed_as_a_voter() {
    let _shared = shared();
    run(async {
        let servers = Servers::unstarted_with(1);
        let mut flags = servers.flags(0);
        flags[0] = "/usr/local/bin/etcd".to_owned();
        let _etcd = spawn(&flags, File::create(servers.dir.path().join("log")).unwrap());
        until("a put", async || servers.command("put a 1").ok()).await;
        let mut client = servers.client(0).await;
        client.member_add([format!("http://127.0.0.1:{}", free_ports(1)[0])], None).await.unwrap();
        let list = client.member_list().await.unwrap();
        let are_learners: Vec<_> =
            list.members().iter().map(|member| member.is_learner()).collect();
        assert_eq!(are_learners, [false, false]);

        let json = servers.command("get a -w json").unwrap();
        let header = &serde_json::from_str::<Value>(&json).unwrap()["header"];
        assert_eq!(header["leader_id"], header["member_id"], "{json}");

        // The added member does not vote yet, so the quorum does not depend on it.
        let old = header["member_id"].as_u64().unwrap();
        let refusal = servers.command(&format!("members replace {old:x}")).err();
        assert!(!refusal.unwrap_or_default().contains("is reachable but"));
    });
}

#[test]
fn a_wiped_member_is_told_how_to_be_replaced() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::three().await;
        // A write through the member proves that its peers have met it.
        servers.client(2).await.put("k", "v", None).await.unwrap();
        servers.kill(2);
        fs::remove_dir_all(servers.data_dir(2)).unwrap();
        servers.set_flag("--initial-cluster-state=existing");
        servers.start(2);
        let log = until("the advice", async || {
            Some(servers.log(2)).filter(|log| log.contains("kontiki members replace"))
        })
        .await;
        assert!(!log.contains("--initial-cluster-state new"), "{log}");
    });
}

#[test]
fn a_slow_login_is_attributed_to_bcrypt() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted_with(1);
        servers.set_flag("--bcrypt-cost=7");
        servers.set_flag("--warning-unary-request-duration=1ms");
        servers.start_all().await;
        for line in ["user add root:pw", "auth enable"] {
            servers.command(line).unwrap();
        }
        // The log is rate limited, and a busy machine can make any stage the slowest.
        let line = until("a slow login", async || {
            servers.command("get a --user root:pw").unwrap();
            let log = servers.log(0);
            let mut lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
            lines.find(|line| line["method"] == "Authenticate" && line["mostly"] == "bcrypt")
        })
        .await;
        assert!(line["bcrypt"].as_str().is_some_and(|time| time.ends_with('s')), "{line}");
    });
}
