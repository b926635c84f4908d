//! Bounds the bytes of large writes that can be ahead of a small one.
//!
//! The log is first in, first out, so a small write waits until all earlier entries are replicated.
//! Each member therefore queues its large writes before it proposes them, and small ones bypass
//! that queue. The window is narrow only while the cluster has small writes, because it also limits
//! the throughput of large ones to one window per commit. [`BulkWindow`] has its narrow size.

use std::{
    cmp::Reverse,
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use kontiki::{Applied, Bytes, NodeId, ProposeError, Rejection, Role, Status};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::{
    environment::Env,
    state::{
        machine::Reply,
        proposals::{
            admission::barrier,
            bulk_window::{BulkWindow, Commit},
        },
        service::Service,
    },
};

/// Commands of at least this size are queued.
pub(crate) const BULK_BYTES_MIN: usize = 64 << 10;

/// The bytes that one member may have in flight. A larger command runs alone.
const WINDOW_BYTES: u32 = 16 << 20;

/// The window is narrow for this long after a small write.
const NARROW_PERIOD: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct BulkWrites {
    /// Held by the write at the head of the queue, which waits for the window.
    head: tokio::sync::Mutex<()>,
    window: Arc<Semaphore>,
    narrow_until: Mutex<Duration>,
    narrow: Mutex<BulkWindow>,
}

impl Default for BulkWrites {
    fn default() -> Self {
        let window = Arc::new(Semaphore::new(WINDOW_BYTES as usize));
        Self {
            head: tokio::sync::Mutex::default(),
            window,
            narrow_until: Mutex::default(),
            narrow: Mutex::default(),
        }
    }
}

impl BulkWrites {
    fn narrow_until(&self) -> MutexGuard<'_, Duration> {
        self.narrow_until.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn narrow(&self) -> MutexGuard<'_, BulkWindow> {
        self.narrow.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that a small store command of any member was applied.
    pub(crate) fn note_small_write(&self, now: Duration) {
        *self.narrow_until() = now + NARROW_PERIOD;
    }

    /// The share of the window that a command of `bytes` takes.
    fn permits(&self, bytes: usize, now: Duration) -> u32 {
        let wide = u64::from(WINDOW_BYTES);
        let is_narrow = now < *self.narrow_until();
        let window = if is_narrow { wide.min(self.narrow().bytes(now) as u64) } else { wide };
        let weight = (bytes as u64).saturating_mul(wide) / window;
        u32::try_from(weight).unwrap_or(u32::MAX).min(WINDOW_BYTES)
    }

    async fn acquire(&self, bytes: usize, env: &Env) -> OwnedSemaphorePermit {
        let _head = self.head.lock().await;
        let permit = Arc::clone(&self.window).acquire_many_owned(self.permits(bytes, env.now()));
        permit.await.expect("the window is never closed")
    }
}

/// The share of the window that one proposal occupies.
struct Turn<'a> {
    service: &'a Service,
    /// `None` once it is released.
    permit: Option<OwnedSemaphorePermit>,
    /// A proposal that was lost must not block the queue until it times out.
    ends_at: Duration,
}

impl Drop for Turn<'_> {
    /// A canceled proposal may be in the log, so its turn lasts until a later one is applied.
    fn drop(&mut self) {
        let Some(permit) = self.permit.take() else { return };
        let (env, raft) = (Arc::clone(&self.service.env), Arc::clone(&self.service.raft));
        let left = self.ends_at.saturating_sub(env.now());
        self.service.env.spawn(Box::pin(async move {
            env.timeout(left, raft.propose(barrier())).await;
            drop(permit);
        }));
    }
}

