//! Records in memory when this member has applied each batch.
//!
//! That is an upper bound of when the changes were committed. A lower bound is known only for the
//! terms that this process has led, because a follower may learn of an entry much later.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use super::{
    clock::{ClusterClock, Reading},
    dates::{Position, Span},
};

/// Batches within this time share a sample. It is the resolution of restoring to a time.
const RESOLUTION: Duration = Duration::from_millis(100);

/// Above this number of samples, their resolution is halved.
const SAMPLES_MAX: usize = 1 << 13;

/// The term and the index of a log entry, which is the order of entries.
pub(crate) type Entry = (u64, u64);

#[derive(Clone, Copy, Debug)]
struct Sample {
    after: Position,
    upto: Position,
    /// The term of the first entry.
    term: u64,
    /// The last time at which the log is known to have lacked that entry.
    not_before: Duration,
    /// When the first and the last batch were applied.
    began: Duration,
    by: Reading,
    /// The index of the last batch that has changed keys, leases or users, or 0.
    changed_at: u64,
}

impl Sample {
    fn absorb(&mut self, next: &Self, resolution: Duration) -> bool {
        let is_adjacent = self.term == next.term
            && self.upto.revision == next.after.revision
            && next.by.monotonic < self.began + resolution;
        if is_adjacent {
            (self.upto, self.by) = (next.upto, next.by);
            self.changed_at = self.changed_at.max(next.changed_at);
        }
        is_adjacent
    }
}

#[derive(Debug)]
pub(super) struct Samples {
    all: VecDeque<Sample>,
    /// The batch that is being applied. A reader may already see its changes.
    applying: Option<Sample>,
    resolution: Duration,
    /// The revision after the last batch. Any other change comes from a restart or a snapshot.
    revision: i64,
    /// Monotonic times at which the log had no later entry of a term that this process leads.
    log_ends: VecDeque<(Entry, Duration)>,
    led_terms: BTreeSet<u64>,
}

impl Samples {
    pub(super) fn new(now: Duration) -> Self {
        Self {
            all: VecDeque::new(),
            applying: None,
            resolution: RESOLUTION,
            revision: 0,
            log_ends: [((0, 0), now)].into(),
            led_terms: BTreeSet::new(),
        }
    }

    /// Notes the term at the time `at` or later, and the last index if this member is the leader.
    pub(super) fn on_log_end(&mut self, term: u64, last_index: Option<u64>, at: Duration) {
        let end = (term, last_index.unwrap_or(u64::MAX));
        while self.log_ends.pop_back_if(|(earlier, _)| end <= *earlier).is_some() {}
        self.log_ends.push_back((end, at));
        if SAMPLES_MAX < self.log_ends.len() {
            self.log_ends.remove(1); // nothing is being applied
        }
    }

    /// Notes that this process has created all entries of `term`.
    pub(super) fn on_election(&mut self, term: u64) {
        self.led_terms.insert(term);
    }

    fn lacked_at(&self, entry: Entry) -> Duration {
        let earlier = self.log_ends.iter().take_while(|(end, _)| *end < entry);
        earlier.last().map_or(Duration::ZERO, |(_, at)| *at)
    }

    /// The time before which the entry after `applied` did not exist, if this process leads its term.
    pub(super) fn next_not_before(&self, (term, index): Entry) -> Option<Duration> {
        self.led_terms.contains(&term).then(|| self.lacked_at((term, index + 1)))
    }

    /// Starts a batch, whose entries are `first` or later.
    pub(super) fn begin(&mut self, first: Entry, after: Position, now: Reading) {
        while self.log_ends.get(1).is_some_and(|(end, _)| *end < first) {
            self.log_ends.pop_front();
        }
        self.applying = Some(Sample {
            after,
            upto: Position { index: u64::MAX, revision: i64::MAX },
            term: first.0,
            not_before: self.lacked_at(first),
            began: now.monotonic,
            by: now,
            changed_at: 0,
        });
    }

