//! The application's handle to a running node.

use std::{
    cell::Cell,
    fmt,
    ops::RangeInclusive,
    panic::{self, AssertUnwindSafe},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use kontiki_raft::{
    Bytes, ChangeSet, EntryId, Index, Membership, NodeId, ProgressStatus, ReadMode, Rejection,
    Role, SnapshotMeta, SoftState, StoreId, Timestamp,
};
use tokio::sync::{mpsc, oneshot, watch};
use tracing::Span;

use crate::{
    EntryTimes, Fault, ProposeError, ReadError, SessionLimits, SnapshotError, StateMachine,
    TransferError,
    api::compaction::SnapshotReply,
    host::{ReadFn, Reply},
    targets,
};

/// A node of a cluster, and with it the replicated state.
///
/// Cheap to clone; all clones are the same node. It runs until [`shutdown`](Self::shutdown), or
/// until the last clone is dropped, or until it fails.
pub struct Raft<S: StateMachine> {
    requests: mpsc::Sender<Request<S>>,
    room: Arc<QueueBudget>,
    phase: watch::Receiver<Phase>,
    soft_state: watch::Receiver<SoftState>,
    identity: NodeIdentity,
    session_limits: Option<SessionLimits>,
}

/// Whom a handle speaks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeIdentity {
    /// Its id.
    pub id: NodeId,
    /// Its cluster: a hash of the members that it was born with.
    pub cluster: u64,
    /// Its data directory.
    pub store: StoreId,
}

/// A command that was applied, and what the state machine said to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Applied<R> {
    /// Its place in the log.
    pub at: EntryId,
    /// What the state machine returned, on this node.
    pub response: R,
}

/// A node at one moment.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Status {
    /// Who it is.
    pub identity: NodeIdentity,
    /// Role, term, leader.
    pub soft_state: SoftState,
    /// Its vote in that term.
    pub voted_for: Option<NodeId>,
    /// Committed up to here.
    pub commit_index: Index,
    /// Applied up to here.
    pub applied_index: Index,
    /// Its own disk holds the log up to here.
    pub durable_index: Index,
    /// The entry before the first of the log.
    pub log_start: EntryId,
    /// The last entry of the log, for [`ChangeSet::expect`]: [`membership`](Self::membership) is
    /// in force there.
    pub last: EntryId,
    /// What was cut from the end of its log last, since it started: another leader has other entries
    /// there, and none of these was committed (§5.3).
    pub last_cut: Option<RangeInclusive<Index>>,
    /// What the entries of the log take, about, in bytes.
    pub log_bytes: u64,
    /// The membership in force.
    pub membership: Membership,
    /// The entry that it is from, or that of the snapshot in which it came.
    pub membership_at: EntryId,
    /// When this was said, by the clock of the node.
    pub now: Timestamp,
    /// Until when this leader may serve lease reads, by the same clock, if it has a lease.
    pub lease_until: Option<Timestamp>,
    /// To whom the leadership is being handed.
    pub transfer_to: Option<NodeId>,
    /// What of its log is damaged and not refilled yet: until then it neither votes nor leads.
    pub damaged: Option<RangeInclusive<Index>>,
    /// Its state machine has lost what the log no longer has, and applies nothing until a snapshot
    /// has come that ends here or later.
    pub needs_snapshot: Option<Index>,
    /// The newest place at which a quorum of the voters was found to have the state of this node. 0
    /// until then, and for as long as too few members compare themselves.
    pub agreed_index: Index,
    /// The members have different states here, and no quorum of the voters agrees.
    pub conflict: Option<Index>,
    /// The disk under its log or its state machine is full: as a leader it takes no proposals.
    pub is_storage_full: bool,
    /// Since when the oldest write waits for the disk, by the clock of the node.
    pub oldest_write: Option<Timestamp>,
    /// What the leader knows of the others. Empty unless this node leads.
    pub progress: Vec<ProgressStatus>,
}

impl Status {
    #[doc(hidden)] // public for the simulator
    #[must_use]
    pub fn new(identity: NodeIdentity, now: Timestamp, status: kontiki_raft::Status<'_>) -> Self {
        Self {
            identity,
            soft_state: status.soft_state,
            voted_for: status.voted_for,
            commit_index: status.commit_index,
            applied_index: status.applied_index,
            durable_index: status.durable_index,
            log_start: status.log_start,
            last: status.last,
            last_cut: None,
            log_bytes: status.log_bytes,
            membership: status.membership.clone(),
            membership_at: status.membership_at,
            now,
            lease_until: status.lease_until,
            transfer_to: status.transfer_to,
            damaged: status.damaged,
            needs_snapshot: status.needs_snapshot,
            agreed_index: Index::ZERO,
            conflict: None,
            is_storage_full: status.is_storage_full,
            oldest_write: status.oldest_write,
            progress: status.progress,
        }
    }

