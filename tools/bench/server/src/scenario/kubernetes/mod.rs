//! A long run under the load of a 100,000-node Kubernetes cluster, with a backup and a leader kill.
//!
//! Both disturbances start in the first third of the run, so that the other two can be compared.

mod report;
mod usage;

use std::{
    cell::RefCell,
    fs,
    io::{BufRead as _, BufReader},
    path::Path,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use kontiki_test_support::servers::{Servers, client_of};
use tokio::{task, time};

use super::{
    Setup,
    writers::{self, Writers},
};
use usage::Usage;

const POD_BYTES: u32 = 15_000;

/// When the backup starts and when the leader is killed, as fractions of the run.
const BACKUP_AT: f64 = 0.15;
const KILL_AT: f64 = 0.3;

/// How long the killed leader stays down.
const DOWNTIME: Duration = Duration::from_secs(10);

#[derive(clap::Args)]
pub(super) struct Options {
    #[arg(default_value_t = 30.0)]
    minutes: f64,
    /// The total size of the pods
    #[arg(default_value_t = 5.0)]
    gigabytes: f64,
    /// Flags of `kontiki bench kubernetes`, each as --NAME=VALUE
    #[arg(last = true)]
    flags: Vec<String>,
}

/// `kontiki` generates the load and takes the backup.
pub(super) async fn measure(setup: &Setup, kontiki: &Path, options: &Options) -> crate::Result {
    let Options { minutes, gigabytes, flags } = options;
    if ![minutes, gigabytes].iter().all(|it| it.is_normal() && it.is_sign_positive()) {
        return Err("MINUTES and GIGABYTES must be positive".into());
    }
    if let Some(flag) = flags.iter().find(|flag| !flag.contains('=')) {
        return Err(format!("write {flag} as --NAME=VALUE"));
    }
    let duration = Duration::from_secs_f64(minutes * 60.0);
    let flags = bench_flags(duration, *gigabytes, flags);
    println!("`kontiki bench kubernetes {}`\n", flags.join(" "));

    let servers = setup.cluster(&[]).await;
    let mut bench = Command::new(kontiki)
        .args(["bench", "kubernetes", "--json", "--endpoints", &servers.endpoints().join(",")])
        .args(&flags)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    // The benchmark prints one line once the pods are loaded, or an error.
    let (mut stderr, mut line) = (BufReader::new(bench.stderr.take().unwrap()), String::new());
    stderr.read_line(&mut line).unwrap();
    println!("{line}");
    let is_loaded = line.starts_with("loaded");
    let mut usage = Usage::new(bench.id(), duration);
    let ended = task::spawn_blocking(move || bench.wait_with_output().unwrap());
    let servers = RefCell::new(servers);
    let notes = RefCell::new(Vec::new());
    let mut has_recovered = false;
    if is_loaded {
        tokio::select! {
            () = usage.record(&servers) => {}
            () = async {
                has_recovered = disturb(kontiki, &servers, duration, &notes).await;
                std::future::pending::<()>().await;
            } => {}
        }
    }
    let output = ended.await.unwrap();
    report::print_benchmark(&output.stdout);
    notes.borrow().iter().for_each(|note| println!("- {note}"));
    stderr.lines().map_while(Result::ok).for_each(|line| println!("- {line}"));
    if is_loaded && !has_recovered {
        println!("- The backup failed, or the killed leader did not catch up before the end.");
    }
    let is_level = is_loaded && usage.print_trend();
    if output.status.success() && has_recovered && is_level {
        Ok(())
    } else {
        Err("the run missed a goal".into())
    }
}

/// The intervals scale with the duration, so that history and events reach their steady state in
/// the first third. A run of 30 minutes compacts every 2, and relists and expires events after 4.
fn bench_flags(duration: Duration, gigabytes: f64, overrides: &[String]) -> Vec<String> {
    let interval = (duration / 15).min(Duration::from_secs(120)).as_millis();
    let defaults = [
        "--nodes=100000".to_owned(),
        "--clients=512".to_owned(),
        "--conns=16".to_owned(),
        "--watchers=3".to_owned(),
        format!("--pods={:.0}", (gigabytes * 1e9 / f64::from(POD_BYTES)).ceil()),
        format!("--pod-size={POD_BYTES}"),
        "--pod-rate=100".to_owned(),
        "--event-rate=100".to_owned(),
        format!("--event-ttl={}ms", 2 * interval),
        format!("--relist-interval={}ms", 2 * interval),
        format!("--compact-interval={interval}ms"),
        format!("--duration={}ms", duration.as_millis()),
    ];
    let is_overridden = |flag: &String| {
        overrides.iter().any(|other| other.split('=').next() == flag.split('=').next())
    };
    let kept = defaults.into_iter().filter(|flag| !is_overridden(flag));
    kept.chain(overrides.iter().cloned()).collect()
}

/// Takes the backup, and kills and restarts the leader. Returns whether the backup succeeded.
async fn disturb(
    kontiki: &Path,
    servers: &RefCell<Servers>,
    duration: Duration,
    notes: &RefCell<Vec<String>>,
) -> bool {
    let start = Instant::now();
    let note = |at: Instant, text: String| {
        notes.borrow_mut().push(format!("At {}: {text}", usage::clock(at - start)));
    };
    let endpoints = servers.borrow().endpoints();
    time::sleep_until((start + duration.mul_f64(BACKUP_AT)).into()).await;
    let follower = (leader(&endpoints).await + 1) % endpoints.len();
    let began = Instant::now();
    let backup = back_up(kontiki, servers, follower).await;
    note(began, backup.clone().unwrap_or_else(|error| format!("the backup failed: {error}")));

    time::sleep_until((start + duration.mul_f64(KILL_AT)).into()).await;
    let probes = Writers::on(&endpoints, endpoints.len()).await;
    let leader = leader(&endpoints).await;
    let name = servers.borrow().name(leader).to_owned();
    let killed = Instant::now();
    servers.borrow_mut().kill(leader);
    time::sleep(DOWNTIME.min(duration / 10)).await;
    let gap = probes.longest_gap(killed, Instant::now()).as_millis();
    drop(probes);
    note(killed, format!("killed the leader, {name}; writes were unavailable for {gap} ms."));

    let restarted = Instant::now();
    servers.borrow_mut().start(leader);
    writers::until_readable(&endpoints[leader]).await;
    let seconds = restarted.elapsed().as_secs_f64();
    note(restarted, format!("restarted {name}; it caught up after {seconds:.1} s."));
    backup.is_ok()
}

/// Waits for a leader without a deadline: a panic would discard the results of a long run.
async fn leader(endpoints: &[String]) -> usize {
    loop {
        for (index, endpoint) in endpoints.iter().enumerate() {
            let mut client = client_of(endpoint).await;
            if let Ok(Ok(status)) = time::timeout(Duration::from_secs(5), client.status()).await
                && status.header().is_some_and(|header| header.member_id() == status.leader())
            {
                return index;
            }
        }
        time::sleep(Duration::from_millis(100)).await;
    }
}

/// Saves a backup from one server, deletes it, and describes the result.
async fn back_up(
    kontiki: &Path,
    servers: &RefCell<Servers>,
    index: usize,
) -> Result<String, String> {
    let file = servers.borrow().dir.path().join("backup");
    let (endpoint, name) =
        (servers.borrow().endpoint(index), servers.borrow().name(index).to_owned());
    let began = Instant::now();
    let mut command = tokio::process::Command::new(kontiki);
    command.args(["snapshot", "save", "--endpoints", &endpoint]).arg(&file).kill_on_drop(true);
    let output = command.output().await.unwrap();
    let seconds = began.elapsed().as_secs_f64();
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).trim().to_owned());
    }
    let megabytes = fs::metadata(&file).unwrap().len() >> 20;
    fs::remove_file(&file).unwrap();
    Ok(format!("a backup of {megabytes} MB from {name}, a follower, took {seconds:.1} s."))
}
