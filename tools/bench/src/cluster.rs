//! Runs a temporary cluster on loopback, and guarantees that its processes and data are removed.
//!
//! Unlike the launcher of the end-to-end tests, it also runs etcd, which lacks
//! `--stop-with-stdin`, and it returns errors for the user instead of panicking.

mod throttle;

use std::{
    ffi::OsString,
    fs::{self, File},
    io::{self, Write},
    net::{SocketAddr, TcpListener},
    os::{fd::AsFd, unix::process::CommandExt},
    path::{Path, PathBuf},
    process::{self, Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use clap::Parser;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

pub(crate) use self::throttle::Throttle;
use crate::{
    Result,
    machine::Mount,
    protocol::{blocking::Client, etcd, status::status_of},
    server::{Server, unconfigured},
};

/// The time limit for startup and for graceful shutdown. It allows for Valgrind's slowdown.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Bulk writers can exceed etcd's default quota of 2 GiB. Kontiki has no quota by default.
const ETCD_QUOTA: &str = "--quota-backend-bytes=8589934592";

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

/// Sends its process ID to the watchdog, then becomes the server. It holds the watchdog's input
/// open until then, so a signal cannot leave a server unregistered.
const LAUNCHER: &str = r#"echo $$ >&0; exec "$@" </dev/null"#;

pub(crate) struct Cluster {
    directory: PathBuf,
    watchdog: Child,
    members: Vec<Member>,
    cgroups: Vec<PathBuf>,
}

struct Member {
    command: Command,
    process: Child,
    endpoint: SocketAddr,
    log: PathBuf,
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
        Ok(Self { directory, watchdog, members: Vec::new(), cgroups: Vec::new() })
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Starts `count` members and waits for a leader. `wrapper` precedes each command line.
    pub(crate) fn start(&mut self, server: &Server, count: usize, wrapper: &[OsString]) -> Result {
        let addresses = free_addresses(2 * count)
            .map_err(|error| format!("cannot find free ports: {error}"))?;
        let (clients, peers) = addresses.split_at(count);
        let initial: Vec<_> = (1..).zip(peers).map(|(n, it)| format!("n{n}=http://{it}")).collect();
        for (number, (&client, peer)) in (1..).zip(clients.iter().zip(peers)) {
            let name = format!("n{number}");
            let mut command = unconfigured(Path::new("sh"));
            command
                .args(["-c", LAUNCHER, "launcher"])
                .args(wrapper)
                .arg(&server.path)
                .arg(if server.is_kontiki { "serve" } else { ETCD_QUOTA })
                .args(["--name", &name, "--data-dir"])
                .arg(self.directory.join(&name))
                .arg(format!("--listen-client-urls=http://{client}"))
                .arg(format!("--advertise-client-urls=http://{client}"))
                .arg(format!("--listen-peer-urls=http://{peer}"))
                .arg(format!("--initial-advertise-peer-urls=http://{peer}"))
                .arg(format!("--initial-cluster={}", initial.join(",")))
                .arg(format!("--initial-cluster-token=bench-{}", peers[0].port()))
                .args(&server.flags);
            self.spawn(command, &name, client)
                .map_err(|error| format!("cannot run {}: {error}", server.path.display()))?;
        }
        self.wait_for_leader()
            .map_err(|error| format!("cannot start {}: {error}", server.describe()))
    }

    fn spawn(&mut self, mut command: Command, name: &str, endpoint: SocketAddr) -> io::Result<()> {
        let log = self.directory.join(format!("{name}.log"));
        let file = File::create(&log)?;
        let watchdog = self.watchdog.stdin.as_ref().expect("it is piped").as_fd();
        command.stdin(watchdog.try_clone_to_owned()?).stdout(file.try_clone()?).stderr(file);
        self.members.push(Member { process: command.spawn()?, command, endpoint, log });
        Ok(())
    }

    /// Returns the process ID of the first member.
    pub(crate) fn pid(&self) -> u32 {
        self.members[0].process.id()
    }

    /// Returns the client address of the first member.
    pub(crate) fn endpoint(&self) -> SocketAddr {
        self.members[0].endpoint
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
        writeln!(input, "{line}").map_err(|error| format!("cannot notify the watchdog: {error}"))
    }

    fn kill(&mut self) {
        // Errors mean that a process has already exited.
        self.members.iter_mut().for_each(|member| drop(member.process.kill()));
        self.members.iter_mut().for_each(|member| drop(member.process.wait()));
    }

    /// Kills and restarts the members, and waits for a linearizable get. Returns their start time.
    pub(crate) fn restart(&mut self) -> Result<Instant> {
        self.kill();
        self.notify_watchdog("killed")?;
        let start = Instant::now();
        for member in &mut self.members {
            member.process = member.command.spawn().map_err(|it| format!("cannot run sh: {it}"))?;
        }
        let mut get = Vec::new();
        etcd::get(&mut get, b"key", false);
        self.wait_for("response", |cluster| {
            cluster.connect().and_then(|mut it| it.request(etcd::RANGE, &get, |_| ())).is_ok()
        })?;
        Ok(start)
    }

    fn wait_for_leader(&mut self) -> Result {
        self.wait_for("leader", |cluster| {
            let leader = |member: &Member| status_of(member.endpoint).map_or(0, |it| it.leader);
            let first = leader(&cluster.members[0]);
            first != 0 && cluster.members.iter().all(|member| leader(member) == first)
        })
    }

    fn wait_for(&mut self, what: &str, condition: impl Fn(&Self) -> bool) -> Result {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            self.check_running()?;
            if condition(self) {
                return Ok(());
            }
            if Instant::now() > deadline {
                return Err(format!("no {what} after {TIMEOUT:?}{}", self.members[0].log_tail()));
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    fn check_running(&mut self) -> Result {
        for member in &mut self.members {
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

    fn generate_load(&self, arguments: &str) -> Result<Value> {
        let disk = Mount::of(&self.directory)?.block_device().unwrap_or_default();
        let list = |of: fn(&Member) -> String| self.members.iter().map(of).collect::<Vec<_>>();
        let endpoints = list(|member| member.endpoint.to_string()).join(",");
        let pids = list(|member| member.process.id().to_string()).join(",");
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
        self.kill();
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

fn free_addresses(count: usize) -> io::Result<Vec<SocketAddr>> {
    // All listeners are open at once, so that the ports are distinct.
    let listeners: io::Result<Vec<_>> =
        (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect();
    listeners?.iter().map(TcpListener::local_addr).collect()
}
