//! Counts a server's instructions per request with Cachegrind, and compares them with a baseline.
//!
//! A reference run starts one server, loads keys, warms up and stops. Each measured run does the
//! same and sends additional requests, so the difference is the cost of those requests.

use std::{
    collections::BTreeMap,
    env::consts::ARCH,
    ffi::OsString,
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
    process::Command,
};

use clap::Args;

use crate::{
    Result,
    cluster::{Cluster, Layout},
    protocol::etcd,
    server::Server,
};

/// Each operation and its number of requests. Expensive ones need fewer for the same precision.
const OPERATIONS: [(&str, u64); 5] =
    [("get", 5000), ("range", 1000), ("put", 5000), ("txn", 2000), ("watch", 2000)];

/// A single client makes every batch one request, however the threads are scheduled.
const LOAD_FLAGS: &str =
    "--key-space 1000 --range-keys 100 --clients 1 --warmup 0 --op-timeout-ms 60000";

/// The thread count must not depend on the machine. Long timers keep idle work out of the count.
const SERVER_FLAGS: &str =
    "--threads 1 --heartbeat-interval 1000 --election-timeout 10000 --log-level error";

/// Instructions per request, by operation.
type Counts = BTreeMap<String, u64>;

#[derive(Args)]
pub(crate) struct Options {
    /// Kontiki binary (default: build this checkout with the release profile)
    #[arg(long, value_name = "PATH")]
    kontiki: Option<PathBuf>,
    /// File with the expected counts per architecture
    #[arg(long, value_name = "FILE")]
    #[arg(default_value = concat!(env!("CARGO_MANIFEST_DIR"), "/instructions.json"))]
    baseline: PathBuf,
    /// Allowed increase over the baseline
    #[arg(long, default_value_t = 5, value_name = "PERCENT")]
    tolerance: u8,
    /// Write the measured counts to the baseline instead of checking them
    #[arg(long)]
    update: bool,
    /// Directory for temporary server data
    #[arg(long, default_value = "target/bench", value_name = "DIR")]
    data_dir: PathBuf,
}

pub(crate) fn run(options: &Options) -> Result<String> {
    let file = options.baseline.display();
    let mut baselines = read_baselines(&options.baseline)?;
    if !options.update && !baselines.contains_key(ARCH) {
        return Err(format!("{file} has no baseline for {ARCH}; create one with --update"));
    }
    let valgrind = Command::new("valgrind").arg("--version").output();
    valgrind.map_err(|error| format!("cannot run valgrind: {error}; install it"))?;
    let server = Server::kontiki(options.kontiki.as_deref(), SERVER_FLAGS)?;
    let counts = measure(&server, &options.data_dir)?;
    if !options.update {
        return check(&counts, &baselines[ARCH], options.tolerance.into());
    }
    let message = format!("wrote {counts:?} to {file}");
    baselines.insert(ARCH.into(), counts);
    let text = serde_json::to_string_pretty(&baselines).map_err(|error| error.to_string())?;
    fs::write(&options.baseline, text + "\n").map_err(|it| format!("cannot write {file}: {it}"))?;
    Ok(message)
}

fn read_baselines(path: &Path) -> Result<BTreeMap<String, Counts>> {
    let parsed = match fs::read_to_string(path) {
        Ok(text) => serde_json::from_str(&text).map_err(|error| error.to_string()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(BTreeMap::new()),
        Err(error) => Err(error.to_string()),
    };
    parsed.map_err(|error| format!("cannot read {}: {error}", path.display()))
}

fn measure(server: &Server, data_dir: &Path) -> Result<Counts> {
    let reference = count(server, data_dir, None)?;
    let per_request = |(operation, requests): (&str, u64)| {
        let total = count(server, data_dir, Some(operation))?;
        let added =
            total.checked_sub(reference).ok_or("the reference run took more instructions")?;
        Ok((operation.to_owned(), added / requests))
    };
    OPERATIONS.into_iter().map(per_request).collect()
}

/// Returns the instructions of one server from start to exit.
fn count(server: &Server, data_dir: &Path, operation: Option<&str>) -> Result<u64> {
    eprintln!("counting instructions: {}", operation.unwrap_or("reference run"));
    let mut cluster = Cluster::new(data_dir)?;
    let profile = cluster.directory().join("cachegrind.out");
    let mut wrapper =
        ["valgrind", "--tool=cachegrind", "--cache-sim=no", "--vgdb=no", "--cachegrind-out-file="]
            .map(OsString::from);
    wrapper[4].push(&profile);
    cluster.start(server, Layout { members: 1, wrapper: &wrapper, ..Layout::default() })?;
    cluster.run_checked(&format!("load {LOAD_FLAGS}"))?;
    for (each, requests) in OPERATIONS {
        let total = 200 + if operation == Some(each) { requests } else { 0 };
        match each {
            "watch" => watched_puts(&cluster, total)?,
            _ => cluster.run_checked(&format!("{each} {LOAD_FLAGS} --total {total}"))?,
        }
    }
    cluster.terminate()?;
    let text = fs::read_to_string(&profile).unwrap_or_default();
    let total = text.lines().find_map(|line| line.strip_prefix("summary:")?.trim().parse().ok());
    total.ok_or_else(|| "Cachegrind wrote no instruction count".into())
}

/// Sends each put after the event of the previous one, so that the server cannot batch events.
fn watched_puts(cluster: &Cluster, total: u64) -> Result {
    let (mut writer, mut watcher) = (cluster.connect()?, cluster.connect()?);
    let mut put = Vec::new();
    etcd::put(&mut put, b"watched", &[b'v'; 256]);
    for number in 0..total {
        let revision = writer.request(etcd::PUT, &put, etcd::revision)?;
        if number == 0 {
            watcher.watch(0, b"watched", b"", revision)?;
        }
        watcher.receive_events(1, |_, _| ())?;
    }
    Ok(())
}

/// Returns the comparison as text, which is an error if any count exceeds the tolerance.
fn check(counts: &Counts, baseline: &Counts, tolerance: f64) -> Result<String> {
    let (mut report, mut changes) = (String::new(), Vec::new());
    for (operation, &count) in counts {
        let expected = baseline.get(operation);
        let &expected = expected.ok_or(format!("{operation} has no baseline; pass --update"))?;
        let change = (count as f64 - expected as f64) * 100.0 / expected as f64;
        report +=
            &format!("{operation}: {count} instructions, baseline {expected}, {change:+.1}%\n");
        changes.push(change);
    }
    if changes.iter().any(|&change| change > tolerance) {
        return Err(format!(
            "instructions per request rose by more than {tolerance}%\n{report}\
             Fix the regression, or accept it with --update."
        ));
    }
    if changes.iter().any(|&change| change < -tolerance) {
        report += "The baseline is outdated and could hide a regression. Lower it with --update.\n";
    }
    Ok(report)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_against_1000(get: u64, put: u64) -> Result<String> {
        let counts = |get, put| Counts::from([("get".into(), get), ("put".into(), put)]);
        check(&counts(get, put), &counts(1000, 1000), 5.0)
    }

    #[test]
    fn only_an_increase_beyond_the_tolerance_fails() {
        assert!(!check_against_1000(1050, 950).unwrap().contains("--update"));
        assert!(check_against_1000(1051, 500).unwrap_err().contains("get: 1051"));
        assert!(check_against_1000(1000, 1060).unwrap_err().contains("+6.0%"));
    }

    #[test]
    fn a_large_decrease_suggests_an_update() {
        assert!(check_against_1000(1000, 940).unwrap().contains("--update"));
    }
}
