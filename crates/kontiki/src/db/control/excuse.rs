//! Keeps bounded work on the state machine's thread, such as a rehearsal, from counting as a stall.

use std::{
    sync::Mutex,
    time::{Duration, Instant},
};

use tokio::{sync::Notify, time::sleep};

use crate::{StateMachine, api::handle::WeakRaft, platform::lock, runtime::request::Request};

/// Well below the time after which a node reports a stall.
const INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(in crate::db) struct Excuse {
    /// The start and the limit of the running work.
    work: Mutex<Option<(Instant, Duration)>>,
    started: Notify,
}

/// Ends an excuse when it is dropped.
pub(in crate::db) struct Excused<'a>(&'a Excuse);

impl Excuse {
    /// Work that exceeds `limit` is a stall after all.
    pub(in crate::db) fn begin(&self, limit: Duration) -> Excused<'_> {
        *lock(&self.work) = Some((Instant::now(), limit));
        self.started.notify_one();
        Excused(self)
    }

    /// Never returns.
    pub(super) async fn run<S: StateMachine>(&self, raft: &WeakRaft<S>) {
        loop {
            self.started.notified().await;
            sleep(INTERVAL).await;
            while self.is_valid() {
                raft.send(Request::ExcuseStall).await;
                sleep(INTERVAL).await;
            }
        }
    }

    fn is_valid(&self) -> bool {
        lock(&self.work).is_some_and(|(start, limit)| start.elapsed() < limit)
    }
}

impl Drop for Excused<'_> {
    fn drop(&mut self) {
        *lock(&self.0.work) = None;
    }
}
