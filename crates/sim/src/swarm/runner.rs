//! Runs many seeds on several threads.

use std::{
    cell::RefCell,
    panic::RefUnwindSafe,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use super::{Kind, Scenario, Seen, draw_with, play, shrink::fails_here};
use crate::{
    kernel::lock,
    report::{stopwatch::Stopwatch, trace::Failure},
};

/// Options for [`run_many`]. If neither `seeds` nor `time` is set, 100 seeds are run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// The seed of the first run. Later runs use consecutive seeds. Defaults to 1.
    pub seed: Option<u64>,
    /// The maximum number of runs.
    pub seeds: Option<u64>,
    /// The wall-clock time after which no new run is started.
    pub time: Option<Duration>,
    /// The number of worker threads. Defaults to the number of CPUs.
    pub jobs: Option<usize>,
    /// The fault kinds to enable in every run.
    pub kinds: Vec<Kind>,
}

/// The progress of a simulation campaign.
#[derive(Clone, Copy, Debug)]
pub struct Progress {
    /// The number of completed runs.
    pub done: u64,
    /// The number of failed runs.
    pub failed: u64,
    /// The elapsed wall-clock time.
    pub real_time: Duration,
}

/// A failed simulation run.
#[doc(alias = "FailedRun")]
#[derive(Clone, Debug)]
pub struct FailedWorld {
    /// The seed.
    pub seed: u64,
    /// The scenario that failed.
    pub scenario: Scenario,
    /// The failure message.
    pub what: String,
    /// The most recent events, followed by the failure message.
    pub text: String,
}

/// The results of a simulation campaign.
#[derive(Clone, Debug)]
pub struct Report {
    /// Event counts, summed over the runs.
    pub seen: Seen,
    /// The failed runs, sorted by seed.
    pub failures: Vec<FailedWorld>,
    /// The elapsed wall-clock time.
    pub real_time: Duration,
}

thread_local! {
    static CURRENT: RefCell<Option<Scenario>> = const { RefCell::new(None) };
}

/// Returns the scenario running on the current thread. A panic hook can use this to report the
/// scenario before the process aborts.
#[must_use]
pub fn current() -> Option<Scenario> {
    CURRENT.with(|current| current.try_borrow().ok()?.clone())
}

/// Runs consecutive seeds in parallel until a limit in `options` is reached. `progress` is called
/// after each run and may be called from any worker thread.
#[doc(alias = "campaign")]
#[must_use]
pub fn run_many(options: &Options, progress: &(dyn Fn(Progress) + Sync)) -> Report {
    run_seeds(options, progress, draw_with, &play)
}

type Player<'a> = &'a (dyn Fn(&Scenario) -> Result<Seen, Failure> + Sync + RefUnwindSafe);

pub(crate) fn run_seeds(
    options: &Options,
    progress: &(dyn Fn(Progress) + Sync),
    draw: fn(u64, &[Kind]) -> Scenario,
    play: Player<'_>,
) -> Report {
    let report = Mutex::new((Seen::default(), Vec::new()));
    let real_time = for_each_seed(options, progress, &|seed| {
        let result = run_one(draw(seed, &options.kinds), play);
        let (seen, failures) = &mut *lock(&report);
        result.map(|new| *seen = seen.and(new)).map_err(|failed| failures.push(*failed)).is_ok()
    });
    let (seen, mut failures) = report.into_inner().unwrap_or_else(PoisonError::into_inner);
    failures.sort_by_key(|failed: &FailedWorld| failed.seed);
    Report { seen, failures, real_time }
}

/// Calls `run` with consecutive seeds on several threads until a limit in `options` is reached.
/// `run` returns whether the run passed. Returns the elapsed wall-clock time.
pub(crate) fn for_each_seed(
    options: &Options,
    progress: &(dyn Fn(Progress) + Sync),
    run: &(dyn Fn(u64) -> bool + Sync),
) -> Duration {
    let first = options.seed.unwrap_or(1);
    let seeds = options.seeds.unwrap_or(if options.time.is_some() { u64::MAX } else { 100 });
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let jobs = options.jobs.unwrap_or(processors).max(1);
    let stopwatch = Stopwatch::start();
    let (next, counts) = (AtomicU64::new(0), Mutex::new((0, 0)));
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| {
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    let is_late = options.time.is_some_and(|time| time <= stopwatch.elapsed());
                    if seeds <= number || is_late {
                        return;
                    }
                    let has_passed = run(first.wrapping_add(number));
                    let (done, failed) = &mut *lock(&counts);
                    (*done, *failed) = (*done + 1, *failed + u64::from(!has_passed));
                    let (done, failed) = (*done, *failed);
                    progress(Progress { done, failed, real_time: stopwatch.elapsed() });
                }
            });
        }
    });
    stopwatch.elapsed()
}

fn run_one(scenario: Scenario, play: Player<'_>) -> Result<Seen, Box<FailedWorld>> {
    let seed = scenario.setup.seed;
    CURRENT.set(Some(scenario.clone()));
    let played = std::panic::catch_unwind(|| play(&scenario));
    CURRENT.set(None);
    match played {
        Ok(Ok(seen)) => Ok(seen),
        Ok(Err(failure)) => {
            let (what, text) = (failure.what.clone(), failure.to_string());
            Err(Box::new(FailedWorld { seed, scenario, what, text }))
        }
        Err(_) => {
            let (_, what) = fails_here(&scenario).unwrap_or_default();
            Err(Box::new(FailedWorld { seed, scenario, text: what.clone(), what }))
        }
    }
}
