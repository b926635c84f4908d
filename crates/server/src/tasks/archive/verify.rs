//! Reads the uploads back, and replaces a damaged one with a new snapshot.
//!
//! Each new object is downloaded and decoded once, as a restore would. The objects of the newest
//! verified point are then read again and again, much more slowly. A restore finds them through
//! listings, so nothing counts as verified unless those work too.

use std::{
    collections::BTreeSet, convert::Infallible, io, ops::ControlFlow::Continue,
    sync::atomic::Ordering, time::Duration,
};

use bytes::Bytes;

use super::{RETRY_BACKOFF, TICK_INTERVAL, UploadError, session::Session};
use crate::{
    archive::{
        ArchiveError, Damage, DamageKind,
        chain::Chain,
        format::{Item, Manifest, Object, Segment},
    },
    state::archive::Verified,
};

/// The rate at which new snapshots are read, and separately new segments.
const READ_BYTES_PER_SECOND: u32 = 32 << 20;

/// The rate at which verified objects are read again.
const SCRUB_BYTES_PER_SECOND: u32 = 64 << 10;

/// An object is unusable if its download fails this often, while that of another one succeeds.
const DOWNLOADS_MAX: u32 = 5;

/// The result of reading one object.
struct Read {
    chain: Chain,
    /// The header, if it is a segment.
    segment: Option<Box<Segment>>,
}

fn transfer_time(bytes: usize, bytes_per_second: u32) -> Duration {
    Duration::from_secs(bytes as u64) / bytes_per_second
}

