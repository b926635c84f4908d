//! The `kontiki` binary: the server, the client commands, the benchmark and the simulator.

mod admin;
mod archive_source;
mod arguments;
mod bench;
mod client;
mod commands;
mod completion;
mod dev;
mod duration;
mod failure;
mod go_literal;
mod health;
mod help;
mod job;
mod key_range;
mod migration;
#[cfg(feature = "sim")]
mod opener;
mod output;
mod password;
mod platform;
mod pod;
mod program;
mod progress;
mod rebuild;
mod root;
mod serve;
mod shell;
#[cfg(feature = "sim")]
mod simulator;
mod size;
mod stop_check;
mod supervisor;
mod text_file;
mod time;
mod undo;

use std::{
    env,
    io::{self, Write as _},
    process::ExitCode,
};

use clap::FromArgMatches as _;
use mimalloc::MiMalloc;

use commands::Etcdutl;
use failure::Failure;
use program::{Program, VERSION};
use root::{Cli, Command};
#[cfg(feature = "sim")]
use simulator::{labs, sim};

#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

fn main() -> ExitCode {
    match parse_and_run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            if let Some(message) = failure.message() {
                complain(message);
            }
            ExitCode::from(failure.code())
        }
    }
}

fn parse_and_run() -> Result<(), Failure> {
    let program = Program::current();
    let given = Program::arguments();
    let mut root = root::command(program);
    let mut args = arguments::normalized(program, &root, given, &|name| env::var_os(name));
    let mut stdout = io::stdout();
    if let Some(text) = root::builtin(program, &args)? {
        return Ok(stdout.write_all(text.as_bytes())?);
    }
    let mut settings = None;
    if args.first().is_some_and(|command| command == "serve") {
        platform::disable_huge_pages();
        let gathered = serve::Settings::gather(program, &args[1..], &serve::environment());
        let gathered = settings.insert(gathered.map_err(Failure::usage)?);
        args.splice(1.., gathered.arguments());
        // etcd has only one form of its help.
        if program == Program::Kontiki && args.iter().any(|arg| arg == "-h") {
            root = root.mut_subcommand("serve", help::with_common_flags);
        }
    }
    let explain = |error: clap::Error| {
        // Printing fails only if the output is closed.
        drop(error.print());
        settings.iter().flat_map(|it| it.explain(&error)).for_each(|note| complain(&note));
        Failure::with_code(u8::try_from(error.exit_code()).unwrap_or(2))
    };
    let matches = root.no_binary_name(true).try_get_matches_from(args).map_err(explain)?;
    if program == Program::Etcdutl {
        return Etcdutl::from_arg_matches(&matches).map_err(explain)?.run(&mut stdout);
    }
    client::warn_of_unused_endpoints(&matches);
    let mut command = Cli::from_arg_matches(&matches).map_err(explain)?.command;
    if let (Command::Serve(args), Some(settings)) = (&mut command, settings) {
        settings.check().map_err(Failure::usage)?;
        args.warnings = settings.warnings;
        args.exposure = settings.exposure;
    }
    if let Command::Client(command) = &mut command {
        command.note_given_flags(&matches);
    }
    run(command)
}

fn run(command: Command) -> Result<(), Failure> {
    let mut stdout = io::stdout();
    match command {
        Command::Dev(args) => one_thread()?.block_on(dev::run(args)),
        Command::Serve(args) => serve::run(&args),
        Command::Preflight(args) => serve::preflight(&args, &mut stdout),
        Command::Health(args) => health::run(&args),
        #[cfg(feature = "sim")]
        Command::Labs(args) => labs::run(args, &mut stdout),
        #[cfg(feature = "sim")]
        Command::Sim(args) => sim::run(&args, &mut stdout),
        Command::Rebuild(args) => one_thread()?.block_on(rebuild::run(args, &mut stdout)),
        Command::Archive(args) => one_thread()?.block_on(args.run(&mut stdout)),
        Command::Admin(args) => one_thread()?.block_on(args.run(&mut stdout)),
        Command::Bench(args) => {
            let report = one_thread()?.block_on(bench::run(*args))?;
            stdout.write_all(report.as_bytes())?;
            Ok(stdout.flush()?)
        }
        Command::Launcher(args) => job::launcher::run(&args),
        Command::Watchdog => one_thread()?.block_on(job::watchdog::run()),
        Command::Completion(args) => {
            completion::run(&args, &root::command(Program::current()), &mut stdout)
        }
        Command::Pod(args) => one_thread()?.block_on(pod::run(*args)),
        Command::Version => {
            writeln!(stdout, "kontiki {VERSION}")?;
            serve::check_if_requested()
        }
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

/// A failed write is ignored, because there is nowhere left to report it.
fn complain(message: &str) {
    drop(writeln!(io::stderr(), "Error: {message}"));
}

#[cfg(test)]
mod reference;
