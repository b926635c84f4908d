//! Extends a timeline until this member loses the leadership or another uploader intervenes.
//!
//! Changes, snapshots, verification and cleanup proceed concurrently, so a large snapshot does not increase the
//! lag. A snapshot is committed by the next segment. A superseded uploader therefore cannot complete
//! one, and its successor can delete the parts.

use std::{
    convert::Infallible,
    sync::{Arc, Mutex, MutexGuard, PoisonError, atomic::Ordering},
    time::Duration,
};

use kontiki_store::StoreSnapshot;
use prost::Message as _;
use tokio::sync::{Notify, mpsc};

use super::{UploadError, Uploader};
use crate::{
    ArchiveOptions,
    archive::{
        format::{Census, Manifest, Object, Segment, millis, node_bit},
        legacy,
        origin::Origin,
    },
    state::archive::{
        Intent, Lineage, Verified,
        encode::{Changes, Start},
    },
    status::Failure,
};

/// An idle cluster uploads an empty segment this often, which extends the restorable times.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(30);

/// A snapshot is taken early once the changes exceed both this size and twice that of the last
/// snapshot. This bounds the duration of a restore.
const CHANGE_BYTES_MIN: u64 = 1 << 30;

/// The backoff after a failed snapshot, in upload intervals.
const SNAPSHOT_BACKOFF: u32 = 10;

pub(super) async fn run(uploader: &Uploader) -> Result<Infallible, UploadError> {
    let (timeline, head) = uploader.resume().await?;
    let now = uploader.now();
    let is_new = head.sequence == 0 && head.steady_time == 0;
    let steady_time = if is_new { now } else { legacy::steady_time_after(&head, now) };
    let verified = timeline.verified;
    let session = Session {
        uploader,
        timeline,
        began: (steady_time, uploader.service.env.now()),
        progress: Mutex::new(Progress { head, ..Progress::default() }),
        cleanup: Notify::new(),
    };
    session.update_verified(|it| *it = verified);
    uploader.tracker.is_uploading.store(true, Ordering::Relaxed);
    // If the destination is full, no upload succeeds before a cleanup.
    session.cleanup.notify_one();
    let (sender, receiver) = mpsc::channel(1);
    tokio::select! {
        biased;
        result = session.upload_changes(&sender) => result,
        never = session.upload_snapshots(receiver) => match never {},
        result = session.clean_up() => result,
        never = session.verify_snapshots() => match never {},
        never = session.verify_changes() => match never {},
        never = session.scrub() => match never {},
    }
}

pub(super) struct Session<'a> {
    pub(super) uploader: &'a Uploader,
    /// The fields that all intents of the timeline share.
    pub(super) timeline: Intent,
    /// The [steady time](Segment::steady_time) and the monotonic time at the start.
    began: (u64, Duration),
    progress: Mutex<Progress>,
    pub(super) cleanup: Notify,
}

impl Drop for Session<'_> {
    fn drop(&mut self) {
        self.uploader.tracker.is_uploading.store(false, Ordering::Relaxed);
    }
}

#[derive(Clone, Copy, Default)]
pub(super) struct Progress {
    /// The last segment.
    pub(super) head: Segment,
    /// Whether this session has uploaded it, which fences all earlier uploaders.
    pub(super) is_owner: bool,
    /// The sequence number of the snapshot that is started but not yet published.
    pub(super) pending: Option<u64>,
    /// That snapshot, once all of its parts are uploaded.
    finished: Option<Manifest>,
    /// The snapshots before this sequence number cannot reach the head, because an object is unusable.
    pub(super) intact_from: u64,
    /// The latest listing has found this timeline.
    pub(super) is_listed: bool,
    /// An operator has asked for a snapshot with at least this sequence number.
    wanted_from: u64,
    pub(super) repairs: Repairs,
    pub(super) verified: Verified,
    /// What the last intent has told the followers.
    announced: Verified,
}

/// Delays the snapshots that replace damaged objects, so that they cannot fill a destination that
/// damages every upload.
#[derive(Clone, Copy, Default)]
pub(super) struct Repairs {
    delay: Duration,
    /// The monotonic time from which the next one may start.
    due: Option<Duration>,
}

impl Repairs {
    pub(super) fn schedule(&mut self, now: Duration, options: &ArchiveOptions) {
        let is_recurring =
            self.due.is_some_and(|it| now < it.saturating_add(options.snapshot_interval));
        let longer =
            options.interval.max(self.delay.saturating_mul(2)).min(options.snapshot_interval);
        self.delay = if is_recurring { longer } else { Duration::ZERO };
        self.due = Some(now.saturating_add(self.delay));
    }
}

