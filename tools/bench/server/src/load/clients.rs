//! The state of the clients, and the validation and accounting of their responses.

#![expect(clippy::cast_possible_truncation, reason = "slots, keys and milliseconds index vectors")]

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::Plan;
use super::stats::Stats;
use super::values::Values;
use crate::protocol::etcd::{self, WatchUpdate};
use crate::protocol::h2::{Event, STATUS_RESET};

pub(super) const MS: u64 = 1_000_000;
/// Token bit of watch streams; other tokens are slots.
pub(super) const WATCH_BIT: u32 = 1 << 31;
/// Token of a lease's keep-alive stream: its slot with this bit.
pub(super) const KEEPALIVE_BIT: u32 = 1 << 30;
pub(super) const RETRY_AFTER: u64 = 5 * MS;
/// The status of a request that failed in the client or on the connection.
pub(super) const CLIENT_ERROR: u32 = u32::MAX;

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum State {
    Idle,
    /// Its connection cannot accept another request yet.
    Waiting,
    Busy,
    Backoff,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Kind {
    Put,
    Get,
    Range,
    Txn,
    Load,
    Grant,
    KeepAlive,
    /// The grant before a client's keep-alives, which is not counted.
    SetupGrant,
}

/// One client, with at most one request in flight.
pub(super) struct Slot {
    pub(super) conn: usize,
    pub(super) state: State,
    pub(super) kind: Kind,
    pub(super) start: u64,
    pub(super) unary_stream: u32,
    pub(super) key: u64,
    pub(super) has_response: bool,
    pub(super) lease: u64,
    pub(super) stream: u32,
}

pub(super) struct WatchStream {
    pub(super) conn: usize,
    pub(super) watchers: usize,
    /// Last mod revision by watch id.
    pub(super) last: Vec<u64>,
}

/// The state of a thread's clients. All times are nanoseconds since `Plan::base`.
pub(super) struct Clients {
    pub(super) plan: Arc<Plan>,
    pub(super) slots: Vec<Slot>,
    pub(super) watches: Vec<WatchStream>,
    pub(super) done: Vec<u32>,
    pub(super) backoff: VecDeque<(u64, u32)>,
    pub(super) stats: Stats,
    pub(super) rng: fastrand::Rng,
    pub(super) values: Values,
    pub(super) key_buf: Vec<u8>,
    pub(super) end_buf: Vec<u8>,
    pub(super) body: Vec<u8>,
    pub(super) scratch: Vec<u8>,
    /// Last known mod revision by key, for compare-and-swap.
    pub(super) revisions: Vec<u64>,
    /// Watchers or leases that are not created yet.
    pub(super) setup_left: usize,
    pub(super) running: bool,
    pub(super) load_start: u64,
    pub(super) warmup_end: u64,
    pub(super) end: u64,
    pub(super) open_loop: bool,
    pub(super) now: u64,
    pub(super) exhausted: bool,
    pub(super) in_flight: usize,
}

impl Clients {
    /// Takes one request from the budget. Returns false if it is exhausted.
    pub(super) fn take_budget(&mut self) -> bool {
        if self.exhausted {
            return false;
        }
        if self.now < self.warmup_end {
            return true;
        }
        if self.plan.budget.fetch_sub(1, Relaxed) <= 0 {
            self.exhausted = true;
            return false;
        }
        true
    }

    pub(super) fn on_event(&mut self, e: Event<'_>) {
        match e {
            Event::Message { token, data } if token & WATCH_BIT != 0 => {
                self.on_watch((token & !WATCH_BIT) as usize, data);
            }
            Event::End { token, status, message } if token & WATCH_BIT != 0 => {
                self.error(status, message.as_deref().unwrap_or("watch stream ended"));
            }
            Event::Message { token, data } => {
                let i = (token & !KEEPALIVE_BIT) as usize;
                if token & KEEPALIVE_BIT == 0 && self.slots[i].has_response {
                    self.stats.bad += 1; // two messages in a unary RPC
                }
                self.check(i, data);
                if token & KEEPALIVE_BIT != 0 {
                    self.complete(i as u32, 0, "");
                } else {
                    self.slots[i].has_response = true;
                }
            }
            Event::End { token, status, message } => {
                let i = token & !KEEPALIVE_BIT;
                if token & KEEPALIVE_BIT != 0 {
                    self.slots[i as usize].stream = 0;
                    if self.slots[i as usize].state == State::Busy {
                        let what = message
                            .unwrap_or_else(|| format!("keep-alive stream ended, status {status}"));
                        self.complete(i, CLIENT_ERROR, &what);
                    }
                    return;
                } else if status == 0 && !self.slots[i as usize].has_response {
                    self.stats.bad += 1;
                }
                self.complete(i, status, message.as_deref().unwrap_or(""));
            }
        }
    }

    fn check(&mut self, i: usize, data: &[u8]) {
        let val_size = self.plan.options.val_size;
        let s = &mut self.slots[i];
        let ok = match s.kind {
            Kind::Put => etcd::revision(data) > 0,
            Kind::Get => {
                let r = etcd::range_summary(data);
                self.stats.misses += (r.kvs == 0) as u64;
                r.revision > 0 && (r.kvs == 0 || (r.kvs == 1 && r.value_len == val_size))
            }
            Kind::Range => {
                let r = etcd::range_summary(data);
                r.revision > 0 && r.kvs == self.plan.options.range_keys
            }
            Kind::Txn => {
                let t = etcd::txn_summary(data);
                if t.succeeded {
                    self.stats.cas_ok += 1;
                    self.revisions[s.key as usize] = t.revision.max(self.revisions[s.key as usize]);
                } else {
                    self.stats.cas_failed += 1;
                    self.revisions[s.key as usize] = t.mod_revision;
                }
                t.revision > 0 && t.responses == 1
            }
            Kind::Load => {
                let t = etcd::txn_summary(data);
                t.succeeded && t.responses == s.key
            }
            Kind::Grant | Kind::SetupGrant => {
                let (id, ttl) = etcd::lease(data);
                s.lease = id;
                id != 0 && ttl > 0
            }
            Kind::KeepAlive => {
                let (id, ttl) = etcd::lease(data);
                id == s.lease && ttl > 0
            }
        };
        self.stats.bad += !ok as u64;
    }

    pub(super) fn error(&mut self, status: u32, message: &str) {
        if self.running && self.now >= self.warmup_end {
            self.stats.errors += 1;
        }
        let what = match status {
            CLIENT_ERROR => message.to_string(),
            s if s >= 2 * STATUS_RESET => format!("http {}", s - 2 * STATUS_RESET),
            s if s >= STATUS_RESET => format!("stream reset {}", s - STATUS_RESET),
            s => format!("grpc {s}: {message}"),
        };
        if self.stats.error_kinds.len() < 20 || self.stats.error_kinds.contains_key(&what) {
            *self.stats.error_kinds.entry(what).or_default() += 1;
        }
    }

    /// Records the end of a request, and schedules its slot's next one.
    pub(super) fn complete(&mut self, i: u32, status: u32, message: &str) {
        let s = &mut self.slots[i as usize];
        if s.state != State::Busy {
            return;
        }
        self.in_flight -= 1;
        if s.kind == Kind::SetupGrant {
            s.state = State::Idle;
            if status == 0 && s.lease != 0 {
                self.setup_left -= 1;
            } else {
                self.error(status, message);
                self.slots[i as usize].state = State::Backoff;
                self.backoff.push_back((self.now + RETRY_AFTER, i));
            }
            return;
        }
        if status != 0 {
            s.state = State::Backoff;
            self.backoff.push_back((self.now + RETRY_AFTER, i));
            self.error(status, message);
            return;
        }
        s.state = State::Idle;
        let (start, kind) = (s.start, s.kind);
        if self.running {
            let weight = if kind == Kind::Load { s.key } else { 1 };
            let latency = self.now.saturating_sub(start);
            let ms = ((self.now.saturating_sub(self.load_start)) / MS) as usize;
            if self.stats.per_ms.len() <= ms {
                self.stats.per_ms.resize(ms + 1, 0);
            }
            self.stats.per_ms[ms] += 1;
            if kind == Kind::Put {
                self.stats.acknowledged_puts += 1;
            }
            let in_window = self.now >= self.warmup_end && self.now < self.end;
            if in_window {
                self.stats.ops_in_window += weight;
                self.stats.last_ns = self.stats.last_ns.max(self.now);
            }
            let record = if self.open_loop { start >= self.warmup_end } else { in_window };
            if record {
                let h = if matches!(kind, Kind::Get | Kind::Range) {
                    &mut self.stats.reads
                } else {
                    &mut self.stats.writes
                };
                h.saturating_record(latency);
            }
        }
        self.done.push(i);
    }

    fn on_watch(&mut self, w: usize, data: &[u8]) {
        let now = self.now;
        let (warmup_end, end, running) = (self.warmup_end, self.end, self.running);
        let (stats, watch, setup_left) =
            (&mut self.stats, &mut self.watches[w], &mut self.setup_left);
        etcd::watch_response(data, |n| match n {
            WatchUpdate::Created => *setup_left = setup_left.saturating_sub(1),
            WatchUpdate::Canceled => stats.bad += 1,
            WatchUpdate::Event(id, rev, value) => {
                stats.events_total += 1;
                if watch.last.len() <= id as usize && id < 1 << 24 {
                    watch.last.resize(id as usize + 1, 0);
                }
                if let Some(last) = watch.last.get_mut(id as usize) {
                    stats.order_violations += (rev <= *last) as u64;
                    *last = rev;
                }
                if running && now >= warmup_end && now < end {
                    stats.events_in_window += 1;
                }
                if let Some(t) = value.get(..8) {
                    let t = u64::from_le_bytes(t.try_into().expect("8 bytes"));
                    if running && t >= warmup_end && t < end {
                        stats.events.saturating_record(now.saturating_sub(t));
                    }
                }
            }
        });
    }
}
