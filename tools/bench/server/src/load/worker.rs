//! The event loop of one thread: starts requests in a closed or open loop and enforces deadlines.

#![expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "slot numbers fit in 30 bits, and times are rounded down to nanoseconds"
)]

use std::mem::MaybeUninit;
use std::num::NonZeroU64;
use std::os::fd::OwnedFd;

use rustix::event::{Timespec, epoll};

use super::Workload;
use super::clients::{CLIENT_ERROR, Clients, KEEPALIVE_BIT, Kind, MS, State};
use super::links::Link;
use super::stats::Stats;

/// The interval between checks of request deadlines.
const SCAN_EVERY: u64 = 50 * MS;

pub(super) struct Worker {
    pub(super) clients: Clients,
    pub(super) links: Vec<Link>,
    pub(super) epoll: OwnedFd,
    pub(super) thread: usize,
    pub(super) threads: usize,
    pub(super) next_link: usize,
    /// When the next open-loop request is due, in mean intervals since the start of the load.
    pub(super) next_arrival: f64,
    pub(super) next_scan: u64,
    pub(super) buf: Vec<u8>,
}

impl Worker {
    pub(super) fn tick(&mut self) -> u64 {
        self.clients.now = self.clients.plan.now();
        self.clients.now
    }

    /// Generates load from `load_start` until the duration has passed or the budget is exhausted.
    pub(super) fn run(mut self, load_start: u64) -> Stats {
        // 1 µs instead of the default 50 keeps open-loop requests on schedule. It is optional.
        rustix::thread::set_current_timer_slack(NonZeroU64::new(1_000)).ok();
        let plan = self.clients.plan.clone();
        self.clients.load_start = load_start;
        self.clients.warmup_end = load_start + plan.warmup;
        self.clients.end = plan.duration.map_or(u64::MAX, |it| self.clients.warmup_end + it);
        self.clients.running = true;
        while self.tick() < load_start {
            std::hint::spin_loop();
        }
        if self.clients.open_loop {
            for i in 0..self.clients.slots.len() {
                let c = self.clients.slots[i].conn;
                self.links[c].free.push_back(i as u32);
            }
        } else {
            for i in 0..self.clients.slots.len() as u32 {
                self.start(i);
            }
        }
        self.flush_all();
        let mut last_connected = load_start;
        while self.tick() < self.clients.end
            && !(self.clients.exhausted && self.clients.in_flight == 0)
        {
            // Without a connection, a request budget would never be exhausted.
            if self.links.iter().any(|link| link.up) {
                last_connected = self.clients.now;
            } else if plan.duration.is_none()
                && self.clients.now - last_connected > plan.options.op_timeout_ms * MS
            {
                self.clients.error(CLIENT_ERROR, "no endpoint is reachable");
                break;
            }
            self.step(self.clients.end);
        }
        if self.clients.open_loop || plan.workload == Workload::Watch {
            self.drain();
        }
        if self.clients.open_loop {
            self.clients.stats.unfinished += self.clients.in_flight as u64;
            // Requests that were due but found no free slot.
            let due = ((self.clients.end.min(self.clients.now) - self.clients.load_start) as f64
                * self.rate()
                / 1e9) as u64;
            self.clients.stats.late_starts += due.saturating_sub(self.next_arrival as u64);
        }
        self.clients.stats
    }

    /// Waits for the requests in flight and for the last watch events.
    fn drain(&mut self) {
        let drain_end = self.clients.now + self.clients.plan.options.op_timeout_ms.min(10_000) * MS;
        self.clients.exhausted = true;
        let expected = |c: &Clients| {
            c.stats.acknowledged_puts * c.watches.iter().map(|w| w.watchers as u64).sum::<u64>()
        };
        let mut quiet = self.clients.now;
        let mut seen = 0;
        while self.tick() < drain_end {
            if self.clients.in_flight == 0
                && (self.threads > 1
                    || self.clients.stats.events_total >= expected(&self.clients)
                    || self.clients.now > quiet + 2_000 * MS)
            {
                break;
            }
            if self.clients.stats.events_total != seen || self.clients.in_flight > 0 {
                seen = self.clients.stats.events_total;
                quiet = self.clients.now;
            }
            self.step(drain_end);
        }
    }

