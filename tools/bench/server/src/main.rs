//! Benchmarks for servers that implement the etcd v3 API. `tools/bench/README.md` has the method.

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "this is a command-line tool")]

mod cluster;
mod compare;
mod instructions;
mod large;
#[cfg(feature = "scenarios")]
mod library;
mod load;
mod machine;
mod protocol;
#[cfg(feature = "scenarios")]
mod scenario;
mod server;

use std::process::ExitCode;

use clap::Parser;

use crate::load::{Options, Workload};

/// Errors are messages for the user.
type Result<T = (), E = String> = std::result::Result<T, E>;

/// Benchmarks for servers that implement the etcd v3 API.
#[derive(Parser)]
#[command(version)]
enum Command {
    /// Start Kontiki and etcd in turn, run the same workloads on both, and report the ratios
    Compare(compare::Options),
    /// Count Kontiki's instructions per request, and check them against the baseline
    Instructions(instructions::Options),
    /// Measure restarts, compactions, a list and a backup of one member with a large store
    Large(large::Options),
    /// Measure three servers under faults and careless clients
    #[cfg(feature = "scenarios")]
    Scenario(scenario::Options),
    /// Measure the library with durable nodes
    #[cfg(feature = "scenarios")]
    #[command(subcommand)]
    Library(library::Benchmark),
    /// Put single keys
    Put(Options),
    /// Get single keys; linearizable unless --serializable is set
    Get(Options),
    /// Mix gets and puts according to --read-ratio
    Mixed(Options),
    /// Compare-and-swap on a key's mod revision
    Txn(Options),
    /// Read --range-keys consecutive keys; run `load` first
    Range(Options),
    /// Put keys under --prefix, and measure the delay until --watchers receive the events
    Watch(Options),
    /// Write every key of --key-space once, in transactions of --batch puts
    Load(Options),
    /// Grant leases
    LeaseGrant(Options),
    /// Grant one lease per client, then renew it continuously
    LeaseKeepalive(Options),
    /// Print the status of each endpoint
    Status(load::Endpoints),
}

impl Command {
    /// Runs the command, and returns its output.
    fn run(self) -> Result<String> {
        match self {
            Self::Compare(options) => compare::run(&options),
            Self::Instructions(options) => instructions::run(&options),
            Self::Large(options) => large::run(&options),
            #[cfg(feature = "scenarios")]
            Self::Scenario(options) => scenario::run(options).map(|()| String::new()),
            #[cfg(feature = "scenarios")]
            Self::Library(benchmark) => library::run(benchmark).map(|()| String::new()),
            Self::Put(options) => load::run(Workload::Put, options),
            Self::Get(options) => load::run(Workload::Get, options),
            Self::Mixed(options) => load::run(Workload::Mixed, options),
            Self::Txn(options) => load::run(Workload::Txn, options),
            Self::Range(options) => load::run(Workload::Range, options),
            Self::Watch(options) => load::run(Workload::Watch, options),
            Self::Load(options) => load::run(Workload::Load, options),
            Self::LeaseGrant(options) => load::run(Workload::LeaseGrant, options),
            Self::LeaseKeepalive(options) => load::run(Workload::LeaseKeepalive, options),
            Self::Status(endpoints) => load::status(&endpoints),
        }
    }
}

fn main() -> ExitCode {
    match Command::parse().run() {
        Ok(output) if output.is_empty() => ExitCode::SUCCESS,
        Ok(output) => {
            println!("{}", output.trim_end());
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}
