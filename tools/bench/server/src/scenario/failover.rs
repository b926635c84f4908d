//! Kills the leader under an open-loop load, and measures the write gap and the failed requests.

use std::time::{Duration, Instant};

use etcd_client::{Client, GetOptions};
use kontiki_test_support::servers::Servers;
use tokio::{task::JoinSet, time};

use super::Setup;

/// 1,000 puts per second.
const INTERVAL: Duration = Duration::from_millis(1);

/// The puts before the kill, and after the first acknowledged put that followed it.
const MARGIN_PUTS: usize = 300;

/// A put that takes longer counts as failed.
const TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) async fn measure(setup: &Setup, kills: usize) {
    let name = setup.server.describe();
    let mut servers = setup.cluster(&[]).await;
    let (mut gaps, mut failed, mut sent) = (Vec::new(), 0, 0);
    for round in 0..kills {
        let leader = servers.leader().await;
        let puts = Box::pin(kill_under_load(&mut servers, leader, round)).await;
        let mut acknowledged: Vec<Instant> = puts.iter().filter_map(|it| it.acked_at).collect();
        acknowledged.sort_unstable();
        gaps.extend(acknowledged.windows(2).map(|pair| pair[1] - pair[0]).max());
        let to_survivors = || puts.iter().filter(|put| put.server != leader);
        sent += to_survivors().count();
        failed += to_survivors().filter(|put| put.acked_at.is_none()).count();
        servers.start(leader);
        servers.until_ready(leader).await;
        verify(servers.client(leader).await, round, &puts).await;
    }
    gaps.sort_unstable();
    let [least, median, most] = [0, kills / 2, kills - 1].map(|at| gaps[at].as_millis());
    println!(
        "\n| System | Writes unavailable, ms | min to max | Failed puts to the other members |"
    );
    println!("| --- | ---: | ---: | ---: |");
    println!("| {name} | {median} | {least} to {most} | {failed} of {sent} |");
}

struct Put {
    key: String,
    server: usize,
    sent_at: Instant,
    acked_at: Option<Instant>,
}

/// Sends puts to all servers in turn, and only to the survivors after the kill.
async fn kill_under_load(servers: &mut Servers, leader: usize, round: usize) -> Vec<Put> {
    let clients = [servers.client(0).await, servers.client(1).await, servers.client(2).await];
    let (mut pending, mut puts) = (JoinSet::new(), Vec::new());
    let (mut ticks, mut killed_at, mut end) = (time::interval(INTERVAL), None, None);
    for number in 0.. {
        ticks.tick().await;
        let server = (leader + 1 + number % if killed_at.is_some() { 2 } else { 3 }) % 3;
        let (mut client, key) = (clients[server].kv_client(), format!("{round}/{number}"));
        pending.spawn_local(async move {
            let sent_at = Instant::now();
            let result = time::timeout(TIMEOUT, client.put(&*key, "value", None)).await;
            Put { key, server, sent_at, acked_at: matches!(result, Ok(Ok(_))).then(Instant::now) }
        });
        if number == MARGIN_PUTS + round % 3 {
            // Another thread sends the signal, so that it can arrive in the middle of a put.
            let process = rustix::process::Pid::from_child(servers.child(leader));
            std::thread::spawn(move || {
                std::thread::sleep(INTERVAL.mul_f64(fastrand::f64()));
                rustix::process::kill_process(process, rustix::process::Signal::KILL).unwrap();
            });
        }
        if killed_at.is_none() && servers.child(leader).try_wait().unwrap().is_some() {
            killed_at = Some(Instant::now());
        }
        while let Some(put) = pending.try_join_next().map(Result::unwrap) {
            if put.acked_at.is_some() && killed_at.is_some_and(|at| at < put.sent_at) {
                end.get_or_insert(number + MARGIN_PUTS);
            }
            puts.push(put);
        }
        if end == Some(number) {
            break;
        }
    }
    puts.extend(pending.join_all().await);
    puts
}

/// Checks that no acknowledged put is missing, and that none was applied twice.
async fn verify(mut client: Client, round: usize, puts: &[Put]) {
    let stored =
        client.get(format!("{round}/"), Some(GetOptions::new().with_prefix())).await.unwrap();
    assert!(stored.kvs().iter().all(|it| it.version() == 1), "a put was applied twice");
    for Put { key, .. } in puts.iter().filter(|put| put.acked_at.is_some()) {
        let found = stored.kvs().binary_search_by_key(&key.as_bytes(), |it| it.key());
        assert!(found.is_ok(), "{key} was lost");
    }
}
