//! Runs `kontiki-bench compare` against mock servers, to test its errors and its cleanup.

#![cfg(test)]

use std::{
    fs,
    os::unix::{
        fs::PermissionsExt,
        process::{CommandExt, ExitStatusExt},
    },
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::{Mutex, MutexGuard, PoisonError},
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process, kill_process_group};

/// A script cannot be executed while a process forked by another test has it open for writing.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

/// A directory with a script that identifies itself as Kontiki.
struct Mock {
    directory: PathBuf,
    _lock: MutexGuard<'static, ()>,
}

impl Mock {
    fn new(name: &str, serve: &str) -> Self {
        let lock = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
        let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("bench-{name}"));
        fs::remove_dir_all(&directory).ok();
        fs::create_dir_all(&directory).unwrap();
        let script = directory.join("server");
        let version = r#"if [ "$1" = --version ]; then echo kontiki 0.0.0; exit; fi"#;
        fs::write(&script, format!("#!/bin/sh\n{version}\n{serve}\n")).unwrap();
        fs::set_permissions(script, fs::Permissions::from_mode(0o755)).unwrap();
        Self { directory, _lock: lock }
    }

    fn compare(&self, etcd: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kontiki-bench"));
        command.args(["compare", "--kontiki", "./server", "--out", "out", "--etcd", etcd]);
        command.current_dir(&self.directory);
        command
    }

    fn has_data(&self) -> bool {
        fs::read_dir(self.directory.join("out")).unwrap().next().is_some()
    }
}

#[track_caller]
fn assert_fails(command: &mut Command, message: &str) {
    let output = command.output().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success() && error.contains(message), "{error}");
}

#[track_caller]
fn wait_until(condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out");
        thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn a_wrong_binary_is_named_in_the_error() {
    let mock = Mock::new("wrong", "");
    assert_fails(&mut mock.compare("./missing"), "cannot run ./missing");
    assert_fails(&mut mock.compare("true"), "true is neither etcd nor Kontiki");
}

#[test]
fn unusable_settings_are_rejected_before_a_server_starts() {
    let mock = Mock::new("settings", "");
    let compare = || mock.compare("./server");
    assert_fails(compare().args(["--rtt-ms", "-1"]), "expected milliseconds without a unit");
    assert_fails(compare().args(["--witness", "--servers", "5"]), "--witness needs --servers 3");
    assert_fails(compare().args(["--sync-ms", "5"]).env("PATH", "."), "--sync-ms needs strace");
}

#[test]
fn a_store_that_does_not_fit_the_disk_is_not_started() {
    let mock = Mock::new("large", "");
    let mut command = Command::new(env!("CARGO_BIN_EXE_kontiki-bench"));
    command.args(["large", "--kontiki", "./server", "--data-dir", "out", "--pods-gb", "1e9"]);
    assert_fails(command.current_dir(&mock.directory), "GB free; choose a smaller size");
    assert!(!mock.has_data());
}

#[test]
fn a_failed_start_shows_the_log_and_removes_the_data() {
    let mock = Mock::new("failed", "echo unknown flag >&2; exit 2");
    assert_fails(&mut mock.compare("./server"), "(exit status: 2); its log:\nunknown flag");
    assert!(!mock.has_data());
}

#[test]
fn a_signal_stops_the_servers_and_removes_the_data() {
    // Ctrl-C signals the whole group. SIGTERM replaces SIGINT, which background jobs ignore.
    for is_group in [true, false] {
        // Like a server during a slow shutdown, the mock survives the signal.
        let mock = Mock::new("signal", "trap '' TERM; echo $$ >> pids; exec sleep 60");
        let mut command = mock.compare("./server");
        let mut bench = command.process_group(0).stderr(Stdio::null()).spawn().unwrap();
        let pids = || fs::read_to_string(mock.directory.join("pids")).unwrap_or_default();
        wait_until(|| pids().lines().count() == 3);
        assert!(mock.has_data());
        if is_group {
            kill_process_group(Pid::from_child(&bench), Signal::TERM).unwrap();
        } else {
            kill_process(Pid::from_child(&bench), Signal::KILL).unwrap();
        }
        assert!(bench.wait().unwrap().signal().is_some());
        // The command line of a zombie is empty.
        let is_running =
            |pid| fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|it| !it.is_empty());
        wait_until(|| !mock.has_data() && !pids().lines().any(|pid| is_running(pid.to_owned())));
    }
}
