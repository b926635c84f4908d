//! Records when log entries were written, persisted, committed and applied on this node.
//!
//! Times are recorded once per batch. A slow request can be analyzed afterwards without adding
//! per-request overhead.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use kontiki_raft::{Index, Timestamp};

/// Samples kept per stage. Beyond this, the older half is downsampled.
const SAMPLES_MAX: usize = 2048;

/// The times at which a log entry reached each stage on this node. A stage is `None` if it is
/// unknown or has not been reached.
///
/// Times of older entries are less precise, and all times are lost on restart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct EntryTimes {
    /// When the entry was submitted to the log.
    pub written: Option<Instant>,
    /// When the entry became durable on this node.
    pub persisted: Option<Instant>,
    /// When this node learned that the entry was committed.
    pub committed: Option<Instant>,
    /// When the state machine applied the entry.
    pub applied: Option<Instant>,
}

/// Progress of the log over time, per stage.
#[derive(Debug, Default)]
pub(crate) struct EntryTimeline {
    pub(crate) written: Samples,
    pub(crate) persisted: Samples,
    pub(crate) committed: Samples,
    pub(crate) applied: Samples,
}

impl EntryTimeline {
    pub(crate) fn of(&self, index: Index, now: Timestamp) -> EntryTimes {
        let clock = Instant::now();
        let when = |reached: &Samples| {
            let at = reached.when(index, Timestamp(0))?;
            clock.checked_sub(now - at)
        };
        EntryTimes {
            written: when(&self.written),
            persisted: when(&self.persisted),
            committed: when(&self.committed),
            applied: when(&self.applied),
        }
    }
}

/// Samples in ascending order of both index and time.
#[derive(Debug, Default)]
pub(crate) struct Samples(VecDeque<(Index, Timestamp)>);

impl Samples {
    pub(crate) fn note(&mut self, upto: Index, now: Timestamp) {
        // Entries that another leader replaces are written again.
        while self.0.back().is_some_and(|(last, _)| upto < *last) {
            self.0.pop_back();
        }
        if self.0.back().is_some_and(|(last, _)| *last == upto) {
            return;
        }
        if self.0.len() == SAMPLES_MAX {
            // Lookups of a dropped sample use the next one, which is slightly later.
            let mut place = 0;
            self.0.retain(|_| {
                place += 1;
                SAMPLES_MAX / 2 < place || place % 2 == 0
            });
        }
        self.0.push_back((upto, now));
    }

    /// Returns when `index` was reached, unless that was before `since`.
    pub(crate) fn when(&self, index: Index, since: Timestamp) -> Option<Timestamp> {
        let first = self.0.partition_point(|(upto, _)| *upto < index);
        self.0.range(first..).map(|(_, at)| *at).find(|at| since <= *at)
    }
}

/// Returns the timestamp `ago` before `now`.
pub(crate) fn before(now: Timestamp, ago: Duration) -> Timestamp {
    Timestamp(0) + (now - Timestamp(0)).saturating_sub(ago)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Timestamp {
        Timestamp(0) + Duration::from_millis(millis)
    }

    #[test]
    fn an_entry_has_the_time_of_its_batch() {
        let mut reached = Samples::default();
        for (upto, millis) in [(3, 10), (3, 11), (7, 20)] {
            reached.note(Index(upto), at(millis));
        }
        let when = |index| reached.when(Index(index), at(0));
        assert_eq!(
            [when(1), when(3), when(4), when(8)],
            [Some(at(10)), Some(at(10)), Some(at(20)), None]
        );
        assert_eq!(reached.when(Index(2), at(11)), Some(at(20)), "the entry was overwritten");
    }

    #[test]
    fn an_overwritten_entry_gets_a_new_time() {
        let mut reached = Samples::default();
        for (upto, millis) in [(5, 10), (9, 20), (6, 30), (9, 40)] {
            reached.note(Index(upto), at(millis));
        }
        assert_eq!(reached.when(Index(6), at(0)), Some(at(30)));
        assert_eq!(reached.when(Index(9), at(0)), Some(at(40)));
    }

    #[test]
    fn old_samples_are_downsampled() {
        let mut reached = Samples::default();
        let count = 20 * SAMPLES_MAX as u64;
        for index in 1..=count {
            reached.note(Index(index), at(index));
        }
        assert!(reached.0.len() <= SAMPLES_MAX);
        assert_eq!(reached.when(Index(count - 100), at(0)), Some(at(count - 100)));
        let early = reached.when(Index(count / 2), at(0)).unwrap();
        assert!(at(count / 2) <= early && early < at(count), "{early:?}");
    }
}
