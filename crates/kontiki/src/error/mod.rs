//! Error types, one per operation.
//!
//! Request errors include their cause in their message. [`StartError`] and [`Fault`] expose theirs
//! as a source; [`with_causes`] formats the whole chain.

pub(crate) mod backup;
pub(crate) mod discover;
pub(crate) mod fence;
pub(crate) mod leave;

use std::{error::Error, io, path::PathBuf, sync::Arc};

use kontiki_disk::DiskError;
use kontiki_log::shared::HostId;
use kontiki_raft::{EntryId, Index, NodeId, Rejection, RestoreError, StoreId};

use self::{backup::BackupError, discover::DiscoverError, fence::Fence};

/// Where an operator finds the steps to continue from before an entry that no node can apply.
pub(crate) const ENTRY_PROCEDURE: &str =
    "https://docs.rs/kontiki/latest/kontiki/guides/recovery/#an-entry-stops-every-node";

/// An error from a log implementation. The default log returns [`kontiki_log::LogError`].
pub type LogFailure = Box<dyn Error + Send + Sync>;

/// The reason a node stopped. All handles of the node report the same fault.
#[doc(alias = "FatalError")]
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Fault {
    /// The node was shut down, or all its handles were dropped.
    #[error("the node was shut down")]
    Shutdown,
    /// A log operation failed. The on-disk state is unknown and a retry could hide data loss, so
    /// the node acknowledges nothing further. Check the disk, then restart the node to recover the
    /// log.
    #[error("log storage failed; check the disk, then restart the node")]
    Log(#[source] Arc<dyn Error + Send + Sync>),
    /// The state machine failed to apply a batch.
    #[error("the state machine failed to apply entries up to {upto}")]
    Machine {
        /// The last entry of the failed batch.
        upto: EntryId,
        /// The underlying error.
        source: Arc<io::Error>,
    },
    /// The state machine failed to restore a snapshot from the leader.
    #[error("the state machine failed to restore the snapshot at {at}")]
    Restore {
        /// The last entry that the snapshot covers.
        at: EntryId,
        /// The underlying error.
        source: Arc<io::Error>,
    },
    /// [`apply_batch`](crate::StateMachine::apply_batch) did not produce exactly one response per
    /// command.
    #[error("the state machine returned {responses} responses for {commands} commands")]
    ResponseCount {
        /// The number of commands.
        commands: usize,
        /// The number of responses.
        responses: usize,
    },
    /// The log contains a session command, but this node was started without
    /// [`Builder::sessions`](crate::Builder::sessions).
    #[error(
        "cannot apply entry {at}: it belongs to a client session, but sessions are disabled on \
         this node; enable them with `Builder::sessions`"
    )]
    SessionsOff {
        /// The entry that contains the command.
        at: EntryId,
    },
    /// An entry was corrupted between the log and the state machine, most likely by faulty memory.
    #[doc(alias = "CorruptEntry")]
    #[error("checksum mismatch in entry {at}; check this machine for faulty memory")]
    DamagedEntry {
        /// The corrupt entry.
        at: EntryId,
    },
    /// This node's state differs from that of a quorum of voters, because of a state machine bug or
    /// faulty hardware. The node has deleted its snapshots, which may contain the diverged state. The
    /// newest one of an in-memory state machine stays in quarantine until the next is durable.
    ///
    /// Restart the node with an empty state machine, deleting any persistent state first. It
    /// rebuilds the state from its log or from the leader, and can vote in the meantime.
    #[error(
        "state diverged from the other members at index {at}; restart this node with an empty \
         state machine and its existing log. First back up its data directory and its state, which \
         may hold writes that the other members have lost. If this recurs, check this machine for \
         faulty memory"
    )]
    Diverged {
        /// The index at which the divergence was detected.
        at: Index,
    },
    /// A peer has recorded a different store ID for this node. The data directory was wiped or
    /// swapped, so the node may have lost votes and acknowledged entries.
    #[error(
        "data directory mismatch: {peer} expects store ID {known:016x}, but this node has \
         {ours:016x}. Its data was wiped or replaced, so it may have lost votes and acknowledged \
         entries; start it with its original data directory, or replace this member. If the member \
         was removed, move its data away and add it as a new member",
        known = known.get(),
        ours = ours.get()
    )]
    StoreChanged {
        /// The peer that rejected this node.
        peer: NodeId,
        /// The store ID that the peer expects.
        known: StoreId,
        /// This node's store ID.
        ours: StoreId,
    },
    /// The leader's log conflicts with an entry that is committed on this node. Too many members
    /// have lost acknowledged writes, and one of them is the leader.
    #[error(
        "leader {leader} has entry {theirs}, which conflicts with committed entry {committed}: \
         other members have lost acknowledged writes, and this member may hold the only copy. \
         Leave it stopped and back up its data directory first. Then either rebuild the cluster \
         from this member (`kontiki rebuild`), which discards the other members' entries from \
         index {at} to their raftIndex (see `kontiki status -w json`), or replace this member, \
         which discards the writes that only it has",
        at = .committed.index
    )]
    Contradicted {
        /// The leader.
        leader: NodeId,
        /// The locally committed entry.
        committed: EntryId,
        /// The leader's entry at the same index.
        theirs: EntryId,
    },
    /// The tokio runtime that ran the node has shut down.
    #[error(
        "the node's tokio runtime has shut down; start the node on a runtime that outlives its \
         handles"
    )]
    RuntimeEnded,
    /// The replica was removed from its group, and its [`Host`](crate::Host) has discarded it.
    #[error("this replica was removed from its group; send requests to another host")]
    Removed,
    /// The replica's group was [deleted](crate::Host::delete).
    #[error("the group was deleted")]
    Deleted,
    /// A peer has recorded a different data directory for this [`Host`](crate::Host).
    #[error(
        "data directory mismatch: {peer} knows this host with another data directory. Start it \
         with its original directory, or start it under a new host ID and move its replicas there"
    )]
    HostStoreChanged {
        /// The peer that rejected this host.
        peer: HostId,
    },
    /// A component of the node panicked. The panic hook has printed the message.
    ///
    /// With `panic = "abort"`, any panic ends the process instead. That includes one in a read
    /// closure, in a migration, or at a corrupt page of redb.
    #[error("node component panicked: {part}")]
    Panicked {
        /// The name of the component.
        part: &'static str,
    },
    /// The node was serving in the place of another. Later starts fail with
    /// [`StartError::Fenced`].
    #[error("this node is fenced after committing {commit_index} log entries: {cause}")]
    Fenced {
        /// The evidence.
        cause: Fence,
        /// The last committed index. It bounds the number of writes that the node has acknowledged.
        commit_index: Index,
    },
    /// The node was shut down while a command on a database did not return. Its thread keeps running
    /// and keeps the node's files open, but commits nothing.
    ///
    /// A shutdown interrupts a command's SQL, and waits ten seconds for the application's own code.
    #[error(
        "the node was shut down, but a command has not returned; exit the process, and deploy a \
         release in which that command ends, or see {ENTRY_PROCEDURE}"
    )]
    Stuck,
}

