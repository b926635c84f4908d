//! Downloads and verifies the objects of a range.

use std::{
    ops::ControlFlow::{self, Break, Continue},
    path::PathBuf,
};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};

use super::{
    Archive, ArchiveError, Damage, DamageKind, Range, RestorePoint, Target, Timeline,
    format::{Manifest, Object, Record, Records},
    point::Replay,
};
use crate::proto::mvccpb::KeyValue;

/// The number of concurrent downloads. An object has about 4 MiB.
const DOWNLOADS: usize = 6;

/// Selects the state that [`Archive::fetch`] reconstructs.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Selection {
    /// The timeline. It may be omitted if only one can contain the target.
    pub timeline: Option<String>,
    /// The revision or time.
    pub target: Target,
    /// Only the keys with this prefix are kept.
    pub prefix: Bytes,
    /// The directory for a temporary file of the snapshot and the changes. Defaults to the system's.
    pub temp_dir: Option<PathBuf>,
}

/// Receives the number of objects that were read, and an upper bound of their total.
type OnProgress<'a> = dyn FnMut(u64, u64) + 'a;

/// Consecutive objects of a timeline.
#[derive(Clone, Debug)]
pub(super) struct Span {
    pub(super) timeline: String,
    pub(super) snapshot: Manifest,
    /// Whether the snapshot's parts are read before the segments that follow it.
    has_parts: bool,
    /// The last segment.
    end: u64,
}

/// The part of a timeline that follows a point's snapshot.
pub(super) struct Changes {
    /// The segments up to the end of the point's range.
    pub(super) first: Span,
    /// The segments of each later range.
    later: Vec<Span>,
    /// A failed download that may have shortened the ranges.
    unreadable: Option<Damage>,
    /// The last segment of the timeline.
    pub(super) end: u64,
}

impl Span {
    fn len(&self) -> u64 {
        u64::from(self.has_parts) * u64::from(self.snapshot.parts) + self.end
            - self.snapshot.sequence
    }
}

impl Archive {
    /// Downloads and verifies a state. If a snapshot is unusable, an earlier one takes its place.
    /// `on_progress` receives the number of objects read and an upper bound of their total.
    ///
    /// This performs blocking I/O and computation on the calling task.
    ///
    /// # Errors
    ///
    /// Returns [`ArchiveError::Unavailable`], with the nearest alternatives, if the target cannot be
    /// restored. Also fails if the timeline is ambiguous, or on an I/O error.
    pub async fn fetch(
        &self,
        selection: &Selection,
        on_progress: &mut OnProgress<'_>,
    ) -> Result<RestorePoint, ArchiveError> {
        let target = selection.target;
        let mut timeline = choose(self.timelines(selection.timeline.as_deref()).await?, target)?;
        loop {
            let range = timeline.range_of(target).ok_or_else(|| timeline.unavailable(target))?;
            let result = self.replay(&timeline, range, selection, on_progress).await;
            if let Some(point) = timeline.note(result)? {
                return Ok(point);
            }
            timeline.refresh(self).await?;
        }
    }

    async fn replay(
        &self,
        timeline: &Timeline,
        range: &Range,
        selection: &Selection,
        on_progress: &mut OnProgress<'_>,
    ) -> Result<RestorePoint, ArchiveError> {
        let is_early_enough = |it: &Manifest| selection.target.compare(it.point()).is_ge();
        let at = range.snapshots.iter().rposition(is_early_enough).unwrap_or_default();
        let span = span_of(&timeline.name, range, at);
        let dir = selection.temp_dir.clone().unwrap_or_else(std::env::temp_dir);
        let failed = |source| ArchiveError::Spool { dir: dir.clone(), source };
        let mut replay =
            Replay::new(&dir, selection, span.snapshot.point(), range.last).map_err(failed)?;
        self.scan(&span, on_progress, &mut |record| replay.apply(record).map_err(failed)).await?;
        let changes = |span, range: &Range| Span { has_parts: false, end: range.end, ..span };
        let later = timeline.ranges.iter().filter(|it| range.end < it.end);
        let later = later.map(|it| changes(span_of(&timeline.name, it, 0), it)).collect();
        let is_later = |it: &Damage| span.snapshot.sequence < it.object.sequence();
        let unreadable = timeline
            .damage
            .iter()
            .find(|it| it.kind == DamageKind::Unreadable && is_later(it))
            .cloned();
        let first = changes(span, range);
        replay.finish(Changes { first, later, unreadable, end: timeline.end }).map_err(failed)
    }

    /// Reads every object that a restorable point needs, and updates the ranges and the damage of
    /// `timeline`. `on_progress` is called as in [`fetch`](Self::fetch).
    ///
    /// # Errors
    ///
    /// Fails if the archive is unreachable. Damage is not an error.
    pub async fn verify(
        &self,
        timeline: &mut Timeline,
        on_progress: &mut OnProgress<'_>,
    ) -> Result<(), ArchiveError> {
        let mut spans = Vec::new();
        for range in &timeline.ranges {
            for span in (0..range.snapshots.len()).map(|at| span_of(&timeline.name, range, at)) {
                // An earlier snapshot can use the segments even if this one is damaged.
                spans.push(Span { end: span.snapshot.sequence, ..span.clone() });
                spans.push(Span { has_parts: false, ..span });
            }
        }
        let (mut done, total, mut is_intact) = (0, spans.iter().map(Span::len).sum(), true);
        for span in spans {
            let result = self
                .scan(&span, &mut |read, _| on_progress(done + read, total), &mut |_| {
                    Ok(Continue(()))
                })
                .await;
            is_intact &= timeline.note(result)?.is_some();
            done += span.len();
        }
        if !is_intact {
            timeline.refresh(self).await?;
            timeline.discard_expired_damage();
        }
        Ok(())
    }