    fn rate(&self) -> f64 {
        self.clients.plan.options.rate.unwrap_or(0.0) / self.threads as f64
    }

    /// Starts slot `i`'s next operation now.
    pub(super) fn start(&mut self, i: u32) {
        let now = self.clients.now;
        self.clients.slots[i as usize].start = now;
        self.issue(i);
    }

    /// Sends the next request of slot `i`, unless the budget is exhausted.
    fn issue(&mut self, i: u32) {
        let setup = !self.clients.running;
        if !setup && !self.clients.open_loop && !self.clients.take_budget() {
            self.clients.slots[i as usize].state = State::Idle;
            return;
        }
        self.transmit(i);
    }

    fn transmit(&mut self, i: u32) {
        let l = self.clients.slots[i as usize].conn;
        let on_stream = self.clients.slots[i as usize].stream != 0;
        let link = &mut self.links[l];
        if !link.up || !(on_stream || link.h2.can_open()) {
            self.clients.slots[i as usize].state = State::Waiting;
            link.waiting.push_back(i);
            return;
        }
        let path = self.clients.build(i);
        let s = &mut self.clients.slots[i as usize];
        s.state = State::Busy;
        s.has_response = false;
        self.clients.in_flight += 1;
        let body = &self.clients.body;
        match s.kind {
            Kind::KeepAlive if on_stream => link.h2.send(s.stream, body, false),
            Kind::KeepAlive => s.stream = link.h2.open(path, body, false, KEEPALIVE_BIT | i),
            _ => s.unary_stream = link.h2.open(path, body, true, i),
        }
    }

    /// Continues the slots whose request has ended.
    pub(super) fn advance(&mut self) {
        while let Some(i) = self.clients.done.pop() {
            if !self.clients.running {
                continue;
            }
            if self.clients.open_loop {
                let l = self.clients.slots[i as usize].conn;
                self.links[l].free.push_back(i);
            } else {
                self.start(i);
            }
        }
    }

    pub(super) fn unblock(&mut self, l: usize) {
        while let Some(&i) = self.links[l].waiting.front() {
            let on_stream = self.clients.slots[i as usize].stream != 0;
            if !self.links[l].up || !(on_stream || self.links[l].h2.can_open()) {
                break;
            }
            self.links[l].waiting.pop_front();
            self.transmit(i);
        }
    }

    /// Runs what is due, then processes socket events. Waits until `until` at the latest.
    pub(super) fn step(&mut self, until: u64) {
        let now = self.tick();
        let mut wake = until.min(now + 1_000 * MS);
        wake = wake.min(self.end_backoffs(now));
        wake = wake.min(self.reconnect(now));
        let now = self.clients.now;
        if self.clients.running {
            wake = wake.min(self.enforce_deadlines(now));
        }
        if self.clients.open_loop && self.clients.running && !self.clients.exhausted {
            wake = wake.min(self.start_due_requests(now));
        }
        let now = self.tick();
        let wait = wake.saturating_sub(now);
        let ts =
            Timespec::try_from(std::time::Duration::from_nanos(wait)).expect("at most a second");
        let mut events: [MaybeUninit<epoll::Event>; 64] = [const { MaybeUninit::uninit() }; 64];
        let ready: Vec<(u64, epoll::EventFlags)> =
            match epoll::wait(&self.epoll, &mut events, Some(&ts)) {
                Ok((init, _)) => init.iter().map(|e| (e.data.u64(), e.flags)).collect(),
                Err(_) => return,
            };
        self.tick();
        for (l, flags) in ready {
            let l = l as usize;
            if flags.contains(epoll::EventFlags::OUT) {
                self.flush(l);
            }
            if flags
                .intersects(epoll::EventFlags::IN | epoll::EventFlags::ERR | epoll::EventFlags::HUP)
            {
                self.readable(l);
            }
        }
    }

