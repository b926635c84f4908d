//! Deletes the objects that no retained restore point needs.

use super::{
    Archive, ArchiveError,
    format::{Object, Segment},
};

/// The objects of one timeline that may be deleted.
pub(crate) struct Cleanup<'a> {
    pub(crate) timeline: &'a str,
    /// The uploader's last segment. The manifest that it names is published.
    pub(crate) head: Segment,
    /// Every point from this time on stays restorable.
    pub(crate) cutoff: u64,
    /// No snapshot before this sequence number can still be completed.
    pub(crate) settled: u64,
}

impl Cleanup<'_> {
    /// Returns the last missing object that the latest state needs, if any.
    pub(crate) async fn find_missing(
        &self,
        archive: &Archive,
    ) -> Result<Option<Object>, ArchiveError> {
        let Some(snapshot) = self.head.snapshot else { return Ok(None) };
        let objects = archive.objects(self.timeline).await?;
        let segments = (snapshot.sequence + 1..=self.head.sequence).rev().map(Object::Segment);
        let mut needed =
            segments.chain(snapshot.parts()).chain([Object::Manifest(snapshot.sequence)]);
        Ok(needed.find(|it| !objects.contains(it)))
    }

    /// Deletes everything before the last complete snapshot that precedes the cutoff, and the parts of
    /// abandoned snapshots.
    pub(crate) async fn run(&self, archive: &Archive) -> Result<(), ArchiveError> {
        let objects = archive.objects(self.timeline).await?;
        let mut base = 0;
        for manifest in objects.range(Object::Manifest(0)..Object::Manifest(self.head.sequence)) {
            match archive.manifest(self.timeline, manifest.sequence()).await {
                Ok(snapshot) if self.cutoff < snapshot.time => break,
                Ok(snapshot) if snapshot.parts().all(|it| objects.contains(&it)) => {
                    base = snapshot.sequence;
                }
                Ok(_) | Err(ArchiveError::Damaged(_)) => {}
                Err(error) => return Err(error),
            }
        }
        let is_abandoned = |object: Object| matches!(object, Object::Part(sequence, _) if sequence < self.settled && !objects.contains(&Object::Manifest(sequence)));
        let obsolete =
            objects.iter().copied().filter(|it| it.sequence() < base || is_abandoned(*it));
        let (manifests, data): (Vec<_>, Vec<_>) =
            obsolete.partition(|it| matches!(it, Object::Manifest(_)));
        // Manifests go first, so that an interruption leaves no listed point without its data.
        for batch in [manifests, data].into_iter().filter(|batch| !batch.is_empty()) {
            let names = batch.iter().map(|it| it.name(self.timeline)).collect();
            archive.destination.delete(names).await.map_err(ArchiveError::Destination)?;
        }
        Ok(())
    }
}
