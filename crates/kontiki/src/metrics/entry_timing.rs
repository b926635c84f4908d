//! When the entries of the log were written, durable, committed and applied at this node.
//!
//! Noted once for each batch, whoever waits for its entries. So where the time of one request has gone
//! can be asked afterwards, and the others pay nothing for it.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use kontiki_raft::{Index, Timestamp};

/// Notes of each kind that are kept. When there are more, the older half is thinned out: what is long
/// ago is known less exactly.
const NOTES_MAX: usize = 2048;

/// When one entry of the log has come how far at this node. What is not known, or has not happened yet,
/// is `None`.
///
/// What took long ago is known less exactly, and after a restart not at all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct EntryTimes {
    /// It was handed to the log: from here on it waits for the disk.
    pub written: Option<Instant>,
    /// It was durable on the disk of this node.
    pub persisted: Option<Instant>,
    /// This node knew that it was committed.
    pub committed: Option<Instant>,
    /// The state machine had applied it.
    pub applied: Option<Instant>,
}

/// How far the log had come when.
#[derive(Debug, Default)]
pub(crate) struct Milestones {
    pub(crate) written: Reached,
    pub(crate) persisted: Reached,
    pub(crate) committed: Reached,
    pub(crate) applied: Reached,
}

impl Milestones {
    pub(crate) fn of(&self, index: Index, now: Timestamp) -> EntryTimes {
        let clock = Instant::now();
        let when = |reached: &Reached| {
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

/// Indexes that were reached, both they and the times ascending.
#[derive(Debug, Default)]
pub(crate) struct Reached(VecDeque<(Index, Timestamp)>);

impl Reached {
    pub(crate) fn note(&mut self, upto: Index, now: Timestamp) {
        // Entries that another leader replaces are written again.
        while self.0.back().is_some_and(|(last, _)| upto < *last) {
            self.0.pop_back();
        }
        if self.0.back().is_some_and(|(last, _)| *last == upto) {
            return;
        }
        if self.0.len() == NOTES_MAX {
            // Without a note the next one counts, which is a little later.
            let mut place = 0;
            self.0.retain(|_| {
                place += 1;
                NOTES_MAX / 2 < place || place % 2 == 0
            });
        }
        self.0.push_back((upto, now));
    }

    /// When this index was reached, if that was not before `since`.
    pub(crate) fn when(&self, index: Index, since: Timestamp) -> Option<Timestamp> {
        let first = self.0.partition_point(|(upto, _)| *upto < index);
        self.0.range(first..).map(|(_, at)| *at).find(|at| since <= *at)
    }
}

/// How long ago something was that has just been heard of.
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
    fn an_entry_is_reached_with_its_batch() {
        let mut reached = Reached::default();
        for (upto, millis) in [(3, 10), (3, 11), (7, 20)] {
            reached.note(Index(upto), at(millis));
        }
        let when = |index| reached.when(Index(index), at(0));
        assert_eq!(
            [when(1), when(3), when(4), when(8)],
            [Some(at(10)), Some(at(10)), Some(at(20)), None]
        );
        assert_eq!(reached.when(Index(2), at(11)), Some(at(20)), "it was another entry before");
    }

    #[test]
    fn what_is_replaced_is_reached_again() {
        let mut reached = Reached::default();
        for (upto, millis) in [(5, 10), (9, 20), (6, 30), (9, 40)] {
            reached.note(Index(upto), at(millis));
        }
        assert_eq!(reached.when(Index(6), at(0)), Some(at(30)));
        assert_eq!(reached.when(Index(9), at(0)), Some(at(40)));
    }

    #[test]
    fn what_is_long_ago_is_known_less_exactly() {
        let mut reached = Reached::default();
        let count = 20 * NOTES_MAX as u64;
        for index in 1..=count {
            reached.note(Index(index), at(index));
        }
        assert!(reached.0.len() <= NOTES_MAX);
        assert_eq!(reached.when(Index(count - 100), at(0)), Some(at(count - 100)));
        let early = reached.when(Index(count / 2), at(0)).unwrap();
        assert!(at(count / 2) <= early && early < at(count), "{early:?}");
    }
}
