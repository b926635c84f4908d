//! Clients that exhaust resources by accident, each running concurrently with a well-behaved
//! client.

use std::{
    fs, io::Read as _, net::TcpStream, os::unix::fs::PermissionsExt, path::PathBuf, time::Duration,
};

use etcd_client::{Client, CompactionOptions, GetOptions, Txn, TxnOp};

use crate::{
    raw::{metric, request_all_keys, request_all_keys_as_json},
    servers::{Servers, alone, binary, run, until},
};

/// The server's limit on open files.
const FILES_MAX: usize = 256;

/// Writes a wrapper script that starts `kontiki` under a `ulimit`.
fn limited(servers: &Servers, limit: &str) -> PathBuf {
    let path = servers.dir.path().join("limited");
    fs::write(&path, format!("#!/bin/sh\nulimit {limit} && exec '{}' \"$@\"\n", binary())).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    path
}

/// Puts that fill several segments of the log.
async fn put_much(client: &mut Client) {
    for number in 0..8 {
        client.put(format!("large/{number}"), vec![b'x'; 500_000], None).await.unwrap();
    }
}

/// Clients hold more idle connections than the server has file descriptors. It must still write,
/// compact, and accept connections from peers and new clients.
#[test]
fn idle_clients_do_not_exhaust_file_descriptors() {
    let _alone = alone();
    run(async {
        let mut servers = Servers::unstarted();
        let program = limited(&servers, &format!("-n {FILES_MAX}"));
        (0..3).for_each(|index| servers.set_program(index, &program));
        servers.start_all().await;
        let leader = servers.leader().await;
        let mut client = servers.client(leader).await;
        client.put("a", "1", None).await.unwrap();

        let idle: Vec<TcpStream> = (0..FILES_MAX + 50)
            .map(|_| TcpStream::connect(servers.endpoint(leader)).unwrap())
            .collect();
        put_much(&mut client).await;
        let revision = client.put("a", "2", None).await.unwrap().header().unwrap().revision();
        let physical = Some(CompactionOptions::new().with_physical());
        client.compact(revision, physical).await.unwrap();

        let follower = (leader + 1) % 3;
        servers.kill(follower);
        put_much(&mut client).await;
        servers.start(follower);
        servers.until_ready(follower).await;
        servers.until_ready(leader).await;
        drop(idle);
    });
}

const LARGE_VALUES: usize = 60;

/// Starts servers with 60 MB of values, and returns them with a well-behaved client.
async fn with_large_values() -> (Servers, Client) {
    let mut servers = Servers::unstarted();
    servers.set_flag("--log-segment-bytes=8388608");
    servers.start_all().await;
    let mut client = servers.client(servers.leader().await).await;
    for number in 0..LARGE_VALUES {
        client.put(format!("large/{number}"), vec![b'x'; 1_000_000], None).await.unwrap();
    }
    (servers, client)
}

/// Waits until all client memory is released, and asserts that it stays within the budget.
async fn until_memory_is_released(endpoint: &str, resident_before: u64) {
    until("client memory is released", async || {
        check_memory(endpoint, resident_before);
        (metric(endpoint, "kontiki_client_memory_bytes") == 0).then_some(())
    })
    .await;
}

/// Asserts that client memory is within the budget. The process may grow by twice the budget,
/// because the allocator retains freed memory.
fn check_memory(endpoint: &str, resident_before: u64) {
    let max = check_budget(endpoint);
    let resident = metric(endpoint, "process_resident_memory_bytes");
    let bound = resident_before + 2 * max;
    assert!(resident <= bound, "{resident} bytes, {resident_before} before, and {max} for clients");
}

fn check_budget(endpoint: &str) -> u64 {
    let max = metric(endpoint, "kontiki_client_memory_max_bytes");
    assert!(metric(endpoint, "kontiki_client_memory_bytes") <= max);
    max
}