    /// Passes the puts and deletions of `revisions`, which must be later than `point`, to `each`.
    /// Returns the revisions among them that the archive lacks, in order.
    ///
    /// # Errors
    ///
    /// Fails if a request to the archive fails.
    pub async fn events_after(
        &self,
        point: &RestorePoint,
        revisions: std::ops::Range<i64>,
        on_progress: &mut OnProgress<'_>,
        each: &mut dyn FnMut(&KeyValue),
    ) -> Result<Vec<std::ops::Range<i64>>, ArchiveError> {
        let (mut missing, mut next) = (Vec::new(), revisions.start);
        let changes = &point.changes;
        for span in std::iter::once(&changes.first).chain(&changes.later) {
            let first = span.snapshot.revision + 1;
            if revisions.end <= first.max(next) {
                break;
            }
            missing.push(next..first);
            next = next.max(self.events_of(span, &revisions, on_progress, each).await? + 1);
        }
        missing.push(next..revisions.end);
        missing.retain(|it| !it.is_empty());
        match &changes.unreadable {
            Some(damage) if !missing.is_empty() => Err(ArchiveError::Unreadable(damage.clone())),
            _ => Ok(missing),
        }
    }

    /// Passes the events of `revisions` in one span to `each`. Returns the last revision that was read.
    async fn events_of(
        &self,
        span: &Span,
        revisions: &std::ops::Range<i64>,
        on_progress: &mut OnProgress<'_>,
        each: &mut dyn FnMut(&KeyValue),
    ) -> Result<i64, ArchiveError> {
        let mut last = span.snapshot.revision;
        let mut visit = |record| {
            let Record::Event(event) = record else { return Ok(Continue(())) };
            if revisions.end <= event.mod_revision {
                return Ok(Break(()));
            }
            last = event.mod_revision;
            if revisions.contains(&last) && !event.key.is_empty() {
                each(&event);
            }
            Ok(Continue(()))
        };
        match self.scan(span, on_progress, &mut visit).await {
            Ok(()) => Ok(last),
            Err(ArchiveError::Damaged(_)) => Ok(span.snapshot.revision.max(last - 1)),
            Err(error) => Err(error),
        }
    }

    /// Passes the records of a span to `each`. Checks that no segment and no revision is missing.
    async fn scan(
        &self,
        span: &Span,
        on_progress: &mut OnProgress<'_>,
        each: &mut dyn FnMut(Record) -> Result<ControlFlow<()>, ArchiveError>,
    ) -> Result<(), ArchiveError> {
        let Span { timeline, snapshot, .. } = span;
        let parts = snapshot.parts().filter(|_| span.has_parts);
        let objects = parts.chain((snapshot.sequence + 1..=span.end).map(Object::Segment));
        let download = |object| async move { (object, self.read(timeline, object, Ok).await) };
        let mut contents = stream::iter(objects).map(download).buffered(DOWNLOADS);
        let (mut id, mut revision, mut count) = (snapshot.id, 0, 0);
        while let Some((object, content)) = contents.next().await {
            let damage = |kind| Damage::new(timeline, object, kind);
            let check =
                |is_valid: bool| is_valid.then_some(()).ok_or_else(|| damage(DamageKind::Invalid));
            let (mut records, mut header) = (Records(content?), None);
            if let Object::Segment(sequence) = object {
                let segment = header.insert(records.segment(sequence).map_err(damage)?);
                check(segment.previous_id == id)?;
                (id, revision) = (segment.id, revision.max(snapshot.revision));
            }
            for record in records {
                let record = record.map_err(damage)?;
                if let Record::Event(event) = &record {
                    let highest = header.map_or(snapshot.revision, |_| revision + 1);
                    check((revision..=highest).contains(&event.mod_revision))?;
                    revision = event.mod_revision;
                }
                if each(record)?.is_break() {
                    return Ok(());
                }
            }
            check(
                header.is_none_or(|it| revision == it.revision + i64::from(0 < it.partial_events)),
            )?;
            count += 1;
            on_progress(count, span.len());
        }
        Ok(())
    }
}

/// The snapshot at position `at` of a range, and the segments up to the next one.
fn span_of(timeline: &str, range: &Range, at: usize) -> Span {
    let end = range.snapshots.get(at + 1).map_or(range.end, |next| next.sequence);
    Span { timeline: timeline.to_owned(), snapshot: range.snapshots[at], has_parts: true, end }
}

/// The newest timeline is not a safe default: members that restart on empty disks also create one.
fn choose(mut timelines: Vec<Timeline>, target: Target) -> Result<Timeline, ArchiveError> {
    let may_contain = |timeline: &Timeline| {
        let bounds = timeline.ranges.first().zip(timeline.ranges.last());
        target == Target::Latest
            || !timeline.damage.is_empty()
            || bounds.is_some_and(|(first, last)| {
                target.compare(first.first).is_ge() && target.compare(last.last).is_le()
            })
    };
    if timelines.iter().any(may_contain) {
        timelines.retain(may_contain);
    }
    match <[Timeline; 1]>::try_from(timelines) {
        Ok([timeline]) => Ok(timeline),
        Err(timelines) => {
            Err(ArchiveError::Timeline(timelines.into_iter().map(|it| it.name).collect()))
        }
    }
}