    /// How many entries this node surely lacks, as the leader knows: its own are not counted.
    /// `None` unless this node leads and `id` is another one.
    #[must_use]
    pub fn lag(&self, id: NodeId) -> Option<u64> {
        let progress = self.progress.iter().find(|progress| progress.id == id)?;
        Some(self.last.index.get().saturating_sub(progress.match_index.get()))
    }

    /// Whether this node was removed from the cluster, by a decision that is committed.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        self.membership_at.index <= self.commit_index
            && self.membership.has_removed(self.identity.id)
    }
}

/// A request from a handle to the event loop.
pub(crate) enum Request<S: StateMachine> {
    Propose(Proposed<S>),
    ProposeMany(Vec<Proposed<S>>),
    ChangeMembership {
        change: ChangeSet,
        /// How long to wait for the new members to become voters.
        promoted_within: Option<Duration>,
        reply: oneshot::Sender<ChangeResult>,
    },
    Read {
        mode: ReadMode,
        serve: ReadFn<S>,
    },
    ReadBarrier {
        mode: ReadMode,
        reply: oneshot::Sender<Result<Index, ReadError>>,
    },
    ReadStale(ReadFn<S>),
    ProposeSession {
        content: Bytes,
        reply: oneshot::Sender<SessionResult<S>>,
    },
    Snapshot(SnapshotReply),
    Status(oneshot::Sender<Status>),
    EntryTimes {
        index: Index,
        reply: oneshot::Sender<EntryTimes>,
    },
    WatchStatus(oneshot::Sender<watch::Receiver<Status>>),
    Campaign,
    Transfer {
        to: Option<NodeId>,
    },
    Shutdown,
}

/// A command and its reply channel.
pub(crate) struct Proposed<S: StateMachine> {
    pub(crate) command: Bytes,
    pub(crate) reply: oneshot::Sender<ProposeResult<S>>,
    /// Records the progress of the proposal.
    pub(crate) span: Span,
}

pub(crate) type SessionResult<S> =
    Result<Applied<Reply<<S as StateMachine>::Response>>, ProposeError>;

pub(crate) type ChangeResult = Result<Arc<Membership>, ProposeError>;

pub(crate) type ProposeResult<S> = Result<Applied<<S as StateMachine>::Response>, ProposeError>;

/// Lifecycle state of a node.
#[derive(Clone, Debug)]
pub(crate) enum Phase {
    Running,
    /// The event loop has ended and the threads are being joined.
    Stopping(Fault),
    /// All resources have been released.
    Stopped(Fault),
}

/// Current and maximum size of the request queue in bytes.
#[derive(Debug)]
pub(crate) struct QueueBudget {
    pub(crate) bytes: AtomicUsize,
    pub(crate) bytes_max: usize,
}

/// Constructor arguments of a handle.
pub(crate) struct HandleParts<S: StateMachine> {
    pub(crate) requests: mpsc::Sender<Request<S>>,
    pub(crate) room: Arc<QueueBudget>,
    pub(crate) phase: watch::Receiver<Phase>,
    pub(crate) soft_state: watch::Receiver<SoftState>,
    pub(crate) identity: NodeIdentity,
    pub(crate) session_limits: Option<SessionLimits>,
}

impl<S: StateMachine> Request<S> {
    /// Whether the response depends on the state machine making progress.
    fn needs_machine(&self) -> bool {
        match self {
            Self::Propose(_)
            | Self::ProposeMany(_)
            | Self::ProposeSession { .. }
            | Self::Read { .. }
            | Self::ReadBarrier { .. }
            | Self::ReadStale(_)
            | Self::Snapshot(_) => true,
            Self::ChangeMembership { .. }
            | Self::Status(_)
            | Self::EntryTimes { .. }
            | Self::WatchStatus(_)
            | Self::Campaign
            | Self::Transfer { .. }
            | Self::Shutdown => false,
        }
    }
}

thread_local! {
    /// The node whose state machine runs on this thread.
    static APPLIES_FOR: Cell<Option<NodeIdentity>> = const { Cell::new(None) };
}

/// Marks the current thread as running a state machine until dropped.
pub(crate) struct Applying;