impl Progress {
    /// The snapshot from which `segment` can be restored.
    pub(super) fn base_of(&self, segment: &Segment) -> Option<Manifest> {
        segment.snapshot.filter(|it| segment.start.max(self.intact_from) <= it.sequence)
    }

    fn needs_snapshot(&self, segment: &Segment, interval: Duration, now: Duration) -> bool {
        let is_due = self.base_of(segment).is_none_or(|last| {
            let changed = segment.change_bytes.saturating_sub(last.change_bytes);
            millis(interval) <= segment.time.abs_diff(last.time)
                || CHANGE_BYTES_MIN.max(last.bytes.saturating_mul(2)) < changed
        });
        let is_wanted = segment.snapshot.map_or(0, |it| it.sequence) < self.wanted_from;
        self.pending.is_none()
            && (is_wanted || (is_due && self.repairs.due.is_none_or(|it| it <= now)))
    }

    /// Whether the followers or a later restore must learn something before the next heartbeat.
    fn has_news(&self, segment: &Segment) -> bool {
        let unstarted = |segment: &Segment| segment.census.map(|it| it.unstarted);
        !self.is_owner
            || self.finished.is_some()
            || self.verified.snapshot != self.announced.snapshot
            || unstarted(segment) != unstarted(&self.head)
            || segment.label().is_disputed() != self.head.label().is_disputed()
    }
}

