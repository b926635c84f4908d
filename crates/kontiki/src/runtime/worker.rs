//! The threads of a node or a host, and a shutdown that does not wait forever for an endless command.
//!
//! The threads can outlive their node, if it is stuck or its tokio runtime ends. The data directory
//! stays locked until the last of them has ended.

use std::{
    io,
    sync::{
        Arc, Mutex, OnceLock, PoisonError, Weak,
        atomic::{AtomicBool, Ordering},
        mpsc::{self, Receiver, RecvTimeoutError},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use tracing::Span;

use crate::{Fault, machine::cancellation::Cancellation};

/// How long a shutdown waits for a command that cannot be interrupted.
const ABANDON_AFTER: Duration = Duration::from_secs(10);

/// How long the end of the runtime waits for the threads. They may be waiting for one of its tasks.
const DROP_TIMEOUT: Duration = Duration::from_secs(3);

const CHECK_INTERVAL: Duration = Duration::from_millis(100);

thread_local! {
    /// [`Worker::is_abandonable`] of this thread.
    static IS_ABANDONABLE: OnceLock<Arc<AtomicBool>> = const { OnceLock::new() };
}

/// Keeps the data directory locked while any clone exists. Each thread has one.
#[derive(Clone, Default)]
pub(crate) struct DirectoryGuard(Arc<LockOwner>);

type LockOwner = Mutex<Vec<Box<dyn Send>>>;

impl DirectoryGuard {
    /// Takes over a lock, or the log that holds it.
    pub(crate) fn keep(&self, owner: impl Send + 'static) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(Box::new(owner));
    }
}

/// The event loop's reference to a [`DirectoryGuard`]. It must not drop a log, which may block.
#[derive(Clone)]
pub(crate) struct WeakDirectoryGuard(Weak<LockOwner>);

impl WeakDirectoryGuard {
    /// Returns `None` once another node may use the directory.
    pub(crate) fn upgrade(&self) -> Option<DirectoryGuard> {
        self.0.upgrade().map(DirectoryGuard)
    }
}

/// Cancels a snapshot or a restore if its node is dropped without being stopped.
pub(crate) struct CancelOnDrop(pub(crate) Cancellation);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

struct Worker {
    thread: JoinHandle<()>,
    /// Disconnects when the thread ends.
    ended: Receiver<()>,
    is_abandonable: Arc<AtomicBool>,
}

/// Spawns the threads of a node or a host that is starting.
pub(crate) struct WorkersBuilder {
    span: Span,
    directory: DirectoryGuard,
    workers: Vec<Worker>,
}

impl WorkersBuilder {
    pub(crate) fn new(span: Span) -> Self {
        Self { span, directory: DirectoryGuard::default(), workers: Vec::new() }
    }

    pub(crate) fn directory(&self) -> &DirectoryGuard {
        &self.directory
    }

    /// Spawns a thread that can use the current tokio runtime, as async clients need to.
    pub(crate) fn spawn(
        &mut self,
        name: String,
        run: impl FnOnce() + Send + 'static,
    ) -> io::Result<()> {
        self.spawn_boxed(name, Box::new(run))
    }

    /// Not generic, so that it is not compiled again for each state machine.
    fn spawn_boxed(&mut self, name: String, run: Box<dyn FnOnce() + Send>) -> io::Result<()> {
        let (running, ended) = mpsc::channel();
        let is_abandonable = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_abandonable);
        let runtime = tokio::runtime::Handle::current();
        let span = self.span.clone();
        let directory = self.directory.clone();
        let thread = thread::Builder::new().name(name).spawn(move || {
            // These are dropped in reverse order, so the directory is free once all have ended.
            let _running = running;
            let _runtime = runtime.enter();
            let _entered = span.enter();
            let _directory = directory;
            IS_ABANDONABLE.with(|slot| drop(slot.set(flag)));
            run();
        })?;
        self.workers.push(Worker { thread, ended, is_abandonable });
        Ok(())
    }

    pub(crate) fn build(self) -> Workers {
        let directory = WeakDirectoryGuard(Arc::downgrade(&self.directory.0));
        Workers { directory, running: self.workers }
    }
}

/// The threads of a running node or host. Their job queues must be dropped before this.
pub(crate) struct Workers {
    pub(crate) directory: WeakDirectoryGuard,
    running: Vec<Worker>,
}

impl Workers {
    /// Waits for the threads of a node that has stopped with `fault`, and returns the fault to report.
    pub(crate) fn join(mut self, fault: Fault) -> Fault {
        let mut workers = std::mem::take(&mut self.running);
        let deadline = Instant::now() + ABANDON_AFTER;
        let is_abandonable = |worker: &Worker| worker.is_abandonable.load(Ordering::Relaxed);
        while let Some(last) = workers.last() {
            if last.ended.recv_timeout(CHECK_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                // A thread that panicked has reported it.
                drop(workers.pop().map(|worker| worker.thread.join()));
            } else if deadline <= Instant::now() && workers.iter().any(is_abandonable) {
                // The remaining threads may be waiting for the stuck one.
                return if matches!(fault, Fault::Shutdown) { Fault::Stuck } else { fault };
            }
        }
        fault
    }
}

/// A runtime that ends drops the event loop. Waiting here lets the application reopen the directory
/// as soon as it has dropped the runtime.
impl Drop for Workers {
    fn drop(&mut self) {
        let deadline = Instant::now() + DROP_TIMEOUT;
        for worker in &self.running {
            let timeout = deadline.saturating_duration_since(Instant::now());
            if worker.ended.recv_timeout(timeout) == Err(RecvTimeoutError::Timeout) {
                tracing::warn!(
                    thread = worker.thread.thread().name(),
                    "the tokio runtime has ended, but a thread is still running; the data \
                     directory stays locked until it returns. Await `shutdown` first",
                );
                return;
            }
        }
    }
}

/// Runs code that a shutdown may leave behind. Its caller must discard its effects once the node has
/// stopped.
#[cfg(feature = "serde")]
pub(crate) fn abandonable<T>(run: impl FnOnce() -> T) -> T {
    let set = |value| {
        IS_ABANDONABLE.with(|slot| slot.get().map(|flag| flag.store(value, Ordering::Relaxed)))
    };
    set(true);
    let result = run();
    set(false);
    result
}
