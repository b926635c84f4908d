//! Extends a timeline until this member loses the leadership or another uploader intervenes.
//!
//! Changes, snapshots and cleanup proceed concurrently, so a large snapshot does not increase the
//! lag. A snapshot is committed by the next segment. A superseded uploader therefore cannot complete
//! one, and its successor can delete the parts.

use std::{
    convert::Infallible,
    sync::{Arc, Mutex, MutexGuard, PoisonError, atomic::Ordering},
    time::Duration,
};

use kontiki_store::{ChangeCursor, StoreSnapshot};
use prost::Message as _;
use tokio::sync::{Notify, mpsc};

use super::{UploadError, Uploader};
use crate::{
    archive::{
        format::{Manifest, Object, Segment, millis},
        retention::Cleanup,
    },
    state::archive::{Intent, Lineage, encode::Changes},
    status::Failure,
};

/// An idle cluster uploads an empty segment this often, which extends the restorable times.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(30);

const CLEANUP_INTERVAL_MAX: Duration = Duration::from_secs(600);

/// A snapshot is taken early once the changes exceed both this size and twice that of the last
/// snapshot. This bounds the duration of a restore.
const CHANGE_BYTES_MIN: u64 = 1 << 30;

/// The backoff after a failed snapshot, in upload intervals.
const SNAPSHOT_BACKOFF: u32 = 10;

pub(super) async fn run(uploader: &Uploader) -> Result<Infallible, UploadError> {
    let (timeline, head) = uploader.resume().await?;
    let progress = Mutex::new(Progress { head, ..Progress::default() });
    let session = Session { uploader, timeline, progress, cleanup: Notify::new() };
    // If the destination is full, no upload succeeds before a cleanup.
    session.cleanup.notify_one();
    let (sender, receiver) = mpsc::channel(1);
    tokio::select! {
        biased;
        result = session.upload_changes(&sender) => result,
        never = session.upload_snapshots(receiver) => match never {},
        result = session.clean_up() => result,
    }
}

struct Session<'a> {
    uploader: &'a Uploader,
    /// The fields that all intents of the timeline share.
    timeline: Intent,
    progress: Mutex<Progress>,
    cleanup: Notify,
}

#[derive(Clone, Copy, Default)]
struct Progress {
    /// The last segment.
    head: Segment,
    /// Whether this session has uploaded it, which fences all earlier uploaders.
    is_owner: bool,
    /// The sequence number of the snapshot that is started but not yet published.
    pending: Option<u64>,
    /// That snapshot, once all of its parts are uploaded.
    finished: Option<Manifest>,
    /// The snapshots before this sequence number cannot reach the head, because an object is missing.
    intact_from: u64,
}

impl Progress {
    /// The snapshot from which `segment` can be restored.
    fn base_of(&self, segment: &Segment) -> Option<Manifest> {
        segment.snapshot.filter(|it| segment.start.max(self.intact_from) <= it.sequence)
    }

    fn needs_snapshot(&self, segment: &Segment, interval: Duration) -> bool {
        self.pending.is_none()
            && self.base_of(segment).is_none_or(|last| {
                let changed = segment.change_bytes.saturating_sub(last.change_bytes);
                millis(interval) <= segment.time.abs_diff(last.time)
                    || CHANGE_BYTES_MIN.max(last.bytes.saturating_mul(2)) < changed
            })
    }

    fn next_segment(&self, changes: &Changes, id: u64) -> Segment {
        let (head, sequence) = (self.head, self.head.sequence + 1);
        let mut segment = Segment {
            sequence,
            id,
            previous_id: head.id,
            start: if changes.is_gap { sequence } else { head.start },
            time: if changes.state.is_some() { changes.time } else { changes.time.max(head.time) },
            change_bytes: head.change_bytes.saturating_add(changes.records.len() as u64),
            snapshot: self.finished.or(head.snapshot),
            ..head
        };
        segment.set_cursor(changes.cursor);
        segment
    }
}

