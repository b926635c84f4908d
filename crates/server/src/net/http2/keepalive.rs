//! Detects dead HTTP/2 clients with pings.

use std::{pin::Pin, task::Context, time::Duration};

use h2::{Ping, PingPong};
use tokio::time::{self, Sleep};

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
    /// Whether a request arrived in the current interval.
    is_active: bool,
}

impl Keepalive {
    pub(super) fn new(settings: &Settings, pings: Option<PingPong>) -> Self {
        Self(settings.keepalive_interval.zip(pings).map(|(interval, pings)| Pinger {
            pings,
            interval,
            timeout: settings.keepalive_timeout,
            timer: Box::pin(time::sleep(interval)),
            is_awaiting_pong: false,
            is_active: false,
        }))
    }

    pub(super) fn on_request(&mut self) {
        if let Some(pinger) = &mut self.0 {
            pinger.is_active = true;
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
                self.is_awaiting_pong = false;
                self.timer.set(time::sleep(self.interval));
            }
            if self.timer.as_mut().poll(cx).is_pending() {
                return false;
            }
            if self.is_awaiting_pong {
                return true;
            }
            let is_idle = !std::mem::take(&mut self.is_active);
            self.is_awaiting_pong = is_idle && self.pings.send_ping(Ping::opaque()).is_ok();
            let wait = if self.is_awaiting_pong { self.timeout } else { self.interval };
            self.timer.set(time::sleep(wait));
        }
    }
}