/// Marks the current thread as running the state machine of `identity`.
pub(crate) fn applying_for(identity: NodeIdentity) -> Applying {
    APPLIES_FOR.set(Some(identity));
    Applying
}

impl Drop for Applying {
    fn drop(&mut self) {
        APPLIES_FOR.set(None);
    }
}

/// Why a request did not reach the node.
enum SubmitError {
    Busy,
    Stopped,
    /// The caller is the state machine, so waiting would deadlock.
    InApply,
}

impl<S: StateMachine> Raft<S> {
    pub(crate) fn new(parts: HandleParts<S>) -> Self {
        let HandleParts { requests, room, phase, soft_state, identity, session_limits } = parts;
        Self { requests, room, phase, soft_state, identity, session_limits }
    }

    /// The limits proposed when opening a session. `None` if sessions are disabled.
    pub(crate) fn session_limits(&self) -> Option<SessionLimits> {
        self.session_limits
    }

    /// Proposes a session command without retrying.
    pub(crate) async fn propose_session(&self, content: Bytes) -> SessionResult<S> {
        let (reply, response) = oneshot::channel();
        let bytes = content.len();
        self.submit(Request::ProposeSession { content, reply }, bytes)
            .map_err(|refused| self.propose_error(&refused))?;
        response.await.unwrap_or_else(|_| Err(ProposeError::Stopped(self.fault())))
    }

    /// Has `command` applied by every node, and returns what the state machine of this one said
    /// to it. Can be called on any node: the command is passed on to the leader.
    ///
    /// # Errors
    ///
    /// [`Rejected`](ProposeError::Rejected) and [`Superseded`](ProposeError::Superseded) are
    /// certain, [`Unknown`](ProposeError::Unknown) is not. When too much waits already the
    /// answer is `Rejected(Busy)`, at once.
    ///
    /// # Cancel safety
    ///
    /// When the future is dropped the command may or may not be applied.
    pub async fn propose(&self, command: impl Into<Bytes>) -> ProposeResult<S> {
        let (reply, response) = oneshot::channel();
        let command = command.into();
        let bytes = command.len();
        let span = proposal_span(bytes);
        self.submit(Request::Propose(Proposed { command, reply, span }), bytes)
            .map_err(|refused| self.propose_error(&refused))?;
        response.await.unwrap_or_else(|_| Err(ProposeError::Stopped(self.fault())))
    }

    /// As [`propose`](Self::propose) for many commands, which reach the log together: one write
    /// and one message to each follower, as far as they fit. They are applied in the order given,
    /// perhaps with others between; each has a result of its own, in the same order.
    ///
    /// # Cancel safety
    ///
    /// When the future is dropped each of the commands may or may not be applied.
    pub async fn propose_many<C: Into<Bytes>>(
        &self,
        commands: impl IntoIterator<Item = C>,
    ) -> Vec<ProposeResult<S>> {
        let mut bytes = 0;
        let (proposed, responses): (Vec<_>, Vec<_>) = commands
            .into_iter()
            .map(|command| {
                let (reply, response) = oneshot::channel();
                let command = command.into();
                bytes += command.len();
                let span = proposal_span(command.len());
                (Proposed { command, reply, span }, response)
            })
            .unzip();
        if let Err(refused) = self.submit(Request::ProposeMany(proposed), bytes) {
            return responses.iter().map(|_| Err(self.propose_error(&refused))).collect();
        }
        let mut results = Vec::with_capacity(responses.len());
        for response in responses {
            let result = response.await;
            results.push(result.unwrap_or_else(|_| Err(ProposeError::Stopped(self.fault()))));
        }
        results
    }

    /// Changes the members of the cluster, and returns the membership when the last step of the
    /// change is committed. It does not wait for what the leader does later: to promote a new server
    /// that has caught up, and to remove the one that it replaces. For that there is
    /// [`change_membership_and_wait`](Self::change_membership_and_wait).
    ///
    /// Can be called on any node. Changes of voters go through joint consensus (§6); while another
    /// change is under way this one waits for its turn.
    ///
    /// A server that is to be added has its address in the change, and is started with
    /// nothing else than where the others are; it may be started before or after. Ids are given
    /// by the cluster and never used twice.
    ///
    /// # Errors
    ///
    /// As [`propose`](Self::propose). [`Rejection::InvalidChange`] says what makes no sense;
    /// [`Rejection::MembershipChanged`] that [`ChangeSet::expect`] is not met;
    /// [`Rejection::MembershipInProgress`] that another change took all the time there was.
    ///
    /// # Cancel safety
    ///
    /// When the future is dropped the change may or may not take place.
    pub async fn change_membership(&self, change: ChangeSet) -> ChangeResult {
        self.change_members(change, None).await
    }

