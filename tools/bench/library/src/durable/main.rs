//! Compares Kontiki, openraft and raft-rs as they are deployed: three processes, TCP, a sync before
//! each acknowledgement, exactly-once commands and snapshots.
//!
//! `tools/bench/README.md` describes the method.

mod cluster;
mod load;
mod node;
mod peers;
mod state;
#[path = "../../../server/src/cluster/sync_delay.rs"]
mod sync_delay;
mod with_kontiki;

use std::{error::Error, num::NonZeroUsize, path::PathBuf, process::ExitCode, time::Duration};

use clap::{Parser, ValueEnum};
use serde::{Deserialize, Serialize};

use crate::{
    cluster::{Measured, Run},
    load::{Load, Workload},
};

type Outcome<T = ()> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// The result type of `sync_delay`.
type Result<T> = std::result::Result<T, String>;

/// The bytes of commands between two snapshots, and the bytes that each log retains after one.
const SNAPSHOT_BYTES: u64 = 16 << 20;

/// Compares the Kontiki library, openraft and raft-rs on durable clusters of three processes.
#[derive(Parser)]
struct Args {
    /// A directory on the disk to measure
    dir: PathBuf,
    /// Measured milliseconds per run, after a warm-up of half of that
    #[arg(long, default_value = "2000", value_parser = clap::value_parser!(u64).range(100..=3_600_000))]
    millis: u64,
    /// Runs per library; each column has their median
    #[arg(long, default_value = "3")]
    rounds: NonZeroUsize,
    /// Sizes of the commands
    #[arg(long, value_delimiter = ',', default_value = "256,4096")]
    bytes: Vec<NonZeroUsize>,
    /// Numbers of concurrent callers, or fixed rates such as 3000/s
    #[arg(long, value_delimiter = ',', default_value = "1,256,3000/s")]
    loads: Vec<Load>,
    /// Milliseconds that are added to each round trip and each sync; above 0, this needs strace
    #[arg(long, value_delimiter = ',', default_value = "0,1")]
    delays: Vec<u16>,
    /// The libraries to compare
    #[arg(long, value_enum, value_delimiter = ',', default_value = "kontiki,openraft,raft-rs")]
    libraries: Vec<Library>,
    /// Run one node, which the parent process controls
    #[arg(long, hide = true)]
    node: bool,
}

#[derive(Clone, Copy, PartialEq, ValueEnum, Serialize, Deserialize)]
enum Library {
    Kontiki,
    /// Kontiki with a shared secret
    KontikiSecret,
    /// Kontiki with a shared secret, on an HTTP port
    KontikiSharedPort,
    Openraft,
    RaftRs,
}

impl Library {
    fn name(self) -> &'static str {
        match self {
            Self::Kontiki => "kontiki",
            Self::KontikiSecret => "kontiki-secret",
            Self::KontikiSharedPort => "kontiki-shared-port",
            Self::Openraft => "openraft",
            Self::RaftRs => "raft-rs",
        }
    }
}

fn main() -> ExitCode {
    let args = Args::parse();
    let outcome = if args.node { node::run(&args.dir) } else { compare(&args) };
    if let Err(error) = &outcome {
        eprintln!("error: {error}");
    }
    ExitCode::from(u8::from(outcome.is_err()))
}

fn compare(args: &Args) -> Outcome {
    println!(
        "\n| Delay, ms | Bytes | Load | Library | Commands/s | p50, µs | p99, µs | CPU, µs | Syncs | Encodings | Ratio | min to max |"
    );
    println!("| --- | --- | --- | --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: |");
    for &delay in &args.delays {
        for bytes in &args.bytes {
            for &load in &args.loads {
                let window = Duration::from_millis(args.millis);
                compare_at(args, delay, Workload { bytes: bytes.get(), load, window })?;
            }
        }
    }
    Ok(())
}

/// Alternates between the libraries. The ratio is relative to the faster of openraft and raft-rs.
fn compare_at(args: &Args, delay_ms: u16, workload: Workload) -> Outcome {
    let delay = Duration::from_millis(delay_ms.into());
    let mut results: Vec<_> = args.libraries.iter().map(|library| (*library, Vec::new())).collect();
    for _ in 0..args.rounds.get() {
        for (library, runs) in &mut results {
            let run = Run { library: *library, workload, delay };
            runs.push(
                run.measure(&args.dir).map_err(|error| format!("{}: {error}", library.name()))?,
            );
        }
    }
    let peers = results
        .iter()
        .filter(|(library, _)| matches!(library, Library::Openraft | Library::RaftRs));
    let baseline = peers.map(|(_, runs)| median(runs, |run| run.rate)).fold(f64::NAN, f64::max);
    for (library, runs) in results {
        let rates = || runs.iter().map(|run| run.rate);
        let syncs = median(&runs, |run| run.syncs_per_command.unwrap_or(f64::NAN));
        println!(
            "| {delay_ms} | {} | {} | {} | {:.0} | {:.0} | {:.0} | {:.1} | {} | {} | {} | {:.0} to {:.0} |",
            workload.bytes,
            workload.load,
            library.name(),
            median(&runs, |run| run.rate),
            median(&runs, |run| run.p50_micros),
            median(&runs, |run| run.p99_micros),
            median(&runs, |run| run.cpu_micros),
            or_dash(syncs),
            median(&runs, |run| run.encodings),
            or_dash(median(&runs, |run| run.rate) / baseline),
            rates().fold(f64::NAN, f64::min),
            rates().fold(f64::NAN, f64::max),
        );
    }
    Ok(())
}

fn median(runs: &[Measured], figure: impl Fn(&Measured) -> f64) -> f64 {
    let mut figures: Vec<f64> = runs.iter().map(figure).collect();
    figures.sort_by(f64::total_cmp);
    figures[figures.len() / 2]
}

fn or_dash(figure: f64) -> String {
    if figure.is_nan() { "-".to_owned() } else { format!("{figure:.2}") }
}