/// The error returned by proposals and membership changes.
///
/// This retries a proposal for as long as that is safe:
///
/// ```rust
/// use std::time::Duration;
///
/// use kontiki::{Applied, Bytes, ProposeError, Raft, Retry, StateMachine};
///
/// async fn propose_with_retries<S: StateMachine>(
///     raft: &Raft<S>,
///     command: Bytes,
///     is_idempotent: bool,
/// ) -> Result<Applied<S::Response>, ProposeError> {
///     let mut backoff = Duration::from_millis(50);
///     for _ in 0..5 {
///         let error = match raft.propose(command.clone()).await {
///             Ok(applied) => return Ok(applied),
///             Err(error) => error,
///         };
///         match error.retry() {
///             Retry::Safe => {}
///             Retry::AtRisk if is_idempotent => {}
///             _ => return Err(error),
///         }
///         tokio::time::sleep(backoff).await;
///         backoff *= 2;
///     }
///     raft.propose(command).await
/// }
/// ```
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ProposeError {
    /// The proposal was not appended to any log. It cannot take effect.
    #[error("proposal rejected: {0}")]
    Rejected(Rejection),
    /// The proposal was appended, but a new leader overwrote it. It is safe to retry.
    #[error("the proposal at {at} was overwritten by a new leader")]
    Superseded {
        /// The overwritten entry.
        at: EntryId,
    },
    /// The proposal may have been applied, or may be applied later. Only retry idempotent commands
    /// (Raft thesis §6.3).
    #[error("proposal outcome unknown; the command may still be applied")]
    Unknown {
        /// The proposal's entry, if known.
        at: Option<EntryId>,
    },
    /// The membership change is committed, but the new members are not voters yet. Do not resubmit
    /// it. The leader promotes them once they are reachable and caught up.
    #[error(
        "the membership change at {at} is committed, but the new members are not voters yet; \
         they will be promoted automatically once they are running, reachable and caught up"
    )]
    Unfinished {
        /// The entry of the change.
        at: EntryId,
    },
    /// The node has stopped. The outcome of the proposal is unknown.
    #[error("the node has stopped: {}", with_causes(.0))]
    Stopped(Fault),
    /// The call came from this node's state machine and would deadlock. Nothing was proposed.
    #[error("{IN_APPLY}")]
    InApply,
    /// [`StateMachine::validate`](crate::StateMachine::validate) failed. Nothing was proposed.
    #[error("invalid command: {0}")]
    Invalid(Arc<io::Error>),
    /// The change would [grow a cluster](crate::guides::membership#grow-from-one-node) through a node
    /// whose settings list only itself. Nothing was proposed.
    #[error(
        "cannot add a member: the existing node lists only itself in `seeds` or `bootstrap`, so it \
         would bootstrap a second cluster after a loss of its disk. Restart it with three seeds, or \
         with `join` instead of `bootstrap`"
    )]
    SoleFounder,
}

