//! Signals to `kontiki lock` and `kontiki elect`: a command never outlives its lock.

use std::{
    fs::{self, File},
    io::{BufRead as _, BufReader, Write as _},
    os::unix::process::CommandExt as _,
    process::{Child, Command, Stdio},
};

use etcd_client::GetOptions;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::signal::unix::{self, SignalKind};

use crate::servers::{Servers, binary, end_of, run, shared, signal, until};

/// Prints the process IDs of the shell and its child. Both exit eventually if a test fails.
const SHELL_WITH_CHILD: &str = "sleep 60 & echo $$ $!; wait";

/// A client in its own process group, like a job of a shell.
struct Job(Child);

impl Job {
    fn start(servers: &Servers, command_line: &[&str], stdin: Stdio) -> Self {
        let mut command = Command::new(command_line[0]);
        command.args(&command_line[1..]).env("KONTIKI_ENDPOINTS", servers.endpoint(0));
        Self(command.stdin(stdin).stdout(Stdio::piped()).process_group(0).spawn().unwrap())
    }

    fn locked(servers: &Servers, script: &str, stdin: Stdio) -> Self {
        Self::start(servers, &[binary(), "lock", "job", "--ttl=3", "--", "sh", "-c", script], stdin)
    }

    fn line(&mut self) -> String {
        let reader = BufReader::with_capacity(1, self.0.stdout.as_mut().unwrap());
        reader.lines().next().expect("the job prints a line").unwrap()
    }

    fn signal_group(&self, signal: Signal) {
        kill_process_group(Pid::from_child(&self.0), signal).unwrap();
    }

    async fn exit_code(&mut self) -> Option<i32> {
        end_of(&mut self.0, "the job exits").await.code()
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

fn terminal() -> Stdio {
    File::open("/dev/ptmx").unwrap().into()
}

/// Under `nohup`, jobs would inherit an ignored SIGHUP. A handler, in contrast, is reset on exec.
fn restore_sighup() {
    drop(unix::signal(SignalKind::hangup()).unwrap());
}

fn with_cluster(test: impl AsyncFnOnce(&Servers)) {
    let _shared = shared();
    run(async {
        restore_sighup();
        test(&Servers::three().await).await;
    });
}

async fn contenders(servers: &Servers) -> i64 {
    let prefix = GetOptions::new().with_prefix();
    servers.client(0).await.get("job/", Some(prefix)).await.unwrap().count()
}

/// Disrupts a lock holder. The processes whose IDs `script` prints must be gone when the next
/// holder runs.
async fn assert_exclusive(servers: &Servers, script: &str, stdin: Stdio, disrupt: fn(&Job)) -> Job {
    let mut holder = Job::locked(servers, script, stdin);
    let pids = holder.line();
    disrupt(&holder);
    assert_eq!(Job::locked(servers, "true", Stdio::null()).exit_code().await, Some(0));
    for pid in pids.split(' ') {
        // The command line of a zombie is empty.
        let command_line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        assert_eq!(command_line, "", "process {pid} outlived the lock");
    }
    holder
}

#[test]
fn sighup_to_the_group_ends_the_command() {
    with_cluster(async |servers| {
        let hang_up = |job: &Job| job.signal_group(Signal::HUP);
        let mut holder = assert_exclusive(servers, SHELL_WITH_CHILD, Stdio::null(), hang_up).await;
        assert_eq!(holder.exit_code().await, Some(129));
    });
}

#[test]
fn sigkill_to_the_group_ends_the_command_and_children_in_other_groups() {
    with_cluster(async |servers| {
        let script = "timeout 60 sh -c \"echo $$ \\$\\$; exec sleep 60\" & wait";
        assert_exclusive(servers, script, Stdio::null(), |job| job.signal_group(Signal::KILL))
            .await;
    });
}

#[test]
fn the_command_of_a_stopped_holder_ends_with_the_lease() {
    with_cluster(async |servers| {
        let stop = |job: &Job| job.signal_group(Signal::STOP);
        let mut holder = assert_exclusive(servers, SHELL_WITH_CHILD, Stdio::null(), stop).await;
        holder.signal_group(Signal::CONT);
        assert_eq!(holder.exit_code().await, Some(1));
    });
}

#[test]
fn signals_to_a_holder_at_a_terminal_end_all_descendants() {
    with_cluster(async |servers| {
        let script = SHELL_WITH_CHILD;
        assert_exclusive(servers, script, terminal(), |job| signal(&job.0, Signal::TERM)).await;
        assert_exclusive(servers, script, terminal(), |job| signal(&job.0, Signal::KILL)).await;
    });
}

#[test]
fn a_child_that_ignores_the_signal_ends_with_the_command() {
    with_cluster(async |servers| {
        let script = "sh -c 'trap \"\" TERM; echo $$; exec sleep 60' & wait";
        for stdin in [Stdio::null(), terminal()] {
            assert_exclusive(servers, script, stdin, |job| signal(&job.0, Signal::TERM)).await;
        }
    });
}

#[test]
fn nohup_and_stdin_apply_to_the_command() {
    with_cluster(async |servers| {
        let script = "echo started; read code; kill -HUP $$; exit $code";
        let command_line = ["nohup", binary(), "lock", "job", "--", "sh", "-c", script];
        let mut holder = Job::start(servers, &command_line, Stdio::piped());
        assert_eq!(holder.line(), "started");
        holder.signal_group(Signal::HUP);
        writeln!(holder.0.stdin.take().unwrap(), "7").unwrap();
        assert_eq!(holder.exit_code().await, Some(7));
    });
}

/// A holder that is signalled releases its key and succeeds. A waiter leaves the queue and fails.
async fn assert_exit_codes(servers: &Servers, holder: &[&str], waiter: &[&str]) {
    let mut holder = Job::start(servers, holder, Stdio::null());
    holder.line();
    for (with, code) in [(Signal::TERM, 143), (Signal::INT, 130)] {
        let mut waiter = Job::start(servers, waiter, Stdio::null());
        until("the waiter is queued", async || (contenders(servers).await == 2).then_some(()))
            .await;
        waiter.signal_group(with);
        assert_eq!(waiter.exit_code().await, Some(code));
        assert_eq!(contenders(servers).await, 1);
    }
    holder.signal_group(Signal::HUP);
    assert_eq!(holder.exit_code().await, Some(0));
    assert_eq!(contenders(servers).await, 0);
}

#[test]
fn an_interrupted_lock_waiter_fails() {
    let waiter = [binary(), "lock", "job", "true"];
    with_cluster(async |servers| assert_exit_codes(servers, &waiter[..3], &waiter).await);
}

#[test]
fn an_interrupted_candidate_fails() {
    let candidate = [binary(), "elect", "job", "value"];
    with_cluster(async |servers| assert_exit_codes(servers, &candidate, &candidate).await);
}