impl Session<'_> {
    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn upload_changes(
        &self,
        snapshots: &mpsc::Sender<(Segment, StoreSnapshot)>,
    ) -> Result<Infallible, UploadError> {
        let Uploader { service, tracker, options, .. } = self.uploader;
        let head = self.progress().head;
        self.uploader.retry(|| self.uploader.probe()).await;
        // The previous uploader may have stopped before it published the manifest.
        self.publish(head.snapshot).await?;
        let mut cursor = (0 < head.sequence).then(|| head.cursor());
        loop {
            let interval = service.env.sleep(options.interval);
            let changes = self.read_changes(cursor).await?;
            let (before, is_current) = (*self.progress(), changes.state.is_some());
            let segment = before.next_segment(&changes, self.uploader.random());
            let mut state = changes
                .state
                .filter(|_| before.needs_snapshot(&segment, options.snapshot_interval));
            let is_changed = !changes.records.is_empty()
                || changes.is_gap
                || state.is_some()
                || before.finished.is_some();
            if is_changed
                || !before.is_owner
                || millis(HEARTBEAT_INTERVAL) <= segment.time.abs_diff(before.head.time)
            {
                tokio::select! {
                    biased;
                    result = self.commit(&before, segment, changes.records) => result?,
                    never = self.uploader.release_for_space(&mut state) => match never {},
                }
                self.on_commit(&before, segment);
            }
            if let Some(state) = state
                && snapshots.try_send((segment, state)).is_ok()
            {
                self.progress().pending = Some(segment.sequence);
            }
            cursor = Some(changes.cursor);
            let restorable_until = self.progress().base_of(&segment).map_or(0, |_| segment.time);
            tracker.advance((segment.tables_index, segment.revision), restorable_until);
            if is_current {
                tokio::select! {
                    biased;
                    () = interval => {}
                    () = tracker.flush.notified() => {}
                }
            }
        }
    }

    async fn read_changes(&self, from: Option<ChangeCursor>) -> Result<Changes, UploadError> {
        let Uploader { tracker, object_bytes, .. } = self.uploader;
        let (tracker, bytes_max, lineage) =
            (Arc::clone(tracker), *object_bytes, self.timeline.lineage);
        let read = self.uploader.run_blocking(move |service| {
            let changes = service.report_corruption(Changes::read(
                &service.env,
                &service.store,
                &tracker,
                from,
                bytes_max,
            ));
            // Checked afterwards, because an import may have begun at any time.
            if Lineage::of(&service.store, lineage.cluster) != Some(lineage) {
                return Err(UploadError::Superseded);
            }
            Ok(changes.map_err(Failure::from)?)
        });
        read.await?
    }

    /// Commits the intent, creates the segment, and publishes a snapshot that it commits.
    async fn commit(
        &self,
        before: &Progress,
        segment: Segment,
        mut content: Vec<u8>,
    ) -> Result<(), UploadError> {
        let uploader = self.uploader;
        let intent = Intent {
            sequence: segment.sequence,
            id: segment.id,
            archived_index: before.head.tables_index,
            archived_revision: before.head.revision,
            restorable_until: *uploader.tracker.restorable_until.borrow(),
            ..self.timeline.clone()
        };
        let command = uploader.intents().await?.add(&intent);
        uploader
            .retry(|| async { Ok(uploader.service.propose(command.clone()).await.map(drop)?) })
            .await;

        let name = Object::Segment(segment.sequence).name(&intent.timeline);
        content.splice(..0, segment.encode_length_delimited_to_vec());
        let object = uploader.seal(&name, content).await?;
        if !uploader.create(&name, &object).await && uploader.get(&name).await != Some(object) {
            return Err(UploadError::Superseded);
        }
        self.publish(before.finished).await
    }

    fn on_commit(&self, before: &Progress, segment: Segment) {
        let mut progress = self.progress();
        (progress.head, progress.is_owner) = (segment, true);
        if let Some(Manifest { revision, bytes, .. }) = before.finished {
            tracing::info!(revision, bytes, "uploaded a snapshot to the archive");
            (progress.pending, progress.finished) = (None, None);
        }
        if before.finished.is_some() || !before.is_owner {
            self.cleanup.notify_one();
        }
        if segment.start == segment.sequence && 1 < segment.sequence {
            self.uploader.tracker.gaps.fetch_add(1, Ordering::Relaxed);
            let (after, before) = (before.head.revision, segment.revision);
            tracing::warn!(
                after,
                before,
                "revisions were compacted before they were archived; recorded the gap, and continuing from a new snapshot"
            );
        }
    }

    async fn publish(&self, snapshot: Option<Manifest>) -> Result<(), UploadError> {
        if let Some(snapshot) = snapshot {
            let name = Object::Manifest(snapshot.sequence).name(&self.timeline.timeline);
            self.uploader
                .create(&name, &self.uploader.seal(&name, snapshot.encode_to_vec()).await?)
                .await;
        }
        Ok(())
    }

    async fn upload_snapshots(
        &self,
        mut requests: mpsc::Receiver<(Segment, StoreSnapshot)>,
    ) -> Infallible {
        let uploader = self.uploader;
        loop {
            let (segment, state) = requests.recv().await.expect("the session holds the sender");
            match uploader.upload_snapshot(&self.timeline.timeline, segment, state).await {
                Ok(manifest) => {
                    self.progress().finished = Some(manifest);
                    uploader.tracker.flush.notify_one();
                }
                Err(error) => {
                    uploader.report(&error);
                    uploader.service.env.sleep(SNAPSHOT_BACKOFF * uploader.options.interval).await;
                    self.progress().pending = None;
                    self.cleanup.notify_one();
                }
            }
        }
    }

    async fn clean_up(&self) -> Result<Infallible, UploadError> {
        let mut checked = None;
        let Uploader { service, options, .. } = self.uploader;
        loop {
            service
                .env
                .timeout(
                    options.snapshot_interval.min(CLEANUP_INTERVAL_MAX),
                    self.cleanup.notified(),
                )
                .await;
            match self.clean_up_once(&mut checked).await {
                Ok(()) => {}
                Err(UploadError::Superseded) => return Err(UploadError::Superseded),
                Err(error) => self.uploader.report(&error),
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
            cutoff: self.uploader.now().saturating_sub(retention),
            settled: if is_owner { pending.unwrap_or(head.sequence) } else { 0 },
            objects: archive.objects(&self.timeline.timeline).await?,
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
            tracing::warn!(
                object = object.name(cleanup.timeline),
                "an object is missing from the archive; uploading a new snapshot"
            );
            self.progress().intact_from = match object {
                Object::Segment(sequence) => sequence,
                Object::Manifest(sequence) | Object::Part(sequence, _) => sequence + 1,
            };
        }
        let mut base = 0;
        if let Some(snapshot) = cleanup.find_base(archive).await? {
            let sequence = snapshot.sequence;
            if checked.is_none_or(|it| it.0 != sequence) {
                *checked =
                    Some((sequence, self.uploader.is_intact(cleanup.timeline, snapshot).await?));
            }
            base = if *checked == Some((sequence, true)) { sequence } else { 0 };
        }
        Ok(cleanup.run(archive, base).await?)
    }
}
