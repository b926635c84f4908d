//! Finds the place in a timeline at which a time has passed.
//!
//! Times normally ascend, so there is one such place. There can be several if a clock was set back.
//! The place is also uncertain if the time falls into a jump of the clock, or among changes that were
//! dated only coarsely. The caller must then choose a revision.
//!
//! That is the case for a time:
//!
//! - at which the clocks disagreed, or that a correction of the clocks has skipped or repeated,
//! - at which continuous backup was turned off,
//! - among coarsely dated changes, while only some of them are uploaded,
//! - at which the cluster had been down for several seconds, if it went down within half a second
//!   of a write, or if the next leader crashed within half a second of its first write, or
//! - in an outage of the destination that had writes for more than two hours.

use std::{ops::ControlFlow::Continue, time::SystemTime};

use super::{
    Archive, ArchiveError, Point, Target, Timeline,
    format::{Item, Manifest, Record, system_time},
    label::Label,
    legacy,
    reader::{OnProgress, span_of},
};

/// A restored state may be this many milliseconds older than the requested time.
const TOLERANCE_MILLIS: u64 = 5_000;

/// The number of candidates that an error lists.
const CANDIDATES_MAX: usize = 10;

/// A place among the changes of a timeline.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Cut {
    /// The position of the range.
    pub(super) range: usize,
    /// The position of the preceding snapshot in that range.
    pub(super) snapshot: usize,
    /// The number of time records between the snapshot and the cut.
    pub(super) times: usize,
    /// Whether a change to users or roles after the cut may have preceded the requested time.
    pub(super) may_lack_auth: bool,
}

/// A cut, and the state there.
#[derive(Clone, Copy, Debug, Default)]
struct Place {
    cut: Cut,
    revision: i64,
    /// The latest time before the cut.
    time: u64,
    /// The number of changes to users and roles that the search has passed.
    auth_changes: u64,
}

/// The changes among which the requested time has passed.
#[derive(Clone, Copy, Debug)]
struct Crossing {
    first: Place,
    last: Place,
    /// The clock has skipped the time or was set back across it, or the archive ends too early.
    is_uncertain: bool,
    /// The first time after the requested one.
    by: u64,
}

/// Follows the times of a timeline in order.
#[derive(Debug, Default)]
struct Search {
    time: u64,
    here: Place,
    /// The last undisputed time of the range.
    previous: Option<Label>,
    /// No change after `previous` was applied before this time.
    floor: u64,
    /// The start of the disputed times since `previous`.
    disputed_from: Option<Place>,
    /// Where a clock was set back, and its time before that, until it has reached that time again.
    rewound: Option<(Place, u64)>,
    /// A crossing whose end has not been reached.
    open: Option<Crossing>,
    crossings: Vec<Crossing>,
    /// Where the disputed times pass the requested one.
    guesses: Vec<Place>,
}

impl Search {
    fn on_item(&mut self, item: &Item) {
        match item {
            Item::Record(Record::Event(event)) => self.here.revision = event.mod_revision,
            Item::Record(Record::Auth(_)) => self.here.auth_changes += 1,
            Item::Record(_) => {}
            Item::Time(label) => {
                let assumed = legacy::assumed_lower_bound(self.here.time, label.time);
                self.on_label(*label, assumed);
                self.here.cut.times += 1;
            }
            Item::End(segment) => self.on_label(segment.label(), segment.time),
        }
    }

    fn on_snapshot(&mut self, snapshot: &Manifest) {
        self.here.revision = snapshot.revision;
        self.on_label(snapshot.label(), snapshot.time);
    }

    /// `assumed` is the lower bound for a label that has none.
    fn on_label(&mut self, mut label: Label, assumed: u64) {
        // A crossing needs an undisputed time on both sides.
        let is_guess = label.is_disputed() || self.previous.is_none();
        if is_guess && 0 < self.here.time && (self.here.time..label.time).contains(&self.time) {
            self.guesses.push(self.here);
        }
        if label.is_disputed() {
            self.disputed_from.get_or_insert(self.here);
            self.here.time = label.time;
            return;
        }
        let first = self.disputed_from.take().unwrap_or(self.here);
        if let Some(previous) = self.previous {
            if label.goes_back_from(previous.time) {
                self.on_reversal(first, previous.time, label.time);
            } else {
                label.time = label.time.max(previous.time);
            }
            if (previous.time..label.time).contains(&self.time) {
                // The changes since a reversal may be as late as the clock's return.
                let rewound = self.rewound.filter(|(_, from)| *from <= self.time);
                let is_uncertain =
                    rewound.is_some() || (label.era() != 0 && label.era() != previous.era());
                let start = rewound.map_or(first, |(place, _)| place);
                self.close();
                self.open =
                    Some(Crossing { first: start, last: first, is_uncertain, by: label.time });
                // The lower bound from before any disputed changes may already suffice.
                self.close_if_proven();
            }
            self.rewound = self.rewound.filter(|(_, from)| label.time < *from);
        }
        if let Some(open) = &mut self.open {
            open.last = self.here;
        }
        self.floor = label.dating.map_or(assumed, |it| it.not_before);
        self.close_if_proven();
        self.previous = Some(label);
        self.here.time = label.time;
    }

