//! Submits requests through the production [`Raft`](kontiki::Raft) handle, and checks their results.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    task::{Poll, Waker},
};

use kontiki::{
    Applied, ProposeError, ReadError,
    unstable::{Proposal, Reply},
};
use kontiki_raft::{EntryId, Index, Membership, NodeId, Rejection, Timestamp};

use super::backups::BackupCall;
use crate::{
    check::requests::{Ask, Outcome},
    kernel::{TaskFuture, Tasks, poll_once},
    report::trace::{How, Note},
    world::{Checked, World, batches::BatchChecks, node::Asked},
};

/// The result of a call to the handle.
enum Returned {
    Proposal(Result<Applied<Reply<u64>>, ProposeError>),
    Read(Result<Index, ReadError>),
    Change(Result<Arc<Membership>, ProposeError>),
}

/// The pending calls of one process.
#[derive(Default)]
pub(crate) struct Calls {
    /// Each task has the number of its request.
    tasks: Tasks<u64, Returned>,
    pub(super) backup: Option<BackupCall>,
    /// By request number, the time on the node's clock after which it must not be submitted.
    pub(super) submission_limits: BTreeMap<u64, Timestamp>,
    pub(crate) batches: BatchChecks,
    /// The number of canceled proposals that the node has not completed yet.
    canceled: usize,
    /// Membership changes that were collected at the completion of a canceled proposal.
    early_changes: VecDeque<(u64, Returned)>,
}

/// The task ID under which a backup waits for its read barrier.
const BACKUP: u64 = u64::MAX;

impl Calls {
    /// Drops the call of a request. Returns false if it has already completed.
    pub(super) fn cancel(&mut self, number: u64) -> bool {
        let is_canceled = self.drop_call(number);
        self.canceled += usize::from(is_canceled);
        is_canceled
    }

    /// Like [`cancel`](Self::cancel), for a request that the node will never complete.
    pub(super) fn drop_call(&mut self, number: u64) -> bool {
        self.tasks.cancel(|&request| request == number)
    }

    /// Returns the waker for the read barrier of a backup, which completes like a request.
    pub(super) fn barrier_waker(&self) -> Waker {
        self.tasks.runnable.waker(BACKUP)
    }
}

impl World {
    pub(crate) fn on_asked(&mut self, id: NodeId, number: u64, asked: Asked) -> Checked {
        self.start_call(id, number, asked)?;
        let now = self.now;
        let process = self.process(id)?;
        process.node.accept_requests(process.clock.at(now));
        Ok(())
    }

    /// Lets the node collect its queued proposals. Those that have already expired fail at once.
    pub(crate) fn accept_batch(&mut self, id: NodeId) -> Checked {
        let now = self.now;
        let process = self.process(id)?;
        process.node.accept_requests(process.clock.at(now));
        while let Some(task) = self.process(id)?.calls.tasks.runnable.pop_earliest() {
            if let Some((number, returned)) = self.process(id)?.calls.tasks.resume(task) {
                self.on_returned(id, number, returned, None)?;
            }
        }
        Ok(())
    }

    /// Calls the handle, which queues the request or rejects it.
    pub(crate) fn start_call(&mut self, id: NodeId, number: u64, asked: Asked) -> Checked {
        let timeout = self.setup.request_timeout;
        let process = self.process(id)?;
        let node = &mut process.node;
        let raft = node.raft().clone();
        let proposal = |call: Proposal<u64>| Box::pin(async { Returned::Proposal(call.await) });
        let call: TaskFuture<Returned> = match asked {
            Asked::Propose { command, is_session: true } => proposal(node.propose_session(command)),
            Asked::Propose { command, is_session: false } => proposal(node.propose(command, None)),
            Asked::ProposeUntil { command, deadline } => {
                proposal(node.propose_until(command, deadline))
            }
            Asked::ProposeInTerm { command, term } => proposal(node.propose(command, Some(term))),
            Asked::Read(mode) => {
                Box::pin(async move { Returned::Read(raft.read_barrier_with(mode).await) })
            }
            Asked::Change(change) => {
                Box::pin(async move { Returned::Change(raft.change_membership(change).await) })
            }
            Asked::ChangeAndWait(change) => Box::pin(async move {
                Returned::Change(raft.change_membership_and_wait(change, timeout).await)
            }),
        };
        let rejected = process.calls.tasks.start(number, call);
        rejected.map_or(Ok(()), |returned| self.on_returned(id, number, returned, None))
    }

    /// Requests a snapshot, without waiting for it.
    pub(super) fn request_snapshot(&mut self, id: NodeId) -> Checked {
        let now = self.now;
        let process = self.process(id)?;
        if let Poll::Ready(result) = poll_once(process.node.raft().snapshot_now(), Waker::noop()) {
            return Err(format!("the handle of {id} did not queue a snapshot: {result:?}"));
        }
        process.node.accept_requests(process.clock.at(now));
        Ok(())
    }