    /// As [`change_membership`](Self::change_membership), and returns when nothing is left to be
    /// done: a server that replaces another votes, and that one is out; one that is added with
    /// `auto_promote` votes. So the new servers have to run meanwhile, and `timeout` has to last
    /// until they have caught up.
    ///
    /// Should another change remove a new server, or the one that it replaces, there is nothing left
    /// to wait for: the membership that is returned shows it.
    ///
    /// # Errors
    ///
    /// As [`change_membership`](Self::change_membership), and [`ProposeError::Unfinished`] if the
    /// change is committed and the new servers do not vote in time. The leader goes on with it.
    ///
    /// # Cancel safety
    ///
    /// As [`change_membership`](Self::change_membership).
    pub async fn change_membership_and_wait(
        &self,
        change: ChangeSet,
        timeout: Duration,
    ) -> ChangeResult {
        self.change_members(change, Some(timeout)).await
    }

    async fn change_members(
        &self,
        change: ChangeSet,
        promoted_within: Option<Duration>,
    ) -> ChangeResult {
        let (reply, response) = oneshot::channel();
        self.submit(Request::ChangeMembership { change, promoted_within, reply }, 0)
            .map_err(|refused| self.propose_error(&refused))?;
        response.await.unwrap_or_else(|_| Err(ProposeError::Stopped(self.fault())))
    }

