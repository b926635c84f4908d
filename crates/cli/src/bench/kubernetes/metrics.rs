//! The latency histograms that all parts of the workload share.

use std::{
    cell::RefCell,
    time::{Duration, Instant},
};

use crate::bench::{BenchArgs, tally::Tally, work::Done};

/// What is measured, in the order of the report.
#[derive(Clone, Copy)]
pub(super) enum Kind {
    NodeUpdate,
    /// From sending an update to its delivery to a watcher.
    NodeEvent,
    Progress,
    NodePage,
    Compaction,
    PodUpdate,
    PodEvent,
    PodPage,
    /// All pages of one list.
    PodList,
    EventWrite,
    LeaseGrant,
    /// From the scheduled start of an update until the client starts it. It is part of the update's
    /// latency, and shows whether the client keeps up.
    SendDelay,
}

const KINDS: usize = Kind::SendDelay as usize + 1;

pub(super) struct Metrics {
    /// The time that the stamps in values refer to.
    pub(super) origin: Instant,
    pub(super) measured_from: Instant,
    tallies: [RefCell<Tally>; KINDS],
}

impl Metrics {
    pub(super) fn new(warmup: Duration) -> Self {
        let origin = Instant::now();
        let measured_from = origin + warmup;
        let tallies = std::array::from_fn(|_| RefCell::new(Tally::new(measured_from, None)));
        Self { origin, measured_from, tallies }
    }

    /// Records an operation that ends now.
    pub(super) fn record<T>(&self, kind: Kind, started: Instant, outcome: &Result<T, String>) {
        let outcome = outcome.as_ref().map(|_| Done::Plainly).map_err(String::clone);
        self.tallies[kind as usize].borrow_mut().add(started, Instant::now(), outcome);
    }

    pub(super) fn record_success(&self, kind: Kind, started: Instant) {
        self.record(kind, started, &Ok(()));
    }

    /// Ends the measurement and returns the rows of the enabled parts, node updates first.
    pub(super) fn finish(&self, args: &BenchArgs) -> Vec<(&'static str, Tally)> {
        let (has_pods, has_events) = (args.kubernetes.pods != 0, args.kubernetes.event_rate != 0);
        let rows = [
            (Kind::NodeUpdate, "update", true),
            (Kind::NodeEvent, "event", true),
            (Kind::Progress, "progress", true),
            (Kind::NodePage, "list page", true),
            (Kind::Compaction, "compaction", true),
            (Kind::PodUpdate, "pod update", has_pods),
            (Kind::PodEvent, "pod event", has_pods),
            (Kind::PodPage, "pod page", has_pods),
            (Kind::PodList, "pod relist", has_pods),
            (Kind::EventWrite, "event write", has_events),
            (Kind::LeaseGrant, "lease grant", has_events),
            (Kind::SendDelay, "send delay", true),
        ];
        let now = Instant::now();
        let enabled = rows.into_iter().filter(|(_, _, is_enabled)| *is_enabled);
        let finished = enabled.map(|(kind, name, _)| {
            let mut tally = self.tallies[kind as usize].borrow().clone();
            tally.finish(now);
            (name, tally)
        });
        finished.collect()
    }
}
