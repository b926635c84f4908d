//! Decides when a request for reads may start while earlier ones are in flight.
//!
//! A read cannot use a request that started before it. With one request at a time, it would wait for
//! half a round trip on average before its own starts. Requests therefore overlap, at even intervals.
//! On a fast network, the round trip ends before the interval does, so batches stay large.

use std::time::Duration;

use crate::Timestamp;

const REQUESTS_PER_ROUND_TRIP: u32 = 8;

/// The limit on requests in flight. It is reached only if the round trip has become longer.
const IN_FLIGHT_MAX: usize = 10;

const INTERVAL_MIN: Duration = Duration::from_millis(2);

/// The timing of the latest requests.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Overlap {
    started_at: Timestamp,
    round_trip: Duration,
}

impl Overlap {
    pub(crate) fn on_started(&mut self, now: Timestamp) {
        self.started_at = now;
    }

    pub(crate) fn on_completed(&mut self, took: Duration) {
        self.round_trip = took;
    }

    /// Returns when the next request may start, or `None` if one must complete first.
    pub(crate) fn next_at(self, in_flight: usize) -> Option<Timestamp> {
        let interval = (self.round_trip / REQUESTS_PER_ROUND_TRIP).max(INTERVAL_MIN);
        (in_flight < IN_FLIGHT_MAX).then(|| self.started_at + interval)
    }
}