    /// Restarts the slots whose backoff has ended. Returns when the next one ends.
    fn end_backoffs(&mut self, now: u64) -> u64 {
        let mut wake = u64::MAX;
        while let Some(&(at, i)) = self.clients.backoff.front() {
            if at > now {
                wake = wake.min(at);
                break;
            }
            self.clients.backoff.pop_front();
            if self.clients.slots[i as usize].kind == Kind::SetupGrant {
                self.start(i);
            } else {
                self.clients.slots[i as usize].state = State::Idle;
                self.clients.done.push(i);
            }
        }
        if !self.clients.done.is_empty() {
            let touched: Vec<usize> =
                self.clients.done.iter().map(|&i| self.clients.slots[i as usize].conn).collect();
            self.advance();
            for l in touched {
                self.flush(l);
            }
        }
        wake
    }

    /// Retries the connections that are down. Returns when the next retry is due.
    fn reconnect(&mut self, mut now: u64) -> u64 {
        let mut wake = u64::MAX;
        for l in 0..self.links.len() {
            if !self.links[l].up {
                if self.links[l].retry_at <= now {
                    self.connect(l);
                    now = self.tick();
                }
                if !self.links[l].up {
                    wake = wake.min(self.links[l].retry_at);
                }
            }
        }
        wake
    }

    /// Cancels the requests whose deadline has passed. Returns when to check again.
    fn enforce_deadlines(&mut self, now: u64) -> u64 {
        if now >= self.next_scan {
            self.next_scan = now + SCAN_EVERY;
            let limit = self.clients.plan.options.op_timeout_ms * MS;
            for i in 0..self.clients.slots.len() {
                let s = &self.clients.slots[i];
                if s.state == State::Busy && s.start + limit < now && s.kind != Kind::KeepAlive {
                    let (l, unary_stream) = (s.conn, s.unary_stream);
                    self.links[l].h2.cancel(unary_stream);
                    self.clients.complete(i as u32, CLIENT_ERROR, "client deadline");
                    self.flush(l);
                }
            }
        }
        self.next_scan
    }

    /// Starts the open-loop requests that are due. Returns when the next one is due.
    fn start_due_requests(&mut self, now: u64) -> u64 {
        let per = 1e9 / self.rate();
        let phase = per * self.thread as f64 / self.threads as f64;
        let mut touched: Vec<usize> = Vec::new();
        loop {
            let due = self.clients.load_start + (self.next_arrival * per + phase) as u64;
            if due > now || due >= self.clients.end {
                for l in touched {
                    self.flush(l);
                }
                return due;
            }
            let n = self.links.len();
            let Some(l) = (0..n)
                .map(|k| (self.next_link + k) % n)
                .find(|&l| self.links[l].up && !self.links[l].free.is_empty())
            else {
                for l in touched {
                    self.flush(l);
                }
                return now + MS; // no free slot: overdue requests keep their start times
            };
            self.next_link = l + 1;
            if !self.clients.take_budget() {
                for l in touched {
                    self.flush(l);
                }
                return u64::MAX;
            }
            let i = self.links[l].free.pop_front().expect("not empty");
            self.next_arrival += interval(self.clients.plan.options.poisson, &mut self.clients.rng);
            self.clients.slots[i as usize].start = due;
            self.transmit(i);
            if !touched.contains(&l) {
                touched.push(l);
            }
        }
    }
}

/// Returns the time between two open-loop requests, as a multiple of its mean.
fn interval(is_poisson: bool, rng: &mut fastrand::Rng) -> f64 {
    if is_poisson { -(1.0 - rng.f64()).ln() } else { 1.0 }
}

#[cfg(test)]
mod tests {
    use super::interval;

    #[test]
    fn poisson_intervals_keep_the_rate_and_are_exponential() {
        let rng = &mut fastrand::Rng::with_seed(1);
        let intervals: Vec<_> = (0..10_000).map(|_| interval(true, rng)).collect();
        assert!((9_700.0..10_300.0).contains(&intervals.iter().sum::<f64>()));
        // A share of 1/e exceeds the mean.
        assert!((3_500..3_900).contains(&intervals.iter().filter(|&&it| it > 1.0).count()));
    }
}
