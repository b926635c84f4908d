//! Compares Kontiki and openraft: three nodes in one process, an in-memory log, empty commands.
//!
//! `tools/bench/README.md` describes the method.

mod instructions;
mod load;
mod with_kontiki;
mod with_openraft;
mod with_typed;

use std::{
    env,
    num::NonZeroUsize,
    process::{self, Command, ExitCode, Stdio},
};

use clap::{Parser, ValueEnum};
use kontiki::Role;
use tokio::runtime::Builder;

use crate::{load::Length, with_openraft::Appends, with_typed::Put};

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// The length of the log that every library retains.
const ENTRIES_KEPT: u64 = 100_000;

/// The interval between snapshots, for the state machines that need one to purge the log.
const ENTRIES_PER_SNAPSHOT: u64 = 20_000;

/// Compares the in-memory throughput of the Kontiki library and openraft.
#[derive(Parser)]
struct Args {
    /// Measured seconds per run, after a warm-up of a third of that
    #[arg(long, default_value_t = 0.8, value_parser = parse_seconds)]
    seconds: f64,
    /// Runs per library; the run with the median throughput is printed
    #[arg(long, default_value = "3")]
    rounds: NonZeroUsize,
    /// Numbers of runtime threads
    #[arg(long, value_delimiter = ',', default_value = "1,2")]
    threads: Vec<NonZeroUsize>,
    /// Numbers of concurrent callers
    #[arg(long, value_delimiter = ',', default_value = "1,256,4096")]
    callers: Vec<NonZeroUsize>,
    /// Run one library once in this process, with the first --threads and --callers (for profiling)
    #[arg(long, value_enum, value_name = "LIBRARY")]
    single: Option<Library>,
    /// With --single, run this many commands per caller instead of measuring time
    #[arg(long, requires = "single")]
    commands: Option<u64>,
    /// Count instructions and allocations under Valgrind, and fail if they exceed their limits
    #[arg(long, conflicts_with = "single")]
    instructions: bool,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Library {
    Kontiki,
    /// Kontiki with `StateMachine::is_brief`, which applies small batches inline
    KontikiBrief,
    /// Kontiki with a typed `Application` and `Raft::execute`
    KontikiTyped,
    /// The same with commands of a number and a string of 256 bytes
    KontikiPut,
    /// The same with empty commands, and the callers on a follower
    KontikiForwarded,
    /// openraft with sequential appends, its default
    Openraft,
    /// openraft with pipelined appends
    OpenraftPipelined,
}

impl Library {
    fn name(self) -> &'static str {
        match self {
            Self::Kontiki => "kontiki",
            Self::KontikiBrief => "kontiki-brief",
            Self::KontikiTyped => "kontiki-typed",
            Self::KontikiPut => "kontiki-put",
            Self::KontikiForwarded => "kontiki-forwarded",
            Self::Openraft => "openraft",
            Self::OpenraftPipelined => "openraft-pipelined",
        }
    }

    fn is_baseline(self) -> bool {
        matches!(self, Self::Openraft | Self::OpenraftPipelined)
    }
}

fn parse_seconds(text: &str) -> Result<f64, &'static str> {
    let seconds = text.parse().ok().filter(|seconds| (0.01..=3600.0).contains(seconds));
    seconds.ok_or("expected a number from 0.01 to 3600")
}

fn main() -> ExitCode {
    let args = Args::parse();
    let length = args.commands.map_or(Length::Seconds(args.seconds), Length::Commands);
    let outcome = match args.single {
        Some(library) => run(library, args.threads[0].get(), args.callers[0].get(), length),
        None if args.instructions => instructions::check(),
        None => compare(&args),
    };
    if let Err(error) = &outcome {
        eprintln!("error: {error}");
    }
    ExitCode::from(u8::from(outcome.is_err()))
}

/// Alternates between the libraries, and prints the median run of each. Its ratio is relative to
/// the faster configuration of openraft.
fn compare(args: &Args) -> Outcome {
    println!(
        "\n| Threads | Callers | Library | Commands/s | p50, µs | p99, µs | CPU, µs | Context switches | Errors | Ratio | min to max |"
    );
    println!("| --- | --- | --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: |");
    for threads in args.threads.iter().map(|count| count.get()) {
        for callers in args.callers.iter().map(|count| count.get()) {
            let mut results: Vec<_> =
                Library::value_variants().iter().map(|library| (*library, Vec::new())).collect();
            for _ in 0..args.rounds.get() {
                for (library, runs) in &mut results {
                    runs.push(run_in_child(*library, threads, callers, args.seconds)?);
                }
            }
            results.iter_mut().for_each(|(_, runs)| runs.sort());
            let middle = args.rounds.get() / 2;
            let baselines = results.iter().filter(|(library, _)| library.is_baseline());
            let baseline = baselines.map(|(_, runs)| runs[middle].0).max().ok_or("no baseline")?;
            for (library, runs) in results {
                let (low, high) = (runs[0].0, runs[runs.len() - 1].0);
                let (rate, median) = &runs[middle];
                let ratio = *rate as f64 / baseline as f64;
                let name = library.name();
                let median = median.split_whitespace().collect::<Vec<_>>().join(" | ");
                println!(
                    "| {threads} | {callers} | {name} | {median} | {ratio:.2} | {low} to {high} |"
                );
            }
        }
    }
    Ok(())
}

/// Returns the throughput and the result line. A new process isolates each run's heap and threads.
fn run_in_child(
    library: Library,
    threads: usize,
    callers: usize,
    seconds: f64,
) -> Outcome<(u64, String)> {
    let output = Command::new(env::current_exe()?)
        .arg(format!("--single={}", library.name()))
        .arg(format!("--threads={threads}"))
        .arg(format!("--callers={callers}"))
        .arg(format!("--seconds={seconds}"))
        .stderr(Stdio::inherit())
        .output()?;
    let line = String::from_utf8(output.stdout)?.trim_end().to_owned();
    let Some(rate) = line.split_whitespace().next() else {
        return Err(format!("the {} run failed: {}", library.name(), output.status).into());
    };
    Ok((rate.parse()?, line))
}

fn run(library: Library, threads: usize, callers: usize, length: Length) -> Outcome {
    let mut builder =
        if threads == 1 { Builder::new_current_thread() } else { Builder::new_multi_thread() };
    builder.worker_threads(threads).enable_all().build()?.block_on(async {
        let result = match library {
            Library::Kontiki => with_kontiki::run(callers, length, false).await?,
            Library::KontikiBrief => with_kontiki::run(callers, length, true).await?,
            Library::KontikiTyped => with_typed::run::<()>(callers, length, Role::Leader).await?,
            Library::KontikiPut => with_typed::run::<Put>(callers, length, Role::Leader).await?,
            Library::KontikiForwarded => {
                with_typed::run::<()>(callers, length, Role::Follower).await?
            }
            Library::Openraft => with_openraft::run(callers, length, Appends::Sequential).await?,
            Library::OpenraftPipelined => {
                with_openraft::run(callers, length, Appends::Pipelined).await?
            }
        };
        if matches!(length, Length::Seconds(_)) {
            println!("{result}");
        }
        process::exit(0) // without waiting for the nodes to shut down
    })
}
