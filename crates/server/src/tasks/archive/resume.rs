//! Decides whether a new leader continues the cluster's timeline or starts another one.

use bytes::Bytes;

use super::{UploadError, Uploader};
use crate::{
    archive::{
        ArchiveError, DamageKind,
        format::{Object, Segment, timeline_name},
        origin::{Kind, Origin},
    },
    state::archive::{Intent, Intents, Lineage},
    status::{self, Failure},
};

/// An empty object with which uploaders test the destination.
const PROBE: &str = "write-test";

/// The number of segments per timeline that are tried to find out whether it is encrypted.
const KEY_CHECKS_MAX: usize = 3;

impl Uploader {
    /// Returns an intent that identifies the timeline, and its last segment. That is the default one
    /// if the timeline is new.
    pub(super) async fn resume(&self) -> Result<(Intent, Segment), UploadError> {
        let service = &self.service;
        // A full destination rejects the probe, but its timeline must continue for retention to run.
        let probe = self.probe().await;
        self.decided_clock().await;

        service.read_barrier().await?;
        let cluster = service.raft.status().await.map_err(Failure::from)?.identity.cluster;
        let lineage =
            self.run_blocking(move |service| Lineage::of(&service.store, cluster)).await?;
        let (lineage, intents) =
            (lineage.ok_or_else(|| Failure(status::importing()))?, self.intents().await?);
        let reason = match intents.latest() {
            None => "this is the first upload of the cluster".to_owned(),
            Some(latest) if latest.lineage != lineage => {
                "the cluster was rebuilt, or has imported data".to_owned()
            }
            Some(latest) => match self.last_segment(latest, &intents).await? {
                Ok(head) => {
                    if head.sequence == 0 {
                        self.check_key().await?;
                    }
                    tracing::info!(
                        timeline = latest.timeline,
                        revision = head.revision,
                        "continuing the archive"
                    );
                    return Ok((latest.clone(), head));
                }
                Err(reason) => reason,
            },
        };
        // The last segment is also missing from an unwritable mount point with nothing mounted.
        probe?;
        self.check_key().await?;
        // The segment may belong to an intent that was committed during the download.
        service.read_barrier().await?;
        if self.intents().await? != intents {
            return Err(UploadError::Superseded);
        }
        let timeline = timeline_name(self.now(), self.random());
        let generation = intents.latest().map_or(0, |it| it.generation + 1);
        if generation == 0 {
            tracing::info!(timeline, reason, "starting a new timeline in the archive");
        } else {
            tracing::warn!(timeline, reason, "starting a new timeline in the archive");
        }
        let origin = Some(self.origin_after(intents.latest(), lineage));
        Ok((
            Intent { timeline, generation, lineage, origin, ..Intent::default() },
            Segment::default(),
        ))
    }

    /// The origin of a new timeline, given the `latest` intent of the previous one.
    fn origin_after(&self, latest: Option<&Intent>, lineage: Lineage) -> Origin {
        let revision = self.service.store.revision();
        let recorded = self.origin.clone().filter(|it| it.cluster == lineage.cluster);
        let Some(latest) = latest else {
            let kind = if lineage.import_version == 0 { Kind::New } else { Kind::Import };
            return recorded.unwrap_or_else(|| Origin::new(kind, revision));
        };
        if latest.lineage.import_version != lineage.import_version {
            return Origin::new(Kind::Import, revision);
        }
        let kept = latest.archived_revision.max(1);
        let origin = if latest.lineage == lineage {
            Origin::new(Kind::Restart, kept)
        } else {
            recorded.unwrap_or_else(|| Origin::new(Kind::Rebuild, kept))
        };
        Origin { parent: latest.timeline.clone(), ..origin }
    }

    /// Checks that the destination accepts writes, and rejects a second one with the same name.
    pub(super) async fn probe(&self) -> Result<(), UploadError> {
        let is_created =
            async || self.archive.create(PROBE, Bytes::new()).await.map(|it| it.is_none());
        if is_created().await? && is_created().await? {
            Err(UploadError::Unconditional)
        } else {
            Ok(())
        }
    }

    /// Fails if any timeline is encrypted and this member has no key. A restored or rebuilt cluster
    /// would otherwise upload the same data as plaintext.
    async fn check_key(&self) -> Result<(), ArchiveError> {
        let archive = &self.archive;
        if archive.key.is_some() {
            return Ok(());
        }
        let mut undecided = Ok(());
        let mut has_plaintext = false;
        for timeline in archive.timeline_names().await?.iter().rev() {
            let objects = archive.objects(timeline).await?;
            let segments = objects.into_iter().filter(|it| matches!(it, Object::Segment(_)));
            for segment in segments.rev().take(KEY_CHECKS_MAX) {
                match archive.read(timeline, segment, |_| Ok(())).await {
                    Err(ArchiveError::Damaged(damage)) if damage.kind != DamageKind::NeedsKey => {}
                    result @ Err(ArchiveError::Unreadable(_)) => undecided = result,
                    Err(error) => return Err(error),
                    // The latest name need not be the latest timeline, so the others count too.
                    Ok(()) => {
                        has_plaintext = true;
                        break;
                    }
                }
            }
        }
        // An old timeline in cold storage must not block the uploads to a plaintext archive.
        if has_plaintext { Ok(()) } else { undecided }
    }

    /// Returns the segment to continue, or the reason why there is none. The segment of the `latest`
    /// intent may not have been uploaded, but its predecessor was.
    async fn last_segment(
        &self,
        latest: &Intent,
        intents: &Intents,
    ) -> Result<Result<Segment, String>, ArchiveError> {
        let mut result = self.archive.segment(&latest.timeline, latest.sequence).await;
        if matches!(&result, Err(ArchiveError::Damaged(it)) if it.kind == DamageKind::Missing) {
            if latest.sequence <= 1 {
                return Ok(Ok(Segment::default()));
            }
            result = self.archive.segment(&latest.timeline, latest.sequence - 1).await;
        }
        match result {
            Ok(segment) if intents.contains(segment.id) => Ok(Ok(segment)),
            Ok(_) => Ok(Err(format!("a copy of this cluster has continued {}", latest.timeline))),
            // A member that lacks the key must not upload everything again as plaintext.
            Err(ArchiveError::Damaged(damage)) if damage.kind != DamageKind::NeedsKey => {
                Ok(Err(damage.to_string()))
            }
            Err(error) => Err(error),
        }
    }
}
