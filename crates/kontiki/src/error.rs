//! What can go wrong, one type for each operation and one variant for each thing that a caller
//! would do about it.
//!
//! What a request is answered with tells its reason itself, for it is printed a line at a time.
//! [`StartError`] and [`Fault`], which end something, have sources: [`with_causes`] tells all.

use std::{error::Error, io, path::PathBuf, sync::Arc};

use kontiki_raft::{EntryId, Index, NodeId, Rejection, RestoreError, StoreId};

use crate::DiscoverError;

/// A failure of a log. Which one it is depends on the log that is plugged in; the default one
/// fails with [`kontiki_log::LogError`].
pub type LogFailure = Box<dyn Error + Send + Sync>;

/// Why a node has stopped. All its handles say the same.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Fault {
    /// It was asked to, or all its handles were dropped.
    #[error("the node was shut down")]
    Shutdown,
    /// Its log failed. What is on the disk is not known any more, and to ask again proves
    /// nothing (pitfall D4): nothing was acknowledged since. Look after the disk, then start
    /// the node anew; it reads back what is there.
    #[error("log storage failed; check the disk, then restart the node")]
    Log(#[source] Arc<dyn Error + Send + Sync>),
    /// Its state machine failed to apply entries up to this one.
    #[error("the state machine failed to apply entries up to {upto}")]
    Machine {
        /// The last entry of the batch that failed.
        upto: EntryId,
        /// Why.
        source: Arc<io::Error>,
    },
    /// Its state machine failed to take the snapshot that the leader sent.
    #[error("the state machine failed to restore the snapshot at {at}")]
    Restore {
        /// The last entry that the snapshot stands for.
        at: EntryId,
        /// Why.
        source: Arc<io::Error>,
    },
    /// The state machine did not answer each command of a batch once: a bug in its
    /// [`apply_batch`](crate::StateMachine::apply_batch).
    #[error("the state machine returned {responses} responses for {commands} commands")]
    ResponseCount {
        /// How many commands there were.
        commands: usize,
        /// How many responses came.
        responses: usize,
    },
    /// The log holds a command of a client session, and this node was not started with
    /// [`Builder::sessions`](crate::Builder::sessions) as the others were.
    #[error(
        "cannot apply entry {at}: it belongs to a client session, but sessions are disabled on \
         this node; enable them with `Builder::sessions`"
    )]
    SessionsOff {
        /// Which entry.
        at: EntryId,
    },
    /// A response that was kept for a client session cannot be read back: a bug in its
    /// [`SessionResponse`](crate::SessionResponse).
    #[error("cannot decode the cached session response for entry {at}")]
    ResponseUnreadable {
        /// The entry that asked for it again.
        at: EntryId,
    },
    /// An entry was damaged between the log and the state machine: by the memory of this
    /// computer, most likely.
    #[error("checksum mismatch in entry {at}; check this machine for faulty memory")]
    DamagedEntry {
        /// Which entry.
        at: EntryId,
    },
    /// A quorum of the voters agrees about the state at this index, and this node has come to
    /// another one: by a bug in the state machine, or by a memory or a disk that is not sound. It
    /// has stopped, and removed its snapshots, for they may hold that state too.
    ///
    /// Start it anew with an empty state machine: it gets the state from its log, or from a leader,
    /// and votes meanwhile. A state machine that keeps its state on disk has to be emptied first.
    #[error(
        "state diverged from the other members at index {at}; restart this node with an empty \
         state machine and its existing log. If this recurs, back up its data directory, because \
         it may hold writes that the other members have lost, and check this machine for faulty \
         memory"
    )]
    Diverged {
        /// Where that was found.
        at: Index,
    },
    /// A peer knows this node under another data directory. The one it has is new or another's,
    /// so votes and acknowledgements that the cluster counts on are forgotten here.
    #[error(
        "data directory mismatch: {peer} expects store ID {known:016x}, but this node has \
         {ours:016x}. Its data was wiped or replaced, so it may have lost votes and acknowledged \
         entries; start it with its original data directory, or replace this member",
        known = known.get(),
        ours = ours.get()
    )]
    StoreChanged {
        /// Who refuses.
        peer: NodeId,
        /// The store that it remembers.
        known: StoreId,
        /// The store of this node.
        ours: StoreId,
    },
    /// A leader has other entries where some are committed here. More servers than a minority have
    /// lost what they had acknowledged, and one of them leads.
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
        /// Who leads.
        leader: NodeId,
        /// The entry that is committed here.
        committed: EntryId,
        /// The leader's entry in its place.
        theirs: EntryId,
    },
    /// The tokio runtime on which the node was started has ended, and the node with it.
    #[error(
        "the node's tokio runtime has shut down; start the node on a runtime that outlives its \
         handles"
    )]
    RuntimeEnded,
    /// A part of the node has panicked. Its message was printed by the panic.
    #[error("node component panicked: {part}")]
    Panicked {
        /// Which part.
        part: &'static str,
    },
}

