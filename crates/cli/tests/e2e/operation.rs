//! Diagnostics for operators: why a request was slow, and which clients cause the most load.

use std::process::Command;

use serde_json::Value;

use crate::{
    failing_disk::FailingDisk,
    servers::{Servers, alone, binary, run, until},
};

/// The log lines that report slow requests.
fn slow_requests(servers: &Servers, index: usize) -> Vec<Value> {
    let log = servers.log(index);
    let lines = log.lines().filter(|line| line.contains("\"msg\":\"slow request\""));
    lines.map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[test]
fn a_slow_request_logs_its_latency_breakdown() {
    let _alone = alone();
    run(async {
        let mut servers = Servers::unstarted();
        let mut disks = Vec::new();
        for index in 0..3 {
            let disk = FailingDisk::below(&mut servers, index);
            disks.push(disk);
        }
        // The delay must not cause a leader change.
        servers.set_flag("--election-timeout=5000");
        servers.start_all().await;
        let leader = servers.leader().await;
        // Two followers could commit the write without waiting for the leader's disk.
        servers.stop((leader + 1) % 3).await;
        disks[leader].slow_down();
        let mut client = servers.client(leader).await;
        client.put("config/a", "a secret", None).await.unwrap();
        disks.iter().for_each(FailingDisk::heal);
        let line = until("the slow request is logged", async || {
            slow_requests(&servers, leader).into_iter().find(|line| line["key"] == "config/a")
        })
        .await;
        for (field, value) in [("level", "warn"), ("method", "Put"), ("mostly", "disk")] {
            assert_eq!(line[field], value, "{line}");
        }
        assert!(line["client"].as_str().unwrap().starts_with("127.0.0.1:"), "{line}");
        for field in ["took", "request", "queue", "disk", "quorum", "state-machine", "answer"] {
            assert!(
                line[field].as_str().is_some_and(|time| time.ends_with('s')),
                "{field}: {line}"
            );
        }
        assert!(!servers.log(leader).contains("a secret"));
    });
}

#[test]
fn top_shows_the_heaviest_clients() {
    let _alone = alone();
    run(async {
        let servers = Servers::three().await;
        let mut client = servers.client(0).await;
        for number in 0..50 {
            client.put(format!("orders/new/{number}"), "v", None).await.unwrap();
        }
        client.get("users/ann", None).await.unwrap();
        let endpoints = servers.endpoints().join(",");
        let top = |args: &[&str]| {
            let output = Command::new(binary())
                .args(["top", "--once", "--endpoints", &endpoints])
                .args(args)
                .output()
                .unwrap();
            let told = String::from_utf8_lossy(&output.stderr).into_owned();
            assert!(output.status.success(), "{told}");
            String::from_utf8(output.stdout).unwrap()
        };
        let shown: Value = serde_json::from_str(&top(&["-w", "json"])).unwrap();
        let first = &shown["prefixes"][0];
        assert_eq!(first["name"], "orders/new/", "{shown}");
        assert!(0.0 < first["methods"]["Put"]["requests"].as_f64().unwrap(), "{shown}");
        assert_eq!(shown["clients"][0]["name"], "127.0.0.1", "{shown}");
        assert_eq!(shown["users"], Value::Array(Vec::new()));
        assert!(shown["clients"][0]["methods"]["Top"].is_null(), "{shown}");
        let text = top(&["--depth", "1", "--limit", "1"]);
        let line = text.lines().find(|line| line.starts_with("orders/ ")).unwrap();
        assert!(line.ends_with("  Put"), "{text}");
        assert!(!text.contains("users/"), "{text}");
    });
}
