//! A process that kills a command when its parent stops extending the command's deadline.
//!
//! The watchdog has its own process group, so signals to the parent's group do not reach it. It
//! writes one byte when it is ready. It then reads lines of the form `PID MILLISECONDS`, where the
//! deadline is relative to that byte. The end of the input means that the parent has died.

use std::{
    io::{self, Read as _, Write as _},
    os::{fd::AsFd as _, unix::process::CommandExt as _},
    process::{Child, ChildStdin, Stdio},
    time::Duration,
};

use rustix::process::Pid;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    net::unix::pipe,
    time::{Instant, timeout_at},
};

use super::{Signals, process_tree::ProcessTree};
use crate::failure::Failure;

pub(crate) const SUBCOMMAND: &str = "internal-watchdog";

/// The line that makes the watchdog exit without killing anything.
const DISARM: &str = "disarm";

/// The exit code of a watchdog that has killed the command.
const FIRED: u8 = 75;

/// The parent's handle to a watchdog process.
pub(super) struct Watchdog {
    process: Child,
    input: ChildStdin,
    /// Taken after the watchdog's own origin, so a deadline can be early but never late.
    origin: Instant,
}

impl Watchdog {
    pub(super) fn spawn() -> io::Result<Self> {
        let mut command = super::subcommand(SUBCOMMAND)?;
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0);
        let mut process = command.spawn()?;
        process.stdout.take().expect("stdout is piped").read_exact(&mut [0])?;
        let input = process.stdin.take().expect("stdin is piped");
        Ok(Self { process, input, origin: Instant::now() })
    }

    /// Sets the time at which `pid` and its descendants are killed.
    pub(super) fn arm(&mut self, pid: Pid, deadline: Instant) -> io::Result<()> {
        let millis = deadline.saturating_duration_since(self.origin).as_millis();
        let line = format!("{} {millis}\n", pid.as_raw_nonzero());
        self.input.write_all(line.as_bytes()).or_else(|_| {
            self.join()?;
            Err(io::Error::other("the watchdog process exited unexpectedly"))
        })
    }

    /// Ends the watchdog. Fails if it has already killed the command.
    pub(super) fn disarm(&mut self) -> io::Result<()> {
        // The write fails only if the watchdog has exited, and `join` reports why.
        drop(writeln!(self.input, "{DISARM}"));
        self.join()
    }

    fn join(&mut self) -> io::Result<()> {
        if self.process.wait()?.code() == Some(FIRED.into()) {
            return Err(io::Error::other("the lease was not renewed in time"));
        }
        Ok(())
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        // The job has already killed its command if necessary.
        drop(self.disarm());
    }
}

/// The entry point of the watchdog process.
pub(crate) async fn run() -> Result<(), Failure> {
    // A service manager signals every process of a unit. The command may take longer to exit.
    let _ignored = Signals::register()?;
    let input = pipe::Receiver::from_owned_fd(io::stdin().as_fd().try_clone_to_owned()?)?;
    let mut lines = BufReader::new(input).lines();
    let origin = Instant::now();
    writeln!(io::stdout())?;
    io::stdout().flush()?;

    let mut line = lines.next_line().await?;
    let mut target = None;
    while let Some((pid, deadline)) = line.as_deref().and_then(|line| parse(line, origin)) {
        target = Some(pid);
        line = timeout_at(deadline, lines.next_line()).await.ok().and_then(Result::ok).flatten();
    }
    match target {
        Some(pid) if line.as_deref() != Some(DISARM) => {
            ProcessTree::new(pid).kill();
            Err(Failure::with_code(FIRED))
        }
        _ => Ok(()),
    }
}

fn parse(line: &str, origin: Instant) -> Option<(Pid, Instant)> {
    let (pid, millis) = line.split_once(' ')?;
    let pid = Pid::from_raw(pid.parse().ok().filter(|pid| 1 < *pid)?)?;
    Some((pid, origin.checked_add(Duration::from_millis(millis.parse().ok()?))?))
}