impl Service {
    /// Replicates a command. A large one first waits for its turn.
    pub(crate) async fn propose_in_turn(
        &self,
        command: Bytes,
    ) -> Result<Applied<Reply>, ProposeError> {
        let command = self.limit_deletion(command);
        // The other cases are boxed, because they would enlarge the future of every request.
        if BULK_BYTES_MIN <= command.len() {
            return Box::pin(self.propose_bulk(command)).await;
        }
        if !self.has_plenty_of_memory() {
            return Box::pin(self.propose_within_memory(command)).await;
        }
        self.propose_within_window(command).await
    }

    async fn propose_bulk(&self, command: Bytes) -> Result<Applied<Reply>, ProposeError> {
        let (env, timing) = (&self.env, self.settings.timing);
        let deadline = env.now() + timing.request_timeout;
        let bytes = command.len();
        self.probe_round_trip();
        // A write that is proposed just before its deadline would have an unknown outcome.
        let queue_timeout = timing.request_timeout.saturating_sub(2 * timing.election_timeout);
        let permit = env.timeout(queue_timeout, self.bulk_writes.acquire(bytes, env)).await;
        let permit = permit.ok_or_else(|| {
            ProposeError::Rejected(match self.soft_state().leader {
                Some(_) => Rejection::Busy,
                None => Rejection::NotLeader { leader: None },
            })
        })?;
        let proposed_at = env.now();
        let ends_at = proposed_at + timing.election_timeout;
        let mut turn = Turn { service: self, permit: Some(permit), ends_at };
        let mut proposal = pin!(self.propose_within_memory(command));
        let result = env.timeout(timing.election_timeout, proposal.as_mut()).await;
        if matches!(result, Some(Ok(_))) {
            let now = env.now();
            let latency = now.saturating_sub(proposed_at);
            let is_forwarded = self.soft_state().role != Role::Leader;
            self.bulk_writes.narrow().on_commit(Commit { bytes, latency, is_forwarded }, now);
        }
        turn.permit = None;
        match result {
            Some(result) => result,
            None => env
                .timeout(deadline.saturating_sub(env.now()), proposal)
                .await
                .unwrap_or(Err(ProposeError::Unknown { at: None })),
        }
    }

    /// Looks up the round trip to a quorum in the health reports, which wait for no disk.
    fn probe_round_trip(&self) {
        if !self.bulk_writes.narrow().take_probe(self.env.now()) {
            return;
        }
        let env = Arc::clone(&self.env);
        let raft = Arc::clone(&self.raft);
        let writes = Arc::clone(&self.bulk_writes);
        self.env.spawn(Box::pin(async move {
            if let Ok(status) = raft.status().await
                && let Some(round_trip) = quorum_round_trip(&status)
            {
                writes.narrow().on_round_trip(round_trip, env.now());
            }
        }));
    }
}