impl Session<'_> {
    /// Distinguishes an outage from an object that cannot be read, as in a cold storage class.
    async fn download(&self, object: Object) -> Result<Option<Bytes>, ArchiveError> {
        let (destination, timeline) = (&self.uploader.archive.destination, &self.timeline.timeline);
        let mut attempts = 0;
        loop {
            let error = match destination.get(&object.name(timeline)).await {
                Ok(stored) => return Ok(stored),
                Err(error) => error,
            };
            let head = Object::Segment(self.progress().head.sequence).name(timeline);
            if destination.get(&head).await.is_err() {
                return Err(ArchiveError::Destination(error));
            }
            attempts += 1;
            if attempts == DOWNLOADS_MAX {
                return Err(Damage::unreadable(timeline, object, &error).into());
            }
            self.uploader
                .service
                .env
                .sleep(self.uploader.options.interval.min(RETRY_BACKOFF))
                .await;
        }
    }

    /// Downloads an object and decodes its content. Also returns its stored size.
    async fn fetch<T: Send + 'static>(
        &self,
        object: Object,
        decode: impl FnOnce(Bytes) -> Result<T, DamageKind> + Send + 'static,
    ) -> Result<(T, usize), UploadError> {
        let timeline = &self.timeline.timeline;
        let (archive, name) = (self.uploader.archive.clone(), object.name(timeline));
        let stored = self.download(object).await?;
        let bytes = stored.as_ref().map_or(0, Bytes::len);
        let decoded = self.uploader.run_blocking(move |_| decode(archive.unseal(&name, stored)?));
        let damage = |kind| ArchiveError::from(Damage::new(timeline, object, kind));
        Ok((decoded.await?.map_err(damage)?, bytes))
    }

    /// Decodes an object as the next one of `chain`, at a bounded rate.
    async fn read_back(&self, object: Object, mut chain: Chain) -> Result<Read, UploadError> {
        self.check_listed().await?;
        let decode = move |content| {
            let mut segment = None;
            let mut visit = |item| {
                if let Item::End(header) = item {
                    segment = Some(header);
                }
                Continue(())
            };
            let Continue(()) = chain.read::<Infallible>(object, content, &mut visit)?;
            Ok(Read { chain, segment })
        };
        let (read, bytes) = self.fetch(object, decode).await?;
        self.uploader.service.env.sleep(transfer_time(bytes, READ_BYTES_PER_SECOND)).await;
        Ok(read)
    }

    /// Reads a whole snapshot, and records that it is intact. A failed download is not retried here,
    /// so that the caller can choose a later snapshot.
    pub(super) async fn verify_snapshot(&self, snapshot: &Manifest) -> Result<(), UploadError> {
        let mut chain = Chain::new(snapshot.id, snapshot.revision);
        for object in snapshot.parts().chain([Object::Manifest(snapshot.sequence)]) {
            chain = self.read_back(object, chain).await?.chain;
        }
        self.update_verified(|verified| verified.add_snapshot(snapshot));
        Ok(())
    }

    /// Lists the objects of the timeline, as a restore would find them.
    pub(super) async fn list(&self) -> Result<BTreeSet<Object>, ArchiveError> {
        let archive = &self.uploader.archive;
        let timeline = &self.timeline.timeline;
        let listing = async {
            let objects = archive.objects(timeline).await?;
            if objects.is_empty() || archive.timeline_names().await?.contains(timeline) {
                return Ok(objects);
            }
            Err(ArchiveError::Destination(io::Error::other(
                "its listing omits the current timeline",
            )))
        };
        let objects = listing.await;
        self.progress().is_listed = objects.as_ref().is_ok_and(|objects| !objects.is_empty());
        objects
    }

    /// Repeats the listing, unless the latest one has succeeded.
    async fn check_listed(&self) -> Result<(), ArchiveError> {
        let is_listed = self.progress().is_listed;
        if is_listed || !self.list().await?.is_empty() { Ok(()) } else { Err(ArchiveError::Empty) }
    }

    pub(super) async fn verify_snapshots(&self) -> Infallible {
        loop {
            let progress = *self.progress();
            let is_new =
                |it: &Manifest| progress.is_owner && progress.verified.snapshot < it.sequence;
            let result = match progress.base_of(&progress.head).filter(is_new) {
                Some(snapshot) => self.verify_snapshot(&snapshot).await.map(|()| true),
                None => Ok(false),
            };
            self.after_step(result).await;
        }
    }

    pub(super) async fn verify_changes(&self) -> Infallible {
        loop {
            let result = self.verify_next_segment().await;
            self.after_step(result).await;
        }
    }

    /// Returns whether there was a segment to read.
    async fn verify_next_segment(&self) -> Result<bool, UploadError> {
        let progress = *self.progress();
        let Verified { snapshot, sequence, id, last_revision, .. } = progress.verified;
        let reachable = progress.head.start.max(progress.intact_from)..progress.head.sequence;
        if snapshot == 0 || !reachable.contains(&sequence) {
            return Ok(false);
        }
        let read = self.read_back(Object::Segment(sequence + 1), Chain::new(id, last_revision));
        if let Some(segment) = read.await?.segment {
            self.update_verified(|verified| verified.add_segment(&segment));
        }
        Ok(true)
    }

    /// Handles a failure, and waits unless the step has made progress.
    async fn after_step(&self, result: Result<bool, UploadError>) {
        let pause = match result {
            Ok(true) => return,
            Ok(false) => TICK_INTERVAL,
            Err(UploadError::Archive(ArchiveError::Damaged(damage))) => {
                self.on_damage(&damage);
                TICK_INTERVAL
            }
            Err(error) => {
                self.uploader.report(&error);
                RETRY_BACKOFF
            }
        };
        self.uploader.service.env.sleep(pause).await;
    }

    /// Finds damage that occurs after the verification. The checksum suffices for that.
    pub(super) async fn scrub(&self) -> Infallible {
        let (env, pause) = (&self.uploader.service.env, self.uploader.options.interval / 2);
        loop {
            env.sleep(pause).await;
            let progress = *self.progress();
            let verified = progress.verified;
            let snapshot = progress.head.snapshot.filter(|it| it.sequence == verified.snapshot);
            let Some(snapshot) = snapshot else { continue };
            let segments = (snapshot.sequence + 1..=verified.sequence).rev().map(Object::Segment);
            for object in
                segments.chain([Object::Manifest(snapshot.sequence)]).chain(snapshot.parts())
            {
                if self.progress().verified.snapshot != snapshot.sequence {
                    break;
                }
                match self.fetch(object, |_| Ok(())).await {
                    Ok(((), bytes)) => {
                        env.sleep(pause.max(transfer_time(bytes, SCRUB_BYTES_PER_SECOND))).await;
                    }
                    Err(error) => self.after_step(Err(error)).await,
                }
            }
        }
    }

    /// Withdraws the points that need an unusable object, and schedules a snapshot if the head is one.
    pub(super) fn on_damage(&self, damage: &Damage) {
        let intact_from = match damage.object {
            Object::Segment(sequence) => sequence,
            Object::Manifest(sequence) | Object::Part(sequence, _) => sequence + 1,
        };
        self.update_verified(|verified| {
            let is_needed = match damage.object {
                Object::Segment(it) => verified.snapshot < it && it <= verified.sequence,
                Object::Manifest(it) | Object::Part(it, _) => verified.snapshot == it,
            };
            if is_needed {
                *verified = Verified::default();
            }
        });
        let mut progress = self.progress();
        // Retention may have deleted an object that a later snapshot has replaced.
        let is_current =
            progress.base_of(&progress.head).is_some_and(|it| it.sequence < intact_from);
        progress.intact_from = progress.intact_from.max(intact_from);
        if is_current {
            let (now, options) = (self.uploader.service.env.now(), &self.uploader.options);
            progress.repairs.schedule(now, options);
            self.uploader.tracker.counts.damaged_objects.fetch_add(1, Ordering::Relaxed);
            self.uploader.tracker.flush.notify_one();
            tracing::warn!(%damage, "an object in the archive is unusable; uploading a new snapshot");
        }
    }

    pub(super) fn update_verified(&self, update: impl FnOnce(&mut Verified)) {
        let verified = {
            let mut progress = self.progress();
            update(&mut progress.verified);
            progress.verified
        };
        let (time, now) = (self.uploader.now(), self.uploader.service.env.now());
        self.uploader.tracker.health.send_modify(|health| {
            health.timeline.clone_from(&self.timeline.timeline);
            health.verified = verified;
            health.verified_age.update(verified.time, time, now);
        });
    }
}
