//! Runs three node processes, and checks and combines their reports.

use std::{
    fs,
    net::{SocketAddr, TcpListener},
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use serde::de::DeserializeOwned;
use tempfile::TempDir;

use kontiki_test_support::proxy::{Link, Proxy};

use crate::{
    Library, Outcome,
    load::{Load, Report, Workload},
    node::Setup,
    process::Process,
    sync_delay::sync_delay_wrapper,
};

/// The file to which `strace` logs a node's syncs.
const TRACE: &str = "strace";

/// The disks and links of three nodes.
pub struct Machines {
    /// A directory on the disk of each node.
    pub dirs: [PathBuf; 3],
    /// Added to each round trip.
    pub link_delay: Duration,
    /// Added to each sync.
    pub sync_delay: Duration,
}

pub struct Run<'a> {
    /// A build of this benchmark, which runs the nodes.
    pub program: &'a Path,
    pub library: Library,
    pub workload: Workload,
    pub warm_up_mib: u16,
    pub machines: &'a Machines,
}

/// The figures of all three nodes together.
pub struct Measured {
    pub rate: f64,
    pub p50_micros: f64,
    pub p99_micros: f64,
    pub cpu_micros: f64,
    /// Only known with a sync delay, which `strace` injects.
    pub syncs_per_command: Option<f64>,
    pub encodings: f64,
}

impl Run<'_> {
    pub fn measure(&self) -> Outcome<Measured> {
        let dirs = self.machines.dirs.iter().map(tempfile::tempdir_in);
        let dirs = dirs.collect::<Result<Vec<_>, _>>()?;
        let nodes = dirs.iter().map(|dir| self.start_node(dir.path()));
        let mut nodes = nodes.collect::<Outcome<Vec<_>>>()?;
        let mut addresses: Vec<SocketAddr> = receive_all(&mut nodes)?;
        let mut proxies = Vec::new();
        if !self.machines.link_delay.is_zero() {
            let link = Link { round_trip: self.machines.link_delay, megabits_per_second: None };
            for address in &mut addresses {
                let proxy = Proxy::start(TcpListener::bind("127.0.0.1:0")?, *address, link)?;
                *address = proxy.address();
                proxies.push(proxy);
            }
        }
        for (id, node) in (1..).zip(&mut nodes) {
            let addresses = addresses.clone();
            let Self { library, workload: Workload { bytes, .. }, warm_up_mib, .. } = *self;
            node.send(&Setup { id, addresses, library, bytes, warm_up_mib })?;
        }
        receive_all::<()>(&mut nodes)?;

        let syncs_before = count_syncs(&dirs);
        nodes.iter_mut().try_for_each(|node| node.send(&self.workload))?;
        let reports: Vec<Report> = receive_all(&mut nodes)?;
        let total: u64 = reports.iter().map(|report| report.total).sum();
        let syncs = count_syncs(&dirs).zip(syncs_before);
        let syncs_per_command = syncs.map(|(after, before)| (after - before) as f64 / total as f64);
        // A lone caller's commands cannot share a sync, and each needs one on a majority.
        if self.workload.load == Load::Callers(1)
            && syncs_per_command.is_some_and(|syncs| syncs < 2.0)
        {
            return Err("a command was acknowledged without two syncs".into());
        }
        nodes.iter_mut().try_for_each(|node| node.send(&total))?;
        receive_all::<()>(&mut nodes)?;
        combine(&reports, syncs_per_command)
    }

    fn start_node(&self, dir: &Path) -> Outcome<Process> {
        let data = dir.join("data");
        fs::create_dir(&data)?;
        let mut words = sync_delay_wrapper(self.machines.sync_delay)?;
        if !words.is_empty() {
            words.push(format!("--output={}", dir.join(TRACE).display()).into());
        }
        words.extend([self.program.into(), "--node".into(), data.into()]);
        Process::start(Command::new(&words[0]).args(&words[1..]))
    }
}

fn combine(reports: &[Report], syncs_per_command: Option<f64>) -> Outcome<Measured> {
    let mut latencies: Vec<Duration> =
        reports.iter().flat_map(|report| &report.latencies).copied().collect();
    if latencies.is_empty() {
        return Err("no command has completed".into());
    }
    latencies.sort_unstable();
    let percentile = |percent: usize| latencies[latencies.len() * percent / 100].as_micros() as f64;
    let sum = |figure: fn(&Report) -> f64| reports.iter().map(figure).sum::<f64>();
    Ok(Measured {
        rate: sum(|report| report.latencies.len() as f64 / report.window.as_secs_f64()),
        p50_micros: percentile(50),
        p99_micros: percentile(99),
        cpu_micros: sum(|report| report.cpu.as_micros() as f64) / latencies.len() as f64,
        syncs_per_command,
        encodings: sum(|report| report.encodings as f64),
    })
}

/// Counts the calls of `fsync` and `fdatasync` that `strace` has logged, if it runs.
fn count_syncs(dirs: &[TempDir]) -> Option<usize> {
    let count = |dir: &TempDir| {
        Some(fs::read_to_string(dir.path().join(TRACE)).ok()?.matches("sync(").count())
    };
    dirs.iter().map(count).sum()
}

fn receive_all<T: DeserializeOwned>(nodes: &mut [Process]) -> Outcome<Vec<T>> {
    nodes.iter_mut().map(|node| node.receive().map_err(|_| "a node has stopped".into())).collect()
}
