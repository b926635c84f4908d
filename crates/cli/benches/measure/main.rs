//! Measures a cluster of real servers under faults and load, and prints the results.
//!
//! ```text
//! cargo bench -p kontiki-cli --bench measure -- failover [KILLS]
//! cargo bench -p kontiki-cli --bench measure -- resets [SECONDS]
//! cargo bench -p kontiki-cli --bench measure -- witness [MEGABYTES]
//! cargo bench -p kontiki-cli --bench measure -- archive [ROUNDS]
//! cargo bench -p kontiki-cli --bench measure -- archive-memory [MEGABYTES]
//! cargo bench -p kontiki-cli --bench measure -- catch-up [MEGABYTES]
//! cargo bench -p kontiki-cli --bench measure -- replace
//! cargo bench -p kontiki-cli --bench measure -- slow-link [MEGABYTES]
//! cargo bench -p kontiki-cli --bench measure -- careless
//! cargo bench -p kontiki-cli --bench measure -- careless-tls
//! cargo bench -p kontiki-cli --bench measure -- kubernetes [MINUTES] [GB] [--FLAG=VALUE]...
//! cargo bench -p kontiki-cli --bench measure -- full-disk [ROUNDS] [MIN_MIB] [MAX_MIB] [SEED]
//! ```
//!
//! `KONTIKI` selects a different server binary. In the `kubernetes` scenario, it also generates the
//! load, unless `BENCH_KONTIKI` is set. The flags override those that the scenario passes to
//! `kontiki bench kubernetes`. If `ETCD` names an etcd binary, `failover` measures it too. With
//! `--etcd`, `catch-up`, `replace`, `slow-link`, `careless` and `kubernetes` measure it instead of
//! Kontiki.
//!
//! Three servers and the load run on loopback, with data on disk and etcd's default timeouts. The
//! results assume an otherwise idle machine. `docs/reference/performance.md` explains them.
//!
//! The cluster harness is imported by path from the end-to-end tests. It stays in this package,
//! because Cargo passes the server binary's path only to the package's own tests and benchmarks.
#![expect(clippy::unwrap_used, reason = "an unexpected error ends the measurement")]
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "prints its results")]

mod archive;
mod bystander;
mod careless;
mod failover;
mod full_disk;
mod kubernetes;
#[path = "../../tests/e2e/members.rs"]
mod members;
mod process;
#[path = "../../tests/e2e/proxy.rs"]
#[expect(dead_code, reason = "shared with the tests")]
mod proxy;
#[path = "../../tests/e2e/raw.rs"]
mod raw;
mod resets;
mod secure;
#[path = "../../tests/e2e/servers.rs"]
#[expect(dead_code, reason = "shared with the tests")]
mod servers;
mod witness;
mod writers;

use std::{
    path::PathBuf,
    process::ExitCode,
    time::{Duration, Instant},
};

use bystander::Bystander;
use proxy::Links;
use servers::{Servers, run};
use writers::Writers;

fn main() -> ExitCode {
    // Cargo appends its own flag.
    let mut arguments =
        std::env::args().skip(1).filter(|argument| argument != "--bench" && argument != "--etcd");
    let what = arguments.next().unwrap_or_default();
    let arguments: Vec<String> = arguments.collect();
    let number = arguments.first().and_then(|text| text.parse().ok());
    match what.as_str() {
        "failover" => run(failover::measure(number.unwrap_or(20))),
        "resets" => return run(resets::measure(number.unwrap_or(600))),
        "witness" => run(witness::measure(number.unwrap_or(5120))),
        "catch-up" => run(catch_up(number.unwrap_or(1024))),
        "archive" => run(archive::measure_throughput(number.unwrap_or(21))),
        "archive-memory" => run(archive::measure_memory(number.unwrap_or(5120))),
        "replace" => run(replace()),
        "slow-link" => run(slow_link(number.unwrap_or(60))),
        "careless" => run(async {
            let servers = cluster(&[]).await;
            let endpoints = servers.endpoints();
            careless::measure(servers, &endpoints).await;
        }),
        "careless-tls" => run(async {
            let (servers, endpoints) = secure::cluster().await;
            careless::measure(servers, &endpoints).await;
        }),
        "kubernetes" => return run(kubernetes::measure(&arguments)),
        "full-disk" => return run(full_disk::run(&arguments)),
        _ => {
            eprintln!(
                "measure failover [KILLS] | catch-up [MEGABYTES] | replace | slow-link [MEGABYTES] \
                 | careless | careless-tls | kubernetes [MINUTES] [GB] [--FLAG=VALUE]... \
                 | full-disk [ROUNDS] [MIN_MIB] [MAX_MIB] [SEED] | resets [SECONDS] \
                 | witness [MEGABYTES] | archive [ROUNDS] | archive-memory [MEGABYTES]"
            );
            return ExitCode::FAILURE;
        }
    }
    ExitCode::SUCCESS
}

/// Starts three servers with the default settings.
async fn cluster(flags: &[&str]) -> Servers {
    let mut servers = unstarted(flags);
    servers.start_all().await;
    servers
}

const SERVE_ETCD: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/benches/measure/serve-etcd");

fn is_etcd() -> bool {
    std::env::args().any(|argument| argument == "--etcd")
}

/// The server binary.
fn program() -> PathBuf {
    if is_etcd() {
        return SERVE_ETCD.into();
    }
    std::env::var_os("KONTIKI").map_or_else(|| servers::binary().into(), PathBuf::from)
}

fn unstarted(flags: &[&str]) -> Servers {
    unstarted_with(3, flags)
}

fn unstarted_with(count: usize, flags: &[&str]) -> Servers {
    let mut servers = Servers::unstarted_with(count);
    servers.varies_threads = false;
    (0..count).for_each(|index| servers.set_program(index, &program()));
    let defaults =
        ["--heartbeat-interval=100", "--election-timeout=1000", "--log-segment-bytes=67108864"];
    defaults.iter().chain(flags).for_each(|flag| servers.set_flag(flag));
    servers
}

async fn pause(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

/// The longest that a snapshot should delay writes.
const PAUSE_MAX: Duration = Duration::from_millis(50);

/// Measures how long an empty follower needs to catch up, its memory use, and the write latency
/// meanwhile.
async fn catch_up(megabytes: usize) {
    // Retain so little log that the follower needs a snapshot.
    let little = ["--log-keep-bytes=1048576", "--log-bytes-max=8388608"];
    let mut servers = cluster(&[&little[..], &["--log-segment-bytes=4194304"]].concat()).await;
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
async fn replace() {
    let mut servers = cluster(&[]).await;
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
async fn slow_link(megabytes: usize) {
    let links = Links::default();
    let mut servers = Servers::unstarted_behind(&links).await;
    (0..3).for_each(|index| servers.set_program(index, &program()));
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
