//! The deadline of a client's request.
//!
//! Clients normally cancel a request at its deadline, but the cancellation can be delayed or lost.
//! A handler that kept running could then begin a write that its client has given up on, or release
//! a lock that was acquired again.
//!
//! The deadline applies to the handler's own task. Tasks that it spawns, such as the cleanup of a
//! lock, outlive the request.

use std::{
    future::{pending, poll_fn},
    pin::Pin,
    task::Poll,
    time::Duration,
};

use tonic::Status;

use crate::{
    environment::{BoxFuture, Env},
    status::Failure,
};

tokio::task_local! {
    static CURRENT: Deadline;
}

/// A time on the clock of the [`Env`]. The default never expires.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Deadline(Option<Duration>);

impl Deadline {
    /// The deadline of a request that has just arrived.
    pub(crate) fn after(env: &Env, timeout: Option<Duration>) -> Self {
        Self(timeout.and_then(|timeout| env.now().checked_add(timeout)))
    }

    /// The deadline of the handler that is being polled.
    pub(crate) fn current() -> Self {
        CURRENT.try_with(|deadline| *deadline).unwrap_or_default()
    }

    /// Returns the time until the deadline, or `None` if there is no deadline.
    pub(crate) fn remaining(self, env: &Env) -> Option<Duration> {
        self.0.map(|at| at.saturating_sub(env.now()))
    }

    pub(crate) fn has_passed(self, env: &Env) -> bool {
        self.remaining(env).is_some_and(|left| left.is_zero())
    }

    /// Runs `handler` until the deadline, and never polls it afterwards. A handler that completes
    /// without waiting needs no timer.
    pub(crate) fn run<T>(
        self,
        env: &Env,
        mut handler: Pin<&mut impl Future<Output = Result<T, Failure>>>,
    ) -> impl Future<Output = Result<T, Failure>> {
        let mut timer = None;
        poll_fn(move |cx| {
            let Some(left) = self.remaining(env) else { return handler.as_mut().poll(cx) };
            if !left.is_zero() {
                let polled = CURRENT.sync_scope(self, || handler.as_mut().poll(cx));
                if polled.is_ready()
                    || timer.get_or_insert_with(|| env.sleep(left)).as_mut().poll(cx).is_pending()
                {
                    return polled;
                }
            }
            Poll::Ready(Err(exceeded().into()))
        })
    }

    /// Returns a future that completes at the deadline.
    pub(crate) fn expired(self, env: &Env) -> BoxFuture<'static, ()> {
        match self.remaining(env) {
            Some(left) => env.sleep(left),
            None => Box::pin(pending()),
        }
    }
}

/// The status of an RPC whose deadline has passed, with grpc-go's text.
pub(crate) fn exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}
