//! Linearizable and stale reads.

use std::panic::{self, AssertUnwindSafe};

use kontiki_raft::{Index, ReadMode};
use tokio::sync::oneshot;

use super::Raft;
use crate::{ReadError, StateMachine, node_logic::ReadFn, runtime::request::Request};

impl<S: StateMachine> Raft<S> {
    /// Performs a linearizable read, which observes every write acknowledged before this call.
    /// Works on any node.
    ///
    /// The closure runs on the state machine's thread between batches and blocks it. If your state
    /// supports concurrent reads, prefer [`read_barrier`](Self::read_barrier).
    ///
    /// # Errors
    ///
    /// Fails if leadership cannot be confirmed before the timeout, or if the closure panics.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. The closure may still run after the future is dropped.
    #[doc(alias("read_index", "linearizable"))]
    pub async fn read<R: Send + 'static>(
        &self,
        read: impl FnOnce(&S) -> R + Send + 'static,
    ) -> Result<R, ReadError> {
        self.read_with(ReadMode::ReadIndex, read).await
    }

    /// Like [`read`](Self::read), with a choice of read mode. [`ReadMode::Lease`] requires
    /// [`Builder::lease_reads`](crate::Builder::lease_reads).
    ///
    /// # Errors
    ///
    /// See [`read`](Self::read).
    ///
    /// # Cancel safety
    ///
    /// See [`read`](Self::read).
    pub async fn read_with<R: Send + 'static>(
        &self,
        mode: ReadMode,
        read: impl FnOnce(&S) -> R + Send + 'static,
    ) -> Result<R, ReadError> {
        self.run_on_machine(|serve| Request::Read { mode, serve }, read).await
    }

    /// Reads the local state without contacting the leader. The result may be stale.
    ///
    /// After a restart, an in-memory state machine replays its log only once a leader has confirmed
    /// it. Until then, this behaves like [`read`](Self::read), so that it never returns an older
    /// state than before the restart. A persistent state machine returns its stored state.
    ///
    /// # Errors
    ///
    /// Fails if the node has stopped, is overloaded, is waiting for a snapshot to replace lost
    /// state, or has found no leader since its restart.
    ///
    /// # Cancel safety
    ///
    /// See [`read`](Self::read).
    #[doc(alias("serializable", "local_read"))]
    pub async fn read_stale<R: Send + 'static>(
        &self,
        read: impl FnOnce(&S) -> R + Send + 'static,
    ) -> Result<R, ReadError> {
        self.run_on_machine(Request::ReadStale, read).await
    }

    /// Waits until the local state machine has applied every write acknowledged before this call,
    /// and returns the read index. A subsequent direct read of the state is linearizable.
    ///
    /// # Errors
    ///
    /// See [`read`](Self::read).
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn read_barrier(&self) -> Result<Index, ReadError> {
        self.read_barrier_with(ReadMode::ReadIndex).await
    }

    /// Like [`read_barrier`](Self::read_barrier), with a choice of read mode. See
    /// [`read_with`](Self::read_with).
    ///
    /// # Errors
    ///
    /// See [`read`](Self::read).
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn read_barrier_with(&self, mode: ReadMode) -> Result<Index, ReadError> {
        self.call(|reply| Request::ReadBarrier { mode, reply }).await?
    }

    async fn run_on_machine<R: Send + 'static>(
        &self,
        request: impl FnOnce(ReadFn<S>) -> Request<S>,
        read: impl FnOnce(&S) -> R + Send + 'static,
    ) -> Result<R, ReadError> {
        let (reply, response) = oneshot::channel();
        let serve: ReadFn<S> = Box::new(move |machine| {
            let found = machine.and_then(|machine| {
                // A read does not modify the state, so its panic is recoverable.
                let found = panic::catch_unwind(AssertUnwindSafe(|| read(machine)));
                found.map_err(|_| ReadError::Panicked)
            });
            // The caller may have been cancelled.
            drop(reply.send(found));
        });
        self.notify(request(serve))?;
        response.await.unwrap_or_else(|_| Err(ReadError::Stopped(self.fault())))
    }
}
