//! Limits the disk space and the memory that in-flight proposals can take.
//!
//! The leader rejects writes once a disk is reported as full, but the proposals that it has already
//! accepted still reach every disk. Each member therefore keeps its own proposals within the
//! [write window](crate::storage::reserve::Reserve::write_window), and queues the rest in order of
//! arrival. Commands that need no space bypass the queue.

use std::{
    mem,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use kontiki::{Applied, Bytes, ProposeError, Rejection, Term};
use kontiki_store::{Request, TxnRequest};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::{
    environment::BoxFuture,
    state::{
        machine::{Reply, command::LogCommand},
        proposals::{deadline::Deadline, memory::Exemptions},
        service::Service,
    },
};

/// The window is divided into this many permits, so that it can be resized without a new semaphore.
const PERMITS: u32 = 1 << 20;

/// A window of this size is not enforced. It implies 4 GiB of headroom, which is far more than the
/// memory budget lets clients have in flight.
const UNLIMITED_BYTES: u64 = 256 << 20;

/// The backoff between barriers, as a fraction of the election timeout.
const BACKOFF_DIVISOR: u32 = 4;

/// The permits of the write window.
#[derive(Debug)]
pub(crate) struct WriteWindow {
    permits: Arc<Semaphore>,
    unresolved: Arc<Mutex<Unresolved>>,
    pub(super) exemptions: Exemptions,
}

impl Default for WriteWindow {
    fn default() -> Self {
        Self {
            permits: Arc::new(Semaphore::new(PERMITS as usize)),
            unresolved: Arc::default(),
            exemptions: Exemptions::default(),
        }
    }
}

/// The proposals that were canceled or have an unknown outcome.
#[derive(Debug, Default)]
struct Unresolved {
    /// The permits that wait for the next barrier.
    permits: Option<OwnedSemaphorePermit>,
    /// Whether a task is proposing barriers. There is at most one.
    has_task: bool,
    /// The term of the last applied barrier.
    barrier_term: Option<Term>,
}

/// The share of the window that one proposal occupies.
struct Admission<'a> {
    service: &'a Service,
    /// `None` once the proposal has a known outcome.
    permit: Option<OwnedSemaphorePermit>,
}

impl Drop for Admission<'_> {
    fn drop(&mut self) {
        if let Some(permit) = self.permit.take() {
            self.service.release_when_resolved(permit);
        }
    }
}

impl Service {
    /// Waits until `command` fits into the write window, and then replicates it.
    pub(super) async fn propose_within_window(
        &self,
        command: Bytes,
    ) -> Result<Applied<Reply>, ProposeError> {
        let memory_window = self.memory.capacity().write_window(self.memory.occupied_bytes());
        let window = self.reserve.write_window(&self.store).min(memory_window);
        if UNLIMITED_BYTES <= window && !self.is_exhausted() {
            return self.submit(command).await;
        }
        let permit = Box::pin(self.acquire_window(window, &command)).await;
        let permit = permit.map_err(ProposeError::Rejected)?;
        let mut admission = Admission { service: self, permit };
        let result = self.submit(command).await;
        if !matches!(result, Err(ProposeError::Unknown { .. })) {
            admission.permit = None;
        }
        result
    }

