//! Bounds the bytes of large writes that can be ahead of a small one.
//!
//! The log is first in, first out, so a small write waits until all earlier entries are replicated.
//! Each member therefore queues its large writes before it proposes them, and small ones bypass
//! that queue. The window is narrow only while the cluster has small writes, because it also limits
//! the throughput of large ones to one window per commit.

use std::{
    pin::pin,
    sync::{Mutex, PoisonError, atomic::Ordering},
    time::Duration,
};

use kontiki::{Applied, Bytes, ProposeError, Rejection};
use tokio::sync::Semaphore;

use crate::state::{machine::Reply, service::Service};

/// Commands of at least this size are queued.
pub(super) const BULK_BYTES_MIN: usize = 64 << 10;

/// The bytes that one member may have in flight. A larger command runs alone.
const WINDOW_BYTES: u32 = 16 << 20;

/// The window is this many times narrower after a small write.
const NARROWING: usize = 16;
const NARROW_PERIOD: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct BulkWrites {
    window: Semaphore,
    narrow_until: Mutex<Duration>,
}

impl Default for BulkWrites {
    fn default() -> Self {
        Self { window: Semaphore::new(WINDOW_BYTES as usize), narrow_until: Mutex::default() }
    }
}

impl BulkWrites {
    /// The share of the window that a command of `bytes` takes.
    fn permits(&self, bytes: usize, now: Duration, had_small_write: bool) -> u32 {
        let mut until = self.narrow_until.lock().unwrap_or_else(PoisonError::into_inner);
        if had_small_write {
            *until = now + NARROW_PERIOD;
        }
        let weight = if now < *until { bytes.saturating_mul(NARROWING) } else { bytes };
        u32::try_from(weight).unwrap_or(u32::MAX).min(WINDOW_BYTES)
    }
}

impl Service {
    /// Replicates a command. A large one first waits for its turn.
    pub(super) async fn propose_in_turn(
        &self,
        command: Bytes,
    ) -> Result<Applied<Reply>, ProposeError> {
        if command.len() < BULK_BYTES_MIN {
            return self.propose_within_window(command).await;
        }
        Box::pin(self.propose_bulk(command)).await
    }

    async fn propose_bulk(&self, command: Bytes) -> Result<Applied<Reply>, ProposeError> {
        let timing = self.settings.timing;
        let deadline = self.env.now() + timing.request_timeout;
        let left = || deadline.saturating_sub(self.env.now());
        let had_small_write = self.signals.had_small_write.swap(false, Ordering::Relaxed);
        let permits = self.bulk_writes.permits(command.len(), self.env.now(), had_small_write);
        let turn =
            self.env.timeout(timing.request_timeout, self.bulk_writes.window.acquire_many(permits));
        let turn = turn.await.ok_or_else(|| {
            ProposeError::Rejected(match self.soft_state().leader {
                Some(_) => Rejection::Busy,
                None => Rejection::NotLeader { leader: None },
            })
        })?;
        let mut proposal = pin!(self.propose_within_window(command));
        // A proposal that was lost must not block the queue until it times out.
        let result = self.env.timeout(timing.election_timeout.min(left()), proposal.as_mut()).await;
        drop(turn);
        match result {
            Some(result) => result,
            None => self
                .env
                .timeout(left(), proposal)
                .await
                .unwrap_or(Err(ProposeError::Unknown { at: None })),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::FutureExt as _;
    use kontiki_store::{PutRequest, Request};

    use super::*;
    use crate::{Server, ServerConfig};

    #[test]
    fn the_window_is_narrow_only_after_a_small_write() {
        let writes = BulkWrites::default();
        let fitting = |now, had_small| WINDOW_BYTES / writes.permits(1 << 20, now, had_small);
        assert_eq!(fitting(Duration::ZERO, false), 16);
        assert_eq!(fitting(Duration::ZERO, true), 1);
        assert_eq!(fitting(NARROW_PERIOD / 2, false), 1);
        assert_eq!(fitting(NARROW_PERIOD, false), 16);
    }

    #[tokio::test]
    async fn a_small_write_overtakes_queued_large_ones() {
        let dir = tempfile::tempdir().unwrap();
        let server = Server::start(ServerConfig::on_free_ports(dir.path())).await.unwrap();
        assert!(server.ready().await);
        let service = Arc::clone(&server.service);
        let put = |bytes| {
            let put =
                PutRequest { key: "k".into(), value: vec![1; bytes].into(), ..Default::default() };
            Box::pin(service.propose(Request::Put(put).encode()))
        };
        put(1).await.unwrap();
        let mut large = [1 << 20; 4].map(put);
        assert!(large.iter_mut().all(|put| put.now_or_never().is_none()));
        put(1).await.unwrap();
        assert_eq!(service.store.revision(), 4, "two small writes and a large one");
        for put in large {
            put.await.unwrap();
        }
    }
}
