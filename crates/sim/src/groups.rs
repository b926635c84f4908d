//! Simulates [`Host`](kontiki::Host)s with many Raft groups.
//!
//! The hosts run the production scheduler, shared log, host protocol and public API. Only sockets,
//! threads, disks and clocks are replaced. [`run`] injects random faults while clients write, read,
//! and create, move and delete groups. [`Hosts`] runs scripted scenarios.

mod checker;
mod environment;
mod faults;
mod hosts;
mod ledger;
mod outcome;
mod workload;

use std::{
    cell::Cell,
    collections::BTreeMap,
    panic::catch_unwind,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use kontiki::{Compaction, HostBuilder};

pub use hosts::{Hosts, Links};
pub use ledger::{Costs, IN_MEMORY, Ledger, LedgerSnapshot, PERSISTENT};

use crate::{
    Dice, Draws, Failure, Stream,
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
    let mut shape = Draws::new(Dice::new(seed), Stream::Shape, 0);
    let count = shape.within(3..=5);
    let mut hosts = Hosts::new(seed, count, settings(&mut shape));
    (1..=count).for_each(|host| hosts.start(host));
    let until = Duration::from_secs(shape.log_uniform(5..=60));
    workload::spawn(&mut hosts, &mut shape, until);
    faults::inject(&mut hosts, &mut shape, until)?;
    outcome::check(&mut hosts)?;
    Ok(hosts.coverage())
}

/// Runs consecutive seeds in parallel until a limit in `options` is reached.
#[must_use]
pub fn run_many(options: &Options, progress: &(dyn Fn(Progress) + Sync)) -> Report {
    let report = Mutex::new(Report::default());
    let real_time = for_each_seed(options, progress, &|seed| {
        SEED.set(Some(seed));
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

/// Draws limits that are small enough for a short run to reach them.
fn settings(shape: &mut Draws) -> impl Fn(HostBuilder) -> HostBuilder + use<> {
    let compaction = Compaction {
        snapshot_after_bytes: shape.log_uniform(500..=1 << 22),
        keep_bytes: shape.log_uniform(1..=2_000),
        slow_follower_bytes_max: shape.log_uniform(2_000..=1 << 22),
    };
    let size = |shape: &mut Draws, range| usize::try_from(shape.log_uniform(range)).unwrap_or(1);
    let (memory_budget, cache_bytes) = (size(shape, 2_000..=1 << 24), size(shape, 1..=1 << 20));
    let (log_bytes, purge_entries) =
        (shape.log_uniform(1 << 16..=1 << 24), shape.log_uniform(1..=50));
    let drift_ppm = u32::from(shape.percent(50));
    move |builder| {
        builder
            .compaction(compaction)
            .memory_budget(memory_budget)
            .log_bytes_max(log_bytes)
            .lease_reads(drift_ppm)
            .tune(|config| {
                config.log_cache_bytes_max = cache_bytes;
                config.purge_entries_min = purge_entries;
            })
    }
}
