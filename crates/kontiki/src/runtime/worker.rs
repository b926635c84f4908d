//! The threads of a node or a host, and a shutdown that does not wait forever for an endless command.

use std::{
    io,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
        mpsc::{self, Receiver, RecvTimeoutError},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use crate::Fault;

/// How long a shutdown waits for a command that cannot be interrupted.
const ABANDON_AFTER: Duration = Duration::from_secs(10);

const CHECK_INTERVAL: Duration = Duration::from_millis(100);

thread_local! {
    /// [`Worker::is_abandonable`] of this thread.
    static IS_ABANDONABLE: OnceLock<Arc<AtomicBool>> = const { OnceLock::new() };
}

pub(crate) struct Worker {
    thread: JoinHandle<()>,
    /// Disconnects when the thread ends.
    ended: Receiver<()>,
    is_abandonable: Arc<AtomicBool>,
}

impl Worker {
    pub(crate) fn spawn(name: String, run: impl FnOnce() + Send + 'static) -> io::Result<Self> {
        Self::spawn_boxed(name, Box::new(run))
    }

    /// Not generic, so that it is not compiled again for each state machine.
    fn spawn_boxed(name: String, run: Box<dyn FnOnce() + Send>) -> io::Result<Self> {
        let (running, ended) = mpsc::channel();
        let is_abandonable = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_abandonable);
        let thread = thread::Builder::new().name(name).spawn(move || {
            let _running = running;
            IS_ABANDONABLE.with(|slot| drop(slot.set(flag)));
            run();
        })?;
        Ok(Self { thread, ended, is_abandonable })
    }
}

/// Waits for the threads of a node that has stopped with `fault`, and returns the fault to report.
pub(crate) fn join_all(mut workers: Vec<Worker>, fault: Fault) -> Fault {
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
