//! Continuous backup: the leader uploads the changes and periodic snapshots to an archive.
//!
//! Segments are numbered consecutively and created with conditional writes, so of two uploaders only
//! one can extend a timeline. The uploader reads the store and queues nothing, so a slow destination
//! costs neither memory nor write latency.

mod resume;
mod session;
mod snapshot;

use std::{
    convert::Infallible,
    io,
    sync::{Arc, Mutex, PoisonError, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use kontiki::{Role, with_causes};

use crate::{
    ArchiveOptions, ConfigError,
    archive::{Archive, ArchiveError, format::millis},
    state::{
        archive::{ArchiveTracker, Intents},
        service::Service,
    },
    status::{Failure, Refusal},
};

/// The size of the records in one object. It bounds memory, and needs no multipart upload.
pub(crate) const OBJECT_BYTES: usize = 4 << 20;

/// The resolution of restoring to a time.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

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

/// Validates the settings and opens the archive. Blocks.
pub(crate) fn open(options: &ArchiveOptions) -> Result<Archive, ConfigError> {
    if !(SAMPLE_INTERVAL..=Duration::from_hours(24)).contains(&options.interval) {
        return Err(ConfigError::new("archive-interval", "must be between 100ms and 24h"));
    }
    if options.snapshot_interval < options.interval {
        return Err(ConfigError::new(
            "archive-snapshot-interval",
            "must be at least --archive-interval",
        ));
    }
    Archive::open(&options.url, options.key_file.as_deref()).map_err(|error| {
        let flag = if matches!(error, ArchiveError::Key { .. }) {
            "archive-key-file"
        } else {
            "archive-url"
        };
        ConfigError::new(flag, with_causes(&error))
    })
}

/// Tracks the backlog, and uploads it whenever this member is the leader.
pub(crate) async fn run(
    service: Arc<Service>,
    archive: Archive,
    options: ArchiveOptions,
    object_bytes: usize,
) {
    let Some(tracker) = service.archive.clone() else { return };
    let uploader = Uploader {
        service,
        tracker,
        archive,
        options,
        object_bytes,
        next_warning: Mutex::default(),
    };
    tokio::select! {
        biased;
        never = uploader.track() => match never {},
        () = uploader.upload_while_leading() => {}
    }
}

/// Gives a leader that is shutting down a moment to upload the last changes.
pub(crate) async fn flush(service: &Service) {
    if let Some(tracker) = &service.archive
        && service.soft_state().role == Role::Leader
    {
        let (now, mut progress) =
            (millis(service.env.unix_time()), tracker.restorable_until.subscribe());
        // Times are in milliseconds, and an earlier upload may have the same one.
        service.env.sleep(Duration::from_millis(1)).await;
        tracker.flush.notify_one();
        let uploaded = async { progress.wait_for(|until| now < *until).await.is_ok() };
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
    next_warning: Mutex<Duration>,
}

impl Uploader {
    async fn track(&self) -> Infallible {
        let Service { env, store, reserve, .. } = &*self.service;
        let (mut seen, mut warned_at) = (None, env.now());
        loop {
            let read = self
                .run_blocking(|service| (service.store.applied().0, Intents::load(&service.store)));
            if let Ok((index, intents)) = read.await {
                if let Some(it) = intents.latest().filter(|it| seen.replace(it.id) != Some(it.id)) {
                    // The clock of an earlier leader may be ahead.
                    self.tracker.advance(
                        (it.archived_index, it.archived_revision),
                        it.restorable_until.min(self.now()),
                    );
                }
                self.tracker.tick(env.now(), (index, self.now()), reserve.needs_space(store));
            }
            let lag = self.tracker.lag(env.unix_time()).unwrap_or_else(|| self.service.uptime());
            if LAG_WARNING + 2 * self.options.interval < lag && warned_at + LAG_WARNING <= env.now()
            {
                warned_at = env.now();
                tracing::warn!(
                    ?lag,
                    "the archive is behind; check the destination, and the version and settings of the leader"
                );
            }
            env.sleep(SAMPLE_INTERVAL).await;
        }
    }

    async fn upload_while_leading(&self) {
        self.service.readiness.wait_until_ready().await;
        let mut soft_state = self.service.watch_soft_state();
        while soft_state.wait_for(|it| it.role == Role::Leader).await.is_ok() {
            let Err(error) = tokio::select! {
                biased;
                () = async { drop(soft_state.wait_for(|it| it.role != Role::Leader).await) } => {
                    if soft_state.has_changed().is_err() { return; }
                    continue;
                }
                result = Box::pin(session::run(self)) => result,
            };
            if !matches!(error, UploadError::Superseded) {
                self.report(&error);
            }
            self.service.env.sleep(RETRY_BACKOFF).await;
        }
    }

    fn now(&self) -> u64 {
        millis(self.service.env.unix_time())
    }

    fn random(&self) -> u64 {
        u64::from_le_bytes(self.service.env.random())
    }

    fn report(&self, error: &UploadError) {
        self.tracker.failures.fetch_add(1, Ordering::Relaxed);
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

    /// Downloads an object, however long that takes.
    async fn get(&self, name: &str) -> Option<Bytes> {
        self.retry(|| async {
            Ok(self.archive.destination.get(name).await.map_err(ArchiveError::Destination)?)
        })
        .await
    }

    /// Creates an object, however long that takes. Returns `false` if it exists, which may also be the
    /// result of an attempt whose response was lost.
    async fn create(&self, name: &str, object: &Bytes) -> bool {
        let attempt = || async {
            Ok(self
                .archive
                .destination
                .create(name, object.clone())
                .await
                .map_err(ArchiveError::Destination)?)
        };
        let is_created = self.retry(attempt).await;
        self.tracker.uploaded_bytes.fetch_add(object.len() as u64, Ordering::Relaxed);
        is_created
    }
}
