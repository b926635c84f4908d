//! Message loss detection: when a leader retransmits entries to a follower.
//!
//! Two loss signals need no timer: the transport reports a broken connection, or the follower
//! rejects entries because earlier ones are missing. Neither covers tail loss, where the transport
//! silently drops the last message before an idle period. Only heartbeat replies reveal that case,
//! and they are ambiguous, because heartbeats overtake large messages:
//!
//! ```text
//!   leader                                      follower
//!     │  1 MiB of entries ══════════▷              │   still in flight
//!     │  heartbeat, 100 ms later ─────────────────►│
//!     │◄───────────────────────── "no new entries" │   lost, or slow?
//! ```
//!
//! The leader therefore declares entries lost only if they are still missing in the reply to a
//! round that was sent a timeout later. The timeout is based on TCP's retransmission timeout (RFC
//! 6298), and grows with the size of the message and with recent delivery times. It restarts
//! whenever entries arrive, doubles after each retransmission up to [`DOUBLINGS_MAX`] times, and is
//! capped at [`WAIT_MAX`].
//!
//! A spurious timeout is cheap: if several messages are in flight, only the newest entry is resent
//! (a tail loss probe, RFC 8985). If earlier entries were lost, the follower rejects the probe,
//! which confirms the loss. For the detection of lost *acknowledged* entries, see `corruption`.

use std::time::Duration;

use crate::{Index, Round, Timestamp};

/// The assumed minimum bandwidth, 8 Mbit/s, until the link proves to be slower.
const BYTES_PER_MILLI: usize = 1 << 10;

/// The upper bound on the remembered delivery time.
const DELIVERY_TIME_MAX: Duration = Duration::from_secs(8);

/// The most that waiting for timeouts adds to the delivery time. Each timeout grows with that time,
/// so a few losses in a row would otherwise raise both to their limits. Some increase is useful,
/// because a follower that drops entries is usually overloaded.
const LOSS_TIME_MAX: Duration = Duration::from_secs(1);

/// The maximum number of timeout doublings, which gives 64 times the initial timeout.
const DOUBLINGS_MAX: u32 = 6;

/// The upper bound on the timeout, however slow the link appears. A responsive follower must not
/// lag for minutes.
const WAIT_MAX: Duration = Duration::from_secs(16);

/// Returns how long `bytes` take at the assumed minimum bandwidth.
pub(super) fn transfer_time(bytes: usize) -> Duration {
    Duration::from_millis(u64::try_from(bytes / BYTES_PER_MILLI).unwrap_or(u64::MAX))
}

/// Link estimates derived from a follower's replies.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Link {
    /// The smoothed round-trip time. `None` until the first reply to this leader.
    round_trip: Option<Duration>,
    /// The smoothed round-trip time variation.
    variation: Duration,
    /// The follower's last received index, and the round in which it last changed.
    arrived: (Index, Round),
    /// The number of timeouts since the link was last idle.
    doublings: u32,
    /// The round of the last timeout.
    tried: Round,
    /// The recent delivery time of entries, as a decaying maximum.
    delivery_time: Duration,
    /// While entries are in flight, the time of the first send or of the latest delivery.
    busy_since: Option<Timestamp>,
}

impl Link {
    pub(crate) fn round_trip(&self) -> Option<Duration> {
        self.round_trip
    }

    pub(crate) fn delivery_time(&self) -> Duration {
        self.delivery_time
    }

    /// Returns the last received index that the follower reported.
    pub(crate) fn arrived(&self) -> Index {
        self.arrived.0
    }

    /// Updates the round-trip estimate with a new sample (RFC 6298, section 2).
    pub(crate) fn on_reply(&mut self, took: Duration) {
        (self.round_trip, self.variation) = match self.round_trip {
            None => (Some(took), took / 2),
            Some(before) => {
                let variation = self.variation - self.variation / 4 + before.abs_diff(took) / 4;
                (Some(before - before / 8 + took / 8), variation)
            }
        };
    }

    /// Records that the follower had received entries up to `received` as of `round`.
    pub(crate) fn on_received(&mut self, received: Index, round: Round) {
        if self.arrived.1 <= round && self.arrived.0 != received {
            self.arrived = (received, round);
        }
    }

    /// Records that entries were sent.
    pub(crate) fn on_sent(&mut self, now: Timestamp) {
        self.busy_since.get_or_insert(now);
    }

    /// Records that more entries were delivered.
    pub(crate) fn on_delivered(&mut self, now: Timestamp) {
        let Some(since) = self.busy_since.replace(now) else { return };
        let tried = Timestamp(self.tried.get());
        // One round trip detects the loss, and another repairs it. On a slow link, the original
        // message arrives at an unrelated time, and rarely within so small a part of the wait.
        let repair_time = self.reply_timeout().saturating_mul(2).min((now - since) / 16);
        let was_lost = since < tried && now <= tried + repair_time;
        let took =
            if was_lost { (tried - since).min(LOSS_TIME_MAX) + (now - tried) } else { now - since };
        self.delivery_time = took.max(self.delivery_time * 3 / 4).min(DELIVERY_TIME_MAX);
    }

    fn reply_timeout(&self) -> Duration {
        self.round_trip.unwrap_or_default() + self.variation.saturating_mul(4)
    }

    /// Resets the backoff after all entries were delivered.
    pub(crate) fn on_idle(&mut self) {
        self.doublings = 0;
        self.on_given_up();
    }

    /// Stops timing the entries in flight.
    pub(crate) fn on_given_up(&mut self) {
        self.busy_since = None;
    }

    /// Records a timeout detected in the reply to `round`. Doubles the next timeout, in case this
    /// one was spurious.
    pub(crate) fn on_lost(&mut self, round: Round) {
        self.tried = round;
        self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
    }

    /// Returns whether `bytes` sent in round `sent` count as lost, given that they were still
    /// missing in round `answered`. `wait_min` is the minimum base timeout.
    pub(crate) fn is_lost(
        &self,
        (sent, bytes): (Round, usize),
        answered: Round,
        wait_min: Duration,
    ) -> bool {
        let timeout = self.reply_timeout();
        let transfer = transfer_time(bytes);
        let wait =
            timeout.max(wait_min).saturating_add(transfer).saturating_mul(1 << self.doublings);
        let wait = wait.saturating_add(self.delivery_time * 3 / 2).min(WAIT_MAX);
        let sent = sent.max(self.tried);
        Timestamp(sent.max(self.arrived.1).get()) + wait <= Timestamp(answered.get())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_slow_link_has_a_long_delivery_time() {
        let at = |millis| Timestamp(0) + Duration::from_millis(millis);
        for (round_trip, arrival, expected) in
            [(10, 5_020, 1_020), (10, 5_100, 5_100), (300, 5_500, 5_500)]
        {
            let mut link = Link::default();
            link.on_reply(Duration::from_millis(round_trip));
            link.on_sent(at(0));
            link.on_lost(Round(at(5_000).0));
            link.on_delivered(at(arrival));
            assert_eq!(link.delivery_time(), Duration::from_millis(expected));
        }
    }

    #[test]
    fn the_loss_timeout_is_capped() {
        let mut link = Link::default();
        let at = |seconds| Round((Timestamp(0) + Duration::from_secs(seconds)).0);
        for _ in 0..20 {
            link.on_lost(at(100));
        }
        let is_lost = |answered| link.is_lost((at(100), 2 << 20), at(answered), Duration::ZERO);
        assert!(!is_lost(110), "the timeout must allow for a slow link");
        assert!(is_lost(116));
    }
}
