//! Minimizes a failing scenario by delta debugging, as long as it fails in the same way.

use std::{ops::Range, time::Duration};

/// The result of minimizing a failing scenario.
#[derive(Clone, Debug)]
pub struct Shrunk<S> {
    /// The minimized scenario.
    pub scenario: S,
    /// The failure message of the minimized scenario.
    pub what: String,
    /// The number of candidate scenarios that were run.
    pub tries: u64,
}

/// Returns the signature of a failure: the start of its message, with each number replaced by `#`.
#[must_use]
pub fn kind_of(what: &str) -> String {
    let mut kind = String::new();
    for letter in what.lines().next().unwrap_or_default().chars().take(120) {
        match letter {
            '0'..='9' if kind.ends_with('#') => {}
            '0'..='9' => kind.push('#'),
            other => kind.push(other),
        }
    }
    kind
}

/// A scenario that consists of removable steps.
pub(crate) trait Candidate: Clone {
    fn step_count(&self) -> usize;

    fn remove_steps(&mut self, range: Range<usize>);

    /// Removes the steps after the virtual time `at`, without affecting the run before it.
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
        if self.is_exhausted() {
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

    /// Removes the steps after the failure.
    pub(crate) fn cut_time(&mut self) {
        let mut candidate = self.best.scenario.clone();
        candidate.end_after(self.at);
        if candidate.step_count() < self.best.scenario.step_count() {
            self.attempt(candidate);
        }
    }

    /// Removes all steps, or else halves, then quarters, and so on, until each remaining step is
    /// needed.
    pub(crate) fn cut_steps(&mut self) {
        let mut size = self.best.scenario.step_count();
        while 0 < size && !self.is_exhausted() {
            let before = self.best.scenario.step_count();
            self.cut_runs(size);
            let count = self.best.scenario.step_count();
            // Removing one step can make an earlier one unnecessary.
            if 1 < size || count == before {
                size /= 2;
            }
            size = size.min(count);
        }
    }

    /// Tries to remove each run of `size` steps.
    fn cut_runs(&mut self, size: usize) {
        let mut from = 0;
        while from < self.best.scenario.step_count() && !self.is_exhausted() {
            let mut candidate = self.best.scenario.clone();
            candidate.remove_steps(from..(from + size).min(candidate.step_count()));
            if self.attempt(candidate) {
                self.cut_time();
            } else {
                from += size;
            }
        }
    }

    /// The time at which the best scenario fails.
    pub(crate) fn failure_time(&self) -> Duration {
        self.at
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        self.tries_max <= self.best.tries
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_signatures_ignore_numbers() {
        assert_eq!(kind_of("n1 commits 12@3\nmore"), kind_of("n4 commits 7@11"));
        assert_ne!(kind_of("n1 commits 12@3"), kind_of("n1 applies 12@3"));
    }
}
