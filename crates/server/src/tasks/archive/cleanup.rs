//! Applies the retention to the current timeline.

use std::{convert::Infallible, sync::atomic::Ordering, time::Duration};

use super::{
    UploadError, Uploader,
    session::{Progress, Session},
};
use crate::archive::{ArchiveError, Damage, DamageKind, format::millis, retention::Cleanup};

const CLEANUP_INTERVAL_MAX: Duration = Duration::from_secs(600);

impl Session<'_> {
    pub(super) async fn clean_up(&self) -> Result<Infallible, UploadError> {
        let mut checked = None;
        let Uploader { service, options, tracker, .. } = self.uploader;
        loop {
            let interval = options.snapshot_interval.min(CLEANUP_INTERVAL_MAX);
            service.env.timeout(interval, self.cleanup.notified()).await;
            match self.clean_up_once(&mut checked).await {
                Ok(()) => {}
                Err(UploadError::Superseded) => return Err(UploadError::Superseded),
                Err(error) => {
                    tracker.counts.retention_failures.fetch_add(1, Ordering::Relaxed);
                    self.uploader.report(&error);
                }
            }
        }
    }

    /// `checked` caches the sequence number of the last verified snapshot, and whether it is intact.
    async fn clean_up_once(&self, checked: &mut Option<(u64, bool)>) -> Result<(), UploadError> {
        let Uploader { archive, options, .. } = self.uploader;
        let Progress { head, is_owner, pending, .. } = *self.progress();
        let retention =
            if options.retention.is_zero() { u64::MAX } else { millis(options.retention) };
        let cleanup = Cleanup {
            timeline: &self.timeline.timeline,
            head,
            time: self.uploader.now(),
            steady_time: self.steady_time(),
            retention,
            settled: if is_owner { pending.unwrap_or(head.sequence) } else { 0 },
            objects: self.list().await?,
        };
        if 0 < head.sequence && cleanup.objects.is_empty() {
            return Err(UploadError::Superseded);
        }
        // The next upload fails if the timeline belongs to a copy of this cluster, whose retention may
        // be longer.
        if !is_owner && cleanup.objects.iter().any(|it| head.sequence < it.sequence()) {
            return Ok(());
        }
        // Before this session's first upload, the latest manifest may not be published yet.
        if is_owner && let Some(object) = cleanup.find_missing() {
            self.on_damage(&Damage::new(cleanup.timeline, object, DamageKind::Missing));
        }
        let mut base = 0;
        if let Some(snapshot) = cleanup.find_base(archive).await? {
            let sequence = snapshot.sequence;
            if checked.is_none_or(|it| it.0 != sequence) {
                let is_intact = match self.verify_snapshot(&snapshot).await {
                    Err(UploadError::Archive(ArchiveError::Damaged(damage)))
                        if damage.kind != DamageKind::Unreadable =>
                    {
                        tracing::warn!(%damage, "a snapshot in the archive is unusable; keeping the earlier ones");
                        false
                    }
                    result => result.map(|()| true)?,
                };
                *checked = Some((sequence, is_intact));
            }
            base = if *checked == Some((sequence, true)) { sequence } else { 0 };
        }
        Ok(cleanup.run(archive, base).await?)
    }
}