/// The message of the `InApply` variants.
const IN_APPLY: &str = "request would deadlock: a state machine must not wait for its own node \
                        inside `apply`";

/// Whether a failed request is safe to retry.
///
/// ```
/// use std::time::Duration;
///
/// use kontiki::{ProposeError, Raft, Retry, StateMachine};
///
/// /// Retries an idempotent command.
/// async fn submit<S: StateMachine>(nodes: &[Raft<S>], command: &str) -> Result<(), ProposeError> {
///     for node in nodes.iter().cycle().take(100) {
///         match node.propose(command.to_owned()).await {
///             Ok(_) => return Ok(()),
///             Err(error) if error.retry() == Retry::No => return Err(error),
///             Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
///         }
///     }
///     panic!("the cluster is down");
/// }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Retry {
    /// The request had no effect. Retry after a backoff, on any node.
    Safe,
    /// The request had no effect, and this node cannot serve it. Retry on another node.
    Elsewhere,
    /// The request may have taken effect, or may do so later. Retry only idempotent commands, or
    /// use a [client session](crate::Raft::session). If this node has stopped, use another node.
    #[doc(alias("Ambiguous", "Indeterminate"))]
    AtRisk,
    /// Retrying the same request will not help.
    No,
}

fn retry_rejected(why: &Rejection) -> Retry {
    match why {
        Rejection::NotLeader { .. }
        | Rejection::Transferring { .. }
        | Rejection::Busy
        | Rejection::NotReady
        | Rejection::NoQuorum
        | Rejection::MembershipInProgress { .. }
        | Rejection::NoSpace
        | Rejection::NoState => Retry::Safe,
        Rejection::Stopped => Retry::Elsewhere,
        Rejection::TooLarge { .. }
        | Rejection::MembershipChanged { .. }
        | Rejection::InvalidChange(_)
        | Rejection::NoSessions => Retry::No,
    }
}

impl ProposeError {
    /// Returns whether the proposal is safe to retry.
    #[must_use]
    pub fn retry(&self) -> Retry {
        match self {
            Self::Rejected(why) => retry_rejected(why),
            Self::Superseded { .. } => Retry::Safe,
            Self::Unknown { .. } | Self::Stopped(_) => Retry::AtRisk,
            Self::Unfinished { .. } | Self::InApply | Self::Invalid(_) | Self::SoleFounder => {
                Retry::No
            }
        }
    }
}

