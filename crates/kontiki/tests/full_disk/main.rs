//! Fills the disks of three host processes, and recovers by the documented procedure.
//!
//! `cargo test --release -p kontiki --test full_disk -- RUNS MIB_MIN MIB_MAX [FIRST_SEED]`
//!
//! It requires root on Linux, because each host gets its own tmpfs. A plain `cargo test` neither
//! builds nor runs it. The seed determines the sizes and the faults, but not the timing.

#![expect(clippy::print_stdout, reason = "the processes communicate through stdout")]

mod machine;
mod member;

use std::{
    env,
    error::Error,
    fs::File,
    io,
    path::Path,
    process::Command,
    thread::sleep,
    time::{Duration, Instant},
};

use kontiki_test_support::{Worker, free_ports};
use tempfile::TempDir;

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const USAGE: &str = "usage: full_disk RUNS MIB_MIN MIB_MAX [FIRST_SEED]";

/// A step that keeps failing for this long fails the run.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// The time that the manual allows the hosts to free space, before more groups are deleted.
const DELETE_INTERVAL: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// A host process.
struct Process(Worker);

impl Process {
    fn start(dir: &Path, id: usize, addresses: &[String]) -> Result<Self> {
        let id = id.to_string();
        Ok(Self(Worker::start(|it| it.arg("member").arg(dir).arg(id).args(addresses))?))
    }

    fn send(&mut self, command: &str) -> Result<()> {
        Ok(self.0.send(command)?)
    }

    fn receive(&mut self) -> Result<Vec<u64>> {
        Ok(self.0.receive()?)
    }

    /// Repeats a command until it succeeds.
    fn run(&mut self, command: &str) -> Result<Vec<u64>> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            self.send(command)?;
            match self.receive() {
                Err(_) if Instant::now() < deadline => sleep(Duration::from_millis(200)),
                result => return result,
            }
        }
    }

    /// Tries once to delete `group`. An earlier attempt that timed out may have taken effect.
    fn delete(&mut self, group: u64) -> bool {
        let result = self.send(&format!("delete {group}")).and_then(|()| self.receive());
        result.err().is_none_or(|error| error.to_string().contains("deleted"))
    }
}

/// A tmpfs, which is unmounted when this is dropped.
struct Mount(TempDir);

impl Mount {
    fn new(mib: u64) -> Result<Self> {
        let (dir, size) = (tempfile::tempdir()?, format!("size={mib}m"));
        let mut command = Command::new("mount");
        let status =
            command.args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(dir.path()).status()?;
        status
            .success()
            .then_some(Self(dir))
            .ok_or_else(|| "cannot mount a tmpfs; run as root".into())
    }

    /// Takes all remaining space with a file that is never deleted.
    fn exhaust(&self) -> Result<()> {
        let mut file = File::create(self.0.path().join("filler"))?;
        match io::copy(&mut io::repeat(7), &mut file) {
            Err(error) if error.kind() != io::ErrorKind::StorageFull => Err(error.into()),
            _ => Ok(()),
        }
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        drop(Command::new("umount").arg(self.0.path()).status());
    }
}

/// The random parameters of one run.
#[derive(Debug)]
struct Plan {
    disk_mib: u64,
    groups: u64,
    /// The concurrent callers on each host.
    callers: u64,
    value_bytes: u64,
    /// Whether another file takes the rest of each disk once it is full.
    has_filler: bool,
    /// The number of hosts that are killed and restarted on their full disks.
    restarts: u64,
}

impl Plan {
    fn new(seed: u64, (mib_min, mib_max): (u64, u64)) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let disk_mib = rng.u64(mib_min..=mib_max.max(mib_min));
        Self {
            disk_mib,
            groups: rng.u64(6..=40),
            callers: 4 << rng.u64(0..=6),
            // At most about 65,000 commands fill the disk.
            value_bytes: ((disk_mib * rng.u64(16..=32)) << rng.u64(0..=8)).min(1 << 20),
            has_filler: rng.u64(0..=3) == 0,
            restarts: [0, 1, 3, 3][rng.usize(..4)],
        }
    }
}

