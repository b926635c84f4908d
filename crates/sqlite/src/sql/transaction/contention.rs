//! Decides when a node holds its transactions back for those of another node.
//!
//! The node that is closest to the log wins every race, so a loser's own backoff would only starve it.
//! Every node sees the conflicts in the log, and yields to a transaction that has lost more often than
//! any of its own.

use std::time::Duration;

use tokio::time::Instant;

/// A transaction that has lost fewer races gets no help.
const CONFLICTS_MIN: u32 = 2;

/// Also the time for which a conflict counts.
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// How far a node may exceed its share of pauses. A loser wins only if all other nodes pause at once,
/// and nodes that rested after each pause could take turns forever.
const CREDIT: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(in crate::sql) struct Contention {
    /// The most conflicts of one transaction since the last round, and when that was seen.
    worst: Option<(u32, Instant)>,
    /// The loser may conflict with statements, which never yield. So a node pauses at most half the time:
    /// each pause moves this by twice its length.
    rested_at: Option<Instant>,
}

impl Contention {
    /// Records that a transaction of any node has now had `conflicts`.
    pub(in crate::sql) fn on_conflict(&mut self, now: Instant, conflicts: u32) {
        self.worst.take_if(|(worst, at)| *worst <= conflicts || *at + PAUSE_MAX < now);
        self.worst.get_or_insert((conflicts, now));
    }

    /// Returns how long to wait before a round whose oldest transaction has had `own` conflicts. The
    /// last one has taken `round`.
    pub(super) fn pause(&mut self, now: Instant, own: u32, round: Duration) -> Option<Duration> {
        let (worst, at) = self.worst.take()?;
        let is_due = self.rested_at.is_none_or(|at| at <= now + CREDIT);
        if !is_due || worst < CONFLICTS_MIN || worst <= own || at + PAUSE_MAX < now {
            return None;
        }
        let factor = 2_u32.saturating_pow(worst - CONFLICTS_MIN + 1);
        let pause = round.saturating_mul(factor).min(PAUSE_MAX);
        self.rested_at = Some(self.rested_at.unwrap_or(now).max(now) + 2 * pause);
        Some(pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_yields_only_to_a_recent_and_older_loser() {
        let start = Instant::now();
        let ms = Duration::from_millis;
        let mut contention = Contention::default();
        // The time and the count of a conflict, the time of the next round, its own count, and the pause.
        for (seen_at, conflicts, now, own, expected) in [
            (0, 1, 0, 0, None),
            (0, 3, 0, 3, None),
            (0, 3, 300, 0, None),
            (300, 3, 300, 2, Some(4)),
            (305, 4, 305, 0, Some(8)),
            (313, 40, 313, 0, Some(250)),
        ] {
            contention.on_conflict(start + ms(seen_at), conflicts);
            let pause = contention.pause(start + ms(now), own, ms(1));
            assert_eq!(pause, expected.map(ms), "at {now} ms");
        }
        assert_eq!(contention.pause(start + ms(900), 0, ms(1)), None);
    }

    #[test]
    fn a_hopeless_loser_gets_half_the_time_and_the_credit() {
        let start = Instant::now();
        let (mut now, mut paused) = (start, Duration::ZERO);
        let round = Duration::from_millis(1);
        let mut contention = Contention::default();
        while now < start + Duration::from_secs(20) {
            contention.on_conflict(now, 40);
            let pause = contention.pause(now, 0, round).unwrap_or_default();
            assert!(start + Duration::from_secs(1) < now || pause == PAUSE_MAX);
            paused += pause;
            now += pause + round;
        }
        assert!((10_000..=11_250).contains(&paused.as_millis()), "{paused:?}");
    }
}