    fn on_reversal(&mut self, first: Place, from: u64, to: u64) {
        self.rewound.get_or_insert((first, from));
        if (to..from).contains(&self.time) {
            self.crossings.push(Crossing { first, last: self.here, is_uncertain: true, by: from });
        }
        // The clock was ahead when it passed the requested time, so that may have come later.
        let undone = self.crossings.iter_mut().chain(&mut self.open);
        for crossing in undone.filter(|it| (self.time..it.by).contains(&to)) {
            (crossing.last, crossing.is_uncertain) = (self.here, true);
        }
    }

    /// Whether no later change can be much older than the requested time.
    const fn is_proven(&self) -> bool {
        self.time <= self.floor.saturating_add(TOLERANCE_MILLIS)
    }

    fn close_if_proven(&mut self) {
        if self.is_proven() {
            self.close();
        }
    }

    fn close(&mut self) {
        self.crossings.extend(self.open.take());
    }

    /// `last` is the last complete revision of the range.
    fn end_range(&mut self, last: i64) {
        self.here.revision = self.here.revision.min(last);
        if let Some(open) = &mut self.open {
            open.last =
                Place { revision: self.here.revision.max(open.first.revision), ..self.here };
            // Changes that are not uploaded yet may be much older than the requested time too.
            open.is_uncertain = true;
        } else if self.previous.is_some_and(|it| it.time == self.time) {
            let first = self.disputed_from.unwrap_or(self.here);
            let is_uncertain = !self.is_proven();
            self.open = Some(Crossing { first, last: first, is_uncertain, by: self.time });
        } else if self.disputed_from.is_some() && self.here.time == self.time {
            self.guesses.push(self.here);
        }
        self.close();
        (self.previous, self.disputed_from, self.rewound, self.here.time) = (None, None, None, 0);
    }

    /// Returns the only possible cut. Otherwise returns the candidates, of which there may be none.
    fn finish(self) -> Result<Cut, Vec<Point>> {
        if let [Crossing { first, last, is_uncertain: false, .. }] = self.crossings[..]
            && first.revision == last.revision
        {
            return Ok(Cut { may_lack_auth: first.auth_changes < last.auth_changes, ..first.cut });
        }
        let ends = self.crossings.iter().flat_map(|it| [it.first, it.last]);
        let mut places: Vec<Place> = ends.chain(self.guesses).collect();
        places.sort_by_key(|it| it.revision);
        places.dedup_by_key(|it| it.revision);
        let point = |it: &Place| Point { revision: it.revision, time: system_time(it.time) };
        Err(places.iter().take(CANDIDATES_MAX).map(point).collect())
    }
}

/// Whether the times between two snapshots are undisputed and ascend.
fn is_regular(start: &Manifest, end: &Manifest) -> bool {
    !start.label().is_disputed()
        && !end.label().is_disputed()
        && !end.label().goes_back_from(start.time)
        && end.last_irregular <= start.sequence
}

