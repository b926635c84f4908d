//! Waits for a condition on the state, without polling.

use std::panic::{self, AssertUnwindSafe};

use tokio::{sync::oneshot, time::sleep};

use super::client_session::RETRY_BACKOFF;
use crate::{
    Raft, ReadError, Rejection, Retry, StateMachine, node_logic::WatchFn, runtime::request::Request,
};

impl<S: StateMachine> Raft<S> {
    /// Waits until `predicate` holds for the local state.
    ///
    /// The predicate first sees a state that includes every write acknowledged before this call. It
    /// then runs on the state machine's thread after each batch, so keep it cheap. It can miss a
    /// state that exists only in the middle of a batch.
    ///
    /// There is no timeout, even without a quorum. Use [`tokio::time::timeout`] to set one.
    ///
    /// # Errors
    ///
    /// Fails if the node stops or is removed, or if the predicate panics.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    #[doc(alias("watch", "subscribe"))]
    pub async fn wait_until(
        &self,
        mut predicate: impl FnMut(&S) -> bool + Send + 'static,
    ) -> Result<(), ReadError> {
        self.wait_for(move |state| predicate(state).then_some(())).await
    }

    /// Like [`wait_until`](Self::wait_until), but waits until `find` returns a value.
    ///
    /// # Errors
    ///
    /// See [`wait_until`](Self::wait_until).
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn wait_for<R: Send + 'static>(
        &self,
        find: impl FnMut(&S) -> Option<R> + Send + 'static,
    ) -> Result<R, ReadError> {
        while let Err(error) = self.read_barrier().await {
            if error.retry() != Retry::Safe {
                return Err(error);
            }
            sleep(RETRY_BACKOFF).await;
        }
        self.watch_for(find).await
    }

    /// Like [`wait_for`](Self::wait_for), but starts with the local state, which may be stale.
    pub(crate) async fn watch_for<R: Send + 'static>(
        &self,
        mut find: impl FnMut(&S) -> Option<R> + Send + 'static,
    ) -> Result<R, ReadError> {
        let (reply, response) = oneshot::channel();
        let mut reply = Some(reply);
        let watch: WatchFn<S> = Box::new(move |state| {
            let Some(sender) = reply.take().filter(|sender| !sender.is_closed()) else {
                return true;
            };
            let found = panic::catch_unwind(AssertUnwindSafe(|| find(state)));
            match found.map_err(|_| ReadError::Panicked).transpose() {
                Some(result) => drop(sender.send(result)), // the caller may have been cancelled
                None => reply = Some(sender),
            }
            reply.is_none()
        });
        self.send(Request::Watch(watch)).await;
        let found = async { response.await.map_err(|_| ReadError::Stopped(self.fault()))? };
        self.while_member(found).await
    }

    /// Fails if this node is removed before `work` completes, because its state no longer changes.
    pub(crate) async fn while_member<T>(
        &self,
        work: impl Future<Output = Result<T, ReadError>>,
    ) -> Result<T, ReadError> {
        let removed = async {
            loop {
                match self.removed().await {
                    Ok(()) => return ReadError::Rejected(Rejection::Stopped),
                    Err(error) if error.retry() == Retry::Safe => sleep(RETRY_BACKOFF).await,
                    Err(error) => return error,
                }
            }
        };
        tokio::select! {
            biased;
            result = work => result,
            error = removed => Err(error),
        }
    }
}
