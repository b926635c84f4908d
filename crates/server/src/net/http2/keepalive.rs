//! Detects dead HTTP/2 clients with pings.

use std::{mem, pin::Pin, task::Context, time::Duration};

use h2::{Ping, PingPong};
use tokio::time::{self, Instant, Sleep};

use super::Settings;

/// Pings the client after an interval without input. As in grpc-go, any input shows that the client
/// is alive, because a pong can be delayed behind other data.
#[derive(Debug)]
pub(super) struct Keepalive(Option<Pinger>);

#[derive(Debug)]
struct Pinger {
    pings: PingPong,
    interval: Duration,
    timeout: Duration,
    timer: Pin<Box<Sleep>>,
    /// `h2` allows only one ping at a time.
    is_awaiting_pong: bool,
    /// Whether the timer measures the timeout, rather than the interval.
    is_overdue: bool,
    /// The time of the last input.
    active_at: Instant,
}

impl Keepalive {
    pub(super) fn new(settings: &Settings, pings: Option<PingPong>) -> Self {
        Self(settings.keepalive_interval.zip(pings).map(|(interval, pings)| Pinger {
            pings,
            interval,
            timeout: settings.keepalive_timeout,
            timer: Box::pin(time::sleep(interval)),
            is_awaiting_pong: false,
            is_overdue: false,
            active_at: Instant::now(),
        }))
    }

    /// Call [`take_timeout`](Self::take_timeout) afterwards.
    pub(super) fn on_input(&mut self, now: Instant) {
        if let Some(pinger) = &mut self.0 {
            pinger.active_at = now;
            if mem::take(&mut pinger.is_overdue) {
                pinger.timer.set(time::sleep(pinger.interval));
            }
        }
    }

    /// Sends a ping if one is due. Returns true, once, if the client did not respond in time.
    pub(super) fn take_timeout(&mut self, cx: &mut Context<'_>) -> bool {
        self.0.take_if(|pinger| pinger.has_timed_out(cx)).is_some()
    }
}

impl Pinger {
    fn has_timed_out(&mut self, cx: &mut Context<'_>) -> bool {
        while self.timer.as_mut().poll(cx).is_ready() {
            if self.is_overdue {
                return true;
            }
            let mut wait = self.interval.saturating_sub(self.active_at.elapsed());
            if wait.is_zero() {
                if !self.is_awaiting_pong || self.pings.poll_pong(cx).is_ready() {
                    // If sending fails, the connection is closing anyway.
                    drop(self.pings.send_ping(Ping::opaque()));
                }
                (self.is_awaiting_pong, self.is_overdue, wait) = (true, true, self.timeout);
            }
            self.timer.set(time::sleep(wait));
        }
        false
    }
}
