//! The event loop: the single task that runs the groups of a standalone node or a host.
//!
//! The loop never blocks. Blocking work runs on other threads.

use std::{
    future::poll_fn,
    task::{Context, Poll, Waker},
};

use kontiki_raft::Timestamp;

use crate::clock::{BoxFuture, Clock};

/// A component that works in turns, so that a task, a thread or the simulator can run it.
pub trait Runnable {
    /// Handles the pending inputs. `waker` is woken when more arrive.
    fn turn(&mut self, waker: &Waker) -> Next;
}

/// When a [`Runnable`] needs its next turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "a runner that overlooks a case must not compile")]
pub enum Next {
    /// As soon as other work has had its turn.
    Again,
    /// When it is woken, or at this time.
    Wait(Option<Timestamp>),
    /// Never.
    Stop,
}

/// Runs a [`Runnable`] until it stops.
pub(crate) async fn run(runnable: &mut (impl Runnable + ?Sized), clock: &dyn Clock) {
    let mut timer = Timer { clock, armed: None };
    loop {
        let next = poll_fn(|cx| {
            timer.poll_expired(cx);
            match runnable.turn(cx.waker()) {
                Next::Wait(at) if !timer.arm(at, cx) => Poll::Pending,
                next => Poll::Ready(next),
            }
        });
        if next.await == Next::Stop {
            return;
        }
        // Let other tasks send this turn's messages and enlarge the next batch.
        tokio::task::yield_now().await;
    }
}

struct Timer<'a> {
    clock: &'a dyn Clock,
    armed: Option<(Timestamp, BoxFuture<'static, ()>)>,
}

impl Timer<'_> {
    /// Arms the timer, and returns whether it has already expired. An earlier timer is kept,
    /// because a spurious wakeup is cheaper than rearming for every message.
    fn arm(&mut self, at: Option<Timestamp>, cx: &mut Context<'_>) -> bool {
        match at {
            Some(at) if self.armed.as_ref().is_none_or(|(armed, _)| at < *armed) => {
                self.armed = Some((at, self.clock.sleep_until(at)));
                self.poll_expired(cx)
            }
            Some(_) | None => false,
        }
    }

    fn poll_expired(&mut self, cx: &mut Context<'_>) -> bool {
        self.armed.take_if(|(_, sleep)| sleep.as_mut().poll(cx).is_ready()).is_some()
    }
}
