//! A handle that does not keep its node running.

use std::sync::Arc;

use kontiki_raft::{Bytes, EntryId, Rejection};
use tokio::sync::{mpsc, oneshot};
use tracing::Span;

use super::Raft;
use crate::{
    ProposeError, StateMachine,
    runtime::{
        queue_budget::QueueBudget,
        request::{Proposed, Request},
    },
};

/// A handle for background work, which does not keep the node running.
pub(crate) struct WeakRaft<S: StateMachine> {
    requests: mpsc::WeakSender<Request<S>>,
    queue_budget: Arc<QueueBudget>,
}

impl<S: StateMachine> Raft<S> {
    pub(crate) fn downgrade(&self) -> WeakRaft<S> {
        WeakRaft {
            requests: self.requests.downgrade(),
            queue_budget: Arc::clone(&self.queue_budget),
        }
    }
}

impl<S: StateMachine> WeakRaft<S> {
    /// Waits for queue capacity. If the node has stopped, the request is dropped.
    pub(crate) async fn send(&self, request: Request<S>) {
        if let Some(requests) = self.requests.upgrade() {
            drop(requests.send(request).await);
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
        let (reply, response) = oneshot::channel();
        let Some(Ok(slot)) = self.requests.upgrade().map(mpsc::Sender::try_reserve_owned) else {
            return Err(ProposeError::Rejected(Rejection::Busy));
        };
        self.queue_budget.acquire(command.len());
        drop(slot.send(Request::Propose(Proposed {
            command,
            term: None,
            deadline: None,
            reply,
            span: Span::none(),
        })));
        response.await.unwrap_or(Err(ProposeError::Unknown { at: None })).map(|applied| applied.at)
    }
}
