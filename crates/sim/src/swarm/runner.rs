//! Plays the worlds of many seeds on several threads.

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
use crate::report::{stopwatch::Stopwatch, trace::Failure};

/// What is to be run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// The seed of the first world; each further one takes the next. By default 1.
    pub seed: Option<u64>,
    /// So many worlds, if this ends first.
    pub seeds: Option<u64>,
    /// So long, if this ends first.
    pub time: Option<Duration>,
    /// How many threads run worlds. By default as many as there are processors.
    pub jobs: Option<usize>,
    /// Kinds of trouble that every world has.
    pub kinds: Vec<Kind>,
}

/// How far the runs have come.
#[derive(Clone, Copy, Debug)]
pub struct Progress {
    /// Worlds that have ended.
    pub done: u64,
    /// Worlds that have failed.
    pub failed: u64,
    /// For how long they have run here.
    pub real_time: Duration,
}

/// A world that has failed.
#[derive(Clone, Debug)]
pub struct FailedWorld {
    /// Its seed.
    pub seed: u64,
    /// What was done to it.
    pub scenario: Scenario,
    /// What is wrong.
    pub what: String,
    /// The last events and what is wrong.
    pub text: String,
}

/// What many worlds came to.
#[derive(Clone, Debug)]
pub struct Report {
    /// What they have seen.
    pub seen: Seen,
    /// Those that have failed, by seed.
    pub failures: Vec<FailedWorld>,
    /// How long it took.
    pub real_time: Duration,
}

thread_local! {
    static CURRENT: RefCell<Option<Scenario>> = const { RefCell::new(None) };
}

/// The scenario that is being played on this thread: for a panic hook, which must speak before
/// the process is aborted.
#[must_use]
pub fn current() -> Option<Scenario> {
    CURRENT.with(|current| current.try_borrow().ok()?.clone())
}

/// Runs worlds until there have been enough. `progress` is called after each, from any thread.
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
    let first = options.seed.unwrap_or(1);
    let seeds = options.seeds.unwrap_or(if options.time.is_some() { u64::MAX } else { 100 });
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let jobs = options.jobs.unwrap_or(processors).max(1);
    let stopwatch = Stopwatch::start();
    let next = AtomicU64::new(0);
    let report = Mutex::new(Report {
        seen: Seen::default(),
        failures: Vec::new(),
        real_time: Duration::ZERO,
    });
    let done = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| {
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    let is_late = options.time.is_some_and(|time| time <= stopwatch.elapsed());
                    if seeds <= number || is_late {
                        return;
                    }
                    let result = run_one(draw(first.wrapping_add(number), &options.kinds), play);
                    let mut report = report.lock().unwrap_or_else(PoisonError::into_inner);
                    match result {
                        Ok(seen) => report.seen = report.seen.and(seen),
                        Err(failed) => report.failures.push(*failed),
                    }
                    let failed = u64::try_from(report.failures.len()).unwrap_or(u64::MAX);
                    let done = done.fetch_add(1, Ordering::Relaxed) + 1;
                    progress(Progress { done, failed, real_time: stopwatch.elapsed() });
                }
            });
        }
    });
    let mut report = report.into_inner().unwrap_or_else(PoisonError::into_inner);
    report.failures.sort_by_key(|failed| failed.seed);
    report.real_time = stopwatch.elapsed();
    report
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