impl Session<'_> {
    pub(super) fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn steady_time(&self) -> u64 {
        let (time, at) = self.began;
        time.saturating_add(millis(self.uploader.service.env.now().saturating_sub(at)))
    }

    fn census(&self) -> Census {
        let service = &self.uploader.service;
        let members = service.registry.members();
        let unstarted = members.iter().filter(|it| it.client_urls.is_empty() && !it.is_witness);
        Census {
            keys: service.store.key_count() as u64,
            bytes: service.store.quota_usage_bytes(),
            quota_bytes: service.settings.limits.quota_bytes.unwrap_or_default(),
            unstarted: unstarted.map(|it| node_bit(it.node.get())).sum(),
        }
    }

    fn next_segment(&self, before: &Progress, changes: &Changes) -> Segment {
        let (head, sequence) = (before.head, before.head.sequence + 1);
        let mut segment = Segment {
            sequence,
            id: self.uploader.random(),
            previous_id: head.id,
            start: if changes.is_gap { sequence } else { head.start },
            time: changes.label.time,
            dating: changes.label.dating,
            steady_time: self.steady_time(),
            last_irregular: if changes.is_irregular { sequence } else { head.last_irregular },
            change_bytes: head.change_bytes.saturating_add(changes.records.len() as u64),
            snapshot: before.finished.or(head.snapshot),
            census: Some(self.census()),
            ..head
        };
        segment.set_cursor(changes.cursor);
        segment
    }

    async fn upload_changes(
        &self,
        snapshots: &mpsc::Sender<(Segment, StoreSnapshot)>,
    ) -> Result<Infallible, UploadError> {
        let Uploader { service, tracker, options, .. } = self.uploader;
        let head = self.progress().head;
        self.uploader.retry(|| self.uploader.probe()).await;
        // The previous uploader may have stopped before it published the manifest.
        self.publish(head.snapshot.as_ref()).await?;
        let mut cursor = (0 < head.sequence).then(|| head.cursor());
        loop {
            let interval = service.env.sleep(options.interval);
            // The requester waits for a snapshot after the latest intent. The first segment of a
            // session may reuse the sequence number of that intent.
            if self.progress().is_owner && tracker.wants_snapshot.swap(false, Ordering::Relaxed) {
                let mut progress = self.progress();
                progress.wanted_from = progress.head.sequence + 1;
            }
            let label = self.progress().head.label();
            let changes = self.read_changes(Start { cursor, label }).await?;
            let (before, is_current) = (*self.progress(), changes.state.is_some());
            let segment = self.next_segment(&before, &changes);
            let needs_snapshot =
                before.needs_snapshot(&segment, options.snapshot_interval, service.env.now());
            let mut state = changes.state.filter(|_| needs_snapshot);
            if !changes.records.is_empty()
                || changes.is_gap
                || state.is_some()
                || before.has_news(&segment)
                || millis(HEARTBEAT_INTERVAL) <= segment.time.abs_diff(before.head.time)
            {
                tokio::select! {
                    biased;
                    result = self.commit(&before, &segment, changes.records) => result?,
                    never = self.uploader.release_for_space(&mut state) => match never {},
                }
                self.on_commit(&before, &segment);
            }
            if let Some(state) = state
                && snapshots.try_send((segment, state)).is_ok()
            {
                self.progress().pending = Some(segment.sequence);
            }
            cursor = Some(changes.cursor);
            self.on_archived(&segment);
            if is_current {
                tokio::select! {
                    biased;
                    () = interval => {}
                    () = tracker.flush.notified() => {}
                }
            }
        }
    }

    /// Records that the archive has every change up to `segment`, which is not uploaded if it is empty.
    fn on_archived(&self, segment: &Segment) {
        let Uploader { service, tracker, .. } = self.uploader;
        tracker.advance((segment.tables_index, segment.revision));
        if self.progress().base_of(segment).is_some() {
            let time = self.uploader.now();
            tracker.health.send_modify(|health| {
                health.uploaded.update(segment.time, time, service.env.now());
                health.uploaded_index = segment.tables_index;
            });
        }
    }

    async fn read_changes(&self, start: Start) -> Result<Changes, UploadError> {
        let Uploader { tracker, object_bytes, .. } = self.uploader;
        let (tracker, bytes_max, lineage) =
            (Arc::clone(tracker), *object_bytes, self.timeline.lineage);
        let clock = self.uploader.decided_clock().await;
        let read = self.uploader.run_blocking(move |service| {
            let changes = Changes::read(&service.store, &tracker, &clock, start, bytes_max);
            let changes = service.report_corruption(changes);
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
        segment: &Segment,
        mut content: Vec<u8>,
    ) -> Result<(), UploadError> {
        let uploader = self.uploader;
        let intent = Intent {
            sequence: segment.sequence,
            id: segment.id,
            archived_index: before.head.tables_index,
            archived_revision: before.head.revision,
            restorable_until: uploader.tracker.health.borrow().uploaded.time,
            verified: before.verified,
            ..self.timeline.clone()
        };
        let command = uploader.intents().await?.add(&intent);
        uploader
            .retry(|| async { Ok(uploader.service.propose(command.clone()).await.map(drop)?) })
            .await;

        let name = Object::Segment(segment.sequence).name(&intent.timeline);
        content.splice(..0, segment.encode_length_delimited_to_vec());
        let object = uploader.seal(&name, content).await?;
        if uploader.create(&name, &object).await.is_some_and(|existing| existing != object) {
            return Err(UploadError::Superseded);
        }
        if let Some(origin) = intent.origin.filter(|_| !before.is_owner) {
            uploader
                .publish(&Origin::object_name(&intent.timeline), origin.encode_to_vec())
                .await?;
        }
        self.publish(before.finished.as_ref()).await
    }

    fn on_commit(&self, before: &Progress, segment: &Segment) {
        let mut progress = self.progress();
        (progress.head, progress.is_owner, progress.announced) = (*segment, true, before.verified);
        if let Some(Manifest { sequence, revision, bytes, .. }) = before.finished {
            tracing::info!(revision, bytes, "uploaded a snapshot to the archive");
            (progress.pending, progress.finished) = (None, None);
            // A request that arrived during this snapshot must not wait for the interval.
            if sequence < progress.wanted_from {
                self.uploader.tracker.flush.notify_one();
            }
        }
        if before.finished.is_some() || !before.is_owner {
            self.cleanup.notify_one();
        }
        if segment.start == segment.sequence && 1 < segment.sequence {
            self.uploader.tracker.counts.gaps.fetch_add(1, Ordering::Relaxed);
            let (after, before) = (before.head.revision, segment.revision);
            tracing::warn!(
                after,
                before,
                "revisions were compacted before they were archived; recorded the gap, and continuing from a new snapshot"
            );
        }
    }

    async fn publish(&self, snapshot: Option<&Manifest>) -> Result<(), UploadError> {
        if let Some(snapshot) = snapshot {
            let name = Object::Manifest(snapshot.sequence).name(&self.timeline.timeline);
            self.uploader.publish(&name, snapshot.encode_to_vec()).await?;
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
            match uploader.upload_snapshot(&self.timeline.timeline, &segment, state).await {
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
}
