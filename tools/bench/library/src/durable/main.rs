//! Compares Kontiki, openraft and raft-rs as they are deployed: three processes, TCP, a sync before
//! each acknowledgement, exactly-once commands and snapshots.
//!
//! `tools/bench/README.md` describes the method.

mod cluster;
mod load;
mod node;
mod peers;
mod process;
mod slow_disks;
mod state;
#[path = "../../../server/src/cluster/sync_delay.rs"]
mod sync_delay;
mod table;
mod with_host;
mod with_kontiki;

use std::{
    array, env,
    error::Error,
    num::{NonZeroU16, NonZeroUsize},
    path::PathBuf,
    process::ExitCode,
    time::Duration,
};

use clap::{Parser, ValueEnum};
use serde::{Deserialize, Serialize};

use crate::{
    cluster::{Machines, Run},
    load::{Load, Workload},
    slow_disks::SlowDisks,
    table::{BARE, DEPLOYABLE, Series},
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
    /// MiB that Kontiki writes before each run, so that its log reuses segments as raft-engine does
    #[arg(long, default_value = "256")]
    warm_up_mib: u16,
    /// Runs per library; each column has their median
    #[arg(long, default_value = "3")]
    rounds: NonZeroUsize,
    /// Sizes of the commands
    #[arg(long, value_delimiter = ',', default_value = "256,4096")]
    bytes: Vec<NonZeroUsize>,
    /// Numbers of concurrent callers, or fixed rates such as 3000/s
    #[arg(long, value_delimiter = ',', default_value = "1,256,3000/s")]
    loads: Vec<Load>,
    /// The disks and links of the nodes
    #[arg(long, value_enum, value_delimiter = ',', default_value = "slow-disks,injected,loopback")]
    environments: Vec<Environment>,
    /// The delay of the environments that have one, in milliseconds
    #[arg(long, default_value = "1")]
    delay_ms: NonZeroU16,
    /// The libraries to compare
    #[arg(long, value_enum, value_delimiter = ',')]
    #[arg(default_value = "kontiki,openraft-raft-log,raft-rs-engine,openraft,raft-rs")]
    libraries: Vec<Library>,
    /// This program as another commit builds it; adds a row for its Kontiki
    #[arg(long, value_name = "PATH")]
    baseline: Option<PathBuf>,
    /// Run one node, which the parent process controls
    #[arg(long, hide = true)]
    node: bool,
    /// Serve the storage of the slow disks to the parent process
    #[arg(long, hide = true)]
    disk_storage: bool,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Environment {
    /// The disk of DIR, and no delay
    Loopback,
    /// The disk of DIR, and a delay in each round trip and each sync; needs strace
    Injected,
    /// Journaled ext4 on disks with 0.9 ms per write, and a delay in each round trip; needs root
    SlowDisks,
}

#[derive(Clone, Copy, PartialEq, ValueEnum, Serialize, Deserialize)]
enum Library {
    Kontiki,
    /// Kontiki with a shared secret
    KontikiSecret,
    /// Kontiki with a shared secret, on an HTTP port
    KontikiSharedPort,
    /// Kontiki's hosts, with twelve groups
    KontikiHost,
    /// The same with a held version, which keeps the log from recycling its segments
    KontikiHostHeld,
    /// openraft on Databend's log
    OpenraftRaftLog,
    /// raft-rs on TiKV's log
    RaftRsEngine,
    /// openraft on a minimal log, which cannot be recovered
    Openraft,
    /// raft-rs on a minimal log, which cannot be recovered
    RaftRs,
}

/// Returns the value as it is written on the command line.
fn name_of(value: &impl ValueEnum) -> String {
    value.to_possible_value().expect("no value is skipped").get_name().to_owned()
}

fn main() -> ExitCode {
    let args = Args::parse();
    let outcome = if args.node {
        node::run(&args.dir)
    } else if args.disk_storage {
        slow_disks::serve_storage(&args.dir)
    } else {
        compare(&args)
    };
    if let Err(error) = &outcome {
        eprintln!("error: {error}");
    }
    ExitCode::from(u8::from(outcome.is_err()))
}

fn compare(args: &Args) -> Outcome {
    if !args.dir.is_dir() {
        return Err(format!("{} is not a directory", args.dir.display()).into());
    }
    if let Some(baseline) = args.baseline.as_ref().filter(|baseline| !baseline.is_file()) {
        return Err(format!("the baseline {} is not a file", baseline.display()).into());
    }
    let needs_slow_disks = args.environments.contains(&Environment::SlowDisks);
    let slow_disks = needs_slow_disks.then(|| SlowDisks::mount(&args.dir)).transpose()?;
    println!("\n{}", table::HEADER);
    for &environment in &args.environments {
        let machines = machines(args, environment, slow_disks.as_ref());
        for bytes in &args.bytes {
            for &load in &args.loads {
                let window = Duration::from_millis(args.millis);
                let workload = Workload { bytes: bytes.get(), load, window };
                let series = measure(args, &machines, workload)?;
                print!("{}", table::rows(&name_of(&environment), workload, &series));
            }
        }
    }
    Ok(())
}

fn machines(args: &Args, environment: Environment, slow_disks: Option<&SlowDisks>) -> Machines {
    let delay = Duration::from_millis(args.delay_ms.get().into());
    let loopback = Machines {
        dirs: array::repeat(args.dir.clone()),
        link_delay: Duration::ZERO,
        sync_delay: Duration::ZERO,
    };
    match environment {
        Environment::Loopback => loopback,
        Environment::Injected => Machines { link_delay: delay, sync_delay: delay, ..loopback },
        Environment::SlowDisks => {
            let dirs = slow_disks.expect("they are mounted for this environment").dirs();
            Machines { dirs, link_delay: delay, ..loopback }
        }
    }
}

/// Alternates between the libraries, because the speed of a machine changes over minutes.
fn measure(args: &Args, machines: &Machines, workload: Workload) -> Outcome<Vec<Series>> {
    let this_build = env::current_exe()?;
    let mut contenders = Vec::new();
    if let Some(baseline) = &args.baseline {
        contenders.push((baseline, Series::new("baseline".to_owned(), Library::Kontiki)));
    }
    for &library in &args.libraries {
        contenders.push((&this_build, Series::new(name_of(&library), library)));
    }
    for _ in 0..args.rounds.get() {
        for (program, series) in &mut contenders {
            let library = series.library;
            let is_peer = DEPLOYABLE.contains(&library) || BARE.contains(&library);
            let warm_up_mib = if is_peer { 0 } else { args.warm_up_mib };
            let run = Run { program, library, workload, warm_up_mib, machines };
            series.rounds.push(run.measure().map_err(|error| format!("{}: {error}", series.name))?);
        }
    }
    Ok(contenders.into_iter().map(|(_, series)| series).collect())
}