/// Returns the number of groups that had to be deleted.
fn run(plan: &Plan) -> Result<u64> {
    let mounts = (0..3).map(|_| Mount::new(plan.disk_mib)).collect::<Result<Vec<_>>>()?;
    let addresses: Vec<_> = free_ports(3).iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let start = |at: usize| Process::start(mounts[at].0.path(), at + 1, &addresses);
    let mut hosts = (0..3).map(start).collect::<Result<Vec<_>>>()?;
    for group in 0..plan.groups {
        hosts[0].run(&format!("create {group}"))?;
    }
    let mut acknowledged = vec![0; usize::try_from(plan.groups)?];
    check_reads(&mut hosts, &acknowledged, 0)?;

    let fill = format!("fill {} {} {}", plan.groups, plan.callers, plan.value_bytes);
    hosts.iter_mut().try_for_each(|host| host.send(&fill))?;
    for host in &mut hosts {
        let counts = acknowledged.iter_mut().zip(host.receive()?);
        counts.for_each(|(highest, count)| *highest = count.max(*highest));
    }
    if plan.has_filler {
        mounts.iter().try_for_each(Mount::exhaust)?;
    }
    hosts.truncate(3 - usize::try_from(plan.restarts)?);
    while hosts.len() < 3 {
        hosts.push(start(hosts.len())?);
    }

    let deleted = recover(&mut hosts, plan.groups)?;
    check_reads(&mut hosts, &acknowledged, deleted)?;
    for (host, group) in (0..3).flat_map(|host| (deleted..plan.groups).map(move |it| (host, it))) {
        if let Err(error) = hosts[host].run(&format!("write {group} 100")) {
            return Err(format!("{error}; is_storage_full: {:?}", are_full(&mut hosts)?).into());
        }
    }
    Ok(deleted)
}

fn are_full(hosts: &mut [Process]) -> Result<Vec<bool>> {
    hosts.iter_mut().map(|host| Ok(host.run("is-full")? != [0])).collect()
}

/// The documented procedure: deletes groups until no host reports a full disk.
fn recover(hosts: &mut [Process], groups: u64) -> Result<u64> {
    let (mut deleted, mut quiet_intervals) = (0, 0);
    let mut delete_at = Instant::now() + DELETE_INTERVAL;
    // The groups whose deletion has timed out on every host. Other groups are deleted first.
    let mut pending: Vec<u64> = Vec::new();
    // A lagging replica may fill its disk again as it catches up.
    while quiet_intervals < 3 {
        sleep(POLL_INTERVAL);
        if are_full(hosts)? == [false; 3] && pending.is_empty() {
            quiet_intervals += 1;
            continue;
        }
        quiet_intervals = 0;
        if Instant::now() < delete_at {
            continue;
        }
        if groups <= deleted + 2 {
            return Err(format!("still full with two groups left; undeleted: {pending:?}").into());
        }
        pending.splice(..0, deleted..deleted + 2);
        pending.retain(|&group| !hosts.iter_mut().any(|host| host.delete(group)));
        (deleted, delete_at) = (deleted + 2, Instant::now() + DELETE_INTERVAL);
    }
    Ok(deleted)
}

/// Checks that every host has all acknowledged writes of the groups from `first` on.
fn check_reads(hosts: &mut [Process], acknowledged: &[u64], first: u64) -> Result<()> {
    for (group, &expected) in (0..).zip(acknowledged).filter(|(group, _)| first <= *group) {
        for host in hosts.iter_mut() {
            let found = host.run(&format!("read {group}"))?;
            if found.first().is_none_or(|&count| count < expected) {
                return Err(format!("group {group} has {found:?} of {expected} writes").into());
            }
        }
    }
    Ok(())
}

fn main() -> Result<()> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    if let ["member", dir, id, addresses @ ..] = &arguments[..] {
        if env::var_os("FULL_DISK_LOG").is_some() {
            tracing_subscriber::fmt().with_writer(io::stderr).init();
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        return runtime.block_on(member::run(Path::new(dir), id.parse()?, addresses));
    }
    let numbers = arguments.iter().map(|it| it.parse().map_err(|_| USAGE.into()));
    let (runs, sizes, first) = match numbers.collect::<Result<Vec<u64>>>()?[..] {
        [runs, min, max] => (runs, (min, max), 1),
        [runs, min, max, first] => (runs, (min, max), first),
        _ => return Err(USAGE.into()),
    };
    let mut failures = 0;
    for seed in (first..).take(usize::try_from(runs)?) {
        let (plan, began) = (Plan::new(seed, sizes), Instant::now());
        println!("seed {seed}: {plan:?}");
        match run(&plan) {
            Ok(deleted) => {
                println!("  recovered by deleting {deleted} groups; {:.0?}", began.elapsed());
            }
            Err(error) => {
                failures += 1;
                println!("  FAILED: {error}");
            }
        }
    }
    println!("{} of {runs} runs recovered", runs - failures);
    if failures == 0 { Ok(()) } else { Err("some runs did not recover".into()) }
}
