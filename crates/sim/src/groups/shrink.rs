//! Minimizes a failing scenario with many groups.

use std::{ops::Range, time::Duration};

use super::scenario::{Phase, Scenario, Settings};
use crate::{
    kernel::{Candidate, Search},
    swarm::Shrunk,
};

/// Searches for a smaller scenario that fails in the same way, running a limited number of
/// candidates. Traces of the result show the group that its failure names.
///
/// `fails` runs a candidate, and returns the time and message of its failure.
#[doc(alias = "minimize")]
#[must_use]
pub fn shrink(
    scenario: &Scenario,
    tries_max: u64,
    fails: &mut dyn FnMut(&Scenario) -> Option<(Duration, String)>,
) -> Option<Shrunk<Scenario>> {
    let mut search = Search::start(scenario, tries_max, fails)?;
    search.cut_time();
    search.cut_steps();
    let simplifications: [fn(&mut Settings); 16] = [
        |it| it.fault_micros = it.fault_micros.min(1_000_000),
        |it| it.clients = 0,
        |it| it.operators = 0,
        |it| it.groups = 1,
        |it| it.groups = it.groups.min(3),
        |it| it.hosts = 3,
        |it| it.busy_rate = 0,
        |it| it.snapshot_bytes = 0,
        |it| it.snapshot_micros = 0,
        |it| it.link_bandwidth = 0,
        |it| it.disk_bandwidth = 0,
        |it| it.disk_capacity = 0,
        |it| it.disk_quirks = 0,
        |it| it.job_micros = 0,
        |it| it.slow_apply_micros = 0,
        |it| it.clock_drift_ppm = 0,
    ];
    for simplify in simplifications {
        let mut candidate = search.best.scenario.clone();
        simplify(&mut candidate.settings);
        if candidate != search.best.scenario {
            search.attempt(candidate);
        }
    }
    search.cut_steps();
    let mut shrunk = search.best;
    shrunk.scenario.focus_on(&shrunk.what);
    Some(shrunk)
}

impl Candidate for Scenario {
    fn step_count(&self) -> usize {
        self.steps.len()
    }

    fn remove_steps(&mut self, range: Range<usize>) {
        self.steps.drain(range);
    }

    /// The later phases have no fixed start, so only a failure in the first one shortens the run.
    fn end_after(&mut self, at: Duration) {
        if at < Duration::from_micros(self.settings.fault_micros) {
            self.steps.retain(|step| step.phase == Phase::Faults && step.at <= at);
        }
    }
}
