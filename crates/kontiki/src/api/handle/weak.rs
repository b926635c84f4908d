//! A handle that does not keep its node running.

use std::{future::poll_fn, sync::Arc, task::Waker};

use kontiki_raft::{Bytes, EntryId, Rejection};
use tokio::sync::{mpsc, oneshot};

use super::Raft;
use crate::{
    ProposeError, StateMachine,
    runtime::{
        intake::{Intake, Limit},
        request::{Proposed, Request, SessionResult, SubmitError},
    },
};

/// A handle for background work, which does not keep the node running.
pub(crate) struct WeakRaft<S: StateMachine> {
    requests: mpsc::WeakSender<Request<S>>,
    intake: Arc<Intake<SessionResult<S>>>,
}

impl<S: StateMachine> Raft<S> {
    pub(crate) fn downgrade(&self) -> WeakRaft<S> {
        WeakRaft {
            requests: self.parts.requests.downgrade(),
            intake: Arc::clone(&self.parts.intake),
        }
    }
}

impl<S: StateMachine> WeakRaft<S> {
    /// Waits for queue capacity. If the node has stopped, the request is dropped.
    pub(crate) async fn send(&self, request: Request<S>) {
        if let Some(requests) = self.requests.upgrade() {
            drop(requests.send(request).await);
            self.intake.end_batch();
        }
    }

    /// Sends a request, and returns its response unless the node has stopped.
    pub(crate) async fn call<T>(&self, request: fn(oneshot::Sender<T>) -> Request<S>) -> Option<T> {
        let (reply, response) = oneshot::channel();
        self.send(request(reply)).await;
        response.await.ok()
    }

    /// Proposes `command` without validation. Returns once it is applied.
    pub(crate) async fn propose(&self, command: Bytes) -> Result<EntryId, ProposeError> {
        let announce = || {
            Ok(self.requests.upgrade().ok_or(SubmitError::Stopped)?.try_send(Request::Propose)?)
        };
        let mut ticket = match self.intake.reserve(command.len(), Limit::Waived, announce) {
            Ok(mut batch) => batch.push(Proposed { command, ..Proposed::default() }, Waker::noop()),
            Err(_) => return Err(ProposeError::Rejected(Rejection::Busy)),
        };
        let result = poll_fn(|cx| ticket.poll_result(cx.waker())).await;
        result.unwrap_or(Err(ProposeError::Unknown { at: None })).map(|applied| applied.at)
    }
}
