//! Paces TLS handshakes. Each takes several hundred microseconds on the network thread, so a burst
//! of connections would delay all requests.

use std::{
    future::{Future, poll_fn},
    pin::pin,
    sync::{Mutex, PoisonError},
    task::{Poll, ready},
    time::Duration,
};

use tokio::time::{self, Instant};

/// The minimum interval between handshake steps. About half of it remains for requests.
const STEP_INTERVAL: Duration = Duration::from_micros(500);

/// The time limit for a handshake, excluding pacing delays. Otherwise a large burst of clients
/// would all time out and reconnect.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The handshake schedule of one server.
#[derive(Debug)]
pub(crate) struct Handshakes {
    next: Mutex<Instant>,
}

impl Handshakes {
    pub(crate) fn new() -> Self {
        Self { next: Mutex::new(Instant::now()) }
    }

    /// Runs a handshake, waiting for a slot before each step. Returns `None` on timeout.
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

    /// Reserves the next free slot.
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

    /// A thousand handshakes are spread over half a second. A single one does not wait.
    #[tokio::test(start_paused = true)]
    async fn concurrent_handshakes_are_throttled() {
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
    async fn only_client_time_counts_towards_the_handshake_timeout() {
        let handshakes = Handshakes::new();
        for (answers_after, expected) in [(TIMEOUT / 2, Some(())), (TIMEOUT * 2, None)] {
            while handshakes.reserve() < Instant::now() + TIMEOUT * 3 {}
            let handshake = async { time::sleep(answers_after).await };
            assert_eq!(handshakes.run(handshake).await, expected);
        }
    }
}
