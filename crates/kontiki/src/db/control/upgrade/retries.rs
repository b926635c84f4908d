//! Decides when a failed migration is tried again.

use std::time::Duration;

use kontiki_raft::{Index, Timestamp};

use super::doubled;

/// The delay after a failed attempt. It doubles with each further one.
const BACKOFF: Duration = Duration::from_secs(1);

/// The delay is also at least this multiple of the time for which the attempt has held commands.
const BACKOFF_PER_HOLD: u32 = 10;

/// The same two limits while requests wait for a retry. Commands then have four fifths of the time.
const PAUSE: Duration = Duration::from_millis(100);
const PAUSE_PER_HOLD: u32 = 4;

#[derive(Debug, Default)]
pub(in crate::db) struct Retries {
    failures: u32,
    /// The number of requests that wait for the outcome of an attempt.
    waiting: usize,
    /// The last change of the data that any of them has seen.
    required: Index,
}

/// The times for the attempt after a failed one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Retry {
    /// The position of the data that the migration has failed on. `None` if the attempt was not completed.
    pub(super) failed_at: Option<Index>,
    if_requested: Timestamp,
    otherwise: Timestamp,
}

impl Retries {
    /// Schedules the next attempt, after one that has `held` commands. Members of a higher `rank` wait
    /// longer, so that only one starts a round.
    pub(super) fn on_failure(
        &mut self,
        now: Timestamp,
        held: Duration,
        rank: u32,
        failed_at: Option<Index>,
    ) -> Retry {
        let backoff = doubled(BACKOFF, self.failures).max(held * BACKOFF_PER_HOLD);
        self.failures = self.failures.saturating_add(1);
        Retry {
            failed_at,
            if_requested: now + PAUSE.max(held * PAUSE_PER_HOLD),
            otherwise: now + backoff + BACKOFF * rank,
        }
    }

    pub(super) fn reset_backoff(&mut self) {
        self.failures = 0;
    }

    /// Asks for an attempt on data that includes the entry `required`, until [`withdraw`](Self::withdraw).
    pub(super) fn request(&mut self, required: Index) {
        self.waiting += 1;
        self.required = self.required.max(required);
    }

    pub(in crate::db) fn withdraw(&mut self) {
        self.waiting -= 1;
    }

    pub(super) fn due_at(&self, retry: Retry) -> Timestamp {
        let is_outdated = retry.failed_at.is_none_or(|at| at < self.required);
        if 0 < self.waiting && is_outdated { retry.if_requested } else { retry.otherwise }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_waiting_request_with_newer_data_shortens_the_backoff() {
        let at = |seconds| Timestamp(0) + Duration::from_secs(seconds);
        let mut retries = Retries::default();
        let retry = retries.on_failure(at(0), Duration::from_secs(3), 1, Some(Index(7)));
        retries.request(Index(7));
        assert_eq!(retries.due_at(retry), at(31));
        retries.request(Index(8));
        assert_eq!(retries.due_at(retry), at(12));
        retries.withdraw();
        retries.withdraw();
        assert_eq!(retries.due_at(retry), at(31));
    }
}
