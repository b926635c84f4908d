//! Runs a command that must not outlive a lease.
//!
//! The process that renews the lease can be killed or stopped at any time, so it cannot be the only
//! one that terminates the command. Two hidden subcommands of this binary assist it:
//!
//! - The [`watchdog`] kills the command when its parent dies or the lease deadline passes.
//! - The [`launcher`] delays the command until the watchdog has been sent its process ID.

pub(crate) mod launcher;
mod process_tree;
mod signals;
pub(crate) mod watchdog;

use std::{
    env,
    ffi::{OsStr, OsString},
    io::{self, IsTerminal as _},
    os::unix::process::CommandExt as _,
    path::PathBuf,
    process::{Command, ExitStatus},
};

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::{process::Child, sync::watch, time::Instant};

use process_tree::ProcessTree;
pub(crate) use signals::Signals;
use watchdog::Watchdog;

/// A running command. Dropping it kills the command and its descendants.
pub(crate) struct Job {
    child: Child,
    pid: Pid,
    tree: ProcessTree,
    has_own_group: bool,
    kill_on_drop: bool,
    was_signalled: bool,
    deadline: watch::Receiver<Instant>,
    watchdog: Watchdog,
}

impl Job {
    /// Starts a command that may run until the latest value of `deadline`.
    pub(crate) fn spawn(
        command_line: &[OsString],
        variables: &[(&str, &OsStr)],
        deadline: watch::Receiver<Instant>,
    ) -> io::Result<Self> {
        let watchdog = Watchdog::spawn()?;
        let mut command = launcher::command(command_line)?;
        command.envs(variables.iter().copied());
        // Only the foreground process group can read from a terminal.
        let has_own_group = !io::stdin().is_terminal();
        if has_own_group {
            command.process_group(0);
        }
        let child = tokio::process::Command::from(command).spawn()?;
        let pid = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?));
        let pid = pid.expect("a child has an ID until it is awaited");
        let mut job = Self {
            child,
            pid,
            tree: ProcessTree::new(pid),
            has_own_group,
            kill_on_drop: true,
            was_signalled: false,
            deadline,
            watchdog,
        };
        job.arm_watchdog()?;
        launcher::release(pid)?;
        Ok(job)
    }

    fn arm_watchdog(&mut self) -> io::Result<()> {
        self.watchdog.arm(self.pid, *self.deadline.borrow_and_update())
    }

    /// Waits for the command to exit, and fails if the watchdog killed it. Cancel safe.
    pub(crate) async fn wait(&mut self) -> io::Result<ExitStatus> {
        let status = loop {
            tokio::select! {
                status = self.child.wait() => break status?,
                Ok(()) = self.deadline.changed() => self.arm_watchdog()?,
            }
        };
        self.watchdog.disarm()?;
        // A command that completes may leave a daemon behind on purpose. An interrupted one may not.
        self.kill_on_drop = self.was_signalled || status.code().is_none();
        Ok(status)
    }

    /// Forwards a signal to the command and its children.
    pub(crate) fn signal(&mut self, signal: Signal) {
        self.was_signalled = true;
        // Record the descendants before the signal orphans them.
        self.tree.scan();
        // Sending fails if the command has just exited, which `wait` reports.
        if self.has_own_group {
            kill_process_group(self.pid, signal).unwrap_or_default();
        } else if [Signal::INT, Signal::QUIT].contains(&signal) {
            // The terminal delivers these to the descendants itself.
            kill_process(self.pid, signal).unwrap_or_default();
        } else {
            self.tree.signal(signal);
        }
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        if self.kill_on_drop {
            self.tree.kill();
        }
    }
}

/// Prepares a subcommand of this binary, even if an upgrade has since replaced its file.
fn subcommand(name: &str) -> io::Result<Command> {
    let link = PathBuf::from("/proc/self/exe");
    let mut command = Command::new(if link.exists() { link } else { env::current_exe()? });
    command.arg0("kontiki").arg(name);
    Ok(command)
}