/// The round trip to the farthest data voter that a commit needs. A more distant member must not
/// widen the window, because small writes do not wait for it.
fn quorum_round_trip(status: &Status) -> Option<Duration> {
    let health = status.health.as_ref()?;
    let round_trip = |id: NodeId| match id {
        _ if id == status.identity.id => Some(Duration::ZERO),
        _ if status.membership.is_witness(id) => None,
        _ => health.member(id)?.round_trip,
    };
    // `None` is the lowest value, and the shortest time the highest.
    status.membership.quorum_value(|id| round_trip(id).map(Reverse)).map(|Reverse(time)| time)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use kontiki_store::{Outcome, PutRequest, Request};
    use tempfile::TempDir;

    use super::*;
    use crate::{
        ArchiveOptions, RunningServer, Server, ServerConfig, ServerOptions,
        state::proposals::deadline::Deadline, status::Failure,
    };

    #[test]
    fn the_window_is_narrow_only_shortly_after_a_small_write() {
        let writes = BulkWrites::default();
        let fitting = |now| WINDOW_BYTES / writes.permits(1 << 20, now);
        assert_eq!(fitting(Duration::ZERO), 16);
        writes.note_small_write(Duration::ZERO);
        assert_eq!(fitting(NARROW_PERIOD / 2), 1);
        assert_eq!(fitting(NARROW_PERIOD), 16);
    }

    #[tokio::test]
    async fn continuous_backup_does_not_narrow_the_window() {
        let dir = tempfile::tempdir().unwrap();
        let archive = Some(ArchiveOptions::new(dir.path().join("archive").display().to_string()));
        let options = ServerOptions { archive, ..ServerOptions::default() };
        let config = ServerConfig::on_free_ports(&dir.path().join("data"));
        let server = Server::start_with(config, options).await.unwrap();
        let mut health = server.service.archive.as_ref().unwrap().health.subscribe();
        health.wait_for(|it| 0 < it.uploaded_index).await.unwrap();
        assert_eq!(*server.service.bulk_writes.narrow_until(), Duration::ZERO);
    }

    /// Starts a server whose window is narrow.
    async fn start() -> (RunningServer, TempDir) {
        let dir = tempfile::tempdir().unwrap();
        let server = Server::start(ServerConfig::on_free_ports(dir.path())).await.unwrap();
        assert!(server.ready().await);
        put(&server.service, 1).await.unwrap();
        (server, dir)
    }

    fn put(
        service: &Service,
        bytes: usize,
    ) -> impl Future<Output = Result<Outcome, Failure>> + Unpin {
        let put =
            PutRequest { key: "k".into(), value: vec![1; bytes].into(), ..Default::default() };
        Box::pin(service.propose(Request::Put(put).encode()))
    }

    #[tokio::test]
    async fn a_small_write_overtakes_queued_large_ones() {
        let (server, _dir) = start().await;
        let service = &server.service;
        let mut large = [1 << 20; 4].map(|bytes| put(service, bytes));
        assert!(large.iter_mut().all(|put| put.now_or_never().is_none()));
        put(service, 1).await.unwrap();
        assert_eq!(service.store.revision(), 4, "two small writes and a large one");
        for put in large {
            put.await.unwrap();
        }
    }

    #[tokio::test]
    async fn a_canceled_write_keeps_its_turn_until_it_is_applied() {
        let (server, _dir) = start().await;
        let service = &server.service;
        for _ in 0..4 {
            assert!(put(service, 1 << 20).now_or_never().is_none());
        }
        assert_eq!(service.bulk_writes.window.available_permits(), 0);
        put(service, 1 << 20).await.unwrap();
        // The node may or may not have received the first canceled write before its cancellation.
        assert!(
            service.store.revision() <= 4,
            "a write that was canceled in the queue was applied"
        );
    }

    #[tokio::test]
    async fn a_write_that_expires_in_the_queue_is_not_proposed() {
        let (server, _dir) = start().await;
        let service = &server.service;
        let window = service.bulk_writes.acquire(usize::MAX, &service.env).await;
        let deadline = Deadline::after(&service.env, Some(Duration::from_millis(20)));
        let write = pin!(put(service, 1 << 20));
        let mut write = pin!(deadline.run(&service.env, write));
        assert!(write.as_mut().now_or_never().is_none());
        deadline.expired(&service.env).await;
        drop(window);
        assert_eq!(write.await.unwrap_err().0.code(), tonic::Code::DeadlineExceeded);
        put(service, 1).await.unwrap();
        assert_eq!(service.store.revision(), 3, "only the two small writes");
    }

    #[tokio::test]
    async fn a_queued_write_is_rejected_before_it_is_too_late_to_commit() {
        let (server, _dir) = start().await;
        let service = &server.service;
        let _window = service.bulk_writes.acquire(usize::MAX, &service.env).await;
        let timing = service.settings.timing;
        tokio::time::pause();
        let put = service.propose_bulk(vec![0; BULK_BYTES_MIN].into());
        let result =
            service.env.timeout(timing.request_timeout - timing.election_timeout, put).await;
        assert!(matches!(result, Some(Err(ProposeError::Rejected(Rejection::Busy)))));
    }
}
