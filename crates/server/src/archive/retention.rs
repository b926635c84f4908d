//! Deletes the objects that no retained restore point needs.

use std::collections::BTreeSet;

use super::{
    Archive, ArchiveError,
    format::{Manifest, Object, Segment},
    legacy,
};

/// The objects of one timeline that may be deleted.
pub(crate) struct Cleanup<'a> {
    pub(crate) timeline: &'a str,
    /// The last segment.
    pub(crate) head: Segment,
    /// The current time, as the members' clocks tell it.
    pub(crate) time: u64,
    /// The current [steady time](Segment::steady_time).
    pub(crate) steady_time: u64,
    /// Every point of this many milliseconds stays restorable.
    pub(crate) retention: u64,
    /// No snapshot before this sequence number can still be completed.
    pub(crate) settled: u64,
    /// The listing of the timeline, taken after `head` was written.
    pub(crate) objects: BTreeSet<Object>,
}

impl Cleanup<'_> {
    /// Returns the last missing object that the latest state needs, if any. The manifest that `head`
    /// names must be published.
    pub(crate) fn find_missing(&self) -> Option<Object> {
        let snapshot = self.head.snapshot?;
        let segments = (snapshot.sequence + 1..=self.head.sequence).rev().map(Object::Segment);
        let mut needed =
            segments.chain(snapshot.parts()).chain([Object::Manifest(snapshot.sequence)]);
        needed.find(|it| !self.objects.contains(it))
    }

    /// Returns the last snapshot that is older than the retention, if there are objects before it.
    ///
    /// The wall clock and the steady time must both show that age. A wrong wall clock cannot change
    /// the latter, which only omits the periods without an uploader.
    pub(crate) async fn find_base(
        &self,
        archive: &Archive,
    ) -> Result<Option<Manifest>, ArchiveError> {
        let mut base = None;
        for manifest in
            self.objects.range(Object::Manifest(0)..Object::Manifest(self.head.sequence))
        {
            let snapshot = match archive.manifest(self.timeline, manifest.sequence()).await {
                Err(ArchiveError::Damaged(_) | ArchiveError::Unreadable(_)) => continue,
                result => result?,
            };
            let taken = legacy::steady_time_of(&snapshot);
            // A snapshot with a future date proves nothing, and must not stall the retention.
            let Some(age) = self.steady_time.checked_sub(taken) else { continue };
            if age < self.retention {
                break;
            }
            if self.retention <= self.time.saturating_sub(snapshot.time) {
                base = Some(snapshot);
            }
        }
        Ok(base.filter(|base| self.objects.iter().any(|it| it.sequence() < base.sequence)))
    }

    /// Deletes everything before the intact snapshot `base`, and the parts of abandoned snapshots.
    pub(crate) async fn run(&self, archive: &Archive, base: u64) -> Result<(), ArchiveError> {
        let objects = &self.objects;
        let is_abandoned = |object: Object| matches!(object, Object::Part(sequence, _) if sequence < self.settled && !objects.contains(&Object::Manifest(sequence)));
        let obsolete =
            objects.iter().copied().filter(|it| it.sequence() < base || is_abandoned(*it));
        archive.delete(self.timeline, obsolete.collect()).await
    }
}

impl Archive {
    pub(super) async fn delete(
        &self,
        timeline: &str,
        objects: BTreeSet<Object>,
    ) -> Result<(), ArchiveError> {
        let (manifests, data): (Vec<_>, Vec<_>) =
            objects.into_iter().partition(|it| matches!(it, Object::Manifest(_)));
        // Manifests go first, so that an interruption leaves no listed point without its data.
        for batch in [manifests, data].into_iter().filter(|batch| !batch.is_empty()) {
            let names = batch.iter().map(|it| it.name(timeline)).collect();
            self.destination.delete(names).await.map_err(ArchiveError::Destination)?;
        }
        Ok(())
    }
}
