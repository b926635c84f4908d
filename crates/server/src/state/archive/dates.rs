//! Dates the changes that are not archived yet.
//!
//! A member's [samples](super::samples) are precise, but end with its process. The leader therefore
//! also replicates *marks*: coarser spans that are metadata records.

use bytes::Bytes;
use kontiki_store::{MetadataCommand, Store};
use prost::Message;

use crate::archive::label::{Label, SKEW_MILLIS};

pub(super) const PREFIX: &[u8] = b"archive-times/";

/// Above this number, marks are removed. That only widens the bounds of their changes.
const MARKS_MAX: usize = 4096;

/// A position in the history of a store.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Position {
    #[prost(uint64, tag = "1")]
    pub(crate) index: u64,
    #[prost(int64, tag = "2")]
    pub(crate) revision: i64,
}

impl Position {
    pub(crate) fn of(store: &Store) -> Self {
        Self { index: store.applied_index(), revision: store.revision() }
    }
}

/// Everything up to `upto` was applied by the time of `label`, and nothing after `after` before its
/// lower bound.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Span {
    #[prost(message, required, tag = "1")]
    pub(super) after: Position,
    #[prost(message, required, tag = "2")]
    pub(crate) upto: Position,
    #[prost(message, required, tag = "3")]
    pub(crate) label: Label,
}

impl Span {
    fn key(&self) -> Bytes {
        [PREFIX, &self.upto.index.to_be_bytes()].concat().into()
    }
}

/// The marks that a member has applied, in order.
pub(crate) struct Marks(Vec<Span>);

impl Marks {
    pub(crate) fn load(store: &Store) -> Self {
        let records = store.metadata(PREFIX).into_iter();
        Self(records.filter_map(|(_, value)| Span::decode(value).ok()).collect())
    }

    pub(crate) fn last_index(&self) -> u64 {
        self.0.last().map_or(0, |it| it.upto.index)
    }

    /// The command that adds marks, and deletes those up to the index `archived`.
    pub(crate) fn add(mut self, added: &[Span], archived: u64) -> Vec<u8> {
        let count = self.0.partition_point(|it| it.upto.index <= archived);
        let mut removed: Vec<Span> = self.0.drain(..count).collect();
        while MARKS_MAX < self.0.len() + added.len() {
            // Removing the most crowded mark keeps the resolution even.
            let widths = self.0.windows(3).map(|it| it[0].label.time.abs_diff(it[2].label.time));
            let Some((at, _)) = widths.enumerate().min_by_key(|(_, width)| *width) else { break };
            removed.push(self.0.remove(at + 1));
        }
        let added = added.iter().map(|it| (it.key(), Some(it.encode_to_vec().into())));
        let changes = removed.iter().map(|it| (it.key(), None)).chain(added);
        MetadataCommand::new(changes.collect()).encode()
    }

    pub(super) fn after(mut self, index: u64) -> Vec<Span> {
        self.0.retain(|it| index < it.upto.index);
        self.0
    }
}

/// Identifies a change. Events have revisions, which stay exact when the store rewrites its files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum At {
    Revision(i64),
    Index(u64),
}

impl At {
    fn is_after(self, position: Position) -> bool {
        match self {
            Self::Revision(revision) => position.revision < revision,
            Self::Index(index) => position.index < index,
        }
    }
}

/// Spans in order, each with the latest lower bound that is known at its start.
struct Source(Vec<(Span, u64)>);

impl Source {
    fn new(spans: Vec<Span>, mut floor: u64) -> Self {
        let with_floor = |span: Span| {
            floor = Some(span.label.not_before()).filter(|it| *it != 0).unwrap_or(floor);
            (span, floor)
        };
        Self(spans.into_iter().map(with_floor).collect())
    }

    fn upper(&self, at: At) -> Option<Label> {
        self.0.get(self.0.partition_point(|(it, _)| at.is_after(it.upto))).map(|(it, _)| it.label)
    }

    fn lower(&self, at: At) -> Option<u64> {
        let earlier = &self.0[..self.0.partition_point(|(it, _)| at.is_after(it.after))];
        earlier.last().map(|(_, floor)| *floor)
    }
}

/// Combines the samples and the marks.
pub(super) struct Dates {
    samples: Source,
    marks: Source,
    /// The lower bound from the last segment.
    floor: u64,
    now: Label,
}

impl Dates {
    pub(super) fn new(samples: Vec<Span>, marks: Vec<Span>, floor: u64, now: Label) -> Self {
        Self { samples: Source::new(samples, floor), marks: Source::new(marks, floor), floor, now }
    }

    pub(super) fn label(&self, at: At) -> Label {
        let own = self.samples.upper(at).unwrap_or(self.now);
        let marked_after = self.marks.lower(at).unwrap_or(self.floor);
        let mut label = own;
        let mut lower = self.samples.lower(at).unwrap_or(self.floor);
        if let Some(mark) = self.marks.upper(at).filter(|it| !it.is_disputed()) {
            // This member may have applied the change late, or the clock may have jumped since.
            if own.is_disputed() || mark.time < own.time || own.goes_back_from(marked_after) {
                (label, lower) = (mark, self.floor);
            } else {
                label.dating = mark.dating;
            }
        }
        // A bound from before the clock was set back does not apply.
        let bounds = [lower, marked_after].into_iter();
        let bounds = bounds.filter(|it| *it <= label.time.saturating_add(SKEW_MILLIS));
        label.with_not_before(bounds.max().unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use kontiki_store::StoreCommand;

    use super::*;

    fn span(revisions: std::ops::Range<i64>, not_before: u64, time: u64) -> Span {
        let position = |revision: i64| Position { index: revision.unsigned_abs(), revision };
        let label = Label { time, dating: None }.with_not_before(not_before);
        Span { after: position(revisions.start), upto: position(revisions.end), label }
    }

    #[test]
    fn marks_date_the_changes_that_a_restarted_member_has_not_sampled() {
        let marks = vec![span(0..5, 1_000, 1_500), span(5..9, 7_000, 7_500)];
        let samples = vec![span(12..13, 0, 60_000), span(13..14, 60_500, 60_600)];
        let dates = Dates::new(samples, marks, 500, span(0..0, 0, 70_000).label);
        let bounds = [5, 6, 10, 14].map(|it| dates.label(At::Revision(it)));
        assert_eq!(
            bounds.map(|it| (it.not_before(), it.time)),
            [(1_000, 1_500), (7_000, 7_500), (7_000, 60_000), (60_500, 60_600)]
        );
    }

    #[test]
    fn the_most_crowded_mark_makes_room() {
        let time = |at: i64| at.unsigned_abs() * 1_000 - if at < 70 { 0 } else { 900 };
        let marks = Marks((1..=4096).map(|at| span(at - 1..at, 0, time(at))).collect());
        let command = marks.add(&[span(4096..4097, 0, 5_000_000)], 0);
        let Ok(StoreCommand::Metadata(command)) = StoreCommand::decode_shared(&command.into())
        else {
            panic!("not a metadata command")
        };
        assert_eq!(command.changes()[0], (span(0..69, 0, 0).key(), None));
        assert_eq!(command.changes().len(), 2);
    }
}
