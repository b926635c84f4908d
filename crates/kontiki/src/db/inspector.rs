//! Scans and verifies a database on background threads, which end before it is closed or replaced.

use std::{
    io,
    sync::{Arc, Mutex},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use kontiki_raft::Index;

use super::{
    Database, Digest, Interrupt, VerifyFn,
    control::{Shared, record::reason},
    digest::Scope,
    error::{catch_engine_panic, corruption},
    interrupt::InterruptOnDrop,
};
use crate::{platform::lock, with_causes};

/// A query that keeps failing for another reason causes at most one verification in this time.
const VERIFY_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct Inspector {
    shared: Arc<Shared>,
    /// Whether the work runs on the caller's thread, as in a simulation.
    pub(super) is_inline: bool,
    scan: Option<Job>,
    verification: Mutex<Option<(Instant, Job)>>,
}

/// Interrupts its thread when it is dropped, and waits for it.
struct Job {
    running: Option<(InterruptOnDrop, JoinHandle<()>)>,
}

impl Inspector {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, is_inline: false, scan: None, verification: Mutex::default() }
    }

    /// Computes the digest for the comparison at `at`, which is the database's current position.
    pub(super) fn scan<D: Database>(
        &mut self,
        database: &D,
        at: Index,
        scope: Scope,
        verifies: bool,
    ) {
        let shared = Arc::clone(&self.shared);
        let view = catch_engine_panic(|| database.view());
        let verify = database.verifier();
        let is_inline = self.is_inline || scope == Scope::Schema;
        let job = Job::start(is_inline, move |interrupt| {
            let started = Instant::now();
            let was_corrupt = shared.status.borrow().corruption.is_some();
            let mut digest = Digest::new(scope, interrupt.clone(), Arc::clone(&shared.space));
            let scanned = match catch_engine_panic(|| D::digest(&view?, &mut digest)) {
                Ok(()) if verifies => catch_engine_panic(|| verify(interrupt)),
                scanned => scanned.map_err(|error| diagnose(error, verify, interrupt)),
            };
            if interrupt.is_set() {
                return;
            }
            if was_corrupt && verifies && scanned.is_ok() {
                shared.update(|coordinator| coordinator.repair.on_verified());
            }
            let tables = scanned.map(|()| digest.finish()).map_err(|error| {
                shared.on_error(&error);
                reason(with_causes(&error))
            });
            let took = (!is_inline).then(|| started.elapsed());
            shared.update(|coordinator| coordinator.comparisons.on_scanned(at, tables, took));
        });
        match job {
            Ok(_) if is_inline => {}
            Ok(job) => self.scan = Some(job),
            Err(error) => self.shared.update(|coordinator| {
                coordinator.comparisons.on_scanned(at, Err(error.to_string()), None);
            }),
        }
    }

    /// Checks whether corruption has made a query fail.
    pub(super) fn suspect(&self, verify: VerifyFn) {
        let mut latest = lock(&self.verification);
        let is_recent =
            |(at, job): &(Instant, Job)| at.elapsed() < VERIFY_INTERVAL || job.is_running();
        if !self.is_inline && latest.as_ref().is_some_and(is_recent) {
            return;
        }
        let shared = Arc::clone(&self.shared);
        let job = Job::start(self.is_inline, move |interrupt| {
            if let Err(error) = catch_engine_panic(|| verify(interrupt)) {
                shared.on_error(&error);
            }
        });
        // If no thread is available, the next failure tries again.
        *latest = job.ok().map(|job| (Instant::now(), job));
    }

    pub(super) fn cancel(&mut self) {
        self.scan = None;
        *lock(&self.verification) = None;
    }
}

impl Drop for Inspector {
    fn drop(&mut self) {
        self.shared.close();
    }
}

/// Returns the corruption that explains `error`, if `verify` finds any, and otherwise `error`.
pub(super) fn diagnose(error: io::Error, verify: VerifyFn, interrupt: &Interrupt) -> io::Error {
    let is_explained =
        matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::Unsupported);
    if is_explained || corruption(&error).is_some() || interrupt.is_set() {
        return error;
    }
    let found = catch_engine_panic(|| verify(interrupt)).err();
    found.filter(|found| corruption(found).is_some()).unwrap_or(error)
}

impl Job {
    fn start(is_inline: bool, work: impl FnOnce(&Interrupt) + Send + 'static) -> io::Result<Self> {
        let guard = InterruptOnDrop::default();
        let interrupt = guard.interrupt();
        if is_inline {
            work(&interrupt);
            return Ok(Self { running: None });
        }
        let builder = thread::Builder::new().name("kontiki-db-scan".to_owned());
        Ok(Self { running: Some((guard, builder.spawn(move || work(&interrupt))?)) })
    }

    fn is_running(&self) -> bool {
        self.running.as_ref().is_some_and(|(_, thread)| !thread.is_finished())
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        if let Some((guard, thread)) = self.running.take() {
            drop(guard);
            drop(thread.join());
        }
    }
}
