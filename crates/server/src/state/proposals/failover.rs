//! Hides a leader change from the clients of the surviving members.

use std::{
    sync::{
        Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use kontiki::Role;

use crate::{
    state::{machine::command, service::Service},
    status::{Failure, Refusal},
};

#[derive(Debug)]
pub(crate) struct Failover {
    /// The first request ID of this process, which is random.
    first_id: OnceLock<u128>,
    issued_ids: AtomicU64,
    /// Until when requests wait for the next leader. `None` until the loss of a leader is noticed.
    wait_until: Mutex<Option<Duration>>,
}

impl Failover {
    pub(crate) fn new() -> Self {
        Self {
            first_id: OnceLock::new(),
            issued_ids: AtomicU64::new(0),
            wait_until: Mutex::new(Some(Duration::ZERO)),
        }
    }

    fn wait_until(&self) -> MutexGuard<'_, Option<Duration>> {
        self.wait_until.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Service {
    /// Adds a request ID to a command that will be forwarded. If the leader fails before it replies,
    /// this member then recognizes the command in the log.
    pub(crate) fn make_unique(&self, command: Vec<u8>) -> Bytes {
        if self.soft_state().role == Role::Leader {
            return command.into();
        }
        let first = self.failover.first_id.get_or_init(|| u128::from_le_bytes(self.env.random()));
        let count = self.failover.issued_ids.fetch_add(1, Ordering::Relaxed);
        command::with_request_id(first.wrapping_add(count.into()), &command).into()
    }

    /// Records whether this member has a leader. Call it on every change.
    pub(crate) fn note_leader(&self, has_leader: bool) {
        let deadline = (!has_leader).then(|| self.failover_deadline());
        *self.failover.wait_until() = deadline;
    }

    /// Waits for the election that follows the loss of a leader. A member that has had no leader for
    /// longer fails immediately, so that its client tries another endpoint.
    pub(crate) async fn wait_for_failover(&self) -> Result<(), Failure> {
        let left = self.failover_deadline().saturating_sub(self.env.now());
        let mut soft_state = self.watch_soft_state();
        let elected = async { soft_state.wait_for(|state| state.leader.is_some()).await.is_ok() };
        match self.env.timeout(left, elected).await {
            Some(true) => Ok(()),
            _ => Err(Refusal::NoLeader.into()),
        }
    }

    fn failover_deadline(&self) -> Duration {
        let timeout = self.settings.timing.election_timeout / 2;
        self.failover.wait_until().unwrap_or_else(|| self.env.now() + timeout)
    }
}
