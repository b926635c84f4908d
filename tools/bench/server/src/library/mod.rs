//! Benchmarks of the library with durable nodes. `docs/reference/performance.md` has the results.

mod large_state;
mod many_groups;

use std::{error::Error, path::PathBuf};

use clap::Subcommand;

type Result<T = ()> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

#[derive(Subcommand)]
pub(crate) enum Benchmark {
    /// Measure how long a snapshot of a large typed state pauses writes
    LargeState {
        #[arg(default_value = "background")]
        mode: large_state::Mode,
        #[arg(default_value_t = 200)]
        megabytes: u64,
    },
    /// Measure many groups on three processes
    ManyGroups {
        /// The directory for the hosts' data
        directory: PathBuf,
        #[arg(default_values = ["idle", "restart", "failover", "busy"])]
        parts: Vec<many_groups::Part>,
    },
    /// One process of `many-groups`
    #[command(hide = true)]
    Member { directory: PathBuf, mode: String, id: u64, addresses: Vec<String> },
}

pub(crate) fn run(benchmark: Benchmark) -> crate::Result {
    let result = match benchmark {
        Benchmark::LargeState { mode, megabytes } => block_on(large_state::run(mode, megabytes)),
        Benchmark::ManyGroups { directory, parts } => many_groups::run(&directory, &parts),
        Benchmark::Member { directory, mode, id, addresses } => {
            block_on(many_groups::member::run(&directory, id, &addresses, mode != "host"))
        }
    };
    result.map_err(|error| error.to_string())
}

fn block_on(future: impl Future<Output = Result>) -> Result {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(future)
}
