//! Runs three node processes, and checks and combines their reports.

use std::{
    env, fs,
    io::BufReader,
    net::{SocketAddr, TcpListener},
    path::Path,
    process::{Child, ChildStdout, Command, Stdio},
    time::Duration,
};

use serde::{Serialize, de::DeserializeOwned};

use kontiki_test_support::proxy::{Link, Proxy};

use crate::{
    Library, Outcome,
    load::{Load, Report, Workload},
    node::{self, Setup},
    sync_delay::sync_delay_wrapper,
};

pub struct Run {
    pub library: Library,
    pub workload: Workload,
    /// Added to each round trip and each sync.
    pub delay: Duration,
}

/// The figures of all three nodes together.
pub struct Measured {
    pub rate: f64,
    pub p50_micros: f64,
    pub p99_micros: f64,
    pub cpu_micros: f64,
    /// Only known with a delay, which `strace` injects.
    pub syncs_per_command: Option<f64>,
    pub encodings: f64,
}

impl Run {
    pub fn measure(&self, parent: &Path) -> Outcome<Measured> {
        let dir = tempfile::tempdir_in(parent)?;
        let mut nodes = Vec::new();
        for id in 1..=3 {
            nodes.push(Process::start(&dir.path().join(id.to_string()), self.delay)?);
        }
        let mut addresses: Vec<SocketAddr> = receive_all(&mut nodes)?;
        let mut proxies = Vec::new();
        if !self.delay.is_zero() {
            let link = Link { round_trip: self.delay, megabits_per_second: None };
            for address in &mut addresses {
                let proxy = Proxy::start(TcpListener::bind("127.0.0.1:0")?, *address, link)?;
                *address = proxy.address();
                proxies.push(proxy);
            }
        }
        for (id, node) in (1..).zip(&mut nodes) {
            let addresses = addresses.clone();
            node.send(&Setup { id, addresses, library: self.library, bytes: self.workload.bytes })?;
        }
        receive_all::<()>(&mut nodes)?;

        let syncs_before = count_syncs(dir.path());
        nodes.iter_mut().try_for_each(|node| node.send(&self.workload))?;
        let reports: Vec<Report> = receive_all(&mut nodes)?;
        let total: u64 = reports.iter().map(|report| report.total).sum();
        let syncs = count_syncs(dir.path()).zip(syncs_before);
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
fn count_syncs(dir: &Path) -> Option<usize> {
    let count = |id| {
        Some(fs::read_to_string(dir.join(format!("{id}.strace"))).ok()?.matches("sync(").count())
    };
    (1..=3).map(count).sum()
}

fn receive_all<T: DeserializeOwned>(nodes: &mut [Process]) -> Outcome<Vec<T>> {
    let receive = |process: &mut Process| {
        node::receive(&mut process.output).map_err(|_| "a node has stopped".into())
    };
    nodes.iter_mut().map(receive).collect()
}

/// A node, which is killed when this is dropped.
struct Process {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Process {
    fn start(dir: &Path, sync_delay: Duration) -> Outcome<Self> {
        fs::create_dir(dir)?;
        let mut words = sync_delay_wrapper(sync_delay)?;
        if !words.is_empty() {
            words.push(format!("--output={}.strace", dir.display()).into());
        }
        words.extend([env::current_exe()?.into(), "--node".into(), dir.into()]);
        let mut command = Command::new(&words[0]);
        let mut child =
            command.args(&words[1..]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let output = BufReader::new(child.stdout.take().expect("it is piped"));
        Ok(Self { child, output })
    }

    fn send(&mut self, message: &impl Serialize) -> Outcome {
        node::send(self.child.stdin.as_mut().expect("it is piped"), message)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.child.kill().and_then(|()| self.child.wait()).ok(); // it may have exited
    }
}