impl Archive {
    /// Finds the cut for `time`. Reads the segments between the snapshots around that time, and all
    /// others whose times are irregular.
    pub(super) async fn locate(
        &self,
        timeline: &Timeline,
        time: SystemTime,
        on_progress: &mut OnProgress<'_>,
    ) -> Result<Cut, ArchiveError> {
        let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let millis = u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX);
        let mut search = Search { time: millis, ..Search::default() };
        for (range_at, range) in timeline.ranges.iter().enumerate() {
            for (at, start) in range.snapshots.iter().enumerate() {
                let end = range.snapshots.get(at + 1).unwrap_or(&range.tail);
                search.here.cut = Cut { range: range_at, snapshot: at, ..Cut::default() };
                search.on_snapshot(start);
                // A time of the previous leader can be slightly later than that of the snapshot.
                let latest = search.here.time.max(end.time);
                let may_cross = search.open.is_some() || (start.time..=latest).contains(&millis);
                if may_cross || !is_regular(start, end) {
                    let span = span_of(&timeline.name, range, at).without_parts();
                    let mut visit = |item: Item| {
                        search.on_item(&item);
                        Continue(())
                    };
                    self.scan(&span, on_progress, &mut visit).await?;
                }
            }
            search.end_range(range.last.revision);
        }
        search.finish().map_err(|candidates| {
            if candidates.is_empty() {
                timeline.unavailable(Target::Time(time))
            } else {
                ArchiveError::Uncertain { time, candidates }
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{archive::label::Dating, proto::mvccpb::KeyValue};

    /// Searches a range that starts at revision 1. Each word of `times` dates one revision, in seconds:
    /// `BY`, `NOT_BEFORE..BY`, `BY?` if it is disputed, `BY!` in another era, or `BY*` without bounds.
    /// Returns the restored revision, or the candidates.
    fn search(times: &str, second: u64) -> Result<usize, Vec<i64>> {
        let mut search = Search { time: second * 1000, ..Search::default() };
        let mut revision = 0;
        for word in times.split(' ') {
            let bounds = word.trim_end_matches(['?', '!', '*']);
            let (lower, upper) = bounds.split_once("..").unwrap_or((bounds, bounds));
            let [not_before, time] = [lower, upper].map(|it| it.parse::<u64>().unwrap() * 1000);
            let era = u64::from(word.ends_with('!'));
            let dating = Dating { not_before, is_disputed: word.ends_with('?'), era };
            let dating = (!word.ends_with('*')).then_some(dating);
            revision += 1;
            search.on_item(&Item::Time(Label { time, dating }));
            let event = KeyValue { mod_revision: revision, ..KeyValue::default() };
            search.on_item(&Item::Record(Record::Event(event)));
        }
        search.end_range(revision);
        let revisions = |points: Vec<Point>| points.iter().map(|it| it.revision).collect();
        search.finish().map(|cut| cut.times).map_err(revisions)
    }

    #[test]
    fn ascending_times_have_one_place() {
        for (second, revision) in [(10, 1), (19, 1), (20, 2), (899, 2), (900, 3)] {
            assert_eq!(search("10 20 900", second), Ok(revision), "{second}");
        }
        assert_eq!(search("10 20", 9), Err(vec![]));
        assert_eq!(search("10 20", 21), Err(vec![]));
        assert_eq!(search("10 21 20 30", 20), Ok(1), "the next leader's clock is slightly behind");
    }

    #[test]
    fn coarsely_dated_changes_need_a_choice() {
        let times = "10 12..60 12..60 12..61 70";
        assert_eq!(search(times, 17), Ok(1));
        assert_eq!(search(times, 18), Err(vec![1, 4]));
        assert_eq!(search(times, 60), Err(vec![3, 4]));
        assert_eq!(search(times, 61), Ok(4));
    }

    #[test]
    fn an_archive_that_ends_among_coarsely_dated_changes_proves_no_place() {
        for (not_before, is_certain) in [(0, false), (29_000, true)] {
            let mut search = Search { time: 22_000, ..Search::default() };
            for time in [21_000, 29_000] {
                let dating =
                    Dating { not_before: not_before.min(time), is_disputed: false, era: 0 };
                search.on_item(&Item::Time(Label { time, dating: Some(dating) }));
            }
            search.end_range(1);
            assert_eq!(search.finish().is_ok(), is_certain, "{not_before}");
        }
    }

    #[test]
    fn the_last_time_of_an_archive_needs_a_lower_bound_too() {
        assert_eq!(search("10 12..60", 60), Err(vec![2]));
        assert_eq!(search("10 55..60", 60), Ok(2));
    }

    #[test]
    fn a_clock_that_was_set_back_makes_only_the_repeated_times_ambiguous() {
        let times = "10 30 60 40 55 70 80";
        assert_eq!(search(times, 20), Ok(1));
        assert_eq!(search(times, 52), Err(vec![2, 3, 4]));
        assert_eq!(search(times, 75), Ok(6));
        assert_eq!(search("100* 110* 5* 120*", 105), Err(vec![1, 2, 3, 4]));
    }

    #[test]
    fn a_time_at_which_the_clock_was_wrong_needs_a_choice() {
        assert_eq!(search("100 5 6 110 120", 105), Err(vec![1, 3]));
        assert_eq!(search("100 5 6 110 120", 115), Ok(4));
        assert_eq!(search("90 100 905 906 120", 110), Err(vec![2, 4]));
        assert_eq!(search("90 100 905 906 120", 95), Ok(1));
    }

    #[test]
    fn a_skipped_time_needs_a_choice() {
        assert_eq!(search("10 20 500! 510!", 100), Err(vec![2]));
        assert_eq!(search("10 20 500! 510!", 505), Ok(3));
    }

    #[test]
    fn disputed_times_affect_only_the_period_of_the_dispute() {
        let times = "100 110 5? 6? 130 140";
        assert_eq!(search(times, 105), Ok(1));
        assert_eq!(search(times, 114), Ok(2));
        assert_eq!(search(times, 120), Err(vec![2, 4]));
        assert_eq!(search(times, 135), Ok(5));
        assert_eq!(search("10? 20? 30?", 25), Err(vec![2]));
    }

    #[test]
    fn every_time_of_a_range_has_a_candidate_whichever_times_are_disputed() {
        assert_eq!(search("10? 20? 30", 25), Err(vec![2]));
        for disputed in 0..16 {
            let word = |at: usize| format!("{}0{}", at + 1, ["", "?"][disputed >> at & 1]);
            let times = [0, 1, 2, 3].map(word).join(" ");
            for second in 10..=40 {
                assert_ne!(search(&times, second), Err(vec![]), "{second} in {times}");
            }
        }
    }

    #[test]
    fn a_time_without_bounds_is_trusted_for_one_heartbeat() {
        assert_eq!(search("10* 44*", 43), Ok(1));
        assert_eq!(search("10* 900*", 100), Err(vec![1, 2]));
    }
}