/// Why a proposal has no response.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ProposeError {
    /// It was certainly not appended. Safe to try again, here or elsewhere.
    #[error("proposal rejected: {0}")]
    Rejected(Rejection),
    /// It was appended, and another leader has put another entry into its place: certainly
    /// lost. Safe to try again.
    #[error("the proposal at {at} was overwritten by a new leader")]
    Superseded {
        /// Where it stood.
        at: EntryId,
    },
    /// It may or may not be applied, now or later. Only a read can tell; try again only what is
    /// safe to do twice (thesis §6.3).
    #[error("proposal outcome unknown; the command may still be applied")]
    Unknown {
        /// Where it stands, if that much is known.
        at: Option<EntryId>,
    },
    /// The change of members is committed, and the servers that it adds do not vote yet. The leader
    /// goes on with it: see that they run and can be reached, and do not ask for it again.
    #[error(
        "the membership change at {at} is committed, but the new members are not voters yet; \
         they will be promoted automatically once they are running, reachable and caught up"
    )]
    Unfinished {
        /// Where it stands.
        at: EntryId,
    },
    /// The node has stopped. What became of the proposal is not known.
    #[error("the node has stopped: {}", with_causes(.0))]
    Stopped(Fault),
    /// The state machine of this node has proposed it, and would wait for itself. Nothing was
    /// proposed.
    #[error("{IN_APPLY}")]
    InApply,
}

/// Why a state machine gets no answer from its own node.
const IN_APPLY: &str = "request would deadlock: a state machine must not wait for its own node \
                        inside `apply`";

/// Whether the same request may be tried again after an error, and at what risk.
///
/// ```
/// use std::time::Duration;
///
/// use kontiki::{ProposeError, Raft, Retry, StateMachine};
///
/// /// For commands that may be applied twice.
/// async fn insist<S: StateMachine>(nodes: &[Raft<S>], command: &str) -> Result<(), ProposeError> {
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
    /// Nothing was done: try again after a pause, here or on another node.
    Safe,
    /// Nothing was done, and this node will not do it: try another one.
    Elsewhere,
    /// It may have been done, or be done yet. Try again only what may be done twice, or use a
    /// [client session](crate::Raft::session). If this node has stopped, try another one.
    AtRisk,
    /// It would fail again as it is.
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
    /// Whether to try again.
    #[must_use]
    pub fn retry(&self) -> Retry {
        match self {
            Self::Rejected(why) => retry_rejected(why),
            Self::Superseded { .. } => Retry::Safe,
            Self::Unknown { .. } | Self::Stopped(_) => Retry::AtRisk,
            Self::Unfinished { .. } | Self::InApply => Retry::No,
        }
    }
}

impl ReadError {
    /// Whether to try again. A read changes nothing, so it is never at risk.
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
    /// Whether to try the same [`NumberedCommand`](crate::NumberedCommand) again: it is applied once
    /// at most, so it is never at risk.
    #[must_use]
    pub fn retry(&self) -> Retry {
        match self {
            Self::Rejected(why) => retry_rejected(why),
            Self::Unknown => Retry::Safe,
            Self::Stopped(_) | Self::Off => Retry::Elsewhere,
            Self::Expired | Self::Answered | Self::InApply => Retry::No,
        }
    }
}

/// Why a read was not served.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// It could not be shown in time that the answer would be current. Safe to try again.
    #[error("read rejected: {0}")]
    Rejected(Rejection),
    /// The node has stopped.
    #[error("the node has stopped: {}", with_causes(.0))]
    Stopped(Fault),
    /// The closure that was to read has panicked. The node and its state are well: mend the
    /// closure, for the same read would panic again.
    #[error("the read closure panicked; the node is still running")]
    Panicked,
    /// The state machine of this node wants to read, and would wait for itself.
    #[error("{IN_APPLY}")]
    InApply,
}

/// Why there is no snapshot.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// The state machine could not be frozen, or the file not be written.
    #[error("snapshot failed: {}", with_causes(.0))]
    Failed(Arc<io::Error>),
    /// Nothing has been applied yet, so there is nothing to save.
    #[error("cannot create a snapshot: no entries have been applied yet")]
    Empty,
    /// The node has no data directory to keep it in.
    #[error("cannot create a snapshot: the node has no data directory")]
    Unsupported,
    /// Too much is on its way. Try again after a pause.
    #[error("too many pending requests; retry later")]
    Busy,
    /// The state machine of this node has asked, and would wait for itself.
    #[error("{IN_APPLY}")]
    InApply,
    /// The node has stopped.
    #[error("the node has stopped: {}", with_causes(.0))]
    Stopped(Fault),
}

