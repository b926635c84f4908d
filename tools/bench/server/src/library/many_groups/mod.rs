//! Measures many groups on three processes with `fdatasync`.

pub(super) mod member;

use std::{
    fs,
    path::Path,
    thread::sleep,
    time::{Duration, Instant},
};

use kontiki_test_support::{Worker, free_ports, procfs};
use tempfile::TempDir;

use super::Result;

const ROUNDS: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Part {
    Idle,
    Restart,
    Failover,
    Busy,
}

/// A member process.
struct Process(Worker);

impl Process {
    fn send(&mut self, command: &str, number: u64) -> Result<()> {
        Ok(self.0.send(&format!("{command} {number}"))?)
    }

    fn receive(&mut self) -> Result<u64> {
        Ok(self.0.receive()?.pop().ok_or("empty response")?)
    }

    /// Runs a command and returns its duration in seconds.
    fn time(&mut self, command: &str, number: u64) -> Result<f64> {
        let began = Instant::now();
        self.send(command, number)?;
        self.receive().map(|_| began.elapsed().as_secs_f64())
    }

    fn status(&self, field: &str) -> Result<f64> {
        Ok(procfs::status(self.0.id(), field).ok_or("a member process has exited")? as f64)
    }

    fn cpu_seconds(&self) -> Result<f64> {
        let nanos = procfs::cpu_by_thread(self.0.id()).into_values().reduce(|sum, it| sum + it);
        Ok(nanos.ok_or("a member process has exited")? as f64 / 1e9)
    }
}

struct Cluster {
    processes: Vec<Process>,
    addresses: Vec<String>,
    mode: &'static str,
    dir: TempDir,
}

impl Cluster {
    fn start(parent: &Path, mode: &'static str) -> Result<Self> {
        let addresses = free_ports(3).iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let dir = tempfile::tempdir_in(parent)?;
        let mut cluster = Self { processes: Vec::new(), addresses, mode, dir };
        (1..=3).try_for_each(|_| cluster.add_process().map(drop))?;
        Ok(cluster)
    }

    /// Returns the seconds until the process has opened its groups.
    fn add_process(&mut self) -> Result<f64> {
        self.insert_process(self.processes.len())
    }

    fn insert_process(&mut self, at: usize) -> Result<f64> {
        let began = Instant::now();
        let id = (at + 1).to_string();
        let worker = Worker::start(|command| {
            let command = command.args(["library", "member"]).arg(self.dir.path());
            command.args([self.mode, &id]).args(&self.addresses)
        })?;
        self.processes.insert(at, Process(worker));
        Ok(began.elapsed().as_secs_f64())
    }

    /// Runs a command on all processes at once, and returns their results.
    fn all(&mut self, command: &str, number: u64) -> Result<Vec<u64>> {
        self.processes.iter_mut().try_for_each(|process| process.send(command, number))?;
        self.processes.iter_mut().map(Process::receive).collect()
    }

    fn each(&self, measure: impl Fn(&Process) -> Result<f64>) -> Result<Vec<f64>> {
        self.processes.iter().map(measure).collect()
    }
}

/// The largest increase of any process.
fn growth(before: &[f64], after: &[f64]) -> f64 {
    before.iter().zip(after).map(|(before, after)| after - before).fold(0.0, f64::max)
}

/// Prints the costs of idle groups, for the process with the highest ones.
fn idle(dir: &Path, groups: u64) -> Result<()> {
    const SECONDS: u64 = 10;
    let mut cluster = Cluster::start(dir, "host")?;
    let empty = cluster.each(|process| process.status("RssAnon"))?;
    let creation =
        cluster.processes[0].time("create", groups)? + cluster.processes[0].time("write", 0)?;
    cluster.all("quiesce", groups)?;
    sleep(Duration::from_secs(2));
    let before = cluster.each(Process::cpu_seconds)?;
    sleep(Duration::from_secs(SECONDS));
    let cpu = 100.0 * growth(&before, &cluster.each(Process::cpu_seconds)?) / SECONDS as f64;
    let memory =
        growth(&empty, &cluster.each(|process| process.status("RssAnon"))?) / groups as f64;
    let threads = growth(&[0.0; 3], &cluster.each(|process| process.status("Threads"))?);
    let led = cluster.all("lead", 0)?[2];
    cluster.processes.pop();
    let failover = cluster.processes[0].time("write", 0)?;
    let reopening = cluster.add_process()?;
    let catching_up = reopening + cluster.processes[2].time("write", 0)?;
    println!(
        "| {groups} | {threads} | {memory:.1} KiB | {cpu:.2}% | {creation:.2} s | {failover:.2} s ({led} leaders) | \
         {reopening:.2} s | {catching_up:.2} s |"
    );
    Ok(())
}

