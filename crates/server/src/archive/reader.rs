//! Downloads and verifies the objects of a range.

use std::{
    ops::ControlFlow::{self, Break, Continue},
    path::PathBuf,
};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};

use super::{
    Archive, ArchiveError, Damage, DamageKind, Range, RestorePoint, Target, Timeline,
    chain::Chain,
    format::{Item, Manifest, Object, Record},
    lineage::choose,
    point::Replay,
    time_search::Cut,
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
pub(super) type OnProgress<'a> = dyn FnMut(u64, u64) + 'a;

/// Consecutive objects of a timeline.
#[derive(Clone, Debug)]
pub(super) struct Span {
    timeline: String,
    snapshot: Manifest,
    /// Whether the snapshot's parts are read before the segments that follow it.
    has_parts: bool,
    /// The last segment.
    end: u64,
}

/// The part of a timeline that follows a snapshot.
pub(super) struct Changes {
    pub(super) timeline: String,
    /// The segments up to the end of the snapshot's range, and those of each later range.
    spans: Vec<Span>,
    /// A failed download that may have shortened the ranges.
    unreadable: Option<Damage>,
    /// The last segment of the timeline.
    pub(super) end: u64,
}

impl Changes {
    /// Starts at the snapshot that precedes `cut`.
    fn new(timeline: &Timeline, cut: Cut) -> Self {
        let spans = timeline.ranges.iter().enumerate().skip(cut.range).map(|(at, range)| {
            let snapshot = if at == cut.range { cut.snapshot } else { 0 };
            Span { end: range.end, ..span_of(&timeline.name, range, snapshot).without_parts() }
        });
        let spans: Vec<Span> = spans.collect();
        let start = spans.first().map_or(0, |it| it.snapshot.sequence);
        let is_relevant =
            |it: &&Damage| it.kind == DamageKind::Unreadable && start < it.object.sequence();
        let unreadable = timeline.damage.iter().find(is_relevant).cloned();
        Self { timeline: timeline.name.clone(), spans, unreadable, end: timeline.end }
    }

    /// Starts early enough to include `revision`, if the timeline has it.
    pub(super) fn from_revision(timeline: &Timeline, revision: i64) -> Self {
        Self::new(
            timeline,
            timeline.snapshot_for(Target::Revision(revision - 1)).unwrap_or_default(),
        )
    }
}

impl Span {
    pub(super) fn without_parts(self) -> Self {
        Self { has_parts: false, ..self }
    }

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
    /// restored, and [`ArchiveError::Uncertain`] if a time does not determine one revision. Also fails
    /// if the timeline is ambiguous, or on an I/O error.
    pub async fn fetch(
        &self,
        selection: &Selection,
        on_progress: &mut OnProgress<'_>,
    ) -> Result<RestorePoint, ArchiveError> {
        let timelines = self.timelines(selection.timeline.as_deref()).await?;
        let mut timeline = choose(timelines, selection.target)?;
        loop {
            let result = self.replay(&timeline, selection, on_progress).await;
            if let Some(point) = timeline.note(result)? {
                return Ok(point);
            }
            timeline.refresh(self).await?;
        }
    }

    async fn replay(
        &self,
        timeline: &Timeline,
        selection: &Selection,
        on_progress: &mut OnProgress<'_>,
    ) -> Result<RestorePoint, ArchiveError> {
        let cut = match selection.target {
            Target::Time(time) => self.locate(timeline, time, on_progress).await?,
            target => timeline.snapshot_for(target).ok_or_else(|| timeline.unavailable(target))?,
        };
        let range = &timeline.ranges[cut.range];
        let span = span_of(&timeline.name, range, cut.snapshot);
        let dir = selection.temp_dir.clone().unwrap_or_else(std::env::temp_dir);
        let failed = |source| ArchiveError::Spool { dir: dir.clone(), source };
        let mut replay = Replay::new(&dir, selection, range, cut).map_err(failed)?;
        let mut apply = |item| match replay.apply(item) {
            Ok(flow) => flow.map_break(Ok),
            Err(source) => Break(Err(failed(source))),
        };
        self.scan(&span, on_progress, &mut apply).await?;
        replay.finish(Changes::new(timeline, cut)).map_err(failed)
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
                spans.push(span.without_parts());
            }
        }
        let (mut done, total, mut is_intact) = (0, spans.iter().map(Span::len).sum(), true);
        for span in spans {
            let result = self
                .scan(&span, &mut |read, _| on_progress(done + read, total), &mut |_| Continue(()))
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
        self.events(&point.changes, revisions, on_progress, each).await
    }

    pub(super) async fn events(
        &self,
        changes: &Changes,
        revisions: std::ops::Range<i64>,
        on_progress: &mut OnProgress<'_>,
        each: &mut dyn FnMut(&KeyValue),
    ) -> Result<Vec<std::ops::Range<i64>>, ArchiveError> {
        let (mut missing, mut next) = (Vec::new(), revisions.start);
        for span in &changes.spans {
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
        let mut visit = |item| {
            let Item::Record(Record::Event(event)) = item else { return Continue(()) };
            if revisions.end <= event.mod_revision {
                return Break(Ok(()));
            }
            last = event.mod_revision;
            if revisions.contains(&last) && !event.key.is_empty() {
                each(&event);
            }
            Continue(())
        };
        match self.scan(span, on_progress, &mut visit).await {
            Ok(()) => Ok(last),
            Err(ArchiveError::Damaged(_)) => Ok(span.snapshot.revision.max(last - 1)),
            Err(error) => Err(error),
        }
    }

    /// Passes the items of a span to `each`, which can stop the scan with its result.
    pub(super) async fn scan(
        &self,
        span: &Span,
        on_progress: &mut OnProgress<'_>,
        each: &mut dyn FnMut(Item) -> ControlFlow<Result<(), ArchiveError>>,
    ) -> Result<(), ArchiveError> {
        let Span { timeline, snapshot, .. } = span;
        let parts = snapshot.parts().filter(|_| span.has_parts);
        let objects = parts.chain((snapshot.sequence + 1..=span.end).map(Object::Segment));
        let download = |object| async move { (object, self.read(timeline, object, Ok).await) };
        let mut contents = stream::iter(objects).map(download).buffered(DOWNLOADS);
        let mut chain = Chain::new(snapshot.id, snapshot.revision);
        let mut count = 0;
        while let Some((object, content)) = contents.next().await {
            let flow = chain.read(object, content?, each);
            if let Break(result) = flow.map_err(|kind| Damage::new(timeline, object, kind))? {
                return result;
            }
            count += 1;
            on_progress(count, span.len());
        }
        Ok(())
    }
}

/// The snapshot at position `at` of a range, and the segments up to the next one.
pub(super) fn span_of(timeline: &str, range: &Range, at: usize) -> Span {
    let end = range.snapshots.get(at + 1).map_or(range.end, |next| next.sequence);
    Span { timeline: timeline.to_owned(), snapshot: range.snapshots[at], has_parts: true, end }
}
