//! Continuous backup: the leader uploads the changes and periodic snapshots to an archive.
//!
//! Segments are numbered consecutively and created with conditional writes, so of two uploaders only
//! one can extend a timeline. The uploader reads the store and queues nothing, so a slow destination
//! costs neither memory nor write latency.

mod access;
mod cleanup;
mod dating;
mod resume;
mod session;
mod snapshot;
mod verify;

use std::{
    convert::Infallible,
    io,
    os::unix::fs::MetadataExt as _,
    path::{self, Path},
    sync::{Arc, Mutex, PoisonError, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use kontiki::{Role, with_causes};

use crate::{
    ArchiveOptions, ConfigError,
    archive::{Archive, ArchiveError, format::millis, origin::Origin},
    state::{
        archive::{ArchiveTracker, Intent, Intents, clock::Reading},
        service::Service,
    },
    status::{Failure, Refusal},
};

/// The size of the records in one object. It bounds memory, and needs no multipart upload.
pub(crate) const OBJECT_BYTES: usize = 4 << 20;

/// How often the state of the member is checked.
const TICK_INTERVAL: Duration = Duration::from_millis(100);

const RETRY_BACKOFF: Duration = Duration::from_secs(1);

/// The shortest time between two warnings about failures.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// Every member warns once the lag exceeds two upload intervals by this much.
const LAG_WARNING: Duration = Duration::from_secs(120);

/// How long a shutdown waits for the last upload.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
enum UploadError {
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    #[error("{}", .0.message())]
    Cluster(tonic::Status),
    #[error("cannot read the store")]
    Store(#[source] io::Error),
    #[error(
        "the destination ignores conditional writes (If-None-Match), which protect the archive from a second uploader; upgrade it or use another one"
    )]
    Unconditional,
    #[error("the snapshot was abandoned, because it kept compacted data on a nearly full disk")]
    DiskSpace,
    /// Another uploader or an import has intervened, or the timeline was deleted.
    #[error("the timeline has changed")]
    Superseded,
}

impl From<Failure> for UploadError {
    fn from(Failure(status): Failure) -> Self {
        Self::Cluster(status)
    }
}

impl ArchiveOptions {
    /// Validates the intervals, without opening the archive or its key.
    ///
    /// # Errors
    ///
    /// Returns the first invalid setting.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if !(TICK_INTERVAL..=Duration::from_hours(24)).contains(&self.interval) {
            return Err(ConfigError::new("archive-interval", "must be between 100ms and 24h"));
        }
        if self.snapshot_interval < self.interval {
            return Err(ConfigError::new(
                "archive-snapshot-interval",
                "must be at least --archive-interval",
            ));
        }
        Ok(())
    }
}

/// Validates the settings and opens the archive. Blocks.
pub(crate) fn open(options: &ArchiveOptions) -> Result<Archive, ConfigError> {
    options.validate()?;
    Archive::open(&options.url, options.key_file.as_deref()).map_err(|error| {
        if matches!(error, ArchiveError::Key { .. }) {
            ConfigError::file("archive-key-file", with_causes(&error))
        } else {
            ConfigError::new("archive-url", with_causes(&error))
        }
    })
}

/// Warns if the archive would be lost together with this member's data. Blocks.
pub(crate) fn check_location(archive: &Archive, data_dir: &Path) {
    let device = |path: &Path| {
        let path = path::absolute(path).ok()?;
        path.ancestors().find_map(|it| it.metadata().ok()).map(|it| it.dev())
    };
    if let Some(dir) = archive.destination.local_path()
        && device(dir) == device(data_dir)
    {
        tracing::warn!(
            dir = %dir.display(),
            "the archive is on the data disk, which it can fill and whose loss it does not survive; set --archive-url to a bucket or to a shared mount"
        );
    }
}

/// What an uploader needs besides its member.
pub(crate) struct Setup {
    pub(crate) archive: Archive,
    pub(crate) options: ArchiveOptions,
    pub(crate) object_bytes: usize,
    /// The last restore or rebuild of the data directory.
    pub(crate) origin: Option<Origin>,
}

/// Tracks the backlog, and uploads it whenever this member is the leader.
pub(crate) async fn run(service: Arc<Service>, setup: Setup) {
    let Some(tracker) = service.archive.clone() else { return };
    let Setup { archive, options, object_bytes, origin } = setup;
    let next_warning = Mutex::default();
    let uploader =
        Uploader { service, tracker, archive, options, object_bytes, origin, next_warning };
    tokio::select! {
        biased;
        () = uploader.observe_elections() => {}
        never = uploader.observe_log() => match never {},
        never = uploader.track() => match never {},
        never = uploader.answer_polls() => match never {},
        never = Box::pin(uploader.test_access()) => match never {},
        () = uploader.upload_while_leading() => {}
    }
}

/// Gives a leader that is shutting down a moment to upload the last changes, or else to date them.
pub(crate) async fn flush(service: &Service) {
    if let Some(tracker) = &service.archive
        && service.soft_state().role == Role::Leader
    {
        let index = service.store.applied_index();
        let mut health = tracker.health.subscribe();
        tracker.is_stopping.store(true, Ordering::Relaxed);
        tracker.flush.notify_one();
        let uploaded = async { health.wait_for(|it| index <= it.uploaded_index).await.is_ok() };
        if service.env.timeout(FLUSH_TIMEOUT, uploaded).await.is_none() {
            tracing::warn!(
                revision = service.store.revision(),
                "stopping before the last changes are archived; the next leader uploads them"
            );
        }
    }
}