impl ReadError {
    /// Returns whether to retry the read. Reads have no side effects, so this is never
    /// [`Retry::AtRisk`].
    #[must_use]
    pub fn retry(&self) -> Retry {
        match self {
            Self::Rejected(why) => retry_rejected(why),
            Self::Stopped(_) => Retry::Elsewhere,
            Self::Panicked | Self::InApply => Retry::No,
        }
    }
}

impl SessionError {
    /// Returns whether to retry the same [`NumberedCommand`](crate::NumberedCommand). It is applied
    /// at most once, so this is never [`Retry::AtRisk`].
    #[must_use]
    pub fn retry(&self) -> Retry {
        match self {
            Self::Rejected(why) => retry_rejected(why),
            Self::Unknown => Retry::Safe,
            Self::Stopped(_) | Self::Off => Retry::Elsewhere,
            Self::Expired
            | Self::Answered
            | Self::ResponseUnreadable
            | Self::InApply
            | Self::Invalid(_) => Retry::No,
        }
    }
}

/// The error returned by reads and status requests.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The read was rejected, for example because leadership could not be confirmed before the
    /// timeout. It is safe to retry.
    #[error("read rejected: {0}")]
    Rejected(Rejection),
    /// The node has stopped.
    #[error("the node has stopped: {}", with_causes(.0))]
    Stopped(Fault),
    /// The read closure panicked. The node and its state are unaffected.
    #[error("the read closure panicked; the node is still running")]
    Panicked,
    /// The call came from this node's state machine and would deadlock.
    #[error("{IN_APPLY}")]
    InApply,
}

/// The error returned by [`Raft::snapshot_now`](crate::Raft::snapshot_now).
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// The state machine could not capture its state, or the file could not be written.
    #[error("snapshot failed: {}", with_causes(.0))]
    Failed(Arc<io::Error>),
    /// No entries have been applied yet.
    #[error("cannot create a snapshot: no entries have been applied yet")]
    Empty,
    /// The node has no data directory.
    #[error("cannot create a snapshot: the node has no data directory")]
    Unsupported,
    /// The request queue is full. Retry after a backoff.
    #[error("too many pending requests; retry later")]
    Busy,
    /// The call came from this node's state machine and would deadlock.
    #[error("{IN_APPLY}")]
    InApply,
    /// The node has stopped.
    #[error("the node has stopped: {}", with_causes(.0))]
    Stopped(Fault),
}

/// The error returned by client session operations.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SessionError {
    /// The node was started without [`Builder::sessions`](crate::Builder::sessions).
    #[error("client sessions are disabled on this node; enable them with `Builder::sessions`")]
    Off,
    /// This attempt was rejected and will not be applied.
    #[error("command rejected: {0}")]
    Rejected(Rejection),
    /// The session was evicted or closed. The command was applied at most once.
    #[error("the session has expired; the command may already have been applied")]
    Expired,
    /// The session has acknowledged or abandoned this command, so its response is no longer cached.
    /// The command was applied at most once and will not be applied later.
    #[error(
        "the session has released this command's response; the command may already have been \
         applied"
    )]
    Answered,
    /// The request timed out. The command is applied at most once, possibly later.
    #[error("command outcome unknown; the command may still be applied")]
    Unknown,
    /// The call came from this node's state machine and would deadlock.
    #[error("{IN_APPLY}")]
    InApply,
    /// The node has stopped. The command is applied at most once. A numbered command can be retried
    /// on another node with [`Raft::propose_numbered`](crate::Raft::propose_numbered).
    #[error("the node has stopped: {}", with_causes(.0))]
    Stopped(Fault),
    /// [`StateMachine::validate`](crate::StateMachine::validate) failed. Nothing was proposed.
    #[error("invalid command: {0}")]
    Invalid(Arc<io::Error>),
    /// An earlier attempt was applied, but [`SessionResponse::from_bytes`](crate::session::SessionResponse::from_bytes)
    /// rejects its cached response. Do not submit it again as a new command.
    #[error("the command was applied, but its cached response cannot be decoded")]
    ResponseUnreadable,
}