/// Prints how the leaders are spread after a rolling restart, and when they have settled.
fn restart(dir: &Path, groups: u64) -> Result<()> {
    let mut cluster = Cluster::start(dir, "host")?;
    cluster.processes[0].time("create", groups)?;
    for at in 0..3 {
        cluster.processes[0].time("write", 0)?;
        cluster.processes.remove(at).time("shutdown", 0)?;
        cluster.insert_process(at)?;
    }
    let (began, first) = (Instant::now(), cluster.all("lead", 0)?);
    let is_balanced = |leaders: &u64| (groups * 30..=groups * 37).contains(&(leaders * 100));
    while !cluster.all("lead", 0)?.iter().all(is_balanced) {
        if Duration::from_mins(2) < began.elapsed() {
            return Err("the leaders were not balanced".into());
        }
        sleep(Duration::from_millis(100));
    }
    let seconds = began.elapsed().as_secs_f64();
    sleep(Duration::from_mins(1).saturating_sub(began.elapsed()));
    let (last, quiescent) = (cluster.all("lead", 0)?, cluster.all("quiescent", 0)?);
    println!("\n| Leaders after the restart | All within 30 to 37% | After a minute | Quiescent |");
    println!("| --- | ---: | ---: | ---: |");
    println!("| {first:?} | {seconds:.1} s | {last:?} | {quiescent:?} |");
    Ok(())
}

/// Repeatedly kills the host that leads the most quiescent groups. Prints the time from the kill
/// until a survivor has written to every group.
fn failover(dir: &Path, groups: u64, (third, create): (&str, &str)) -> Result<()> {
    const KILLS: usize = 9;
    let mut cluster = Cluster::start(dir, "host")?;
    cluster.processes[0].time(create, groups)?;
    let (mut millis, mut killed) = (Vec::new(), Vec::new());
    for _ in 0..KILLS {
        cluster.processes[0].time("write", 0)?;
        cluster.processes[1].time("write", 0)?;
        cluster.all("quiesce", groups)?;
        let leaders = cluster.all("lead", 0)?.into_iter().enumerate();
        let (at, led) = leaders.max_by_key(|(_, led)| *led).ok_or("no processes")?;
        let began = Instant::now();
        cluster.processes.remove(at);
        cluster.processes[0].time("write", 0)?;
        millis.push(began.elapsed().as_millis());
        killed.push(led);
        cluster.insert_process(at)?;
    }
    millis.sort_unstable();
    let (median, max) = (millis[KILLS / 2], millis[KILLS - 1]);
    println!("| {groups} | {third} | {killed:?} | {median} ms | {max} ms |");
    Ok(())
}

fn throughput(dir: &Path, (mode, groups, callers): (&'static str, u64, u64)) -> Result<u64> {
    let mut cluster = Cluster::start(dir, mode)?;
    cluster.processes[0].time("create", groups)?;
    cluster.processes[0].time("write", 0)?;
    sleep(Duration::from_secs(if groups == 1 { 1 } else { 12 })); // until the leaders are balanced
    Ok(cluster.all("load", callers / groups)?.into_iter().sum())
}

fn busy(dir: &Path) -> Result<()> {
    let cases = [
        ("standalone", 1, 4_000),
        ("host", 1, 4_000),
        ("host", 100, 4_000),
        ("standalone", 1, 16_000),
        ("host", 1, 16_000),
        ("host", 1_000, 16_000),
    ];
    let mut results = cases.map(|_| Vec::new());
    for _ in 0..ROUNDS {
        for (case, results) in cases.iter().zip(&mut results) {
            results.push(throughput(dir, *case)?);
        }
    }
    println!("\n| Runtime | Groups | Callers | Writes/s | Range | Ratio to standalone |");
    println!("| --- | ---: | ---: | ---: | ---: | ---: |");
    results.iter_mut().for_each(|results| results.sort_unstable());
    for (at, (mode, groups, callers)) in cases.into_iter().enumerate() {
        let (median, baseline) = (results[at][ROUNDS / 2], results[at - at % 3][ROUNDS / 2]);
        let (least, most) = (results[at][0], results[at][ROUNDS - 1]);
        let ratio = median as f64 / baseline as f64;
        println!("| {mode} | {groups} | {callers} | {median} | {least} to {most} | {ratio:.2} |");
    }
    Ok(())
}

pub(super) fn run(dir: &Path, parts: &[Part]) -> Result {
    fs::create_dir_all(dir)?;
    if parts.contains(&Part::Idle) {
        println!(
            "\n| Groups | Threads | Memory per group | CPU | Creation | Failover | Reopening | Catching up |"
        );
        println!("| --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: |");
        [1_000, 10_000].into_iter().try_for_each(|groups| idle(dir, groups))?;
    }
    if parts.contains(&Part::Restart) {
        restart(dir, 1_000)?;
    }
    if parts.contains(&Part::Failover) {
        println!(
            "\n| Groups | Third host | Leaders killed | Median until all are writable | Max |"
        );
        println!("| --- | ---: | ---: | ---: | ---: |");
        failover(dir, 1_000, ("data", "create"))?;
        failover(dir, 1_000, ("witness", "create-with-witness"))?;
    }
    if parts.contains(&Part::Busy) { busy(dir) } else { Ok(()) }
}
