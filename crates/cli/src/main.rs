//! The `kontiki` binary: starts servers, talks to them, measures them, tests the protocol.

mod arguments;
mod bench;
mod client;
mod dev;
mod duration;
mod failure;
mod job;
mod opener;
mod rebuild;
mod serve;
mod shell;
mod simulator;
mod size;
mod supervisor;
mod text_file;

use std::{
    env,
    io::{self, Write as _},
    process::ExitCode,
};

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use mimalloc::MiMalloc;

use client::ClientCommand;
use failure::Failure;
use simulator::{labs, sim};

#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

/// With the commit that it was built from, where that is known.
const VERSION: &str = env!("KONTIKI_VERSION");

const SESSION: &str = "\
Examples:
  kontiki dev                                   # start a local three-node cluster
  kontiki put hello world
  kontiki get hello --endpoints 127.0.0.1:2389  # read from another member
  kontiki status --cluster                      # show the leader and each member's status
  etcdctl get hello                             # etcd tools and clients also work";

/// A Raft-replicated key-value store compatible with the etcd v3 API
#[derive(Debug, Parser)]
#[command(name = "kontiki", version = VERSION, after_help = SESSION, subcommand_required = true)]
#[command(arg_required_else_help = true, disable_help_subcommand = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a local development cluster
    Dev(dev::DevArgs),
    /// Run a server
    Serve(Box<serve::ServeArgs>),
    /// Benchmark a Kontiki or etcd cluster
    Bench(Box<bench::BenchArgs>),
    /// Run the lab scenarios of the Raft course in the deterministic simulator
    Labs(labs::LabsArgs),
    /// Run randomized simulations with fault injection
    Sim(sim::SimArgs),
    /// Force a new cluster from one surviving member after quorum loss (may lose data)
    Rebuild(rebuild::RebuildArgs),
    /// Print the version and build commit
    Version,
    #[command(name = job::launcher::SUBCOMMAND, hide = true)]
    Launcher(job::launcher::LauncherArgs),
    #[command(name = job::watchdog::SUBCOMMAND, hide = true)]
    Watchdog,
    #[command(flatten)]
    Client(Box<ClientCommand>),
}

fn main() -> ExitCode {
    let args = arguments::normalized(env::args_os());
    let (command, args, file) = match arguments::with_config_file(&args) {
        Ok(Some((args, file))) => (Cli::command(), args, Some(file)),
        Ok(None) => (arguments::with_environment(Cli::command()), args, None),
        Err(why) => {
            complain(&why);
            return ExitCode::from(2);
        }
    };
    let parsed =
        command.try_get_matches_from(&args).and_then(|matches| Cli::from_arg_matches(&matches));
    let cli = match parsed {
        Ok(cli) => cli,
        Err(error) => {
            // Printing fails only if nobody can see it.
            drop(error.print());
            if let Some(file) = file {
                complain(&format!("the settings were read from {}", file.display()));
            } else if let Some(origin) = arguments::environment_at_fault(&error, &args) {
                complain(&format!("the value was read from the environment variable {origin}"));
            }
            if let Some(advice) = arguments::advice(&error, &args) {
                complain(&advice);
            }
            return ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(2));
        }
    };
    match run(cli.command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            if let Some(message) = failure.message() {
                complain(message);
            }
            ExitCode::from(failure.code())
        }
    }
}

fn run(command: Command) -> Result<(), Failure> {
    let mut stdout = io::stdout();
    match command {
        Command::Dev(args) => one_thread()?.block_on(dev::run(args)),
        Command::Serve(args) => serve::run(&args),
        Command::Labs(args) => labs::run(args, &mut stdout),
        Command::Sim(args) => sim::run(&args, &mut stdout),
        Command::Rebuild(args) => rebuild::run(args, &mut stdout),
        Command::Bench(args) => {
            let report = one_thread()?.block_on(bench::run(*args))?;
            stdout.write_all(report.as_bytes())?;
            Ok(stdout.flush()?)
        }
        Command::Launcher(args) => job::launcher::run(&args),
        Command::Watchdog => one_thread()?.block_on(job::watchdog::run()),
        Command::Version => Ok(writeln!(stdout, "kontiki {VERSION}")?),
        Command::Client(command) => {
            one_thread()?.block_on(command.run(&mut stdout))?;
            Ok(stdout.flush()?)
        }
    }
}

/// A runtime on the calling thread.
fn one_thread() -> Result<tokio::runtime::Runtime, Failure> {
    tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Failure::new)
}

#[expect(clippy::print_stderr, reason = "where a program says why it failed")]
fn complain(message: &str) {
    eprintln!("Error: {message}");
}

#[cfg(test)]
mod reference;