    pub(super) fn end(&mut self, upto: Position, has_changes: bool) {
        let Some(mut sample) = self.applying.take() else { return };
        sample.upto = upto;
        if has_changes || self.revision != sample.after.revision {
            sample.changed_at = upto.index;
        }
        self.revision = upto.revision;
        self.push(sample);
        if SAMPLES_MAX < self.all.len() {
            self.resolution = self.resolution.saturating_mul(2).min(Duration::from_hours(24));
            std::mem::take(&mut self.all).into_iter().for_each(|it| self.push(it));
        }
    }

    fn push(&mut self, sample: Sample) {
        if !self.all.back_mut().is_some_and(|last| last.absorb(&sample, self.resolution)) {
            self.all.push_back(sample);
        }
    }

    /// Discards the samples up to an archived index.
    pub(super) fn discard(&mut self, index: u64) {
        self.all.drain(..self.all.partition_point(|it| it.upto.index <= index));
        if self.all.len() < SAMPLES_MAX / 4 {
            self.resolution = RESOLUTION;
        }
        let oldest = self.all.front().map(|it| it.term).or(self.led_terms.last().copied());
        self.led_terms.retain(|term| Some(*term) >= oldest);
    }

    fn span(&self, first: &Sample, last: &Sample, clock: &ClusterClock) -> Span {
        let not_before = self.led_terms.contains(&first.term).then_some(first.not_before);
        Span { after: first.after, upto: last.upto, label: clock.label(last.by, not_before) }
    }

    /// Dates every batch after `index`.
    pub(super) fn spans(&self, index: u64, clock: &ClusterClock) -> Vec<Span> {
        let samples = self.all.iter().chain(&self.applying).filter(|it| index < it.upto.index);
        samples.map(|it| self.span(it, it, clock)).collect()
    }

    /// Dates the changes after `index`, with one span for each term.
    pub(super) fn summary(&self, index: u64, clock: &ClusterClock) -> Vec<Span> {
        let later = self.all.range(self.all.partition_point(|it| it.upto.index <= index)..);
        let changed: Vec<&Sample> = later.filter(|it| index < it.changed_at).collect();
        let terms = changed.chunk_by(|first, second| first.term == second.term);
        terms.filter_map(|it| Some(self.span(it.first()?, it.last()?, clock))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Reading {
        let time = Duration::from_millis(millis);
        Reading { monotonic: time, wall: time }
    }

    fn apply(samples: &mut Samples, (term, index): Entry, millis: u64) {
        let position = |index: u64| Position { index, revision: index.cast_signed() };
        samples.begin((term, index), position(index - 1), at(millis));
        samples.end(position(index), true);
    }

    fn bounds(samples: &Samples) -> Vec<(u64, u64)> {
        let spans = samples.spans(0, &ClusterClock::new(at(0)));
        spans.iter().map(|it| (it.label.not_before(), it.label.time)).collect()
    }

    #[test]
    fn only_a_leader_knows_when_an_entry_did_not_exist() {
        let mut samples = Samples::new(Duration::ZERO);
        samples.on_log_end(1, None, at(900).monotonic);
        apply(&mut samples, (1, 1), 1_000);
        samples.on_election(2);
        samples.on_log_end(2, Some(1), at(2_000).monotonic);
        samples.on_log_end(2, Some(2), at(8_000).monotonic);
        apply(&mut samples, (2, 2), 9_000); // after a stall
        assert_eq!(bounds(&samples), [(0, 1_000), (2_000, 9_000)]);
    }

    #[test]
    fn a_long_outage_keeps_its_early_samples() {
        let mut samples = Samples::new(Duration::ZERO);
        (1..=100_000).for_each(|index| apply(&mut samples, (1, index), index * 100));
        let times = bounds(&samples);
        assert!(times.len() <= SAMPLES_MAX && times[0].1 < 2_000, "{:?}", times[0]);
        assert!(times.windows(2).all(|pair| pair[1].1 - pair[0].1 <= 3_200));
    }
}