    /// Passes a command to Raft, which submits it only until the current request's deadline.
    ///
    /// A request that expires or is canceled in a queue does not get here, because its future is
    /// dropped. That alone is not enough afterwards: when a paused process resumes, the Raft node can
    /// run before the request's timer.
    pub(super) fn submit(
        &self,
        command: Bytes,
    ) -> BoxFuture<'_, Result<Applied<Reply>, ProposeError>> {
        match Deadline::current().remaining(&self.env) {
            Some(timeout) => self.raft.propose_for(command, timeout),
            None => self.raft.propose(command),
        }
    }

    /// Keeps `permit` until its entry is committed or overwritten. Otherwise, each cancellation,
    /// timeout or leader change would add another window of entries that no disk can reject.
    ///
    /// A follower's log may not contain the entry yet. The proof is therefore a barrier: a later
    /// proposal of this member that has been applied. The first barrier of a term proves nothing,
    /// because it can overtake a forwarded proposal that is retried after the leader change.
    fn release_when_resolved(&self, permit: OwnedSemaphorePermit) {
        let shared = Arc::clone(&self.write_window.unresolved);
        {
            let mut unresolved = lock(&shared);
            match &mut unresolved.permits {
                Some(earlier) => earlier.merge(permit),
                empty => *empty = Some(permit),
            }
            if mem::replace(&mut unresolved.has_task, true) {
                return;
            }
        }
        let (env, raft) = (Arc::clone(&self.env), Arc::clone(&self.raft));
        let backoff = self.settings.timing.election_timeout / BACKOFF_DIVISOR;
        self.env.spawn(Box::pin(async move {
            while let Some(_permits) = take_permits(&shared) {
                loop {
                    match raft.propose(barrier()).await {
                        Ok(Applied { at, .. }) => {
                            if lock(&shared).barrier_term.replace(at.term) == Some(at.term) {
                                break;
                            }
                        }
                        Err(
                            ProposeError::Stopped(_) | ProposeError::Rejected(Rejection::Stopped),
                        ) => break,
                        Err(_) => env.sleep(backoff).await,
                    }
                }
            }
        }));
    }

    async fn acquire_window(
        &self,
        window: u64,
        command: &Bytes,
    ) -> Result<Option<OwnedSemaphorePermit>, Rejection> {
        let Some(command) = LogCommand::decode(command).ok() else { return Ok(None) };
        let disk_growth = command.growth_bytes(&self.store);
        let is_limited = self.memory.smallest_capacity_bytes() != u64::MAX;
        let memory_growth = if is_limited { command.memory_growth_bytes() } else { 0 };
        let growth = disk_growth.max(memory_growth);
        if growth == 0 {
            return Ok(None);
        }
        if self.reserve.is_too_large(&self.store, disk_growth) {
            return Err(Rejection::NoSpace);
        }
        // A write that exceeds the window runs alone.
        let permits = (growth.min(window) * u64::from(PERMITS)).div_ceil(window);
        let permits = u32::try_from(permits).unwrap_or(PERMITS);
        let semaphore = || Arc::clone(&self.write_window.permits);
        // The common case needs no timer. Waiters are served first, so this is fair.
        let mut permit = semaphore().try_acquire_many_owned(permits).ok();
        if permit.is_none() {
            let acquire = semaphore().acquire_many_owned(permits);
            let acquired = self.env.timeout(self.settings.timing.request_timeout, acquire).await;
            permit = Some(acquired.and_then(Result::ok).ok_or(Rejection::Busy)?);
        }
        // The writes that were ahead in the queue may have filled the memory.
        if self.lacks_memory_for(memory_growth) {
            return Err(Rejection::NoSpace);
        }
        // Writes need no deletion to resume from this, so it is not NOSPACE.
        if self.is_exhausted()
            && 0 < command.memory_growth_bytes()
            && !command.announces_compaction()
        {
            return Err(Rejection::Busy);
        }
        Ok(permit)
    }
}

/// An empty transaction has no effect, needs no space and exists in every release.
pub(crate) fn barrier() -> Bytes {
    Request::Txn(TxnRequest::default()).encode().into()
}

fn lock(shared: &Mutex<Unresolved>) -> MutexGuard<'_, Unresolved> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the permits that the next barrier releases. If there are none, the task must end.
fn take_permits(shared: &Mutex<Unresolved>) -> Option<OwnedSemaphorePermit> {
    let mut unresolved = lock(shared);
    unresolved.has_task = unresolved.permits.is_some();
    unresolved.permits.take()
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use kontiki_store::PutRequest;

    use super::*;
    use crate::{Server, ServerConfig, ServerOptions};

    #[tokio::test]
    async fn a_canceled_write_keeps_its_part_of_the_window_until_a_barrier_is_applied() {
        let dir = tempfile::tempdir().unwrap();
        let options =
            ServerOptions { memory_limit_bytes: Some(1 << 20), ..ServerOptions::default() };
        let server = Server::start_with(ServerConfig::on_free_ports(dir.path()), options);
        let server = Box::pin(server).await.unwrap();
        assert!(server.ready().await);
        let put = Request::Put(PutRequest { key: "k".into(), ..PutRequest::default() });
        assert!(server.service.propose_within_window(put.encode().into()).now_or_never().is_none());
        let permits = &server.service.write_window.permits;
        assert!(permits.try_acquire_many(PERMITS).is_err());
        assert!(permits.acquire_many(PERMITS).await.is_ok());
    }
}