/// The error returned by [`Raft::transfer_leadership`](crate::Raft::transfer_leadership).
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TransferError {
    /// This node is not the leader.
    #[error("cannot transfer leadership: {}", Rejection::NotLeader { leader: *.leader })]
    NotLeader {
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// The target did not become leader before the timeout. This node remains leader if it can.
    #[error("leadership transfer timed out")]
    TimedOut,
    /// The node has stopped.
    #[error("the node has stopped: {}", with_causes(.0))]
    Stopped(Fault),
}

/// The error returned by [`Builder::start`](crate::Builder::start).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// A builder setting is missing or invalid.
    #[error("{what}")]
    Setting {
        /// A description of the problem.
        what: String,
    },
    /// The log cannot be opened.
    #[error("cannot open the log")]
    Log(#[source] LogFailure),
    /// The known peers file cannot be read.
    #[error("cannot read the known peers file in {dir}", dir = dir.display())]
    Peers {
        /// The data directory.
        dir: PathBuf,
        /// The underlying error.
        source: LogFailure,
    },
    /// The persisted state is inconsistent, or conflicts with the configuration.
    #[error("cannot restore the node from disk")]
    Restore(#[source] RestoreError),
    /// The cluster to join is unreachable, or this node is not a member.
    #[error("cannot join the cluster")]
    Join(#[source] DiscoverError),
    /// The state machine needs entries that were purged from the log, and no snapshot or peer can
    /// supply them.
    #[error(
        "cannot recover the state machine: it has applied index {applied}, but the log starts \
         after {log_start} and no snapshot or peer can supply the missing entries; restore from \
         a backup"
    )]
    NoSnapshot {
        /// The entry that precedes the first retained entry.
        log_start: EntryId,
        /// The state machine's applied index.
        applied: Index,
    },
    /// The latest snapshot cannot be restored.
    #[error("cannot restore the snapshot at {at}")]
    Snapshot {
        /// The last entry that the snapshot covers.
        at: EntryId,
        /// The underlying error.
        source: io::Error,
    },
    /// The transport failed to start, usually because the address is in use.
    #[error("cannot listen on {address}")]
    Listen {
        /// The listen address.
        address: String,
        /// The underlying error.
        source: io::Error,
    },
    /// The operating system failed to spawn a thread or provide a random number.
    #[error("cannot spawn a thread or generate a random number")]
    System(#[source] io::Error),
    /// The client sessions of a persistent state machine cannot be loaded.
    #[error("cannot load the client sessions from the state machine")]
    Sessions(#[source] io::Error),
    /// The function that opens a group's state machine failed. See
    /// [`HostBuilder::machines`](crate::groups::HostBuilder::machines).
    #[error("cannot open the state machine")]
    Machine(#[source] io::Error),
    /// The backup of [`Builder::restore`](crate::Builder::restore) cannot be restored, or an earlier
    /// restore was interrupted.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The node has been [fenced](Fault::Fenced), or was about to serve in the place of another.
    #[error("this node is fenced, with {last_index} log entries: {cause}")]
    Fenced {
        /// The evidence.
        cause: Fence,
        /// The last index in the node's log.
        last_index: Index,
    },
    /// The data directory was created in another [scope](crate::Builder::scope).
    #[error(
        "the data directory belongs to the scope {recorded:?}, but this node has the scope \
         {configured:?}. If the setting is wrong, correct it. If the directory is a copy, rebuild it \
         as a separate cluster (`kontiki rebuild`, KONTIKI_REBUILD or `force_single_member`). If the whole cluster \
         has moved, also set the previous scope to {recorded:?}"
    )]
    Scope {
        /// The scope in the data directory.
        recorded: String,
        /// The scope of this node. Empty if it has none.
        configured: String,
    },
    /// The file that records the cluster's lineage, the scope and a fence is unusable.
    ///
    /// If the file `lineage` is corrupt, you can delete it, provided that the node was neither
    /// fenced nor copied. New sessions then lose their protection against a recreated cluster.
    #[error("cannot use the lineage file")]
    Lineage(#[source] DiskError),
    /// The persistent state machine was written by another node. See
    /// [`StateMachine::load_owner`](crate::StateMachine::load_owner).
    #[error(
        "the stored state belongs to another data directory (store ID {owner:016x}, but this log \
         has {store:016x}); start the node with its own state, or move this one away to let the node \
         rebuild it",
        owner = owner.get(),
        store = store.get()
    )]
    ForeignState {
        /// The owner that the state machine has stored.
        owner: StoreId,
        /// The owner that this node expects.
        store: StoreId,
    },
    /// The owner of a persistent state machine cannot be loaded or stored.
    #[error("cannot access the owner of the state machine")]
    Owner(#[source] io::Error),
    /// The log of a sole member ends before its own snapshot, so the log was rolled back.
    #[error(
        "the log ends at {last}, but this sole member has a snapshot at {snapshot}, so the log was \
         replaced with an older copy; restore the current log. If it is lost, continue from the snapshot \
         with `kontiki rebuild`, KONTIKI_REBUILD or `force_single_member`"
    )]
    #[non_exhaustive]
    SnapshotAhead {
        /// The last entry that the snapshot covers.
        snapshot: EntryId,
        /// The last entry of the log.
        last: EntryId,
    },
}

