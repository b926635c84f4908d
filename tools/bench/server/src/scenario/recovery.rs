//! Measures how members catch up and are replaced.

use std::time::{Duration, Instant};

use kontiki_test_support::servers::Links;

use super::{
    Setup,
    bystander::Bystander,
    pause, process,
    writers::{self, Writers},
};

/// The longest that a snapshot should delay writes.
const PAUSE_MAX: Duration = Duration::from_millis(50);

/// Measures how long an empty follower needs to catch up, its memory use, and the write latency
/// meanwhile.
pub(super) async fn catch_up(setup: &Setup, megabytes: usize) {
    // Retain so little log that the follower needs a snapshot.
    let little = ["--log-keep-bytes=1048576", "--log-bytes-max=8388608"];
    let mut servers =
        setup.cluster(&[&little[..], &["--log-segment-bytes=4194304"]].concat()).await;
    let follower = (servers.leader().await + 1) % 3;
    servers.kill(follower);
    let began = Instant::now();
    writers::fill(&servers, follower, megabytes).await;
    println!("loaded {megabytes} MB of state in {:.1} s", began.elapsed().as_secs_f64());
    println!("log and snapshots of the leader: {}", process::files(&servers));

    let writers = Writers::start(&servers, 8).await;
    let leader = servers.leader().await;
    let bystander = Bystander::start(servers.dir.path());
    pause(10).await;
    let (from, to) = (Instant::now() - Duration::from_secs(9), Instant::now());
    let (baseline, baseline_disk) = (writers.longest_gap(from, to), bystander.longest(from, to));
    let idle = process::Memory::of(servers.process(leader));
    process::reset_peak(servers.process(leader));

    let began = Instant::now();
    servers.start(follower);
    // The follower serves a linearizable read once it has caught up.
    writers::until_caught_up(&servers, follower).await;
    let took = began.elapsed();
    let worst = writers.longest_gap(began, Instant::now());
    let worst_disk = bystander.longest(began, Instant::now());
    let pauses = writers.gaps_over(began, Instant::now(), PAUSE_MAX);
    let (sender, receiver) = (servers.process(leader), servers.process(follower));
    let (sent, received) = (process::Memory::of(sender), process::Memory::of(receiver));
    pause(10).await;
    let rest = process::Memory::of(receiver);
    println!("caught up after {:.1} s", took.as_secs_f64());
    println!(
        "longest write pause: {} ms (baseline: {} ms)",
        worst.as_millis(),
        baseline.as_millis()
    );
    println!(
        "longest pause of an unrelated writer on the same disk: {} ms (baseline: {} ms)",
        worst_disk.as_millis(),
        baseline_disk.as_millis()
    );
    println!("{pauses} pauses of more than {} ms", PAUSE_MAX.as_millis());
    println!("leader:   {} MB above idle ({idle} before, {sent} after)", sent.peak - idle.now);
    println!(
        "follower: {} MB above idle ({received} when done, {rest} at rest)",
        received.peak.saturating_sub(rest.now)
    );
    println!("files after catch-up: {}", process::files(&servers));
}

/// Measures the write outage while a follower is replaced by a new server.
pub(super) async fn replace(setup: &Setup) {
    let mut servers = setup.cluster(&[]).await;
    let writers = Writers::start(&servers, 16).await;
    pause(5).await;
    let old = (servers.leader().await + 1) % 3;
    let (began, before) = (Instant::now(), writers.count());
    let new = servers.replace(old).await;
    let took = began.elapsed();
    pause(2).await;
    let gap = writers.longest_gap(began, Instant::now());
    println!("replaced {} with {}", servers.name(old), servers.name(new));
    println!(
        "took {:.1} s; longest write gap {} ms; {} writes during the replacement",
        took.as_secs_f64(),
        gap.as_millis(),
        writers.count() - before
    );
}

/// The bytes per second of a 100 Mbit/s link.
const SLOW_LINK_BYTES: u64 = 12_500_000;

/// Measures how long a follower on a slow link needs to catch up, and how much data is sent to it,
/// while one megabyte per second is written.
pub(super) async fn slow_link(setup: &Setup, megabytes: usize) {
    let links = Links::default();
    let mut servers = setup.with_test_settings(3);
    servers.route_through(&links).await;
    servers.start_all().await;
    let leader = servers.leader().await;
    let follower = (leader + 1) % 3;
    let to_follower = || (0..3).map(|from| links.carried(from, follower)).sum::<u64>();
    servers.kill(follower);
    writers::fill(&servers, follower, megabytes).await;
    links.slow_down(SLOW_LINK_BYTES);
    let written = writers::trickle(&servers, leader).await;
    pause(2).await;

    let (began, sent, missed) = (Instant::now(), to_follower(), written.get());
    servers.start(follower);
    writers::until_caught_up(&servers, follower).await;
    let took = began.elapsed();
    let needed = (megabytes << 20) + written.get();
    let sent = to_follower() - sent;
    println!(
        "{megabytes} MB backlog and {:.1} MB of concurrent writes: caught up after {:.1} s",
        (written.get() - missed) as f64 / 1e6,
        took.as_secs_f64()
    );
    println!("{:.2} bytes sent per missing byte", sent as f64 / needed as f64);
}
