//! Limits the disk space that in-flight proposals can take.
//!
//! The leader rejects writes once a disk is reported as full, but the proposals that it has already
//! accepted still reach every disk. Each member therefore keeps its own proposals within the
//! [write window](crate::storage::reserve::Reserve::write_window), and queues the rest in order of
//! arrival. Commands that need no space bypass the queue.

use std::sync::{Arc, Mutex, PoisonError};

use kontiki::{Applied, Bytes, Index, ProposeError, Rejection};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::state::{command::LogCommand, machine::Reply, service::Service};

/// The window is divided into this many permits, so that it can be resized without a new semaphore.
const PERMITS: u32 = 1 << 20;

/// A window of this size is not enforced. It implies 4 GiB of headroom, which is far more than the
/// memory budget lets clients have in flight.
const UNLIMITED_BYTES: u64 = 256 << 20;

/// A canceled proposal with fewer permits releases them at once.
const LINGERING_PERMITS_MIN: u32 = PERMITS / 64;

/// How often a member checks whether proposals with an unknown outcome are resolved.
const POLLS_PER_TIMEOUT: u32 = 4;

/// The permits of the write window.
#[derive(Debug)]
pub(crate) struct WriteWindow {
    permits: Arc<Semaphore>,
    /// The permits of recent proposals with an unknown outcome. One task releases them all.
    unresolved: Arc<Mutex<Option<OwnedSemaphorePermit>>>,
}

impl Default for WriteWindow {
    fn default() -> Self {
        Self { permits: Arc::new(Semaphore::new(PERMITS as usize)), unresolved: Arc::default() }
    }
}

/// The share of the window that one proposal occupies.
struct Admission<'a> {
    service: &'a Service,
    /// `None` once the proposal has an outcome.
    permit: Option<OwnedSemaphorePermit>,
}

/// A canceled proposal is probably still in flight. Otherwise, clients with short deadlines could
/// exceed the window.
impl Drop for Admission<'_> {
    fn drop(&mut self) {
        let is_large =
            |it: &OwnedSemaphorePermit| LINGERING_PERMITS_MIN as usize <= it.num_permits();
        let Some(permit) = self.permit.take().filter(is_large) else { return };
        let env = Arc::clone(&self.service.env);
        let delay = self.service.settings.timing.election_timeout;
        self.service.env.spawn(Box::pin(async move {
            env.sleep(delay).await;
            drop(permit);
        }));
    }
}

impl Service {
    /// Waits until `command` fits into the write window, and then replicates it.
    pub(super) async fn propose_within_window(
        &self,
        command: Bytes,
    ) -> Result<Applied<Reply>, ProposeError> {
        let window = self.reserve.write_window(&self.store);
        if UNLIMITED_BYTES <= window {
            return self.raft.propose(command).await;
        }
        let permit = Box::pin(self.acquire_window(window, &command)).await;
        let permit = permit.map_err(ProposeError::Rejected)?;
        let mut admission = Admission { service: self, permit };
        let result = self.raft.propose(command).await;
        let is_unknown = matches!(result, Err(ProposeError::Unknown { .. }));
        if let Some(permit) = admission.permit.take().filter(|_| is_unknown) {
            self.release_when_resolved(permit);
        }
        result
    }

    /// Keeps `permit` until the entries in the local log are committed or overwritten. Otherwise,
    /// each timeout or leader change would add another window of entries that no disk can reject.
    fn release_when_resolved(&self, permit: OwnedSemaphorePermit) {
        let shared = Arc::clone(&self.write_window.unresolved);
        match &mut *shared.lock().unwrap_or_else(PoisonError::into_inner) {
            Some(earlier) => return earlier.merge(permit),
            empty => *empty = Some(permit),
        }
        let (env, raft) = (Arc::clone(&self.env), Arc::clone(&self.raft));
        let interval = self.settings.timing.election_timeout / POLLS_PER_TIMEOUT;
        self.env.spawn(Box::pin(async move {
            env.sleep(interval).await;
            let _permits = shared.lock().unwrap_or_else(PoisonError::into_inner).take();
            let mut last = Index(u64::MAX);
            while let Ok(status) = raft.status().await {
                last = last.min(status.last.index);
                if last <= status.commit_index && status.soft_state.leader.is_some() {
                    return;
                }
                env.sleep(interval).await;
            }
        }));
    }

    async fn acquire_window(
        &self,
        window: u64,
        command: &Bytes,
    ) -> Result<Option<OwnedSemaphorePermit>, Rejection> {
        let growth = LogCommand::decode(command).map_or(0, |it| it.growth_bytes(&self.store));
        if growth == 0 {
            return Ok(None);
        }
        if self.reserve.is_too_large(&self.store, growth) {
            return Err(Rejection::NoSpace);
        }
        // A write that exceeds the window runs alone.
        let permits = (growth.min(window) * u64::from(PERMITS)).div_ceil(window);
        let permits = u32::try_from(permits).unwrap_or(PERMITS);
        let acquire = Arc::clone(&self.write_window.permits).acquire_many_owned(permits);
        let permit = self.env.timeout(self.settings.timing.request_timeout, acquire).await;
        permit.and_then(Result::ok).map(Some).ok_or(Rejection::Busy)
    }
}