/// What became of a command of a client session.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SessionError {
    /// The node was started without [`Builder::sessions`](crate::Builder::sessions).
    #[error("client sessions are disabled on this node; enable them with `Builder::sessions`")]
    Off,
    /// It was certainly not applied: it never will be as it is.
    #[error("command rejected: {0}")]
    Rejected(Rejection),
    /// The session has expired: others were used more recently, and there is no room for all.
    /// The command was applied once or not at all.
    #[error("the session has expired; the command may already have been applied")]
    Expired,
    /// The session has gone on: it has the answer to this command, or has given it up. The
    /// command was applied once or not at all, and never will be later.
    #[error(
        "the session has released this command's response; the command may already have been \
         applied"
    )]
    Answered,
    /// There was no answer in time. The command is applied once or not at all, now or later.
    #[error("command outcome unknown; the command may still be applied")]
    Unknown,
    /// The state machine of this node has proposed it, and would wait for itself.
    #[error("{IN_APPLY}")]
    InApply,
    /// The node has stopped. The command is applied once or not at all. Another node can be asked
    /// the same once more if it has a number: [`Raft::propose_numbered`](crate::Raft::propose_numbered).
    #[error("the node has stopped: {}", with_causes(.0))]
    Stopped(Fault),
}

/// Why a leadership was not handed over.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TransferError {
    /// This node does not lead.
    #[error("cannot transfer leadership: {}", Rejection::NotLeader { leader: *.leader })]
    NotLeader {
        /// Who does, as far as it knows.
        leader: Option<NodeId>,
    },
    /// The target did not take over in time. This node goes on to lead if it can.
    #[error("leadership transfer timed out")]
    TimedOut,
    /// The node has stopped.
    #[error("the node has stopped: {}", with_causes(.0))]
    Stopped(Fault),
}

/// Why a node did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The builder was not told something that it needs, or was told a contradiction.
    #[error("{what}")]
    Setting {
        /// What is missing or wrong.
        what: String,
    },
    /// The log cannot be opened.
    #[error("cannot open the log")]
    Log(#[source] LogFailure),
    /// The file of known peers cannot be read.
    #[error("cannot read the known peers file in {dir}", dir = dir.display())]
    Peers {
        /// The data directory.
        dir: PathBuf,
        /// Why.
        source: LogFailure,
    },
    /// What the disk holds contradicts itself or the settings.
    #[error("cannot restore the node from disk")]
    Restore(#[source] RestoreError),
    /// The cluster that the node is to join does not answer, or does not know it.
    #[error("cannot join the cluster")]
    Join(#[source] DiscoverError),
    /// The log starts after an entry that the state machine has not applied, and there is neither
    /// a snapshot to fill the gap nor another server that could send one.
    #[error(
        "cannot recover the state machine: it has applied index {applied}, but the log starts \
         after {log_start} and no snapshot or peer can supply the missing entries; restore from \
         a backup"
    )]
    NoSnapshot {
        /// The entry before the first of the log.
        log_start: EntryId,
        /// What the state machine holds.
        applied: Index,
    },
    /// The newest snapshot cannot be read back.
    #[error("cannot restore the snapshot at {at}")]
    Snapshot {
        /// The last entry that it stands for.
        at: EntryId,
        /// Why.
        source: io::Error,
    },
    /// The transport cannot be started: most often, the address is in use.
    #[error("cannot listen on {address}")]
    Listen {
        /// The address.
        address: String,
        /// Why.
        source: io::Error,
    },
    /// The operating system gave no thread or no random number.
    #[error("cannot spawn a thread or generate a random number")]
    System(#[source] io::Error),
}

/// An error and its causes on one line, as the log lines have them.
///
/// ```
/// use kontiki::{StartError, with_causes};
///
/// let source = std::io::Error::other("address in use");
/// let error = StartError::Listen { address: "127.0.0.1:7001".to_owned(), source };
/// assert_eq!(with_causes(&error), "cannot listen on 127.0.0.1:7001: address in use");
/// ```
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

    /// A caller that goes by it neither gives up what passes nor does anything twice unawares.
    #[test]
    fn an_error_says_whether_to_try_again() {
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
    fn a_refusal_tells_its_reason_once() {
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
