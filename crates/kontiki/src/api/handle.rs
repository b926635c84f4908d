//! The application's handle to a running node.

use std::{
    any::Any,
    cell::Cell,
    fmt,
    ops::RangeInclusive,
    panic::{self, AssertUnwindSafe},
    sync::Arc,
    time::Duration,
};

use kontiki_raft::{
    Bytes, ChangeSet, EntryId, Index, Membership, NodeId, ProgressStatus, ReadMode, Rejection,
    Role, SnapshotMeta, SoftState, StoreId, Term, Timestamp,
};
use tokio::sync::{mpsc, oneshot, watch};
use tracing::Span;

pub(crate) use super::queue_budget::QueueBudget;
use crate::{
    EntryTimes, Fault, ProposeError, ReadError, SessionLimits, SnapshotError, StateMachine,
    TransferError,
    api::compaction::SnapshotReply,
    node_logic::{ReadFn, Reply, WatchFn},
    targets,
};

/// A handle to a running Raft node and its state machine.
///
/// Cloning is cheap, and all clones refer to the same node. The node runs until
/// [`shutdown`](Self::shutdown) is called, the last handle is dropped, or a fatal error occurs.
pub struct Raft<S: StateMachine> {
    requests: mpsc::Sender<Request<S>>,
    room: Arc<QueueBudget>,
    phase: watch::Receiver<Phase>,
    soft_state: watch::Receiver<SoftState>,
    identity: NodeIdentity,
    session_limits: Option<SessionLimits>,
    extension: Option<AssertUnwindSafe<Arc<dyn Any + Send + Sync>>>,
}

/// The node, cluster and store IDs of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeIdentity {
    /// The node ID.
    pub id: NodeId,
    /// The cluster ID, a hash of the initial membership.
    pub cluster: u64,
    /// The ID of the node's data directory.
    pub store: StoreId,
}

/// The result of an applied command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Applied<R> {
    /// The command's log entry.
    pub at: EntryId,
    /// The local state machine's response.
    pub response: R,
}

/// A point-in-time view of a node.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Status {
    /// The node's IDs.
    pub identity: NodeIdentity,
    /// The role, term and known leader.
    pub soft_state: SoftState,
    /// The node's vote in the current term.
    pub voted_for: Option<NodeId>,
    /// The index of the last committed entry.
    pub commit_index: Index,
    /// The index of the last applied entry.
    pub applied_index: Index,
    /// The index of the last entry that is durable on this node.
    pub durable_index: Index,
    /// The entry that precedes the first retained entry.
    pub log_start: EntryId,
    /// The last log entry. Pass it as [`ChangeSet::expect`] to make a change conditional on the
    /// current [`membership`](Self::membership).
    pub last: EntryId,
    /// The most recent range of uncommitted entries that was truncated because it conflicted with
    /// the leader's log (§5.3). Reset on restart.
    #[doc(alias = "truncated")]
    pub last_cut: Option<RangeInclusive<Index>>,
    /// The approximate size of the log entries in bytes.
    pub log_bytes: u64,
    /// The current membership.
    pub membership: Membership,
    /// The entry that set the membership, or the last entry of the snapshot that contained it.
    pub membership_at: EntryId,
    /// The time of this status on the node's clock.
    pub now: Timestamp,
    /// The expiry time of the leader's read lease, if it holds one.
    pub lease_until: Option<Timestamp>,
    /// The target of the leadership transfer in progress.
    pub transfer_to: Option<NodeId>,
    /// The corrupt log range that awaits repair. The node does not vote or campaign until it is
    /// repaired.
    #[doc(alias = "corrupt")]
    pub damaged: Option<RangeInclusive<Index>>,
    /// Set if the state machine is missing purged entries. It applies nothing until it receives a
    /// snapshot that covers this index.
    pub needs_snapshot: Option<Index>,
    /// The latest index at which this node's state hash matched a quorum of voters. 0 until enough
    /// members have exchanged hashes.
    pub agreed_index: Index,
    /// An index at which members have diverged and no quorum of voters agrees.
    #[doc(alias = "divergence")]
    pub conflict: Option<Index>,
    /// Whether the log disk or the state machine disk is full. A leader with a full disk rejects
    /// proposals that need space.
    pub is_storage_full: bool,
    /// The submission time of the oldest write that is not yet durable.
    pub oldest_write: Option<Timestamp>,
    /// The replication progress of each peer. Empty unless this node is the leader.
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

    /// Returns the replication lag of peer `id` in entries. Returns `None` unless this node is the
    /// leader and `id` is one of its peers.
    #[must_use]
    pub fn lag(&self, id: NodeId) -> Option<u64> {
        let progress = self.progress.iter().find(|progress| progress.id == id)?;
        Some(self.last.index.get().saturating_sub(progress.match_index.get()))
    }

    /// Returns whether this node's removal from the cluster is committed.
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
    Watch(WatchFn<S>),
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
    /// Stops without transferring leadership.
    #[cfg(feature = "testing")]
    Abort,
}

