//! Simulates [`Host`](kontiki::Host)s with many Raft groups.
//!
//! The hosts run the production scheduler, shared log, host protocol and public API. Only sockets,
//! threads, disks and clocks are replaced. [`run`] injects random faults while clients write, read,
//! and create, move and delete groups. It then checks progress and resource bounds under continuous
//! load and permanent faults. [`Hosts`] runs scripted scenarios.

mod batches;
mod checker;
mod draw;
mod environment;
mod faults;
mod guarantees;
mod hosts;
mod ledger;
mod load;
mod outcome;
mod overrun;
mod play;
mod replicas;
mod scenario;
mod shrink;
mod trace;
mod workload;

use std::{
    cell::Cell,
    collections::BTreeMap,
    panic::catch_unwind,
    sync::{Mutex, PoisonError},
    time::Duration,
};

pub use draw::draw;
pub use hosts::{Hosts, Links};
pub use ledger::{Costs, DELETION, IN_MEMORY, Ledger, LedgerSnapshot, PERSISTENT};
pub use play::{play, play_traced};
pub use scenario::Scenario;
pub use shrink::shrink;

use crate::{
    Failure,
    swarm::{Options, Progress, runner::for_each_seed},
};

/// How often each kind of event occurred.
pub type Coverage = BTreeMap<&'static str, u64>;

/// The results of [`run_many`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Report {
    /// The number of runs that passed.
    pub passed: u64,
    /// The events of those runs.
    pub coverage: Coverage,
    /// The failure of each failed seed.
    pub failures: BTreeMap<u64, String>,
    /// The elapsed wall-clock time.
    pub real_time: Duration,
}

thread_local! {
    static SEED: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Returns the seed that the current thread is running, for use in a panic hook.
#[must_use]
pub fn current_seed() -> Option<u64> {
    SEED.get()
}

/// Runs one simulation. The same seed always produces the same run.
///
/// # Errors
///
/// Returns the first violated property.
pub fn run(seed: u64) -> Result<Coverage, Failure> {
    play(&draw(seed))
}

/// Runs consecutive seeds in parallel until a limit in `options` is reached.
#[must_use]
pub fn run_many(options: &Options, progress: &(dyn Fn(Progress) + Sync)) -> Report {
    run_campaign(options, progress, |seed| {
        SEED.set(Some(seed));
        run(seed)
    })
}

pub(crate) fn run_campaign(
    options: &Options,
    progress: &(dyn Fn(Progress) + Sync),
    run: fn(u64) -> Result<Coverage, Failure>,
) -> Report {
    let report = Mutex::new(Report::default());
    let real_time = for_each_seed(options, progress, &|seed| {
        let result = catch_unwind(|| run(seed).map_err(|failure| failure.to_string()));
        let mut report = report.lock().unwrap_or_else(PoisonError::into_inner);
        match result.unwrap_or_else(|_| Err("the run panicked".to_owned())) {
            Ok(coverage) => {
                report.passed += 1;
                for (event, count) in coverage {
                    *report.coverage.entry(event).or_default() += count;
                }
                true
            }
            Err(failure) => report.failures.insert(seed, failure).is_some(),
        }
    });
    Report { real_time, ..report.into_inner().unwrap_or_else(PoisonError::into_inner) }
}
