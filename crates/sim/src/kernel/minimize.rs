//! Minimizes a failing scenario by delta debugging, as long as it fails in the same way.

use std::{ops::Range, time::Duration};

use crate::swarm::{Shrunk, kind_of};

/// A scenario that consists of removable steps.
pub(crate) trait Candidate: Clone {
    fn step_count(&self) -> usize;

    fn remove_steps(&mut self, range: Range<usize>);

    /// Removes what happens after the virtual time `at`.
    fn end_after(&mut self, at: Duration);
}

/// Runs a candidate, and returns the time and message of its failure.
type Fails<'a, S> = &'a mut dyn FnMut(&S) -> Option<(Duration, String)>;

pub(crate) struct Search<'a, S> {
    pub(crate) best: Shrunk<S>,
    kind: String,
    at: Duration,
    tries_max: u64,
    fails: Fails<'a, S>,
}

impl<'a, S: Candidate> Search<'a, S> {
    /// Returns `None` if the scenario does not fail.
    pub(crate) fn start(scenario: &S, tries_max: u64, fails: Fails<'a, S>) -> Option<Self> {
        let (at, what) = fails(scenario)?;
        let kind = kind_of(&what);
        let best = Shrunk { scenario: scenario.clone(), what, tries: 1 };
        Some(Self { best, kind, at, tries_max, fails })
    }

    /// Keeps the candidate if it fails in the same way.
    pub(crate) fn attempt(&mut self, candidate: S) -> bool {
        if self.tries_max <= self.best.tries {
            return false;
        }
        self.best.tries += 1;
        match (self.fails)(&candidate) {
            Some((at, what)) if kind_of(&what) == self.kind => {
                self.at = at;
                self.best.what = what;
                self.best.scenario = candidate;
                true
            }
            _ => false,
        }
    }

    /// Removes everything after the failure.
    pub(crate) fn cut_time(&mut self) {
        let mut candidate = self.best.scenario.clone();
        candidate.end_after(self.at);
        self.attempt(candidate);
    }

    /// Removes steps by halves, then by quarters, and so on.
    pub(crate) fn cut_steps(&mut self) {
        let mut size = self.best.scenario.step_count().div_ceil(2);
        while 0 < size {
            let mut from = 0;
            while from < self.best.scenario.step_count() {
                let mut candidate = self.best.scenario.clone();
                candidate.remove_steps(from..(from + size).min(candidate.step_count()));
                if !self.attempt(candidate) {
                    from += size;
                }
                if self.tries_max <= self.best.tries {
                    return;
                }
            }
            size /= 2;
        }
    }
}
