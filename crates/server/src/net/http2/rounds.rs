//! Polls a connection again at once if it wakes itself, but only a few times.
//!
//! Queuing a response wakes the connection's own task. A task that is woken that way never lets
//! tokio become idle, and tokio then checks sockets and timers only after dozens of polls. A busy
//! connection would delay Raft's messages for that long.

use std::{
    future::poll_fn,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering::AcqRel},
    },
    task::{Context, Poll, Wake, Waker},
};

use futures_util::task::AtomicWaker;
use tokio::task;

/// One round runs the requests, and the next sends their responses.
const ROUNDS_MAX: usize = 3;

const POLLING: u8 = 1;
const WOKEN: u8 = 2;

/// A waker that only sets a flag while its task is being polled.
#[derive(Debug, Default)]
pub(super) struct Rounds {
    state: AtomicU8,
    task: AtomicWaker,
}

impl Rounds {
    /// Like [`poll_fn`]. After [`ROUNDS_MAX`] consecutive rounds, other tasks and I/O go first.
    pub(super) async fn run<T>(mut round: impl FnMut(&mut Context<'_>) -> Poll<T>) -> T {
        let rounds = Arc::<Self>::default();
        let waker = Waker::from(Arc::clone(&rounds));
        poll_fn(|cx| {
            rounds.task.register(cx.waker());
            for _ in 0..ROUNDS_MAX {
                // A swap, so that this round sees the effects of every wakeup that it clears.
                rounds.state.swap(POLLING, AcqRel);
                let output = round(&mut Context::from_waker(&waker));
                if output.is_ready() || rounds.state.swap(0, AcqRel) & WOKEN == 0 {
                    return output;
                }
            }
            let _always_pending = pin!(task::yield_now()).poll(cx);
            Poll::Pending
        })
        .await
    }
}

impl Wake for Rounds {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.state.fetch_or(WOKEN, AcqRel) & POLLING == 0 {
            self.task.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::Relaxed;

    use super::*;

    #[tokio::test]
    async fn a_task_that_keeps_waking_itself_yields_and_resumes() {
        let has_other_run = Arc::new(AtomicU8::new(0));
        let flag = Arc::clone(&has_other_run);
        tokio::spawn(async move { flag.store(1, Relaxed) });
        let mut seen = Vec::new();
        Rounds::run(|cx| {
            seen.push(has_other_run.load(Relaxed));
            cx.waker().wake_by_ref();
            if seen.len() < 5 { Poll::Pending } else { Poll::Ready(()) }
        })
        .await;
        assert_eq!(seen, [0, 0, 0, 1, 1]);
    }
}
