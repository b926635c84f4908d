//! Runs a temporary cluster on loopback, and guarantees that its processes and data are removed.
//!
//! Unlike the launcher of the end-to-end tests, it also removes data and cgroups after Ctrl-C,
//! needs no async runtime, and returns errors for the user instead of panicking.

mod launch;
mod sync_delay;
mod throttle;

use std::{
    fs,
    io::Write,
    net::SocketAddr,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{self, Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use clap::Parser;
pub(crate) use kontiki_test_support::proxy::{Link, Proxy};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

pub(crate) use self::{launch::Layout, sync_delay::sync_delay_wrapper, throttle::Throttle};
use crate::{
    Result,
    machine::Mount,
    protocol::{blocking::Client, etcd, status::status_of},
};

/// The time limit for startup and for graceful shutdown. It allows for Valgrind's slowdown.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Cleans up when destructors do not run: after Ctrl-C, any other fatal signal or an abort. It
/// reads process IDs and cgroups until its input closes, which happens when this process exits.
const WATCHDOG: &str = r#"
    while read -r line; do
        case $line in
            /*) cgroups="$cgroups $line" ;;
            killed) pids= ;;
            *) pids="$pids $line" ;;
        esac
    done
    kill -KILL $pids
    rm -rf -- "$1" || { sleep 1; rm -rf -- "$1"; }
    for cgroup in $cgroups; do
        for _ in $(seq 60); do [ ! -d "$cgroup" ] || rmdir "$cgroup" || sleep 1; done
    done
"#;

pub(crate) struct Cluster {
    directory: PathBuf,
    watchdog: Child,
    members: Vec<Member>,
    cgroups: Vec<PathBuf>,
    link: Link,
    proxies: Vec<Proxy>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Role {
    Leader,
    Follower,
}

struct Member {
    command: Command,
    process: Child,
    endpoint: SocketAddr,
    log: PathBuf,
    is_witness: bool,
    /// Whether the process has been killed on purpose.
    is_killed: bool,
}

impl Cluster {
    /// Creates an empty cluster with a new directory below `parent`.
    pub(crate) fn new(parent: &Path) -> Result<Self> {
        let directory = parent.join(format!("kontiki-bench-{}", process::id()));
        fs::create_dir_all(parent)
            .and_then(|()| fs::create_dir(&directory))
            .map_err(|error| format!("cannot create {}: {error}", directory.display()))?;
        let watchdog = Command::new("sh")
            .args(["-c", WATCHDOG, "watchdog"])
            .arg(&directory)
            .process_group(0) // so that Ctrl-C does not reach it
            .stdin(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .map_err(|error| {
                fs::remove_dir(&directory).ok();
                format!("cannot run sh: {error}")
            })?;
        Ok(Self {
            directory,
            watchdog,
            members: Vec::new(),
            cgroups: Vec::new(),
            link: Link::default(),
            proxies: Vec::new(),
        })
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the process ID of the first member.
    pub(crate) fn pid(&self) -> u32 {
        self.members[0].process.id()
    }

    pub(crate) fn pids(&self) -> impl Iterator<Item = u32> {
        self.running().map(|member| member.process.id())
    }

    /// Returns the client address of the first member.
    pub(crate) fn endpoint(&self) -> SocketAddr {
        self.members[0].endpoint
    }

    /// Returns the client address of the first running data node with this role.
    pub(crate) fn endpoint_of(&self, role: Role) -> Result<SocketAddr> {
        for endpoint in self.endpoints() {
            let status = status_of(endpoint)?;
            if (status.member == status.leader) == (role == Role::Leader) {
                return Ok(endpoint);
            }
        }
        Err(format!("no data node is a {}", format!("{role:?}").to_lowercase()))
    }

    fn running(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_killed)
    }

    /// Returns the addresses at which clients are served.
    pub(crate) fn endpoints(&self) -> impl Iterator<Item = SocketAddr> {
        self.running().filter(|member| !member.is_witness).map(|member| member.endpoint)
    }

    pub(crate) fn connect(&self) -> Result<Client> {
        Client::connect(self.endpoint(), TIMEOUT)
    }

    /// Applies the limit to each member separately.
    pub(crate) fn throttle(&mut self, throttle: &Throttle) -> Result {
        for pid in self.members.iter().map(|member| member.process.id()) {
            let cgroup = throttle.cgroup(pid);
            self.notify_watchdog(&cgroup.to_string_lossy())?;
            self.cgroups.push(cgroup);
            throttle.apply(pid)?;
        }
        Ok(())
    }

    fn notify_watchdog(&self, line: &str) -> Result {
        let mut input = self.watchdog.stdin.as_ref().expect("it is piped");
        // One write, so that a signal cannot interrupt a message of several lines.
        let written = input.write_all(format!("{line}\n").as_bytes());
        written.map_err(|error| format!("cannot notify the watchdog: {error}"))
    }

    fn member_at(&mut self, endpoint: SocketAddr) -> &mut Member {
        let member = self.members.iter_mut().find(|member| member.endpoint == endpoint);
        member.expect("the endpoint belongs to this cluster")
    }

    pub(crate) fn kill_member(&mut self, endpoint: SocketAddr) -> Result {
        self.member_at(endpoint).kill();
        self.forget_killed()
    }

    /// Starts a killed member again, with its data.
    pub(crate) fn start_member(&mut self, endpoint: SocketAddr) -> Result {
        self.member_at(endpoint).start()
    }

    /// Withdraws the IDs of killed processes from the watchdog, because the system may reuse them.
    fn forget_killed(&self) -> Result {
        let pids: String = self.running().map(|it| format!("\n{}", it.process.id())).collect();
        self.notify_watchdog(&format!("killed{pids}"))
    }

    /// Kills and restarts the members, and waits for a linearizable get. Returns their start time.
    pub(crate) fn restart(&mut self) -> Result<Instant> {
        self.restart_within(TIMEOUT)
    }

    pub(crate) fn restart_within(&mut self, timeout: Duration) -> Result<Instant> {
        self.members.iter_mut().for_each(Member::kill);
        self.forget_killed()?;
        let start = Instant::now();
        self.members.iter_mut().try_for_each(Member::start)?;
        let mut get = Vec::new();
        etcd::get(&mut get, b"key", false);
        self.wait_for("response", timeout, |cluster| {
            cluster.connect().and_then(|mut it| it.request(etcd::RANGE, &get, |_| ())).is_ok()
        })?;
        Ok(start)
    }

    fn wait_for_leader(&mut self) -> Result {
        self.wait_for("leader", TIMEOUT, |cluster| {
            let leader = |member: &Member| status_of(member.endpoint).map_or(0, |it| it.leader);
            let first = leader(&cluster.members[0]);
            first != 0 && cluster.members.iter().all(|member| leader(member) == first)
        })
    }

    pub(crate) fn wait_for(
        &mut self,
        what: &str,
        timeout: Duration,
        mut condition: impl FnMut(&Self) -> bool,
    ) -> Result {
        let deadline = Instant::now() + timeout;
        loop {
            self.check_running()?;
            if condition(self) {
                return Ok(());
            }
            if Instant::now() > deadline {
                return Err(format!("no {what} after {timeout:?}{}", self.members[0].log_tail()));
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    pub(crate) fn check_running(&mut self) -> Result {
        for member in self.members.iter_mut().filter(|member| !member.is_killed) {
            if let Ok(Some(status)) = member.process.try_wait() {
                return Err(format!("a server exited ({status}){}", member.log_tail()));
            }
        }
        Ok(())
    }

    /// Runs a load generator command against this cluster, and returns its result.
    pub(crate) fn run(&mut self, arguments: &str) -> Result<Value> {
        Ok(self.run_concurrently(&[arguments])?.remove(0))
    }

    pub(crate) fn run_concurrently(&mut self, commands: &[&str]) -> Result<Vec<Value>> {
        let results = thread::scope(|scope| {
            let threads: Vec<_> =
                commands.iter().map(|it| scope.spawn(|| self.generate_load(it))).collect();
            threads.into_iter().map(|it| it.join().map_err(|_| "a load thread panicked")?).collect()
        });
        self.check_running()?; // a crash explains any error of the load generator
        results
    }

    /// Like [`Self::run`], but does not check that the members are still running.
    pub(crate) fn generate_load(&self, arguments: &str) -> Result<Value> {
        let disk = Mount::of(&self.directory)?.block_device().unwrap_or_default();
        let endpoints = self.endpoints().map(|it| it.to_string()).collect::<Vec<_>>().join(",");
        let pids = self.pids().map(|pid| pid.to_string()).collect::<Vec<_>>().join(",");
        let line = format!(
            "kontiki-bench {arguments} --endpoints {endpoints} --pids {pids} --disk={disk}"
        );
        let command = crate::Command::try_parse_from(line.split_whitespace());
        let result = command.map_err(|error| error.to_string())?.run()?;
        serde_json::from_str(&result).map_err(|it| format!("invalid result: {it}"))
    }

    /// Like [`Self::run`], but fails unless every request succeeds.
    pub(crate) fn run_checked(&mut self, arguments: &str) -> Result {
        let result = self.run(arguments)?;
        if failures(&result) > 0 {
            return Err(format!("requests of `{arguments}` failed: {result}"));
        }
        Ok(())
    }

    /// Stops the members gracefully, and keeps the directory.
    pub(crate) fn terminate(&mut self) -> Result {
        let deadline = Instant::now() + TIMEOUT;
        for member in &mut self.members {
            kill_process(Pid::from_child(&member.process), Signal::TERM)
                .map_err(|error| format!("cannot stop a server: {error}"))?;
            while let Ok(None) = member.process.try_wait() {
                if Instant::now() > deadline {
                    return Err(format!("a server did not stop in time{}", member.log_tail()));
                }
                thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.members.iter_mut().for_each(Member::kill);
        for cgroup in &self.cgroups {
            if let Err(error) = fs::remove_dir(cgroup) {
                eprintln!("cannot remove {}: {error}", cgroup.display());
            }
        }
        if let Err(error) = fs::remove_dir_all(&self.directory) {
            eprintln!("cannot remove {}: {error}", self.directory.display());
        }
        self.watchdog.kill().and_then(|()| self.watchdog.wait()).ok();
    }
}

impl Member {
    fn kill(&mut self) {
        // An error means that the process has already exited.
        self.process.kill().and_then(|()| self.process.wait()).ok();
        self.is_killed = true;
    }

    fn start(&mut self) -> Result {
        self.process = self.command.spawn().map_err(|error| format!("cannot run sh: {error}"))?;
        self.is_killed = false;
        Ok(())
    }

    fn log_tail(&self) -> String {
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<_> = log.lines().collect();
        // A flag error is followed by usage text, so the start of the log matters too.
        let shown = match lines.len() {
            ..=10 => lines,
            count => [&lines[..3], &["..."], &lines[count - 7..]].concat(),
        };
        format!("; its log:\n{}", shown.join("\n"))
    }
}

/// Returns the number of failed requests, invalid responses and missing keys or events in a result.
pub(crate) fn failures(result: &Value) -> u64 {
    let count = |name: &str| result[name].as_u64().unwrap_or(0);
    let missing_events = count("events_expected").saturating_sub(count("events_delivered"));
    let counters = ["errors", "bad_responses", "misses", "order_violations", "unfinished"];
    counters.into_iter().map(count).sum::<u64>() + missing_events
}
