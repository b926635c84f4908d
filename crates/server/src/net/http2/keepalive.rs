//! Detects dead HTTP/2 clients with pings.

use std::{pin::Pin, task::Context, time::Duration};

use h2::{Ping, PingPong};
use tokio::time::{self, Instant, Sleep};

use super::Settings;

/// Pings the client after an interval without requests.
#[derive(Debug)]
pub(super) struct Keepalive(Option<Pinger>);

#[derive(Debug)]
struct Pinger {
    pings: PingPong,
    interval: Duration,
    timeout: Duration,
    timer: Pin<Box<Sleep>>,
    is_awaiting_pong: bool,
    /// The time of the last request or pong.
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
            active_at: Instant::now(),
        }))
    }

    pub(super) fn on_request(&mut self, now: Instant) {
        if let Some(pinger) = &mut self.0 {
            pinger.active_at = now;
        }
    }

    /// Sends a ping if one is due. Returns true, once, if the client did not respond in time.
    pub(super) fn take_timeout(&mut self, cx: &mut Context<'_>) -> bool {
        self.0.take_if(|pinger| pinger.has_timed_out(cx)).is_some()
    }
}

impl Pinger {
    fn has_timed_out(&mut self, cx: &mut Context<'_>) -> bool {
        loop {
            if self.is_awaiting_pong && self.pings.poll_pong(cx).is_ready() {
                (self.is_awaiting_pong, self.active_at) = (false, Instant::now());
                self.timer.set(time::sleep(self.interval));
            }
            if self.timer.as_mut().poll(cx).is_pending() {
                return false;
            }
            if self.is_awaiting_pong {
                return true;
            }
            let mut wait = self.interval.saturating_sub(self.active_at.elapsed());
            if wait.is_zero() {
                // If sending fails, the connection is closing anyway.
                drop(self.pings.send_ping(Ping::opaque()));
                (self.is_awaiting_pong, wait) = (true, self.timeout);
            }
            self.timer.set(time::sleep(wait));
        }
    }
}
