//! Runs a temporary cluster on loopback, and guarantees that its processes and data are removed.
//!
//! Unlike the launcher of the end-to-end tests, it also runs etcd, which lacks
//! `--stop-with-stdin`, and it returns errors for the user instead of panicking.

use std::{
    env,
    ffi::OsString,
    fs::{self, File},
    io,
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

use crate::{Result, protocol::status::status_of, server::Server};

/// The time limit for startup and for graceful shutdown. It allows for Valgrind's slowdown.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Cleans up when destructors do not run: after Ctrl-C, any other fatal signal or an abort. It
/// reads process IDs until its input closes, which happens when this process exits.
const WATCHDOG: &str = r#"
    while read -r pid; do pids="$pids $pid"; done
    kill -KILL $pids
    rm -rf -- "$1" || { sleep 1; rm -rf -- "$1"; }
"#;

/// Sends its process ID to the watchdog, then becomes the server. It holds the watchdog's input
/// open until then, so a signal cannot leave a server unregistered.
const LAUNCHER: &str = r#"echo $$ >&0; exec "$@" </dev/null"#;

pub(crate) struct Cluster {
    directory: PathBuf,
    watchdog: Child,
    members: Vec<Member>,
}

struct Member {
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
        Ok(Self { directory, watchdog, members: Vec::new() })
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
            let mut command = Command::new("sh");
            command
                .args(["-c", LAUNCHER, "launcher"])
                .args(wrapper)
                .arg(&server.path)
                .args(server.is_kontiki.then_some("serve"))
                .args(["--name", &name, "--data-dir"])
                .arg(self.directory.join(&name))
                .arg(format!("--listen-client-urls=http://{client}"))
                .arg(format!("--advertise-client-urls=http://{client}"))
                .arg(format!("--listen-peer-urls=http://{peer}"))
                .arg(format!("--initial-advertise-peer-urls=http://{peer}"))
                .arg(format!("--initial-cluster={}", initial.join(",")))
                .arg(format!("--initial-cluster-token=bench-{}", peers[0].port()))
                .args(&server.flags);
            self.spawn(&mut command, &name, client)
                .map_err(|error| format!("cannot run {}: {error}", server.path.display()))?;
        }
        self.wait_for_leader()
            .map_err(|error| format!("cannot start {}: {error}", server.describe()))
    }

    fn spawn(&mut self, command: &mut Command, name: &str, endpoint: SocketAddr) -> io::Result<()> {
        // Both servers read settings from the environment, which the report would not show.
        for (variable, _) in env::vars_os() {
            if ["ETCD_", "KONTIKI_"].iter().any(|it| variable.to_string_lossy().starts_with(it)) {
                command.env_remove(variable);
            }
        }
        let log = self.directory.join(format!("{name}.log"));
        let file = File::create(&log)?;
        let watchdog = self.watchdog.stdin.as_ref().expect("it is piped").as_fd();
        command.stdin(watchdog.try_clone_to_owned()?).stdout(file.try_clone()?).stderr(file);
        self.members.push(Member { process: command.spawn()?, endpoint, log });
        Ok(())
    }

    fn wait_for_leader(&mut self) -> Result {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            self.check_running()?;
            let leader = |member: &Member| status_of(member.endpoint).map_or(0, |it| it.leader);
            let first = leader(&self.members[0]);
            if first != 0 && self.members.iter().all(|member| leader(member) == first) {
                return Ok(());
            }
            if Instant::now() > deadline {
                return Err(format!("no leader after {TIMEOUT:?}{}", self.members[0].log_tail()));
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

    /// Runs a load generator command against this cluster. Returns its result line, raw and parsed.
    pub(crate) fn run(&mut self, arguments: &str) -> Result<(String, Value)> {
        let list = |of: fn(&Member) -> String| self.members.iter().map(of).collect::<Vec<_>>();
        let endpoints = list(|member| member.endpoint.to_string()).join(",");
        let pids = list(|member| member.process.id().to_string()).join(",");
        let line = format!("kontiki-bench {arguments} --endpoints {endpoints} --pids {pids}");
        let command = crate::Command::try_parse_from(line.split_whitespace());
        let result = command.map_err(|error| error.to_string())?.run();
        self.check_running()?; // a crash explains any error of the load generator
        let line = result?;
        let parsed = serde_json::from_str(&line).map_err(|it| format!("invalid result: {it}"))?;
        Ok((line, parsed))
    }

    /// Like [`Self::run`], but fails unless every request succeeds.
    pub(crate) fn run_checked(&mut self, arguments: &str) -> Result {
        let (line, result) = self.run(arguments)?;
        if failures(&result) > 0 {
            return Err(format!("requests of `{arguments}` failed: {line}"));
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
        // Errors mean that a process has already exited.
        let members = self.members.iter_mut().map(|member| &mut member.process);
        let mut processes: Vec<_> = members.collect();
        processes.iter_mut().for_each(|process| drop(process.kill()));
        processes.iter_mut().for_each(|process| drop(process.wait()));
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
    let counters = ["errors", "bad_responses", "misses", "order_violations"];
    counters.into_iter().map(count).sum::<u64>() + missing_events
}

fn free_addresses(count: usize) -> io::Result<Vec<SocketAddr>> {
    // All listeners are open at once, so that the ports are distinct.
    let listeners: io::Result<Vec<_>> =
        (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect();
    listeners?.iter().map(TcpListener::local_addr).collect()
}
