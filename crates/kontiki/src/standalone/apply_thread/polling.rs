//! Replaces thread wakeups with polling while small jobs arrive microseconds apart.
//!
//! Applying a command inline is safe only if it never blocks, which the library cannot know. Polling
//! saves the same two wakeups and keeps the state machine on its own thread. Every wait is bounded,
//! so a command that blocks delays the event loop by microseconds.

use std::{
    hint,
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering},
        mpsc::Receiver,
    },
    thread::{self, Thread},
    time::{Duration, Instant},
};

/// Jobs that are further apart are not worth polling for.
const INTERVAL_MAX: Duration = Duration::from_micros(150);

/// How long the apply thread spins for the next job. It is about the cost of two wakeups.
const JOB_SPIN: Duration = Duration::from_micros(60);

/// How long the event loop spins for a result.
const RESULT_SPIN: Duration = Duration::from_micros(15);

/// Jobs without a local caller are collected for this long.
const BATCH_DELAY: Duration = Duration::from_micros(300);

/// Polling starts after this many close jobs. A poll that finds no job restarts the count, which
/// bounds the wasted time if no CPU is free.
const STREAK_MIN: u32 = 16;

/// The state that the event loop and the apply thread share.
#[derive(Debug, Default)]
pub(super) struct Handoff {
    thread: OnceLock<Thread>,
    is_spinning: AtomicBool,
    /// Whether a caller waits for one of the jobs since the last poll.
    is_awaited: AtomicBool,
}

impl Handoff {
    /// Sends a job that a caller waits for. If the thread takes it at once, waits for it briefly.
    pub(super) fn send_awaited(&self, send: impl FnOnce(), is_done: impl Fn() -> bool) {
        let is_spinning = self.is_spinning.load(Ordering::Relaxed);
        self.is_awaited.store(true, Ordering::Relaxed);
        send();
        if is_spinning {
            spin(RESULT_SPIN, || is_done().then_some(()));
        } else if let Some(thread) = self.thread.get() {
            thread.unpark();
        }
    }
}

/// The apply thread's side of a [`Handoff`].
pub(super) struct Poller<'a> {
    handoff: &'a Handoff,
    streak: u32,
    last_turn: Instant,
}

impl<'a> Poller<'a> {
    pub(super) fn on_this_thread(handoff: &'a Handoff) -> Self {
        handoff.thread.get_or_init(thread::current);
        Self { handoff, streak: 0, last_turn: Instant::now() }
    }

    /// Records that a turn has completed `jobs`.
    pub(super) fn on_turn(&mut self, now: Instant, jobs: usize) {
        let elapsed = now - std::mem::replace(&mut self.last_turn, now);
        let is_close = elapsed.as_nanos() < INTERVAL_MAX.as_nanos() * jobs as u128;
        self.streak = if is_close { self.streak.saturating_add(1) } else { 0 };
    }

    /// Returns the next job if one is expected and arrives in time.
    pub(super) fn poll<T>(&mut self, jobs: &Receiver<T>) -> Option<T> {
        let is_awaited = self.handoff.is_awaited.swap(false, Ordering::Relaxed);
        if self.streak < STREAK_MIN {
            return None;
        }
        let job = if is_awaited {
            self.handoff.is_spinning.store(true, Ordering::Relaxed);
            let job = spin(JOB_SPIN, || jobs.try_recv().ok());
            self.handoff.is_spinning.store(false, Ordering::Relaxed);
            job
        } else {
            thread::park_timeout(BATCH_DELAY);
            jobs.try_recv().ok()
        };
        if job.is_none() {
            self.streak = 0;
        }
        job
    }
}

fn spin<T>(limit: Duration, poll: impl Fn() -> Option<T>) -> Option<T> {
    let began = Instant::now();
    loop {
        let result = poll();
        if result.is_some() || limit <= began.elapsed() {
            return result;
        }
        hint::spin_loop();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polling_starts_after_close_jobs_and_ends_without_one() {
        for (interval, expected) in [(INTERVAL_MAX / 2, Some(1)), (INTERVAL_MAX, None)] {
            let (handoff, (sender, jobs)) = (Handoff::default(), std::sync::mpsc::channel());
            let mut poller = Poller::on_this_thread(&handoff);
            for _ in 0..STREAK_MIN {
                poller.on_turn(poller.last_turn + interval, 1);
            }
            handoff.send_awaited(|| sender.send(1).unwrap(), || false);
            assert_eq!(poller.poll(&jobs), expected);
            assert_eq!(poller.poll(&jobs), None);
            sender.send(2).unwrap();
            assert_eq!(poller.poll(&jobs), None);
        }
    }
}
