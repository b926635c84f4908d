//! The application's handle to a running node: request submission and shutdown.
//!
//! The submodules implement the other operations of [`Raft`].

mod admin;
mod backup;
mod leave;
mod proposals;
mod reads;
mod status;
pub(crate) mod unstable;
#[cfg(feature = "serde")]
mod weak;

use std::{fmt, time::Duration};

use kontiki_raft::Rejection;
use tokio::{sync::oneshot, time::Instant};

#[cfg(feature = "serde")]
pub(crate) use self::weak::WeakRaft;
use super::client_session::{DEFAULT_TIMEOUT, deadline_after};
use crate::{
    Fault, ProposeError, ReadError, SnapshotError, StateMachine,
    runtime::{
        handle_parts::{APPLIES_FOR, HandleParts, Phase},
        request::{Request, SubmitError},
    },
};

/// A handle to a running Raft node and its state machine.
///
/// Cloning is cheap, and all clones refer to the same node. The node runs until
/// [`shutdown`](Self::shutdown) is called, the last handle is dropped, or a fatal error occurs.
pub struct Raft<S: StateMachine> {
    pub(crate) parts: HandleParts<S>,
    pub(super) timeout: Duration,
}

impl<S: StateMachine> Raft<S> {
    pub(crate) fn new(parts: HandleParts<S>) -> Self {
        Self { parts, timeout: DEFAULT_TIMEOUT }
    }

    /// Sets how long this handle retries a request across leader changes. The default is 30 seconds.
    /// Later clones and [sessions](Self::session) inherit the setting, and other handles keep theirs.
    ///
    /// This covers sessions, numbered and typed commands, and a database's queries. At the timeout, a
    /// command that no leader has received is withdrawn and rejected. Any other may still be applied.
    /// A node that is too busy to tell delays the error by up to 250 ms.
    ///
    /// Requests that make one attempt, such as [`propose`](Self::propose) and [`read`](Self::read),
    /// end at the node's [`request_timeout`](crate::Builder::request_timeout) instead.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// When to stop retrying a request that starts now.
    pub(crate) fn retry_deadline(&self) -> Instant {
        deadline_after(self.timeout)
    }

    /// The state of the adapter that [configured](StateMachine::configure) this node.
    #[cfg(feature = "serde")]
    pub(crate) fn extension(&self) -> Option<&dyn std::any::Any> {
        self.parts.extension.as_ref().map(|extension| &**extension as _)
    }

    /// Waits for queue capacity. If the node has stopped, the request is dropped.
    pub(crate) async fn send(&self, request: Request<S>) {
        drop(self.parts.requests.send(request).await);
        self.parts.intake.end_batch();
    }

    /// Shuts the node down gracefully. It stops accepting requests, transfers leadership if
    /// possible, syncs the log and joins its threads. Pending proposals fail with
    /// [`ProposeError::Stopped`]. A snapshot or a restore is canceled at its next write or read.
    ///
    /// # Errors
    ///
    /// Returns the fault if the node had already failed.
    ///
    /// # Cancel safety
    ///
    /// Once shutdown has started, it completes even if the future is dropped.
    pub async fn shutdown(self) -> Result<(), Fault> {
        // Waits for queue capacity: a full queue must not prevent shutdown.
        self.send(Request::Shutdown).await;
        match self.stopped().await {
            Fault::Shutdown => Ok(()),
            fault => Err(fault),
        }
    }

    /// Waits until the node has stopped and released its threads, files and ports. Returns the
    /// cause, which is [`Fault::Shutdown`] after [`shutdown`](Self::shutdown).
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn stopped(&self) -> Fault {
        let mut phase = self.parts.phase.clone();
        match phase.wait_for(|phase| matches!(phase, Phase::Stopped(_))).await {
            Ok(phase) => phase.fault(),
            Err(_) => self.fault(),
        }
    }

    fn submit(&self, request: Request<S>) -> Result<(), SubmitError> {
        if request.needs_machine() {
            self.check_caller()?;
        }
        self.parts.requests.try_send(request)?;
        self.parts.intake.end_batch();
        Ok(())
    }

    /// Submits a request that needs no response.
    fn notify(&self, request: Request<S>) -> Result<(), ReadError> {
        self.submit(request).map_err(|refused| self.read_error(&refused))
    }

    /// Submits a request, and waits for its response.
    async fn call<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> Request<S>,
    ) -> Result<T, ReadError> {
        let (reply, response) = oneshot::channel();
        self.notify(request(reply))?;
        response.await.map_err(|_| ReadError::Stopped(self.fault()))
    }

    #[inline]
    fn check_caller(&self) -> Result<(), SubmitError> {
        if APPLIES_FOR.get() == Some(self.parts.identity) {
            Err(SubmitError::InApply)
        } else {
            Ok(())
        }
    }

    fn propose_error(&self, refused: &SubmitError) -> ProposeError {
        match refused {
            SubmitError::Busy => ProposeError::Rejected(Rejection::Busy),
            SubmitError::InApply => ProposeError::InApply,
            SubmitError::Stopped => ProposeError::Stopped(self.fault()),
        }
    }

    fn read_error(&self, refused: &SubmitError) -> ReadError {
        match refused {
            SubmitError::Busy => ReadError::Rejected(Rejection::Busy),
            SubmitError::InApply => ReadError::InApply,
            SubmitError::Stopped => ReadError::Stopped(self.fault()),
        }
    }

    fn snapshot_error(&self, refused: &SubmitError) -> SnapshotError {
        match refused {
            SubmitError::Busy => SnapshotError::Busy,
            SubmitError::InApply => SnapshotError::InApply,
            SubmitError::Stopped => SnapshotError::Stopped(self.fault()),
        }
    }

    /// Returns why the node stopped. Only valid after it has stopped.
    pub(crate) fn fault(&self) -> Fault {
        self.parts.phase.borrow().fault()
    }
}

impl<S: StateMachine> Clone for Raft<S> {
    fn clone(&self) -> Self {
        Self { parts: self.parts.clone(), timeout: self.timeout }
    }
}

impl<S: StateMachine> fmt::Debug for Raft<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Raft").field("identity", &self.parts.identity).finish_non_exhaustive()
    }
}
