//! Limits how long a connection runs before other tasks and I/O get their turn.
//!
//! Queuing a response wakes the connection's own task. A task that is woken that way never lets
//! tokio become idle, and tokio then checks sockets and timers only after dozens of polls. A busy
//! connection would delay Raft's messages for that long. So a connection that wakes itself is polled
//! again at once, and once its turn is over, it waits until tokio has checked for I/O.

use std::{
    future::poll_fn,
    pin::pin,
    sync::{
        Arc,
        atomic::{
            AtomicBool, AtomicU8, AtomicU64,
            Ordering::{AcqRel, Relaxed},
        },
    },
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};

use futures_util::task::AtomicWaker;
use tokio::{task, time::Instant};

/// One round runs the requests, and the next sends their responses.
const ROUNDS_MAX: usize = 3;

/// No request is polled later in a turn than this. One request can take milliseconds.
const TURN_MAX: Duration = Duration::from_millis(1);

/// The task is being polled, or is scheduled already.
const BUSY: u8 = 1;
const WOKEN: u8 = 2;

/// The turns of one connection. As a waker, it only sets a flag while the task is busy.
#[derive(Debug)]
pub(super) struct Rounds {
    state: AtomicU8,
    task: AtomicWaker,
    created: Instant,
    /// The start of the current turn, in microseconds since `created`.
    turn_began: AtomicU64,
    has_backlog: AtomicBool,
}

impl Rounds {
    pub(super) fn new() -> Arc<Self> {
        let (state, task, turn_began, has_backlog) = Default::default();
        Arc::new(Self { state, task, created: Instant::now(), turn_began, has_backlog })
    }

    /// Like [`poll_fn`], with up to [`ROUNDS_MAX`] rounds per turn.
    pub(super) async fn run<T>(
        self: &Arc<Self>,
        mut round: impl FnMut(&mut Context<'_>) -> Poll<T>,
    ) -> T {
        let waker = Waker::from(Arc::clone(self));
        poll_fn(|cx| {
            self.task.register(cx.waker());
            let began = self.created.elapsed().as_micros();
            self.turn_began.store(began.try_into().unwrap_or(u64::MAX), Relaxed);
            for _ in 0..ROUNDS_MAX {
                // A swap, so that this round sees the effects of every wakeup that it clears.
                self.state.swap(BUSY, AcqRel);
                let output = round(&mut Context::from_waker(&waker));
                if output.is_ready()
                    || self.state.compare_exchange(BUSY, 0, AcqRel, Relaxed).is_ok()
                {
                    return output;
                }
                if self.is_turn_over() {
                    break;
                }
            }
            let _always_pending = pin!(task::yield_now()).poll(cx);
            Poll::Pending
        })
        .await
    }

    /// Returns `Pending` once the turn is over. A request calls this before each poll.
    pub(super) fn poll_proceed(&self, cx: &Context<'_>) -> Poll<()> {
        if self.is_turn_over() {
            self.has_backlog.store(true, Relaxed);
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    /// Whether [`poll_proceed`](Self::poll_proceed) has deferred a request since the last call.
    pub(super) fn take_backlog(&self) -> bool {
        self.has_backlog.swap(false, Relaxed)
    }

    /// The start of the current turn.
    pub(super) fn turn_began(&self) -> Instant {
        self.created + Duration::from_micros(self.turn_began.load(Relaxed))
    }

    fn is_turn_over(&self) -> bool {
        TURN_MAX <= self.turn_began().elapsed()
    }
}

impl Wake for Rounds {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.state.fetch_or(WOKEN, AcqRel) & BUSY == 0 {
            self.task.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_task_that_keeps_waking_itself_yields_and_resumes() {
        let has_other_run = Arc::new(AtomicU8::new(0));
        let flag = Arc::clone(&has_other_run);
        tokio::spawn(async move { flag.store(1, Relaxed) });
        let mut seen = Vec::new();
        Rounds::new()
            .run(|cx| {
                seen.push(has_other_run.load(Relaxed));
                cx.waker().wake_by_ref();
                if seen.len() < 5 { Poll::Pending } else { Poll::Ready(()) }
            })
            .await;
        assert_eq!(seen, [0, 0, 0, 1, 1]);
    }
}
