//! Uncached entries, which the driver reads from the log for a follower (§5.3).
//!
//! One read per follower runs at a time, which keeps the entries in order. The next starts as soon as
//! the driver reports what it has sent, while a window of such messages is in flight.

use std::time::Duration;

/// Limits the stored entries in flight to about what the link holds.
///
/// The log can be read much faster than most links deliver, and a long queue would only use memory and
/// delay other traffic. The window therefore starts at the bandwidth that one message has shown, and
/// doubles with each round trip, until messages take longer than they do on an idle link.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StoredWindow {
    /// Another read may start while at most this many bytes are in flight.
    bytes: usize,
    /// The time from a read to the reply that reports its arrival, without queueing.
    idle_time: Option<Duration>,
}

/// One measurement opens the window to at most this many messages, because it may be far too high.
const FIRST_MESSAGES_MAX: u128 = 8;

impl StoredWindow {
    pub(crate) fn admits(self, in_flight: usize) -> bool {
        in_flight <= self.bytes
    }

    /// Adjusts the window to a message that has arrived. `was_alone` means that no other was ahead of it.
    pub(crate) fn on_arrived(&mut self, bytes: usize, took: Duration, was_alone: bool) {
        let idle_time = self.idle_time.filter(|_| !was_alone).map_or(took, |known| known.min(took));
        self.idle_time = Some(idle_time);
        if took <= idle_time * 3 / 2 {
            self.bytes = self.bytes.saturating_add(bytes);
        } else if idle_time * 2 < took {
            self.bytes = self.bytes.saturating_sub(bytes / 2);
        }
    }

    /// Opens the window to what a link holds on which a lone message took `took`.
    pub(crate) fn fit_to_link(&mut self, bytes: usize, took: Duration, round_trip: Duration) {
        let sending_time = took.saturating_sub(round_trip).as_nanos().max(1);
        let messages = (round_trip.as_nanos() / sending_time).min(FIRST_MESSAGES_MAX);
        self.bytes = self.bytes.max(bytes.saturating_mul(usize::try_from(messages).unwrap_or(0)));
    }

    /// Keeps a window that something else limits from growing without bound.
    pub(crate) fn limit(&mut self, bytes_max: usize) {
        self.bytes = self.bytes.min(bytes_max);
    }
}