/// Formats an error and its chain of sources on one line.
///
/// ```
/// use kontiki::{StartError, with_causes};
///
/// let source = std::io::Error::other("address in use");
/// let error = StartError::Listen { address: "127.0.0.1:7001".to_owned(), source };
/// assert_eq!(with_causes(&error), "cannot listen on 127.0.0.1:7001: address in use");
/// ```
#[doc(alias("error_chain", "display_chain"))]
#[must_use]
pub fn with_causes(error: &(dyn Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        let cause = error.to_string();
        // Some errors repeat their source.
        if !text.ends_with(&cause) {
            text.push_str(": ");
            text.push_str(&cause);
        }
        source = error.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A caller that follows the advice retries transient errors, and never duplicates a command
    /// unknowingly.
    #[test]
    fn errors_report_whether_to_retry() {
        let rejected = |why| ProposeError::Rejected(why).retry();
        assert_eq!(rejected(Rejection::NotLeader { leader: None }), Retry::Safe);
        assert_eq!(rejected(Rejection::NoSpace), Retry::Safe);
        assert_eq!(rejected(Rejection::Stopped), Retry::Elsewhere);
        assert_eq!(rejected(Rejection::TooLarge { bytes_max: 1 }), Retry::No);
        assert_eq!(ProposeError::Superseded { at: EntryId::ZERO }.retry(), Retry::Safe);
        assert_eq!(ProposeError::Unknown { at: None }.retry(), Retry::AtRisk);
        assert_eq!(ProposeError::Stopped(Fault::Shutdown).retry(), Retry::AtRisk);
        assert_eq!(ReadError::Stopped(Fault::Shutdown).retry(), Retry::Elsewhere);
        assert_eq!(ReadError::Panicked.retry(), Retry::No);
        assert_eq!(SessionError::Unknown.retry(), Retry::Safe);
        assert_eq!(SessionError::Expired.retry(), Retry::No);
    }

    #[test]
    fn a_rejection_message_includes_its_cause_once() {
        let leads = Rejection::NotLeader { leader: Some(NodeId(2)) };
        let proposal = format!("proposal rejected: {leads}");
        let read = format!("read rejected: {}", Rejection::Busy);
        let no_leader = Rejection::NotLeader { leader: None };
        let transfer = format!("cannot transfer leadership: {no_leader}");
        let fault = Fault::Log(Arc::new(io::Error::other("no such device")));
        let stopped = "the node has stopped: log storage failed; check the disk, then restart the \
                       node: no such device";
        let errors: [(Box<dyn Error>, &str); 6] = [
            (ProposeError::Rejected(leads).into(), &proposal),
            (ProposeError::Stopped(fault.clone()).into(), stopped),
            (ReadError::Rejected(Rejection::Busy).into(), &read),
            (SessionError::Stopped(fault).into(), stopped),
            (
                SnapshotError::Failed(Arc::new(io::Error::other("disk full"))).into(),
                "snapshot failed: disk full",
            ),
            (TransferError::NotLeader { leader: None }.into(), &transfer),
        ];
        for (error, text) in errors {
            assert_eq!(error.to_string(), text);
            assert_eq!(with_causes(&*error), text);
        }
    }
}