/// A command and its reply channel.
pub(crate) struct Proposed<S: StateMachine> {
    pub(crate) command: Bytes,
    /// If set, the command is only appended by this node as the leader of that term.
    pub(crate) term: Option<Term>,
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

/// Constructor arguments of a handle.
pub(crate) struct HandleParts<S: StateMachine> {
    pub(crate) requests: mpsc::Sender<Request<S>>,
    pub(crate) room: Arc<QueueBudget>,
    pub(crate) phase: watch::Receiver<Phase>,
    pub(crate) soft_state: watch::Receiver<SoftState>,
    pub(crate) identity: NodeIdentity,
    pub(crate) session_limits: Option<SessionLimits>,
    pub(crate) extension: Option<Arc<dyn Any + Send + Sync>>,
}

impl<S: StateMachine> Request<S> {
    /// The bytes that the request counts towards the [`QueueBudget`].
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Propose(proposed) => proposed.command.len(),
            Self::ProposeMany(many) => many.iter().map(|proposed| proposed.command.len()).sum(),
            Self::ProposeSession { content, .. } => content.len(),
            _ => 0,
        }
    }

    /// Whether the response depends on the state machine making progress.
    fn needs_machine(&self) -> bool {
        match self {
            Self::Propose(_)
            | Self::ProposeMany(_)
            | Self::ProposeSession { .. }
            | Self::Read { .. }
            | Self::ReadBarrier { .. }
            | Self::ReadStale(_)
            | Self::Watch(_)
            | Self::Snapshot(_) => true,
            Self::ChangeMembership { .. }
            | Self::Status(_)
            | Self::EntryTimes { .. }
            | Self::WatchStatus(_)
            | Self::Campaign
            | Self::Transfer { .. }
            | Self::Shutdown => false,
            #[cfg(feature = "testing")]
            Self::Abort => false,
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
        let HandleParts { requests, room, phase, soft_state, identity, session_limits, extension } =
            parts;
        let extension = extension.map(AssertUnwindSafe);
        Self { requests, room, phase, soft_state, identity, session_limits, extension }
    }

    /// The state of the adapter that [configured](StateMachine::configure) this node.
    #[cfg(feature = "serde")]
    pub(crate) fn extension(&self) -> Option<&(dyn Any + Send + Sync)> {
        self.extension.as_ref().map(|extension| &*extension.0)
    }

    #[cfg(feature = "serde")]
    pub(crate) fn downgrade(&self) -> WeakRaft<S> {
        WeakRaft { requests: self.requests.downgrade(), room: Arc::clone(&self.room) }
    }

    /// Waits for queue capacity. If the node has stopped, the request is dropped.
    pub(crate) async fn send(&self, request: Request<S>) {
        drop(self.requests.send(request).await);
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

    /// Replicates `command` and returns the response once the local state machine has applied it. A
    /// follower forwards the command to the leader.
    ///
    /// # Errors
    ///
    /// [`Rejected`](ProposeError::Rejected) and [`Superseded`](ProposeError::Superseded) guarantee
    /// that the command will not be applied. After [`Unknown`](ProposeError::Unknown), it may be.
    /// If the request queue is full, the call fails immediately with `Rejected(Busy)`. Use
    /// [`ProposeError::retry`] to decide whether to retry.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the command may or may not be applied.
    #[doc(alias("write", "submit"))]
    pub async fn propose(&self, command: impl Into<Bytes>) -> ProposeResult<S> {
        self.propose_in(None, command.into()).await
    }

    pub(crate) async fn propose_in(&self, term: Option<Term>, command: Bytes) -> ProposeResult<S> {
        validate::<S>(&command)?;
        let (reply, response) = oneshot::channel();
        let bytes = command.len();
        let span = proposal_span(bytes);
        self.submit(Request::Propose(Proposed { command, term, reply, span }), bytes)
            .map_err(|refused| self.propose_error(&refused))?;
        response.await.unwrap_or_else(|_| Err(ProposeError::Stopped(self.fault())))
    }

    /// Proposes a batch of commands, using one log write and one message per follower where size
    /// limits allow.
    ///
    /// The commands are applied in order, but other commands may be interleaved. Returns one result
    /// per command, as [`propose`](Self::propose) does.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, each command may or may not be applied.
    #[doc(alias = "batch")]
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
                if let Err(error) = validate::<S>(&command) {
                    drop(reply.send(Err(error)));
                    return (None, response);
                }
                bytes += command.len();
                let span = proposal_span(command.len());
                (Some(Proposed { command, term: None, reply, span }), response)
            })
            .unzip();
        let proposed = proposed.into_iter().flatten().collect();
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

    /// Changes the cluster membership and returns the new membership once the change is committed.
    ///
    /// This does not wait for the leader to promote a new learner or remove the member it replaces.
    /// Use [`change_membership_and_wait`](Self::change_membership_and_wait) for that.
    ///
    /// Works on any node. Voter changes use joint consensus (§6). Concurrent changes run one at a
    /// time.
    ///
    /// A new node can start before or after the change that adds its address, and only needs the
    /// addresses of existing members. The cluster assigns node IDs and never reuses them.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`propose`](Self::propose), and these rejections:
    ///
    /// - [`Rejection::InvalidChange`] if the change is invalid.
    /// - [`Rejection::MembershipChanged`] if [`ChangeSet::expect`] does not match.
    /// - [`Rejection::MembershipInProgress`] if another change is still in progress at the timeout.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the change may or may not take effect.
    #[doc(alias("add_member", "remove_member", "conf_change"))]
    pub async fn change_membership(&self, change: ChangeSet) -> ChangeResult {
        self.change_members(change, None).await
    }

    /// Like [`change_membership`](Self::change_membership), but also waits until replacements and
    /// `auto_promote` learners are voters and replaced members are removed. The new nodes must be
    /// running, and `timeout` must allow them to catch up.
    ///
    /// The wait also ends if another change removes a new node or the member it replaces. Check the
    /// returned membership for that case.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`change_membership`](Self::change_membership), or
    /// [`ProposeError::Unfinished`] if the change is committed but promotion times out. The leader
    /// still completes the change.
    ///
    /// # Cancel safety
    ///
    /// See [`change_membership`](Self::change_membership).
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
    /// # Errors
    ///
    /// Fails if the node has stopped, is overloaded, or is waiting for a snapshot to replace lost
    /// state.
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
        let (reply, response) = oneshot::channel();
        self.submit(Request::ReadBarrier { mode, reply }, 0)
            .map_err(|refused| self.read_error(&refused))?;
        response.await.unwrap_or_else(|_| Err(ReadError::Stopped(self.fault())))
    }

    /// Returns the node's current status.
    ///
    /// # Errors
    ///
    /// Fails if the node has stopped or is overloaded.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn status(&self) -> Result<Status, ReadError> {
        let (reply, response) = oneshot::channel();
        self.submit(Request::Status(reply), 0).map_err(|refused| self.read_error(&refused))?;
        response.await.map_err(|_| ReadError::Stopped(self.fault()))
    }

    /// Returns when the entry at `index` was written, persisted, committed and applied on this
    /// node.
    ///
    /// Use this to diagnose a slow request. For a slow read, pass the index returned by
    /// [`read_barrier`](Self::read_barrier).
    ///
    /// # Errors
    ///
    /// See [`status`](Self::status).
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn entry_times(&self, index: Index) -> Result<EntryTimes, ReadError> {
        let (reply, response) = oneshot::channel();
        self.submit(Request::EntryTimes { index, reply }, 0)
            .map_err(|refused| self.read_error(&refused))?;
        response.await.map_err(|_| ReadError::Stopped(self.fault()))
    }

    /// Subscribes to status updates. Changes of role, term or leader are published immediately, and
    /// other changes at most ten times per second. The channel closes when the node stops.
    ///
    /// # Errors
    ///
    /// See [`status`](Self::status).
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn watch_status(&self) -> Result<watch::Receiver<Status>, ReadError> {
        let (reply, response) = oneshot::channel();
        self.submit(Request::WatchStatus(reply), 0).map_err(|refused| self.read_error(&refused))?;
        response.await.map_err(|_| ReadError::Stopped(self.fault()))
    }

    /// Waits until this node learns that it was removed from the cluster, after which it is safe to
    /// [shut down](Self::shutdown). A node that is unreachable during its removal may not be
    /// notified.
    ///
    /// # Errors
    ///
    /// Fails if the node stops first.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn removed(&self) -> Result<(), ReadError> {
        let wait = async {
            let mut statuses = self.watch_status().await?;
            let heard = statuses.wait_for(Status::is_removed).await;
            heard.map(|_| ()).map_err(|_| ReadError::Stopped(self.fault()))
        };
        match wait.await {
            Err(ReadError::Stopped(Fault::Removed)) => Ok(()),
            result => result,
        }
    }

    /// Creates a snapshot of everything applied before this call, and returns its metadata once it
    /// is durable. The log can then be purged up to the snapshot, and followers that need purged
    /// entries receive it.
    ///
    /// # Errors
    ///
    /// Fails if the state machine or the disk returns an error, the node has no data directory, or
    /// no entries have been applied.
    ///
    /// # Cancel safety
    ///
    /// The snapshot is created even if the future is dropped.
    pub async fn snapshot_now(&self) -> Result<SnapshotMeta, SnapshotError> {
        let (reply, response) = oneshot::channel();
        self.submit(Request::Snapshot(reply), 0).map_err(|refused| match refused {
            SubmitError::Busy => SnapshotError::Busy,
            SubmitError::InApply => SnapshotError::InApply,
            SubmitError::Stopped => SnapshotError::Stopped(self.fault()),
        })?;
        response.await.unwrap_or_else(|_| Err(SnapshotError::Stopped(self.fault())))
    }

    /// Returns the node, cluster and store IDs.
    #[must_use]
    pub fn identity(&self) -> NodeIdentity {
        self.identity
    }

    /// Subscribes to this node's role, term and known leader.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<SoftState> {
        self.soft_state.clone()
    }

    /// Transfers leadership to `to`, or to the best-suited follower if `to` is `None`. Returns the
    /// new leader.
    ///
    /// # Errors
    ///
    /// Fails if this node is not the leader or the transfer times out.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the transfer may or may not complete.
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

    /// Starts an election on this node, unless another node is the leader.
    ///
    /// # Errors
    ///
    /// Fails if the node has stopped or is overloaded.
    pub fn campaign(&self) -> Result<(), ReadError> {
        self.submit(Request::Campaign, 0).map_err(|refused| self.read_error(&refused))
    }

    /// Shuts the node down gracefully. It stops accepting requests, transfers leadership if
    /// possible, syncs the log and joins its threads. Pending proposals fail with
    /// [`ProposeError::Stopped`].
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
        if !self.room.try_acquire(bytes) {
            return Err(SubmitError::Busy);
        }
        self.requests.try_send(request).map_err(|error| {
            self.room.release(bytes);
            match error {
                mpsc::error::TrySendError::Full(_) => SubmitError::Busy,
                mpsc::error::TrySendError::Closed(_) => SubmitError::Stopped,
            }
        })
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
    pub(crate) fn fault(&self) -> Fault {
        self.phase.borrow().fault()
    }
}

