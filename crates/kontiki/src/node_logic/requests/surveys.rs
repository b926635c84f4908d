//! Requests for the cluster's health, which wait for new reports from the members.

use kontiki_raft::{Health, Problem, RaftCore, Round, Timestamp};

/// The pending requests, oldest first. `W` is the reply handle of a request.
#[derive(Debug)]
pub(crate) struct Surveys<W>(Vec<Survey<W>>);

#[derive(Debug)]
struct Survey<W> {
    waiter: W,
    /// See [`RaftCore::request_reports`].
    request: Round,
    deadline: Timestamp,
}

impl<W> Surveys<W> {
    pub(crate) fn new() -> Self {
        Self(Vec::new())
    }

    pub(crate) fn open(&mut self, waiter: W, request: Round, deadline: Timestamp) {
        self.0.push(Survey { waiter, request, deadline });
    }

    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        self.0.first().map(|survey| survey.deadline)
    }

    /// Returns the surveys that have found no problem, or whose time is up. Until then, a problem may
    /// only mean that a report is still in flight.
    pub(crate) fn take_completed(&mut self, now: Timestamp, core: &RaftCore) -> Vec<(W, Health)> {
        let mut results = Vec::new();
        // A later survey needs later reports, so it cannot complete before an earlier one.
        for survey in &self.0 {
            let health = core.health_after(survey.request);
            let mut problems = health.members.iter().flat_map(|member| &member.problems);
            if now < survey.deadline && problems.any(|problem| *problem != Problem::NoReports) {
                break;
            }
            results.push(health);
        }
        self.0.drain(..results.len()).map(|survey| survey.waiter).zip(results).collect()
    }
}
