//! Checks that a watcher receives each write exactly once and in order.
//!
//! Each write has its own revision and increases its key's version by one. A lost event therefore
//! shows in the next event of that key, or in the final comparison with the acknowledged writes.

use std::ops::AddAssign;

use serde::Serialize;

/// The last write to a key. Both fields are 0 if the key does not exist.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct KeyState {
    pub(super) revision: i64,
    pub(super) version: i64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct Counts {
    pub(super) events: u64,
    /// Writes that were skipped, or had not arrived at the end.
    pub(super) missed: u64,
    /// Repetitions of a key's latest event.
    pub(super) duplicated: u64,
    /// Other events that arrived after a later event or progress notification.
    pub(super) reordered: u64,
    /// How often the watch was restarted. This is not a violation.
    pub(super) resumed: u64,
}

impl Counts {
    pub(super) fn is_correct(&self) -> bool {
        self.missed == 0 && self.duplicated == 0 && self.reordered == 0
    }
}

impl AddAssign for Counts {
    fn add_assign(&mut self, other: Self) {
        self.events += other.events;
        self.missed += other.missed;
        self.duplicated += other.duplicated;
        self.reordered += other.reordered;
        self.resumed += other.resumed;
    }
}

pub(super) struct Checker {
    keys: Vec<KeyState>,
    /// The server claims to have sent all events up to this revision.
    revision: i64,
    counts: Counts,
}

impl Checker {
    /// `keys` is the state at `revision`.
    pub(super) fn new(keys: Vec<KeyState>, revision: i64) -> Self {
        Self { keys, revision, counts: Counts::default() }
    }

    pub(super) fn revision(&self) -> i64 {
        self.revision
    }

    pub(super) fn on_event(&mut self, index: usize, event: KeyState) {
        let key = &mut self.keys[index];
        self.counts.events += 1;
        if event.revision == key.revision {
            self.counts.duplicated += 1;
        } else if event.revision <= self.revision {
            self.counts.reordered += 1;
        }
        if key.revision < event.revision {
            // A version that does not increase means that the key was deleted or rolled back.
            self.counts.missed += u64::try_from(event.version - key.version - 1).unwrap_or(1);
            *key = event;
        }
        self.on_progress(event.revision);
    }

    pub(super) fn on_progress(&mut self, revision: i64) {
        self.revision = self.revision.max(revision);
    }

    pub(super) fn on_resume(&mut self) {
        self.counts.resumed += 1;
    }

    /// Returns the counts, including acknowledged writes that did not arrive. The watcher may be
    /// ahead, because a write can be applied without being acknowledged.
    pub(super) fn finish(&self, acknowledged: impl Iterator<Item = KeyState>) -> Counts {
        let mut counts = self.counts;
        for (seen, written) in self.keys.iter().zip(acknowledged) {
            if seen.revision < written.revision {
                counts.missed += (written.version - seen.version).max(1).unsigned_abs();
            }
        }
        counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Five writes to two keys, as index, revision and version. Key 0 exists before them.
    const WRITES: [(usize, i64, i64); 5] =
        [(0, 11, 4), (1, 12, 1), (0, 13, 5), (0, 15, 6), (1, 16, 2)];

    const fn state(revision: i64, version: i64) -> KeyState {
        KeyState { revision, version }
    }

    fn checker() -> Checker {
        Checker::new(vec![state(9, 3), KeyState::default()], 10)
    }

    /// Delivers the given writes, and returns the missed, duplicated and reordered counts.
    fn deliver(mut checker: Checker, writes: &[usize]) -> (u64, u64, u64) {
        for (index, revision, version) in writes.iter().map(|write| WRITES[*write]) {
            checker.on_event(index, state(revision, version));
        }
        let counts = checker.finish([state(15, 6), state(16, 2)].into_iter());
        let violations = (counts.missed, counts.duplicated, counts.reordered);
        assert_eq!(counts.events, writes.len() as u64);
        assert_eq!(counts.is_correct(), violations == (0, 0, 0));
        violations
    }

    #[test]
    fn a_complete_stream_passes() {
        assert_eq!(deliver(checker(), &[0, 1, 2, 3, 4]), (0, 0, 0));
    }

    #[test]
    fn every_lost_event_is_counted() {
        for delivered in 0..32_u32 {
            let writes: Vec<usize> = (0..5).filter(|write| delivered >> write & 1 == 1).collect();
            let lost = u64::from(5 - delivered.count_ones());
            assert_eq!(deliver(checker(), &writes), (lost, 0, 0), "{writes:?}");
        }
    }

    #[test]
    fn a_repeated_event_is_counted() {
        assert_eq!(deliver(checker(), &[0, 1, 1, 2, 3, 4]), (0, 1, 0));
        assert_eq!(deliver(checker(), &[0, 1, 2, 3, 4, 2, 3, 4]), (0, 2, 1));
    }

    #[test]
    fn swapped_events_are_counted() {
        assert_eq!(deliver(checker(), &[1, 0, 2, 3, 4]), (0, 0, 1));
        assert_eq!(deliver(checker(), &[0, 1, 3, 2, 4]), (1, 0, 1));
    }

    #[test]
    fn an_event_must_not_follow_a_progress_notification_that_covers_it() {
        let mut checker = checker();
        checker.on_progress(11);
        checker.on_progress(5);
        assert_eq!(deliver(checker, &[0, 1, 2, 3, 4]), (0, 0, 1));
    }

    #[test]
    fn a_version_must_not_restart() {
        let mut checker = checker();
        checker.on_event(0, state(11, 1));
        assert_eq!(checker.finish([state(11, 1)].into_iter()).missed, 1);
    }

    #[test]
    fn an_unacknowledged_write_may_arrive() {
        let mut checker = checker();
        checker.on_event(0, state(11, 4));
        assert!(checker.finish([state(9, 3), KeyState::default()].into_iter()).is_correct());
    }
}
