//! Minimizes a failing scenario while preserving its failure.
//!
//! The search first removes the steps after the failure. It then removes halves, quarters and ever
//! smaller runs of the remaining steps (delta debugging), then clients, and then whole classes of
//! background faults. The run is shortened last, because a simpler scenario may fail later.

use std::{ops::Range, time::Duration};

use super::{Scenario, play};
use crate::{
    kernel::{Candidate, Search, Shrunk},
    report::trace::Failure,
    world::network::NetworkSettings,
};

/// Searches for a smaller scenario that fails in the same way, running a limited number of
/// candidates.
///
/// `fails` runs a candidate, in this process or a child process, and returns the time and message
/// of its failure.
#[doc(alias = "minimize")]
#[must_use]
pub fn shrink(
    scenario: &Scenario,
    tries_max: u64,
    fails: &mut dyn FnMut(&Scenario) -> Option<(Duration, String)>,
) -> Option<Shrunk<Scenario>> {
    let mut search = Search::start(scenario, tries_max, fails)?;
    search.simplify();
    Some(search.best)
}

/// Runs a scenario in the current process, for use with [`shrink`]. If panics unwind, a panic
/// counts as a failure.
#[must_use]
pub fn fails_here(scenario: &Scenario) -> Option<(Duration, String)> {
    let played = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| play(scenario)));
    match played {
        Ok(Ok(_)) => None,
        Ok(Err(Failure { what, at, .. })) => Some((at, what)),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
            Some((scenario.end, text.unwrap_or_else(|| "panicked".to_owned())))
        }
    }
}

impl Candidate for Scenario {
    fn step_count(&self) -> usize {
        self.steps.len()
    }

    fn remove_steps(&mut self, range: Range<usize>) {
        self.steps.drain(range);
    }

    fn end_after(&mut self, at: Duration) {
        self.steps.retain(|step| step.at <= at);
    }
}

impl Search<'_, Scenario> {
    pub(crate) fn simplify(&mut self) {
        self.cut_time();
        self.cut_steps();
        if remove_background_faults(self) {
            self.cut_steps();
        }
        // This may lose the failure, because membership changes near the end are skipped.
        let end = self.failure_time() + Duration::from_millis(1);
        if end < self.best.scenario.end {
            self.attempt(Scenario { end, ..self.best.scenario.clone() });
        }
    }
}

/// Returns whether any were removed.
fn remove_background_faults(search: &mut Search<'_, Scenario>) -> bool {
    let before = search.best.scenario.to_string();
    while 1 < search.best.scenario.clients {
        let mut candidate = search.best.scenario.clone();
        candidate.clients -= 1;
        if !search.attempt(candidate) {
            break;
        }
    }
    let changes: [fn(&mut Scenario); 9] = [
        |s| s.setup.network = NetworkSettings::reliable(),
        |s| s.setup.network.loss = 0,
        |s| s.setup.network.duplicates = 0,
        |s| s.setup.network.stragglers = 0,
        |s| s.setup.network.has_long_reordering = false,
        |s| s.setup.stalls = 0,
        |s| s.setup.clock_drift = 0,
        |s| s.setup.timer_lateness = Duration::ZERO,
        |s| s.setup.has_stores = false,
    ];
    for change in changes {
        let mut candidate = search.best.scenario.clone();
        change(&mut candidate);
        if candidate.to_string() != search.best.scenario.to_string() {
            search.attempt(candidate);
        }
    }
    search.best.scenario.to_string() != before
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        scenario::{Step, What},
        swarm::draw,
    };

    #[test]
    fn irrelevant_steps_are_removed() {
        let mut scenario = draw(3);
        let step = |at, what| Step { at: Duration::from_millis(at), what, args: [2, 0] };
        scenario.steps = (1..60).map(|at| step(at, What::Heal)).collect();
        scenario.steps.insert(20, step(20, What::Destroy));
        scenario.steps.insert(40, step(40, What::Rot));
        let mut fails = |scenario: &Scenario| {
            let has = |what| scenario.steps.iter().any(|step| step.what == what);
            let at = Duration::from_millis(50 + scenario.clients);
            (has(What::Destroy) && has(What::Rot))
                .then(|| (at, format!("n{} fails", scenario.clients)))
        };
        let shrunk = shrink(&scenario, 500, &mut fails).expect("the scenario fails");
        assert_eq!(shrunk.scenario.steps.len(), 2, "{}", shrunk.scenario);
        assert_eq!(shrunk.scenario.clients, 1);
        assert_eq!(shrunk.what, "n1 fails");
        assert!(shrink(&scenario, 500, &mut |_| None).is_none());
    }

    fn scenario_of(count: u64) -> Scenario {
        let step = |at| Step { at: Duration::from_millis(at), what: What::Heal, args: [at, 0] };
        Scenario { steps: (1..=count).map(step).collect(), ..draw(3) }
    }

    /// A membership change is only run if it is long before the end.
    #[test]
    fn steps_after_the_failure_are_removed_at_once_even_if_it_depends_on_the_end() {
        let scenario = scenario_of(106);
        let mut fails = |it: &Scenario| {
            let has_first = it.steps.first().is_some_and(|step| step.args[0] == 1);
            (has_first && it.end == scenario.end).then(|| (Duration::from_millis(1), String::new()))
        };
        assert_eq!(shrink(&scenario, 2, &mut fails).unwrap().scenario.steps.len(), 1);
    }

    /// Each step can only be removed after its successor, like a fault and its repair.
    #[test]
    fn removal_is_repeated_until_every_step_is_needed() {
        let scenario = scenario_of(12);
        let mut count = 12;
        let mut fails = |it: &Scenario| {
            let is_prefix = it.steps.iter().zip(1..).all(|(step, at)| step.args[0] == at);
            let recurs = is_prefix && count <= it.steps.len() + 1 && 2 <= it.steps.len();
            count = if recurs { it.steps.len() } else { count };
            recurs.then(|| (scenario.end, String::new()))
        };
        assert_eq!(shrink(&scenario, 500, &mut fails).unwrap().scenario.steps.len(), 2);
    }
}
