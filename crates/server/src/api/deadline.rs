//! The deadline that a client sends in the `grpc-timeout` header.
//!
//! Clients normally cancel a request at its deadline, but the cancellation can be delayed or lost.
//! A handler that kept running could then begin a write that its client has given up on, or release
//! a lock that was acquired again.

use std::{
    future::{pending, poll_fn},
    pin::Pin,
    task::Poll,
    time::Duration,
};

use http::HeaderMap;
use tonic::Status;

use crate::{
    environment::{BoxFuture, Env},
    status::Failure,
};

/// A time on the clock of the [`Env`]. The default never expires.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Deadline(Option<Duration>);

impl Deadline {
    /// The deadline of a request that has just arrived.
    pub(crate) fn after(env: &Env, timeout: Option<Duration>) -> Self {
        Self(timeout.and_then(|timeout| env.now().checked_add(timeout)))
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
            let Some(at) = self.0 else { return handler.as_mut().poll(cx) };
            let left = at.saturating_sub(env.now());
            if !left.is_zero() {
                let polled = handler.as_mut().poll(cx);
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
        match self.0 {
            Some(at) => env.sleep(at.saturating_sub(env.now())),
            None => Box::pin(pending()),
        }
    }
}

/// The status of an RPC whose deadline has passed, with grpc-go's text.
pub(crate) fn exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

/// Parses the `grpc-timeout` header: up to eight digits and a unit.
pub(crate) fn timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (count, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let count: u32 = count.parse().ok()?;
    let unit = match unit {
        "H" => Duration::from_secs(3600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_grpc_timeout_header_is_parsed() {
        let read = |text: &str| {
            timeout(&HeaderMap::from_iter([(
                "grpc-timeout".parse().unwrap(),
                text.parse().unwrap(),
            )]))
        };
        assert_eq!(read("100m"), Some(Duration::from_millis(100)));
        assert_eq!(read("99999999H"), Some(Duration::from_secs(99_999_999 * 3600)));
        for text in ["", "m", "1", "1x", "-1S", "é"] {
            assert_eq!(read(text), None, "{text}");
        }
    }
}