struct Uploader {
    service: Arc<Service>,
    tracker: Arc<ArchiveTracker>,
    archive: Archive,
    options: ArchiveOptions,
    object_bytes: usize,
    origin: Option<Origin>,
    next_warning: Mutex<Duration>,
}

impl Uploader {
    /// Follows the progress of the leader, and releases the backlog.
    async fn track(&self) -> Infallible {
        let Service { env, store, reserve, .. } = &*self.service;
        let (mut seen, mut warned_at) = (None, env.now());
        loop {
            if let Ok(intents) = self.intents().await
                && let Some(it) = intents.latest().filter(|it| seen.replace(it.id) != Some(it.id))
            {
                self.tracker.advance((it.archived_index, it.archived_revision));
                if !self.tracker.is_uploading.load(Ordering::Relaxed) {
                    self.follow(it);
                }
            }
            self.tracker.release(reserve.needs_space(store));
            let lag = self.tracker.ages().0.unwrap_or_else(|| self.service.uptime());
            if LAG_WARNING + 2 * self.options.interval < lag && warned_at + LAG_WARNING <= env.now()
            {
                warned_at = env.now();
                tracing::warn!(
                    ?lag,
                    "the archive is behind; check the destination, and the version and settings of the leader"
                );
            }
            env.sleep(TICK_INTERVAL).await;
        }
    }

    fn follow(&self, intent: &Intent) {
        let now = Reading::of(&self.service.env);
        // A follower does not know which side of a jump of its clock is right.
        let time = self.tracker.clock().time(now).min(millis(now.wall));
        self.tracker.health.send_modify(|health| {
            health.timeline.clone_from(&intent.timeline);
            health.verified = intent.verified;
            health.verified_age.update(intent.verified.time, time, now.monotonic);
            if 0 < intent.restorable_until {
                health.uploaded.update(intent.restorable_until, time, now.monotonic);
            }
        });
    }

    async fn upload_while_leading(&self) {
        self.service.readiness.wait_until_ready().await;
        let mut soft_state = self.service.watch_soft_state();
        while soft_state.wait_for(|it| it.role == Role::Leader).await.is_ok() {
            self.tracker.clock().on_election();
            tokio::select! {
                biased;
                is_running = async { soft_state.wait_for(|it| it.role != Role::Leader).await.is_ok() } => {
                    if !is_running { return; }
                }
                never = self.poll_clocks() => match never {},
                never = self.mark_changes() => match never {},
                never = self.upload() => match never {},
            }
        }
    }

    async fn upload(&self) -> Infallible {
        loop {
            let Err(error) = Box::pin(session::run(self)).await;
            if !matches!(error, UploadError::Superseded) {
                self.report(&error);
            }
            self.service.env.sleep(RETRY_BACKOFF).await;
        }
    }

    /// The Unix time in milliseconds, as the members' clocks tell it.
    fn now(&self) -> u64 {
        self.tracker.clock().time(Reading::of(&self.service.env))
    }

    fn random(&self) -> u64 {
        u64::from_le_bytes(self.service.env.random())
    }

    fn report(&self, error: &UploadError) {
        self.tracker.counts.failures.fetch_add(1, Ordering::Relaxed);
        let now = self.service.env.now();
        let mut next_warning = self.next_warning.lock().unwrap_or_else(PoisonError::into_inner);
        if *next_warning <= now {
            *next_warning = now + WARNING_INTERVAL;
            tracing::warn!(error = with_causes(error), "cannot update the archive; retrying");
        }
    }

    /// Repeats an idempotent operation until it succeeds.
    async fn retry<T, F: Future<Output = Result<T, UploadError>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> T {
        loop {
            match attempt().await {
                Ok(result) => return result,
                Err(error) => self.report(&error),
            }
            self.service.env.sleep(RETRY_BACKOFF).await;
        }
    }

    /// Runs blocking work outside the lanes, where heavy clients could delay it.
    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Service) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let service = Arc::clone(&self.service);
        Ok(self.service.env.run_blocking(move || work(&service)).await.ok_or(Refusal::Stopped)?)
    }

    async fn intents(&self) -> Result<Intents, Failure> {
        self.run_blocking(|service| Intents::load(&service.store)).await
    }

    async fn seal(&self, name: &str, content: Vec<u8>) -> Result<Bytes, Failure> {
        let (archive, name, salt) =
            (self.archive.clone(), name.to_owned(), self.service.env.random());
        self.run_blocking(move |_| archive.seal(&name, salt, &content)).await
    }

    /// Creates an object, however long that takes. If one with that name exists, returns it instead. It
    /// may be from an attempt whose response was lost.
    async fn create(&self, name: &str, object: &Bytes) -> Option<Bytes> {
        let attempt = || async { Ok(self.archive.create(name, object.clone()).await?) };
        let existing = self.retry(attempt).await;
        self.tracker.counts.uploaded_bytes.fetch_add(object.len() as u64, Ordering::Relaxed);
        existing
    }

    /// Creates an object that any uploader of the timeline may have created already.
    async fn publish(&self, name: &str, content: Vec<u8>) -> Result<(), Failure> {
        self.create(name, &self.seal(name, content).await?).await;
        Ok(())
    }
}
