//! Minimizes the faults of a failed run, and the commands of its log.

use std::{ops::Range, time::Duration};

use super::{
    reference::Reference,
    run::{Failed, Plan, draw, play},
    sessions::Logged,
};
use crate::{
    Recorder,
    kernel::{Candidate, Search, Shrunk, kind_of},
    report::stopwatch::Stopwatch,
    scenario::{Scenario, What},
};

const RUNS_MAX: u64 = 1_000;

/// Each run that checks for a clock read sleeps for a second.
const CLOCK_RUNS_MAX: u64 = 4;

const REPLAYS_MAX: u64 = 5_000;

/// Only stops a search on a very slow application. An unoptimized run can take half a second.
const TIME_MAX: Duration = Duration::from_secs(120);

/// The number of other seeds on which a failure that needs no faults is searched without them.
const OTHER_SEEDS: u64 = 50;

pub(super) struct Minimized {
    pub(super) scenario: Scenario,
    pub(super) message: String,
    /// Empty if the log alone does not reproduce the failure.
    pub(super) log: Vec<Logged>,
    pub(super) is_complete: bool,
}

pub(super) fn minimize(plan: &Plan, scenario: &Scenario, failed: Failed) -> Minimized {
    let stopwatch = Stopwatch::start();
    let is_late = || TIME_MAX <= stopwatch.elapsed();
    let kind = kind_of(&failed.failure.what);
    let replay =
        |log: &[Logged]| Reference::check_log(plan, log).err().filter(|it| kind_of(it) == kind);
    let needs_no_faults = replay(&failed.log).is_some();

    let (mut log, mut known) = (Vec::new(), Some(failed));
    // A nondeterministic failure may not recur, so the first result is the known one.
    let mut fails = |candidate: &Scenario| {
        let rerun = || play(plan, candidate, Recorder::default()).err();
        let failed = known.take().or_else(|| (!is_late()).then(rerun)?)?;
        if kind_of(&failed.failure.what) == kind {
            log = failed.log;
        }
        Some((failed.failure.at, failed.failure.what))
    };
    let runs_max = if plan.checks_clock { CLOCK_RUNS_MAX } else { RUNS_MAX };
    let mut search = Search::start(scenario, runs_max, &mut fails).expect("the first run failed");
    if needs_no_faults {
        remove_all_faults(&mut search, plan);
    }
    search.simplify();
    let is_complete = !(search.is_exhausted() || is_late());
    let Shrunk { scenario, what, .. } = search.best;
    let is_complete = is_complete || scenario.steps.is_empty();

    let stopwatch = Stopwatch::start();
    let mut fails = |log: &Vec<Logged>| {
        let what = (stopwatch.elapsed() < TIME_MAX).then(|| replay(log))??;
        Some((Duration::ZERO, what))
    };
    let (log, message) = match Search::start(&log, REPLAYS_MAX, &mut fails) {
        Some(mut search) => {
            search.cut_steps();
            (search.best.scenario, search.best.what)
        }
        None => (Vec::new(), what),
    };
    Minimized { scenario, message, log, is_complete }
}

/// Faults decide which commands commit, and in which order. If a failure needs a rare sequence of
/// commands, removing any fault therefore loses it. Another seed may commit such a sequence without
/// faults.
fn remove_all_faults(search: &mut Search<'_, Scenario>, plan: &Plan) {
    let own = search.best.scenario.clone();
    let seed = own.setup.seed;
    let others = (1..=OTHER_SEEDS).map(|it| draw(seed.wrapping_add(it), plan.previous.is_some()));
    for mut candidate in [own].into_iter().chain(others) {
        candidate.steps.retain(|step| step.what == What::Upgrade);
        if search.attempt(candidate) {
            return;
        }
    }
}

impl Candidate for Vec<Logged> {
    fn step_count(&self) -> usize {
        self.len()
    }

    fn remove_steps(&mut self, range: Range<usize>) {
        self.drain(range);
    }

    /// A replay has no virtual time.
    fn end_after(&mut self, _: Duration) {}
}
