//! The blocking threads that run a node's queries.
//!
//! A thread runs queries until the queue is empty, so a burst of them wakes only a few threads.

use std::{
    collections::VecDeque,
    mem,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use tokio::runtime::Handle;

use crate::{
    db::{Interrupt, error::catch_panic},
    platform::lock,
};

/// The number of queries that run at once on a node. Each needs a thread and a view.
pub(super) const THREADS_MAX: usize = 8;

#[derive(Default)]
pub(in crate::db) struct Threads {
    state: Mutex<State>,
    /// The node's runtime. That of a caller may end while other callers still wait.
    runtime: OnceLock<Handle>,
    /// Whether a query runs on the caller's thread, as in a simulation.
    is_inline: AtomicBool,
}

#[derive(Default)]
struct State {
    queue: VecDeque<Job>,
    threads: usize,
    /// Whether one of the threads has yet to look at the queue.
    is_starting: bool,
}

struct Job {
    caller: Interrupt,
    run: Box<dyn FnOnce() + Send>,
}

impl Threads {
    /// Called on the node's runtime, before any query.
    pub(in crate::db) fn on_start(&self) {
        self.runtime();
    }

    pub(super) fn runtime(&self) -> &Handle {
        self.runtime.get_or_init(Handle::current)
    }

    pub(in crate::db) fn run_inline(&self) {
        self.is_inline.store(true, Relaxed);
    }

    pub(super) fn is_exhausted(&self) -> bool {
        lock(&self.state).threads == THREADS_MAX
    }

    /// Runs `run`, unless `caller` is set before a thread is free.
    pub(super) fn submit(self: &Arc<Self>, caller: Interrupt, run: Box<dyn FnOnce() + Send>) {
        if self.is_inline.load(Relaxed) {
            return run();
        }
        let mut state = lock(&self.state);
        // Canceled queries must not accumulate while all threads are busy.
        if state.queue.len() == state.queue.capacity() {
            state.queue.retain(|job| !job.caller.is_set());
            let remaining = state.queue.len();
            state.queue.reserve(remaining);
        }
        state.queue.push_back(Job { caller, run });
        self.add_thread(state);
    }

    /// Ensures that the next job does not wait for a running one, which may be slow.
    fn add_thread(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        if state.is_starting || state.queue.is_empty() || state.threads == THREADS_MAX {
            return;
        }
        state.is_starting = true;
        state.threads += 1;
        drop(state);
        let thread = Starting(Some(Arc::clone(self)));
        self.runtime().spawn_blocking(move || thread.run());
    }

    fn drain(self: &Arc<Self>) {
        let mut state = lock(&self.state);
        state.is_starting = false;
        while let Some(Job { caller, run }) = state.queue.pop_front() {
            self.add_thread(state);
            // After a panic, the caller finds its channel closed.
            drop(catch_panic(move || (!caller.is_set()).then(run)));
            state = lock(&self.state);
        }
        state.threads -= 1;
    }
}

/// A thread that has been requested. A runtime that has ended drops it instead of running it.
struct Starting(Option<Arc<Threads>>);

impl Starting {
    fn run(mut self) {
        if let Some(threads) = self.0.take() {
            threads.drain();
        }
    }
}

impl Drop for Starting {
    fn drop(&mut self) {
        let Some(threads) = self.0.take() else { return };
        let mut state = lock(&threads.state);
        state.is_starting = false;
        state.threads -= 1;
        // The views of these jobs would keep the database open.
        let abandoned = mem::take(&mut state.queue);
        drop(state);
        drop(abandoned);
    }
}
