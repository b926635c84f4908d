//! Accepts requests, or rejects them at once if the node cannot serve or queue them.

use std::time::Duration;

use kontiki_raft::{
    Bytes, ChangeSet, Input, ProposalId, ReadId, ReadMode, Rejection, Term, Timestamp,
};

use super::{Node, callers::Waiter};
use crate::{
    ReadError, StateMachine,
    node_logic::{
        ReadFn, RequestId,
        requests::{Operation, Submission},
    },
};

impl<S: StateMachine, W> Node<S, W> {
    /// Adds a command to the batch that the next poll submits. With a `term`, it is never forwarded,
    /// and is rejected unless this node appends it as the leader of that term.
    #[inline]
    pub fn propose(
        &mut self,
        waiter: W,
        command: Bytes,
        is_session: bool,
        term: Option<Term>,
        deadline: Timestamp,
    ) -> RequestId {
        self.is_poll_due = true;
        let id = self.callers.register(Waiter::Driver(waiter));
        self.open_proposal(Submission { id, command, is_session, term, deadline });
        id
    }

    /// Submits a membership change, which waits for any change in progress.
    pub fn change_membership(
        &mut self,
        now: Timestamp,
        waiter: W,
        change: ChangeSet,
        deadline: Timestamp,
    ) -> RequestId {
        self.is_poll_due = true;
        let id = self.callers.register(Waiter::Driver(waiter));
        if deadline <= now {
            self.requests.reject(id, Rejection::NoQuorum);
        } else if let Err(why) = self.admit(None) {
            self.requests.reject(id, why);
        } else {
            self.requests.open(id, deadline, Operation::Change(change.clone()), self.leads());
            self.core.step(now, Input::ChangeMembership { id: ProposalId(id.0), change });
        }
        id
    }

    /// Submits a membership change that completes once the new members are promoted and the members
    /// they replace are removed.
    pub(crate) fn change_and_wait(
        &mut self,
        now: Timestamp,
        waiter: W,
        change: &ChangeSet,
        timeout: Duration,
    ) {
        let deadline = now + timeout;
        let id = self.change_membership(now, waiter, change.clone(), deadline);
        self.callers.promotions.open(id, change, deadline);
    }

    /// Submits a request that completes once the local state can serve a linearizable read.
    pub fn read_barrier(
        &mut self,
        now: Timestamp,
        waiter: W,
        mode: ReadMode,
        deadline: Timestamp,
    ) -> RequestId {
        self.open_read(now, Waiter::Driver(waiter), mode, deadline)
    }

    /// Submits a linearizable read.
    pub fn read(&mut self, now: Timestamp, mode: ReadMode, serve: ReadFn<S>) {
        self.open_read(now, Waiter::Read(serve), mode, now + self.settings.request_timeout);
    }

    /// Submits a read of the local state, which may be stale.
    pub(crate) fn read_stale(&mut self, now: Timestamp, serve: ReadFn<S>) {
        self.is_poll_due = true;
        match self.status().needs_snapshot {
            _ if self.core.is_witness() => self.read(now, ReadMode::ReadIndex, serve),
            // Only a leader knows how much of the log to replay.
            None if self.is_replaying() && self.scheduler.is_in_memory() => {
                self.read(now, ReadMode::ReadIndex, serve);
            }
            None => self.submit_read(serve),
            // The state machine is incomplete until a snapshot is installed.
            Some(_) => serve(Err(ReadError::Rejected(Rejection::NoState))),
        }
    }

    #[inline]
    pub(super) fn open_proposal(&mut self, submission: Submission) {
        if let Err(why) = self.admit(Some(submission.command.len())) {
            return self.requests.reject(submission.id, why);
        }
        let Submission { id, ref command, is_session, term, .. } = submission;
        self.submitting.push(id, command.clone(), is_session, term);
        self.requests.open_proposal(submission, self.leads());
    }

    fn open_read(
        &mut self,
        now: Timestamp,
        waiter: Waiter<S, W>,
        mode: ReadMode,
        deadline: Timestamp,
    ) -> RequestId {
        self.is_poll_due = true;
        let id = self.callers.register(waiter);
        if let Err(why) = self.check_serving() {
            self.requests.reject(id, why);
        } else if self.core.config().pending_reads_max <= self.requests.read_count() {
            self.requests.reject(id, Rejection::Busy);
        } else {
            self.requests.open(id, deadline, Operation::Read(mode), self.leads());
            self.core.step(now, Input::Read { id: ReadId(id.0), mode });
        }
        id
    }

    /// Checks that the queue has capacity for a write. A membership change has no `command_bytes`.
    #[inline]
    fn admit(&mut self, command_bytes: Option<usize>) -> Result<(), Rejection> {
        self.check_serving()?;
        let config = self.core.config();
        let bytes = self.requests.command_bytes().saturating_add(command_bytes.unwrap_or(0));
        let allowance = self.allowance.as_mut().zip(command_bytes);
        if config.uncommitted_bytes_max < bytes
            || allowance.is_some_and(|(left, bytes)| !left.take(bytes))
        {
            // `Busy` advises a retry, which cannot help a command that the core would reject.
            let bytes_max = config.entry_bytes_max;
            let is_too_large = command_bytes.is_some_and(|bytes| bytes_max < bytes);
            return Err(if is_too_large {
                Rejection::TooLarge { bytes_max }
            } else {
                Rejection::Busy
            });
        }
        Ok(())
    }

    /// Fails if this node can never serve a request.
    #[inline]
    fn check_serving(&self) -> Result<(), Rejection> {
        if self.is_removed() {
            Err(Rejection::Stopped)
        } else if self.core.is_witness() {
            Err(Rejection::NotLeader { leader: self.soft_state.leader })
        } else {
            Ok(())
        }
    }

    /// Whether this node was removed from the cluster. Leaders ignore requests forwarded by removed
    /// nodes.
    #[inline]
    pub(super) fn is_removed(&self) -> bool {
        !self.leads() && self.core.is_removed()
    }
}