    /// Collects the result of a request that the node has completed.
    pub(super) fn on_completed(&mut self, id: NodeId, changed_at: Option<EntryId>) -> Checked {
        let calls = &mut self.process(id)?.calls;
        if let Some((number, returned)) = changed_at.and_then(|_| calls.early_changes.pop_front()) {
            return self.on_returned(id, number, returned, changed_at);
        }
        // A turn may complete several requests, and reports them in the order of their wakeups.
        let woken = calls.tasks.runnable.pop_earliest();
        if woken == Some(BACKUP) {
            calls.backup.iter_mut().for_each(BackupCall::on_barrier);
            return Ok(());
        }
        match woken.and_then(|task| calls.tasks.resume(task)) {
            // A canceled proposal wakes no caller, so later results of its turn are collected early.
            Some(change @ (_, Returned::Change(Ok(_))))
                if changed_at.is_none() && 0 < calls.canceled =>
            {
                calls.canceled -= 1;
                calls.early_changes.push_back(change);
                Ok(())
            }
            Some((number, returned)) => self.on_returned(id, number, returned, changed_at),
            None if 0 < calls.canceled => {
                calls.canceled -= 1;
                Ok(())
            }
            None => Err(format!("{id} completed a request, but its caller received no result")),
        }
    }

    fn on_returned(
        &mut self,
        id: NodeId,
        number: u64,
        returned: Returned,
        changed_at: Option<EntryId>,
    ) -> Checked {
        let now = self.now();
        let how = match (returned, changed_at) {
            (Returned::Proposal(Ok(Applied { at, response })), _) => match response {
                Reply::Response(effect) => {
                    self.assert_copies(id, number, at)?;
                    self.requests.on_applied(id, now, number, (at, Index(effect)))?
                }
                Reply::Opened(session) => self.requests.on_opened(id, now, number, session, at)?,
                Reply::Refused(why) => self.requests.on_refused(id, now, number, why, at)?,
                Reply::Closed => return Err(format!("{id} closed a session without a request")),
            },
            (Returned::Read(Ok(index)), _) => return self.on_read_barrier(id, number, index),
            (Returned::Change(Ok(membership)), Some(at)) => {
                self.requests.on_changed(id, now, number, (at, &membership))?;
                self.invariants.assert_committed_membership(id, at, &membership)?;
                How::Applied(at)
            }
            (Returned::Change(Ok(_)), None) => {
                return Err(format!("{id} reported #{number} as committed without an entry"));
            }
            (Returned::Proposal(Err(error)) | Returned::Change(Err(error)), _) => match error {
                ProposeError::Rejected(why) => self.on_rejected(id, number, why)?,
                ProposeError::Superseded { .. } => {
                    self.requests.close(id, now, number, Outcome::Superseded)?;
                    How::Superseded
                }
                ProposeError::Unknown { .. } | ProposeError::Unfinished { .. } => {
                    self.requests.close(id, now, number, Outcome::Unknown)?;
                    How::Unknown
                }
                error => return Err(format!("{id} failed #{number} unexpectedly: {error}")),
            },
            (Returned::Read(Err(ReadError::Rejected(why))), _) => {
                self.on_rejected(id, number, why)?
            }
            (Returned::Read(Err(error)), _) => {
                return Err(format!("{id} failed #{number} unexpectedly: {error}"));
            }
        };
        self.note(Note::Answered { node: id, request: number, how });
        Ok(())
    }

    fn on_rejected(&mut self, id: NodeId, number: u64, why: Rejection) -> Checked<How> {
        self.requests.close(id, self.now(), number, Outcome::Rejected(why))?;
        Ok(How::Rejected)
    }

    /// Reads the register, now that the state machine has reached the read index.
    fn on_read_barrier(&mut self, id: NodeId, number: u64, index: Index) -> Checked {
        let now = self.now();
        let ask = self.requests.get(number).map(|request| &request.ask);
        let Some(&Ask::Read { key }) = ask else {
            return Err(format!(
                "{id} returned a read result for non-read request #{number}: {ask:?}"
            ));
        };
        let process = self.process(id)?;
        let applied = process.applied();
        let value = match process.machine().value(key) {
            Ok(value) => value,
            Err(fatal) => {
                self.requests.close(id, now, number, Outcome::Unknown)?;
                return self.fail_kv(id, &fatal);
            }
        };
        self.model.assert_read(applied, key, value.as_deref())?;
        let how = self.requests.on_read(id, now, number, (index, applied), value)?;
        self.note(Note::Answered { node: id, request: number, how });
        Ok(())
    }
}
