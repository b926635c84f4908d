//! Starts a command in two steps, so that its process ID is known before it runs.
//!
//! The launcher stops itself. When its parent resumes it, it replaces itself with the command.

use std::{
    ffi::OsString,
    io,
    os::unix::process::{CommandExt as _, parent_id},
    process::{self, Command},
};

use clap::Args;
use rustix::{
    io::retry_on_intr,
    process::{Pid, Signal, WaitId, WaitIdOptions, getpid, kill_process, waitid},
};

use crate::failure::Failure;

pub(crate) const SUBCOMMAND: &str = "internal-launcher";

#[derive(Args, Debug)]
pub(crate) struct LauncherArgs {
    parent: u32,
    program: OsString,
    arguments: Vec<OsString>,
}

/// Prepares a launcher for `command_line`.
pub(super) fn command(command_line: &[OsString]) -> io::Result<Command> {
    let mut command = super::subcommand(SUBCOMMAND)?;
    command.arg("--").arg(process::id().to_string()).args(command_line);
    Ok(command)
}

/// Lets the launcher `pid` run its command.
pub(super) fn release(pid: Pid) -> io::Result<()> {
    let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
    retry_on_intr(|| waitid(WaitId::Pid(pid), options))?;
    Ok(kill_process(pid, Signal::CONT)?)
}

/// The entry point of the launcher process. Returns only on failure.
pub(crate) fn run(args: &LauncherArgs) -> Result<(), Failure> {
    let is_orphan = || parent_id() != args.parent;
    if !is_orphan() {
        kill_process(getpid(), Signal::STOP).map_err(Failure::new)?;
    }
    // The kernel also resumes a stopped process when its process group is orphaned.
    let cause = if is_orphan() {
        io::Error::other("the lock holder has exited")
    } else {
        Command::new(&args.program).args(&args.arguments).exec()
    };
    Err(Failure::new(format!("cannot run {}: {cause}", args.program.display())))
}
