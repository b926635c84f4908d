//! Assigns connections, clients and watchers to a thread, and prepares them for the run.

#![expect(clippy::cast_possible_truncation, reason = "slot numbers fit in 30 bits")]

use std::collections::VecDeque;
use std::sync::Arc;

use rustix::event::epoll;

use super::clients::{Clients, Kind, MS, Slot, State, WATCH_BIT, WatchStream};
use super::links::Link;
use super::stats::Stats;
use super::values::Values;
use super::worker::Worker;
use super::{Plan, Workload};
use crate::protocol::etcd;

/// Returns the clients of the connections in `conns`.
fn slots(plan: &Plan, conns: &[usize]) -> Vec<Slot> {
    let a = &plan.options;
    let mut slots = Vec::new();
    for c in 0..a.clients {
        if let Some(conn) = conns.iter().position(|&m| m == c % a.conns) {
            slots.push(Slot {
                conn,
                state: State::Idle,
                kind: Kind::Put,
                start: 0,
                unary_stream: 0,
                key: 0,
                has_response: false,
                lease: 0,
                stream: 0,
            });
        }
    }
    slots
}

/// Appends the thread's watch connections to `links`, and returns its watch streams.
fn watch_streams(
    plan: &Plan,
    thread: usize,
    threads: usize,
    links: &mut Vec<Link>,
) -> Vec<WatchStream> {
    let (a, n) = (&plan.options, plan.endpoints.len());
    let mut watches = Vec::new();
    let conns: Vec<usize> = (0..a.watch_conns.max(1))
        .filter(|c| c % threads == thread)
        .map(|c| {
            links.push(Link::new(c % n, true));
            links.len() - 1
        })
        .collect();
    let per = a.watchers_per_stream.max(1);
    let (mut left, mut w) = (a.watchers, 0usize);
    while left > 0 {
        let k = left.min(per);
        // Round-robin over the threads, then over the connections of each.
        if w % threads == thread && !conns.is_empty() {
            watches.push(WatchStream {
                conn: conns[(w / threads) % conns.len()],
                watchers: k,
                last: Vec::new(),
            });
        }
        left -= k;
        w += 1;
    }
    watches
}

impl Worker {
    pub(super) fn new(plan: Arc<Plan>, thread: usize, threads: usize) -> Self {
        let a = plan.options.clone();
        let seed = a.seed.wrapping_mul(0x1234_5678_9abc_def1).wrapping_add(thread as u64);
        let mut rng = fastrand::Rng::with_seed(seed);
        let values = Values::new(a.values, a.val_size, &mut rng);
        let conns: Vec<usize> = (0..a.conns).filter(|c| c % threads == thread).collect();
        let n = plan.endpoints.len();
        let mut links: Vec<Link> = conns.iter().map(|c| Link::new(c % n, false)).collect();
        let slots = slots(&plan, &conns);
        let watches = match plan.workload {
            Workload::Watch => watch_streams(&plan, thread, threads, &mut links),
            _ => Vec::new(),
        };
        let setup_left = match plan.workload {
            Workload::Watch => watches.iter().map(|w| w.watchers).sum(),
            Workload::LeaseKeepalive => slots.len(),
            _ => 0,
        };
        let revisions =
            if plan.workload == Workload::Txn { vec![0; a.key_space as usize] } else { Vec::new() };
        Self {
            clients: Clients {
                slots,
                watches,
                done: Vec::new(),
                backoff: VecDeque::new(),
                stats: Stats::new(),
                rng,
                values,
                key_buf: Vec::new(),
                end_buf: Vec::new(),
                body: Vec::new(),
                scratch: Vec::new(),
                revisions,
                setup_left,
                running: false,
                load_start: 0,
                warmup_end: u64::MAX,
                end: u64::MAX,
                open_loop: a.rate.is_some(),
                now: 0,
                exhausted: false,
                in_flight: 0,
                plan,
            },
            links,
            epoll: epoll::create(epoll::CreateFlags::CLOEXEC).expect("epoll"),
            thread,
            threads,
            next_link: 0,
            next_arrival: 0.0,
            next_scan: 0,
            buf: vec![0; 256 << 10],
        }
    }

    /// Connects, and creates the watchers or leases that the workload needs.
    pub(super) fn setup(&mut self) -> Result<(), String> {
        let deadline = self.tick() + 30_000 * MS;
        for l in 0..self.links.len() {
            self.connect(l);
        }
        while self.links.iter().any(|l| !l.h2.is_ready()) {
            if self.tick() > deadline {
                return Err(
                    "cannot connect within 30 s; `status` shows the error of each endpoint".into(),
                );
            }
            self.step(deadline);
        }
        let plan = self.clients.plan.clone();
        let a = &plan.options;
        match plan.workload {
            Workload::Watch => {
                for w in 0..self.clients.watches.len() {
                    let end = etcd::prefix_end(a.prefix.as_bytes());
                    let first = if a.prefix.is_empty() { &[0u8][..] } else { a.prefix.as_bytes() };
                    self.clients.body.clear();
                    etcd::watch_create(&mut self.clients.body, first, &end, 0);
                    let (conn, n) =
                        (self.clients.watches[w].conn, self.clients.watches[w].watchers);
                    if !self.links[conn].h2.can_open() {
                        return Err(
                            "the server's stream limit is reached; increase --watch-conns".into()
                        );
                    }
                    let unary_stream = self.links[conn].h2.open(
                        etcd::WATCH,
                        &self.clients.body,
                        false,
                        WATCH_BIT | w as u32,
                    );
                    for _ in 1..n {
                        self.links[conn].h2.send(unary_stream, &self.clients.body, false);
                    }
                }
                self.flush_all();
            }
            Workload::LeaseKeepalive => {
                for i in 0..self.clients.slots.len() as u32 {
                    self.start(i);
                }
                self.flush_all();
            }
            _ => {}
        }
        while self.clients.setup_left > 0 {
            if self.tick() > deadline {
                return Err(format!(
                    "{} watchers or leases were not created within 30 s",
                    self.clients.setup_left
                ));
            }
            self.step(deadline);
        }
        Ok(())
    }
}
