//! Sizes the window of large writes from the measured throughput and round trip.
//!
//! A member may have as many bytes in flight as it has committed within a target latency, which is
//! a few round trips. The window grows while writes are faster than that, and shrinks once they
//! queue for a disk or a link. The round trip is measured separately, because the latency of the
//! writes includes their own queue, which would then grow without limit.

use std::{collections::VecDeque, time::Duration};

use crate::state::proposals::base_latency::BaseLatency;

/// The window between nearby members.
const BYTES_MIN: usize = 1 << 20;

/// Large writes may delay a small one by this many round trips.
const QUEUED_ROUND_TRIPS: u32 = 2;

/// How often the round trip is measured while there are large writes.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(crate) struct BulkWindow {
    round_trip: BaseLatency,
    next_probe: Duration,
    /// The writes that were committed within the target latency, oldest first.
    credits: VecDeque<Credit>,
}

#[derive(Debug)]
struct Credit {
    bytes: usize,
    expires_at: Duration,
}

/// A large write that was applied.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Commit {
    pub(crate) bytes: usize,
    pub(crate) latency: Duration,
    /// It was proposed on a follower, which takes another round trip.
    pub(super) is_forwarded: bool,
}

impl BulkWindow {
    /// Returns whether the caller should measure the round trip now.
    pub(super) fn take_probe(&mut self, now: Duration) -> bool {
        let is_due = self.next_probe <= now;
        if is_due {
            self.next_probe = now + PROBE_INTERVAL;
        }
        is_due
    }

    pub(super) fn on_round_trip(&mut self, round_trip: Duration, now: Duration) {
        self.round_trip.record(round_trip, now);
    }

    pub(super) fn on_commit(&mut self, commit: Commit, now: Duration) {
        let Some(round_trip) = self.round_trip.get() else { return };
        let target = round_trip * (1 + u32::from(commit.is_forwarded) + QUEUED_ROUND_TRIPS);
        // One sync can commit a long queue at once, which says nothing about the throughput.
        let timely =
            commit.bytes as u128 * target.as_nanos() / commit.latency.max(target).as_nanos().max(1);
        let bytes = usize::try_from(timely).unwrap_or(commit.bytes);
        self.credits.retain(|credit| now < credit.expires_at);
        self.credits.push_back(Credit { bytes, expires_at: now + target });
    }

    pub(crate) fn bytes(&self, now: Duration) -> usize {
        let credits = self.credits.iter().filter(|credit| now < credit.expires_at);
        credits.map(|credit| credit.bytes).sum::<usize>().max(BYTES_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WRITE_BYTES: usize = 100_000;

    /// Keeps a leader's window full for three seconds, behind a bottleneck of `megabytes` per
    /// second. Returns the writes per second, and the latency of the last one in milliseconds.
    fn saturate(round_trip_millis: u64, megabytes: u32) -> (usize, u128) {
        let round_trip = Duration::from_millis(round_trip_millis);
        let write_time = Duration::from_millis(100) / megabytes;
        let mut window = BulkWindow::default();
        let mut in_flight = VecDeque::new();
        let [mut now, mut busy_until, mut latency] = [Duration::ZERO; 3];
        let mut count = 0;
        window.on_round_trip(round_trip, now);
        while now < Duration::from_secs(3) {
            while (in_flight.len() + 1) * WRITE_BYTES <= window.bytes(now) {
                busy_until = busy_until.max(now) + write_time;
                in_flight.push_back((now, busy_until + round_trip));
            }
            let (proposed_at, committed_at) = in_flight.pop_front().unwrap();
            now = committed_at;
            latency = now - proposed_at;
            count += 1;
            window.on_commit(Commit { bytes: WRITE_BYTES, latency, is_forwarded: false }, now);
        }
        (count / 3, latency.as_millis())
    }

    #[test]
    fn the_window_fills_a_long_link_and_queues_for_at_most_two_round_trips() {
        let (rate, latency) = saturate(50, 100);
        assert!(850 < rate && latency <= 155, "{rate} writes per second, {latency} ms");
    }

    #[test]
    fn the_window_stays_small_on_a_limited_disk() {
        assert_eq!(saturate(1, 30).1, 33);
        assert!(saturate(50, 10).1 <= 160);
    }

    #[test]
    fn a_long_queue_that_commits_at_once_does_not_widen_the_window() {
        let mut window = BulkWindow::default();
        let now = Duration::from_secs(1);
        window.on_round_trip(Duration::from_millis(1), now);
        let latency = Duration::from_millis(500);
        for _ in 0..16 {
            window.on_commit(Commit { bytes: 1 << 20, latency, is_forwarded: true }, now);
        }
        assert_eq!(window.bytes(now), BYTES_MIN);
    }
}
