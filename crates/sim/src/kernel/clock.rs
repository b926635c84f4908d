//! The clocks of simulated processes, which deviate from virtual time.

use std::time::Duration;

use kontiki_raft::Timestamp;

/// A process's clock, with an arbitrary origin and drift.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    pub(crate) started: u64,
    pub(crate) offset: u64,
    /// The nanoseconds that this clock advances per millisecond of simulation time.
    pub(crate) rate: u64,
    /// The sum of its forward jumps.
    pub(crate) jumped: u64,
}

const EXACT_RATE: u128 = 1_000_000;

impl Clock {
    pub(crate) fn at(&self, now: u64) -> Timestamp {
        let passed = u128::from(now.saturating_sub(self.started)) * u128::from(self.rate);
        Timestamp(self.offset + narrow(passed / EXACT_RATE))
    }

    /// Like [`at`](Self::at), as a duration.
    #[cfg_attr(not(feature = "store"), expect(dead_code, reason = "only a store has key leases"))]
    pub(crate) fn time(&self, now: u64) -> Duration {
        Duration::from_nanos(self.at(now).get())
    }

    /// Returns the earliest simulation time at which this clock reaches `deadline`.
    pub(crate) fn when(&self, deadline: Timestamp) -> u64 {
        let ahead = u128::from(deadline.get().saturating_sub(self.offset)) * EXACT_RATE;
        self.started + narrow(ahead.div_ceil(u128::from(self.rate)))
    }
}

fn narrow(value: u128) -> u64 {
    u64::try_from(value).unwrap_or(u64::MAX).min(u64::MAX / 4)
}

/// Converts a duration to the unit of virtual time.
pub(crate) fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_has_reached_a_deadline_at_its_wakeup_time() {
        for rate in [950_000, 999_999, 1_000_000, 1_050_001] {
            let clock = Clock { started: 77, offset: 1_234_567, rate, jumped: 0 };
            for deadline in [1_234_567, 1_234_568, 5_000_000_001] {
                let when = clock.when(Timestamp(deadline));
                assert!(deadline <= clock.at(when).get());
                assert!(when <= 77 || clock.at(when - 2).get() < deadline);
            }
        }
    }
}
