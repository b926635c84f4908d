//! The part of the Raft handle that the service logic uses.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use kontiki::{
    Applied, Bytes, ChangeSet, Index, Membership, NodeId, ProposeError, Raft, ReadError, ReadMode,
    StateMachine, Status, TransferError,
    health::{Health, SoftState},
    unstable::{self, EntryTimes},
};
use tokio::sync::watch;

use super::BoxFuture;

/// Read-only information about a Raft node.
pub trait NodeInfo: Send + Sync {
    /// See [`Raft::status`].
    fn status(&self) -> BoxFuture<'_, Result<Status, ReadError>>;

    /// See [`Raft::health`].
    fn health(&self) -> BoxFuture<'_, Result<Health, ReadError>>;

    /// See [`unstable::entry_times`].
    fn entry_times(&self, index: Index) -> BoxFuture<'_, Result<EntryTimes, ReadError>>;

    /// See [`Raft::watch`].
    fn watch(&self) -> watch::Receiver<SoftState>;
}

/// A Raft node whose state machine responds with `R`.
pub trait Replication<R>: NodeInfo {
    /// See [`Raft::propose`].
    fn propose(&self, command: Bytes) -> BoxFuture<'_, Result<Applied<R>, ProposeError>>;

    /// See [`Raft::propose_until`]. The deadline is `timeout` after this call.
    fn propose_for(
        &self,
        command: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Applied<R>, ProposeError>>;

    /// See [`unstable::set_state_corrupt`].
    ///
    /// # Errors
    ///
    /// Fails if the node has stopped or is overloaded.
    fn set_state_corrupt(&self, is_corrupt: bool) -> Result<(), ReadError>;

    /// See [`Raft::report_durable`].
    ///
    /// # Errors
    ///
    /// Fails if the node has stopped or is overloaded.
    fn report_durable(&self, upto: Index) -> Result<(), ReadError>;

    /// See [`unstable::abandon_state`].
    ///
    /// # Errors
    ///
    /// Fails if the node has stopped or is overloaded.
    fn abandon_state(&self, upto: Index) -> Result<(), ReadError>;

    /// See [`unstable::request_snapshot`].
    ///
    /// # Errors
    ///
    /// Fails if the node has stopped or is overloaded.
    fn request_snapshot(&self) -> Result<(), ReadError>;

    /// See [`Raft::read_barrier_with`].
    fn read_barrier_with(&self, mode: ReadMode) -> BoxFuture<'_, Result<Index, ReadError>>;

    /// See [`Raft::change_membership`].
    fn change_membership(
        &self,
        change: ChangeSet,
    ) -> BoxFuture<'_, Result<Arc<Membership>, ProposeError>>;

    /// See [`Raft::transfer_leadership`].
    fn transfer_leadership(
        &self,
        to: Option<NodeId>,
    ) -> BoxFuture<'_, Result<NodeId, TransferError>>;

    /// See [`Raft::read_barrier`].
    fn read_barrier(&self) -> BoxFuture<'_, Result<Index, ReadError>> {
        self.read_barrier_with(ReadMode::ReadIndex)
    }
}

impl<S: StateMachine> NodeInfo for Raft<S> {
    fn status(&self) -> BoxFuture<'_, Result<Status, ReadError>> {
        Box::pin(Self::status(self))
    }

    fn health(&self) -> BoxFuture<'_, Result<Health, ReadError>> {
        Box::pin(Self::health(self))
    }

    fn entry_times(&self, index: Index) -> BoxFuture<'_, Result<EntryTimes, ReadError>> {
        Box::pin(unstable::entry_times(self, index))
    }

    fn watch(&self) -> watch::Receiver<SoftState> {
        Self::watch(self)
    }
}

impl<S: StateMachine> Replication<S::Response> for Raft<S> {
    fn propose(&self, command: Bytes) -> BoxFuture<'_, Result<Applied<S::Response>, ProposeError>> {
        Box::pin(Self::propose(self, command))
    }

    fn propose_for(
        &self,
        command: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Applied<S::Response>, ProposeError>> {
        match Instant::now().checked_add(timeout) {
            Some(deadline) => Box::pin(self.propose_until(command, deadline)),
            None => Box::pin(Self::propose(self, command)),
        }
    }

    fn set_state_corrupt(&self, is_corrupt: bool) -> Result<(), ReadError> {
        unstable::set_state_corrupt(self, is_corrupt)
    }

    fn report_durable(&self, upto: Index) -> Result<(), ReadError> {
        Self::report_durable(self, upto)
    }

    fn abandon_state(&self, upto: Index) -> Result<(), ReadError> {
        unstable::abandon_state(self, upto)
    }

    fn request_snapshot(&self) -> Result<(), ReadError> {
        unstable::request_snapshot(self)
    }

    fn read_barrier_with(&self, mode: ReadMode) -> BoxFuture<'_, Result<Index, ReadError>> {
        Box::pin(Self::read_barrier_with(self, mode))
    }

    fn change_membership(
        &self,
        change: ChangeSet,
    ) -> BoxFuture<'_, Result<Arc<Membership>, ProposeError>> {
        Box::pin(Self::change_membership(self, change))
    }

    fn transfer_leadership(
        &self,
        to: Option<NodeId>,
    ) -> BoxFuture<'_, Result<NodeId, TransferError>> {
        Box::pin(Self::transfer_leadership(self, to))
    }
}