/// 40 clients request 60 MB each, 2.4 GB in total, and read none of it.
#[test]
fn unread_responses_are_bounded() {
    let _alone = alone();
    run(async {
        let (servers, mut client) = with_large_values().await;
        let endpoint = servers.endpoint(servers.leader().await);
        let resident = metric(&endpoint, "process_resident_memory_bytes");
        let asked: Vec<TcpStream> = (0..40).map(|_| request_all_keys(&endpoint)).collect();
        until("responses are pending", async || {
            let held = metric(&endpoint, "kontiki_client_memory_bytes");
            (100_000_000 < held).then_some(())
        })
        .await;
        for number in 0..100 {
            client.put("well", number.to_string(), None).await.unwrap();
            client.get("well", None).await.unwrap();
            check_memory(&endpoint, resident);
        }
        drop(asked);
        until_memory_is_released(&endpoint, resident).await;
    });
}

/// A response counts against the budget until the client has read it. This also applies to JSON.
#[test]
fn unread_json_responses_count_towards_client_memory() {
    let _alone = alone();
    run(async {
        let (servers, _) = with_large_values().await;
        let endpoint = servers.endpoint(0);
        let resident = metric(&endpoint, "process_resident_memory_bytes");
        let mut asked = request_all_keys_as_json(&endpoint);
        asked.read_exact(&mut [0]).unwrap();
        assert!(50_000_000 < metric(&endpoint, "kontiki_client_memory_bytes"));
        drop(asked);
        until_memory_is_released(&endpoint, resident).await;
    });
}

/// Some clients time out and retry. Others connect, send a request and disconnect.
#[test]
fn abandoned_requests_release_their_memory() {
    let _alone = alone();
    run(async {
        let (servers, mut client) = with_large_values().await;
        let endpoint = servers.endpoint(servers.leader().await);
        let resident = metric(&endpoint, "process_resident_memory_bytes");
        let impatient = servers.client(servers.leader().await).await;
        for _ in 0..20 {
            let mut tries = tokio::task::JoinSet::new();
            for _ in 0..10 {
                let mut impatient = impatient.clone();
                tries.spawn(async move {
                    let all = Some(GetOptions::new().with_all_keys());
                    let answer = impatient.get("", all);
                    drop(tokio::time::timeout(Duration::from_millis(20), answer).await);
                });
            }
            (0..10).for_each(|_| drop(request_all_keys(&endpoint)));
            tries.join_all().await;
            client.put("well", "1", None).await.unwrap();
            check_memory(&endpoint, resident);
        }
        until_memory_is_released(&endpoint, resident).await;
    });
}

/// Small requests read a lot of data, in values as large as one read step. They must not delay
/// heartbeats, and a request whose response exceeds the memory budget is rejected.
#[test]
fn large_transactions_cause_no_leader_change() {
    let _alone = alone();
    run(async {
        let (servers, mut client) = with_large_values().await;
        let leader = servers.leader().await;
        let endpoint = servers.endpoint(leader);
        let term = client.status().await.unwrap().raft_term();
        let all = || TxnOp::get("", Some(GetOptions::new().with_all_keys()));
        let mut readers = tokio::task::JoinSet::new();
        for copies in [2, 3, 128, 2, 3, 128] {
            let mut reader = servers.client(leader).await;
            readers.spawn(async move {
                for _ in 0..4 {
                    let txn = Txn::new().and_then((0..copies).map(|_| all()).collect::<Vec<_>>());
                    let refused = reader.txn(txn).await.unwrap_err().to_string();
                    // This client rejects messages larger than 4 MB.
                    let why = if copies == 128 { "would be too large" } else { "" };
                    assert!(refused.contains(why), "{refused}");
                }
            });
        }
        while !readers.is_empty() {
            client.put("well", "1", None).await.unwrap();
            client.get("well", None).await.unwrap();
            check_budget(&endpoint);
            while let Some(read) = readers.try_join_next() {
                read.unwrap();
            }
        }
        assert_eq!(client.status().await.unwrap().raft_term(), term, "another leader was elected");
    });
}