    /// Reads the state as of now or later: everything that was acknowledged to anyone before
    /// this call is in it. Can be called on any node.
    ///
    /// `read` runs on the thread of the state machine, between two batches: the state machine
    /// waits for it. Machines that can be read concurrently are better served by
    /// [`read_barrier`](Self::read_barrier).
    ///
    /// # Errors
    ///
    /// When it cannot be shown in time that the answer is current, or `read` panics.
    ///
    /// # Cancel safety
    ///
    /// A read changes nothing, so the future can be dropped at any time. `read` may run yet.
    pub async fn read<R: Send + 'static>(
        &self,
        read: impl FnOnce(&S) -> R + Send + 'static,
    ) -> Result<R, ReadError> {
        self.read_with(ReadMode::ReadIndex, read).await
    }

    /// As [`read`](Self::read), and the caller chooses how it is shown that the answer is
    /// current. [`ReadMode::Lease`] needs [`Builder::lease_reads`](crate::Builder::lease_reads).
    ///
    /// # Errors
    ///
    /// As [`read`](Self::read).
    ///
    /// # Cancel safety
    ///
    /// As [`read`](Self::read).
    pub async fn read_with<R: Send + 'static>(
        &self,
        mode: ReadMode,
        read: impl FnOnce(&S) -> R + Send + 'static,
    ) -> Result<R, ReadError> {
        self.run_on_machine(|serve| Request::Read { mode, serve }, read).await
    }

    /// Reads whatever is here, which may be older than what was acknowledged elsewhere. Needs no
    /// leader.
    ///
    /// # Errors
    ///
    /// When the node has stopped or has too much to do.
    ///
    /// # Cancel safety
    ///
    /// As [`read`](Self::read).
    pub async fn read_stale<R: Send + 'static>(
        &self,
        read: impl FnOnce(&S) -> R + Send + 'static,
    ) -> Result<R, ReadError> {
        self.run_on_machine(Request::ReadStale, read).await
    }

    /// Returns when the state machine of this node has applied everything that was acknowledged
    /// to anyone before this call: what is then read from it, by whatever way, is linearizable.
    /// Returns the index that had to be applied.
    ///
    /// # Errors
    ///
    /// As [`read`](Self::read).
    ///
    /// # Cancel safety
    ///
    /// The future can be dropped at any time.
    pub async fn read_barrier(&self) -> Result<Index, ReadError> {
        self.read_barrier_with(ReadMode::ReadIndex).await
    }

    /// As [`read_barrier`](Self::read_barrier), and the caller chooses how it is shown that the
    /// answer is current, as in [`read_with`](Self::read_with).
    ///
    /// # Errors
    ///
    /// As [`read`](Self::read).
    ///
    /// # Cancel safety
    ///
    /// The future can be dropped at any time.
    pub async fn read_barrier_with(&self, mode: ReadMode) -> Result<Index, ReadError> {
        let (reply, response) = oneshot::channel();
        self.submit(Request::ReadBarrier { mode, reply }, 0)
            .map_err(|refused| self.read_error(&refused))?;
        response.await.unwrap_or_else(|_| Err(ReadError::Stopped(self.fault())))
    }

    /// What this node would say of itself.
    ///
    /// # Errors
    ///
    /// When it has stopped or has too much to do.
    ///
    /// # Cancel safety
    ///
    /// The future can be dropped at any time.
    pub async fn status(&self) -> Result<Status, ReadError> {
        let (reply, response) = oneshot::channel();
        self.submit(Request::Status(reply), 0).map_err(|refused| self.read_error(&refused))?;
        response.await.map_err(|_| ReadError::Stopped(self.fault()))
    }

    /// When the entry at `index` was written, durable, committed and applied at this node: where the
    /// time of a request has gone, asked when it took long. Entries that are read only, as a read
    /// [barrier](Self::read_barrier) returns them, tell what the read has waited for.
    ///
    /// # Errors
    ///
    /// As [`status`](Self::status).
    ///
    /// # Cancel safety
    ///
    /// The future can be dropped at any time.
    pub async fn entry_times(&self, index: Index) -> Result<EntryTimes, ReadError> {
        let (reply, response) = oneshot::channel();
        self.submit(Request::EntryTimes { index, reply }, 0)
            .map_err(|refused| self.read_error(&refused))?;
        response.await.map_err(|_| ReadError::Stopped(self.fault()))
    }

    /// As [`status`](Self::status), kept up to date: at once when role, term or leader change,
    /// and otherwise ten times a second at most. Ends when the node stops.
    ///
    /// # Errors
    ///
    /// As [`status`](Self::status).
    ///
    /// # Cancel safety
    ///
    /// The future can be dropped at any time.
    pub async fn watch_status(&self) -> Result<watch::Receiver<Status>, ReadError> {
        let (reply, response) = oneshot::channel();
        self.submit(Request::WatchStatus(reply), 0).map_err(|refused| self.read_error(&refused))?;
        response.await.map_err(|_| ReadError::Stopped(self.fault()))
    }

    /// Returns when this node has heard that it was removed from the cluster: nobody counts on it
    /// any more, and it can be [shut down](Self::shutdown). One that could not be reached at that
    /// time does not hear of it.
    ///
    /// # Errors
    ///
    /// When the node stops before.
    ///
    /// # Cancel safety
    ///
    /// The future can be dropped at any time.
    pub async fn removed(&self) -> Result<(), ReadError> {
        let mut statuses = self.watch_status().await?;
        let heard = statuses.wait_for(Status::is_removed).await;
        heard.map(|_| ()).map_err(|_| ReadError::Stopped(self.fault()))
    }

    /// Saves the state machine now, and returns what the snapshot stands for when it is durable:
    /// everything that was applied before this call. The log can then be purged up to there, and
    /// followers that need more than is left of it get this snapshot.
    ///
    /// # Errors
    ///
    /// When the state machine or the disk refuse, there is no data directory, or nothing to save yet.
    ///
    /// # Cancel safety
    ///
    /// When the future is dropped the snapshot is made all the same.
    pub async fn snapshot_now(&self) -> Result<SnapshotMeta, SnapshotError> {
        let (reply, response) = oneshot::channel();
        self.submit(Request::Snapshot(reply), 0).map_err(|refused| match refused {
            SubmitError::Busy => SnapshotError::Busy,
            SubmitError::InApply => SnapshotError::InApply,
            SubmitError::Stopped => SnapshotError::Stopped(self.fault()),
        })?;
        response.await.unwrap_or_else(|_| Err(SnapshotError::Stopped(self.fault())))
    }

    /// Whom this handle speaks for.
    #[must_use]
    pub fn identity(&self) -> NodeIdentity {
        self.identity
    }

    /// Role, term and leader as this node sees them, now and whenever they change.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<SoftState> {
        self.soft_state.clone()
    }

    /// Hands the leadership over, to `to` or to the follower that is best prepared, and returns
    /// the new leader.
    ///
    /// # Errors
    ///
    /// When this node does not lead, or nobody has taken over in time.
    ///
    /// # Cancel safety
    ///
    /// When the future is dropped the leadership may or may not be handed over.
    pub async fn transfer_leadership(&self, to: Option<NodeId>) -> Result<NodeId, TransferError> {
        let mut soft_state = self.soft_state.clone();
        let before = *soft_state.borrow_and_update();
        if before.role != Role::Leader {
            return Err(TransferError::NotLeader { leader: before.leader });
        }
        self.submit(Request::Transfer { to }, 0).map_err(|refused| match refused {
            SubmitError::Busy | SubmitError::InApply => TransferError::TimedOut,
            SubmitError::Stopped => TransferError::Stopped(self.fault()),
        })?;
        let is_decided = |now: &SoftState| now.term != before.term && now.leader.is_some();
        let decided = tokio::time::timeout(TRANSFER_TIMEOUT, soft_state.wait_for(is_decided)).await;
        match decided {
            Ok(Ok(after)) => match after.leader {
                Some(leader) if leader != self.identity.id => Ok(leader),
                Some(_) | None => Err(TransferError::TimedOut),
            },
            Ok(Err(_)) => Err(TransferError::Stopped(self.fault())),
            Err(_) => Err(TransferError::TimedOut),
        }
    }

    /// Has this node stand for election, if no other node leads.
    ///
    /// # Errors
    ///
    /// When it has stopped or has too much to do.
    pub fn campaign(&self) -> Result<(), ReadError> {
        self.submit(Request::Campaign, 0).map_err(|refused| self.read_error(&refused))
    }

    /// Stops this node: takes nothing new, hands the leadership over where it can, makes durable
    /// what was written, and joins every thread. What was proposed and not answered is answered
    /// with [`ProposeError::Stopped`].
    ///
    /// # Errors
    ///
    /// The fault, if the node had failed before.
    ///
    /// # Cancel safety
    ///
    /// When the future is dropped the node stops all the same.
    pub async fn shutdown(self) -> Result<(), Fault> {
        // Waits for queue capacity: a full queue must not prevent shutdown.
        drop(self.requests.send(Request::Shutdown).await);
        match self.stopped().await {
            Fault::Shutdown => Ok(()),
            fault => Err(fault),
        }
    }

    /// Returns when the node has stopped, by itself or by [`shutdown`](Self::shutdown), and
    /// nothing is left of it: no thread, no open file, no port.
    ///
    /// # Cancel safety
    ///
    /// The future can be dropped at any time.
    pub async fn stopped(&self) -> Fault {
        let mut phase = self.phase.clone();
        match phase.wait_for(|phase| matches!(phase, Phase::Stopped(_))).await {
            Ok(phase) => phase.fault(),
            Err(_) => self.fault(),
        }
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
        self.submit(request(serve), 0).map_err(|refused| self.read_error(&refused))?;
        response.await.unwrap_or_else(|_| Err(ReadError::Stopped(self.fault())))
    }

    fn submit(&self, request: Request<S>, bytes: usize) -> Result<(), SubmitError> {
        if request.needs_machine() && APPLIES_FOR.get() == Some(self.identity) {
            return Err(SubmitError::InApply);
        }
        let waiting = self.room.bytes.fetch_add(bytes, Ordering::Relaxed);
        let sent = if waiting.saturating_add(bytes) <= self.room.bytes_max {
            self.requests.try_send(request).map_err(|error| match error {
                mpsc::error::TrySendError::Full(_) => SubmitError::Busy,
                mpsc::error::TrySendError::Closed(_) => SubmitError::Stopped,
            })
        } else {
            Err(SubmitError::Busy)
        };
        if sent.is_err() {
            self.room.bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
        sent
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

    /// Returns why the node stopped. Only valid after it has stopped.
    fn fault(&self) -> Fault {
        self.phase.borrow().fault()
    }
}

/// A debug-level span that covers a proposal from request to response.
fn proposal_span(bytes: usize) -> Span {
    tracing::debug_span!(target: targets::HANDLE, "proposal", bytes, at = tracing::field::Empty)
}

/// Fallback for a transfer whose outcome is never observed. The protocol itself aborts a transfer
/// after an election timeout.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);

impl Phase {
    fn fault(&self) -> Fault {
        match self {
            // The event loop was dropped before its first poll.
            Self::Running => Fault::RuntimeEnded,
            Self::Stopping(fault) | Self::Stopped(fault) => fault.clone(),
        }
    }
}

impl<S: StateMachine> Clone for Raft<S> {
    fn clone(&self) -> Self {
        Self {
            requests: self.requests.clone(),
            room: Arc::clone(&self.room),
            phase: self.phase.clone(),
            soft_state: self.soft_state.clone(),
            identity: self.identity,
            session_limits: self.session_limits,
        }
    }
}

impl<S: StateMachine> fmt::Debug for Raft<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Raft").field("identity", &self.identity).finish_non_exhaustive()
    }
}