/// A handle for background work, which does not keep the node running.
#[cfg(feature = "serde")]
pub(crate) struct WeakRaft<S: StateMachine> {
    requests: mpsc::WeakSender<Request<S>>,
    room: Arc<QueueBudget>,
}

#[cfg(feature = "serde")]
impl<S: StateMachine> WeakRaft<S> {
    /// Proposes `command` without validation. Returns whether it was applied.
    pub(crate) async fn propose(&self, command: Bytes) -> bool {
        let (reply, response) = oneshot::channel();
        let Some(Ok(slot)) = self.requests.upgrade().map(mpsc::Sender::try_reserve_owned) else {
            return false;
        };
        self.room.acquire(command.len());
        drop(slot.send(Request::Propose(Proposed {
            command,
            term: None,
            reply,
            span: Span::none(),
        })));
        matches!(response.await, Ok(Ok(_)))
    }
}

fn validate<S: StateMachine>(command: &Bytes) -> Result<(), ProposeError> {
    S::validate(command).map_err(|error| ProposeError::Invalid(Arc::new(error)))
}

/// A debug-level span that covers a proposal from request to response.
fn proposal_span(bytes: usize) -> Span {
    tracing::debug_span!(target: targets::HANDLE, "proposal", bytes, at = tracing::field::Empty)
}

/// Fallback for a transfer whose outcome is never observed. The protocol itself aborts a transfer
/// after an election timeout.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);

impl Phase {
    pub(crate) fn fault(&self) -> Fault {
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
            extension: self.extension.as_ref().map(|it| AssertUnwindSafe(Arc::clone(it))),
        }
    }
}

impl<S: StateMachine> fmt::Debug for Raft<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Raft").field("identity", &self.identity).finish_non_exhaustive()
    }
}
