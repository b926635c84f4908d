//! TLS handshakes take turns. Each costs the network thread some hundred microseconds of cryptography, so
//! a thousand clients that connect at once would hold up the calls of all others.

use std::{
    future::{Future, poll_fn},
    pin::pin,
    sync::{Mutex, PoisonError},
    task::{Poll, ready},
    time::Duration,
};

use tokio::time::{self, Instant};

/// The time between two steps of handshakes, while more than one waits. About half of it is left to
/// calls.
const STEP_INTERVAL: Duration = Duration::from_micros(500);

/// How long a client has for its part of a handshake. Waiting for turns does not count: with ten thousand
/// clients that reconnect at once, all would run out of time half way, and come again.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The turns of one server.
#[derive(Debug)]
pub(crate) struct Handshakes {
    next: Mutex<Instant>,
}

impl Handshakes {
    pub(crate) fn new() -> Self {
        Self { next: Mutex::new(Instant::now()) }
    }

    /// Runs a handshake. Each time when it can go on, it waits for its turn. `None` if the client takes
    /// too long.
    pub(crate) async fn run<T>(&self, handshake: impl Future<Output = T>) -> Option<T> {
        let mut handshake = pin!(handshake);
        let mut timeout = pin!(time::sleep(TIMEOUT));
        let mut turn = pin!(time::sleep(Duration::ZERO));
        let mut has_reserved = false;
        poll_fn(move |cx| {
            if !has_reserved {
                let at = self.reserve();
                let deadline = timeout.deadline() + at.saturating_duration_since(Instant::now());
                timeout.as_mut().reset(deadline);
                turn.as_mut().reset(at);
                has_reserved = true;
            }
            ready!(turn.as_mut().poll(cx));
            has_reserved = false;
            match handshake.as_mut().poll(cx) {
                Poll::Ready(done) => Poll::Ready(Some(done)),
                Poll::Pending => timeout.as_mut().poll(cx).map(|()| None),
            }
        })
        .await
    }

    /// The next turn that is free.
    fn reserve(&self) -> Instant {
        let mut next = self.next.lock().unwrap_or_else(PoisonError::into_inner);
        let turn = Instant::now().max(*next);
        *next = turn + STEP_INTERVAL;
        turn
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A thousand that are ready at once are spread over half a second, and one alone does not wait.
    #[tokio::test(start_paused = true)]
    async fn many_handshakes_take_turns() {
        let handshakes = Handshakes::new();
        let began = Instant::now();
        handshakes.run(async {}).await;
        assert!(began.elapsed() <= Duration::from_millis(1));
        let mut turns: Vec<Instant> = (0..1_000).map(|_| handshakes.reserve()).collect();
        turns.dedup();
        assert_eq!(turns.len(), 1_000);
        handshakes.run(async {}).await;
        assert!(Duration::from_millis(500) <= began.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_time_that_the_client_takes_counts_against_it() {
        let handshakes = Handshakes::new();
        for (answers_after, expected) in [(TIMEOUT / 2, Some(())), (TIMEOUT * 2, None)] {
            while handshakes.reserve() < Instant::now() + TIMEOUT * 3 {}
            let handshake = async { time::sleep(answers_after).await };
            assert_eq!(handshakes.run(handshake).await, expected);
        }
    }
}
