//! The watch behind an API server's cache, which resumes on another endpoint after a failure.
//!
//! It requests previous values. It also requests progress every 100 ms, as the API server does while
//! it serves consistent lists from its cache.

use std::{
    cell::RefCell,
    convert::Infallible,
    rc::Rc,
    time::{Duration, Instant},
};

use kontiki_server::proto::etcdserverpb::{self as pb, watch_request::RequestUnion};
use tokio::{
    sync::mpsc,
    time::{self, MissedTickBehavior},
};

use super::{
    checker::{Checker, Counts},
    metrics::{Kind, Metrics},
    pool::TIMED_OUT,
    resource::{Resource, state_of},
};
use crate::{
    bench::{BACK_OFF, live},
    client::{Connection, describe},
};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Watcher {
    resource: Rc<Resource>,
    checker: RefCell<Checker>,
}

impl Watcher {
    /// The watch starts after the resource's confirmed state. No write may be in flight.
    pub(super) fn new(resource: Rc<Resource>) -> Self {
        let checker = Checker::new(resource.states().collect(), resource.revision());
        Self { resource, checker: RefCell::new(checker) }
    }

    fn revision(&self) -> i64 {
        self.checker.borrow().revision()
    }

    /// Whether an acknowledged write has yet to arrive.
    fn is_behind(&self) -> bool {
        self.revision() < self.resource.revision()
    }

    pub(super) async fn run(self: Rc<Self>, metrics: Rc<Metrics>, mut slot: usize) {
        loop {
            let (used, connection) = self.resource.pool.pick(slot);
            let ended = self.follow(connection, &metrics).await;
            metrics.record(self.resource.kinds.event, Instant::now(), &ended);
            self.checker.borrow_mut().on_resume();
            slot = self.resource.pool.next_endpoint(used);
            time::sleep(BACK_OFF).await;
        }
    }

    async fn follow(
        &self,
        mut connection: Connection,
        metrics: &Metrics,
    ) -> Result<Infallible, String> {
        let (requests, received) = mpsc::channel(4);
        let create =
            live::watch_request(self.resource.prefix.as_bytes(), true, self.revision() + 1);
        drop(requests.try_send(create));
        let timeout = self.resource.pool.timeout;
        let opened = time::timeout(timeout, connection.watch_and_ask(received)).await;
        let mut responses = opened.map_err(|_| TIMED_OUT)?.map_err(|status| describe(&status))?;

        let mut ticks = time::interval(PROGRESS_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut requested_at = None;
        let (mut revision, mut advanced_at) = (self.revision(), Instant::now());
        loop {
            tokio::select! {
                _ = ticks.tick() => {
                    // A server that is partitioned from the leader keeps the stream open.
                    if revision != self.revision() || !self.is_behind() {
                        (revision, advanced_at) = (self.revision(), Instant::now());
                    } else if timeout < advanced_at.elapsed() {
                        return Err("the watch stalled".to_owned());
                    }
                    // A server may ignore the request, so latency counts from the first one.
                    requested_at.get_or_insert_with(Instant::now);
                    let request = RequestUnion::ProgressRequest(pb::WatchProgressRequest::default());
                    drop(requests.try_send(pb::WatchRequest { request_union: Some(request) }));
                }
                response = responses.message() => {
                    let response = response.map_err(|status| describe(&status))?;
                    let response = response.ok_or("the server closed the watch stream")?;
                    self.on_response(&response, &mut requested_at, metrics)?;
                }
            }
        }
    }

    fn on_response(
        &self,
        response: &pb::WatchResponse,
        requested_at: &mut Option<Instant>,
        metrics: &Metrics,
    ) -> Result<(), String> {
        let mut checker = self.checker.borrow_mut();
        if response.compact_revision != 0 {
            // The checker counts the compacted events as missed.
            checker.on_progress(response.compact_revision - 1);
            return Err("the watch fell behind compaction".to_owned());
        }
        if response.canceled {
            return Err("a watcher was canceled".to_owned());
        }
        if response.events.is_empty() && !response.created {
            checker.on_progress(response.header.as_ref().map_or(0, |header| header.revision));
            if let Some(requested_at) = requested_at.take() {
                metrics.record_success(Kind::Progress, requested_at);
            }
        }
        for pair in response.events.iter().filter_map(|event| event.kv.as_ref()) {
            let Some(index) = self.resource.index_of(&pair.key) else { continue };
            checker.on_event(index, state_of(pair));
            if let Some(written) = live::stamped_at(&pair.value, metrics.origin) {
                metrics.record_success(self.resource.kinds.event, written);
            }
        }
        Ok(())
    }
}

/// Waits until the watchers have caught up or stopped advancing, and compares what they received
/// with the acknowledged writes. The writers must have stopped.
pub(super) async fn verify(watchers: &[Rc<Watcher>], timeout: Duration) -> Counts {
    // Long enough to detect a stalled watch and to resume it.
    let timeout = timeout.saturating_mul(3);
    let (mut revisions, mut advanced_at) = (Vec::new(), Instant::now());
    loop {
        let behind = watchers.iter().filter(|watcher| watcher.is_behind());
        let current: Vec<i64> = behind.map(|watcher| watcher.revision()).collect();
        if current != revisions {
            (revisions, advanced_at) = (current, Instant::now());
        }
        if revisions.is_empty() || timeout < advanced_at.elapsed() {
            break;
        }
        time::sleep(BACK_OFF).await;
    }
    let mut total = Counts::default();
    for watcher in watchers {
        total += watcher.checker.borrow().finish(watcher.resource.states());
    }
    total
}
