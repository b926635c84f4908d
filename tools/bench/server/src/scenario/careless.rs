//! Measures how misbehaving clients affect a well-behaved one. Its latency under each kind of load
//! is reported relative to an idle baseline. No load may cause a leader election or unbounded
//! memory growth.

use std::{
    io::Write as _,
    net::TcpStream,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use etcd_client::{Client, GetOptions, Txn, TxnOp, WatchOptions};
use kontiki_test_support::{
    incompressible,
    raw::{metric, request_all_keys, request_all_keys_as_json},
    servers::{Servers, client_of, run},
};

use super::process;

/// The duration of each kind of load.
const TIME: Duration = Duration::from_secs(4);

/// The number of 1 MB values in the store.
const LARGE_VALUES: usize = 60;

/// The allowance for freed memory that the allocator retains.
const KEPT_BYTES: u64 = 128 << 20;

/// Runs one kind of client until the flag is set.
type Load = fn(&str, &AtomicBool);

const LOADS: [(&str, Load); 10] = [
    ("1,000 idle connections", stay_idle),
    ("incomplete requests", send_incomplete_requests),
    ("invalid HTTP", send_invalid_http),
    ("one connection per request", reconnect),
    ("unread 60 MB range responses", read_nothing),
    ("unread 60 MB JSON responses", read_no_json),
    ("60 MB ranges with a 20 ms timeout", cancel_ranges),
    ("transactions that read 180 MB", read_large_txns),
    ("200 stalled watchers", stall_watchers),
    ("1 MB puts", put_large_values),
];

/// `endpoints` are the addresses at which the misbehaving clients reach each server.
pub(crate) async fn measure(servers: Servers, endpoints: &[String]) {
    let leader = servers.leader().await;
    let mut client = servers.client(leader).await;
    for number in 0..LARGE_VALUES {
        client.put(format!("large/{number}"), incompressible(1_000_000), None).await.unwrap();
    }
    let endpoint = &endpoints[leader];
    latencies(&mut client).await;
    let baseline = latencies(&mut client).await;
    let system = if servers.is_etcd { "etcd" } else { "Kontiki" };
    println!("\n| Concurrent load on {system} | p50 | p99 | Extra memory |");
    println!("| --- | ---: | ---: | ---: |");
    println!("| none | {} | {} | |", ms(baseline.0), ms(baseline.1));
    for (name, load) in LOADS {
        let term = client.status().await.unwrap().raft_term();
        let before = process::Memory::of(servers.process(leader)).now;
        process::reset_peak(servers.process(leader));
        let should_stop = Arc::new(AtomicBool::new(false));
        let (to, stop) = (endpoint.clone(), Arc::clone(&should_stop));
        let careless = thread::spawn(move || load(&to, &stop));
        let loaded = latencies(&mut client).await;
        should_stop.store(true, Ordering::Relaxed);
        careless.join().unwrap();
        let ratio =
            |loaded: Duration, baseline: Duration| loaded.as_secs_f64() / baseline.as_secs_f64();
        let more = process::Memory::of(servers.process(leader)).peak.saturating_sub(before);
        println!(
            "| {name} | {:.1}× | {:.1}× | {more} MB |",
            ratio(loaded.0, baseline.0),
            ratio(loaded.1, baseline.1),
        );
        if !servers.is_etcd {
            check(endpoint, &mut client, (term, more)).await;
        }
    }
}

async fn check(endpoint: &str, client: &mut Client, (term, more): (u64, u64)) {
    assert_eq!(client.status().await.unwrap().raft_term(), term, "another leader was elected");
    // This connection queues behind those of the misbehaving clients, so the next load starts
    // without a backlog.
    let budget = metric(endpoint, "kontiki_client_memory_max_bytes");
    // Written data stays in memory until it reaches the disk.
    let bound = (2 * budget + KEPT_BYTES) >> 20;
    assert!(more <= bound, "memory grew by {more} MB, above the limit of {bound} MB");
}

fn ms(time: Duration) -> String {
    format!("{:.2} ms", time.as_secs_f64() * 1e3)
}

/// The median and 99th percentile of the combined latency of a put and a get.
async fn latencies(client: &mut Client) -> (Duration, Duration) {
    let (end, mut all) = (Instant::now() + TIME, Vec::new());
    while Instant::now() < end {
        let began = Instant::now();
        client.put("well", "behaved", None).await.unwrap();
        client.get("well", None).await.unwrap();
        all.push(began.elapsed());
    }
    all.sort_unstable();
    (all[all.len() / 2], all[all.len() * 99 / 100])
}

fn until_stopped(should_stop: &AtomicBool, mut load: impl FnMut()) {
    while !should_stop.load(Ordering::Relaxed) {
        load();
    }
}

fn wait(should_stop: &AtomicBool) {
    until_stopped(should_stop, || thread::sleep(Duration::from_millis(10)));
}

fn stay_idle(to: &str, should_stop: &AtomicBool) {
    let idle: Vec<_> = (0..1_000).map(|_| TcpStream::connect(to)).collect();
    wait(should_stop);
    drop(idle);
}

fn send_incomplete_requests(to: &str, should_stop: &AtomicBool) {
    let begin = |_| {
        let mut stream = TcpStream::connect(to).unwrap();
        let head =
            "POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: 1000000\r\n\r\n{\"key\":";
        stream.write_all(head.as_bytes()).unwrap();
        stream
    };
    let begun: Vec<_> = (0..200).map(begin).collect();
    wait(should_stop);
    drop(begun);
}

fn send_invalid_http(to: &str, should_stop: &AtomicBool) {
    until_stopped(should_stop, || {
        let mut stream = TcpStream::connect(to).unwrap();
        // The server may close the connection before it has read everything.
        drop(stream.write_all(&[b"hello?\r\n".as_slice(), &[0xff; 20_000]].concat()));
    });
}

fn reconnect(to: &str, should_stop: &AtomicBool) {
    run(async {
        while !should_stop.load(Ordering::Relaxed) {
            client_of(to).await.get("well", None).await.unwrap();
        }
    });
}

fn read_nothing(to: &str, should_stop: &AtomicBool) {
    let pending: Vec<_> = (0..40).map(|_| request_all_keys(to)).collect();
    wait(should_stop);
    drop(pending);
}

fn read_no_json(to: &str, should_stop: &AtomicBool) {
    let pending: Vec<_> = (0..40).map(|_| request_all_keys_as_json(to)).collect();
    wait(should_stop);
    drop(pending);
}

fn cancel_ranges(to: &str, should_stop: &AtomicBool) {
    run(async {
        let client = client_of(to).await;
        while !should_stop.load(Ordering::Relaxed) {
            let mut tries = tokio::task::JoinSet::new();
            for _ in 0..10 {
                let mut client = client.clone();
                tries.spawn(async move {
                    let all = Some(GetOptions::new().with_all_keys());
                    drop(
                        tokio::time::timeout(Duration::from_millis(20), client.get("", all)).await,
                    );
                });
            }
            tries.join_all().await;
        }
    });
}

fn read_large_txns(to: &str, should_stop: &AtomicBool) {
    run(async {
        let mut client = client_of(to).await;
        while !should_stop.load(Ordering::Relaxed) {
            let all = || TxnOp::get("", Some(GetOptions::new().with_all_keys()));
            // This fails, because the client rejects messages of more than 4 MB.
            drop(client.txn(Txn::new().and_then([all(), all(), all()])).await);
        }
    });
}

fn stall_watchers(to: &str, should_stop: &AtomicBool) {
    run(async {
        let mut watchers = Vec::new();
        for _ in 0..200 {
            let options = WatchOptions::new().with_start_revision(1).with_all_keys();
            watchers.push(client_of(to).await.watch("", Some(options)).await.unwrap());
        }
        while !should_stop.load(Ordering::Relaxed) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
}

fn put_large_values(to: &str, should_stop: &AtomicBool) {
    run(async {
        let mut client = client_of(to).await;
        while !should_stop.load(Ordering::Relaxed) {
            client.put("large/0", incompressible(1_000_000), None).await.unwrap();
        }
    });
}
