//! Introspection of a node's state.

use std::{fmt, ops::RangeInclusive, time::Duration};

use crate::{EntryId, Index, Membership, Message, NodeId, Report, SoftState, Term, Timestamp};

/// The current role of a node (Figure 4, extended with pre-vote from thesis §9.6).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Role {
    /// Replicates from a leader, or waits for one to be elected.
    Follower,
    /// Runs a pre-vote to check whether it could win an election.
    PreCandidate,
    /// Campaigns for leadership.
    Candidate,
    /// Accepts proposals and replicates the log.
    Leader,
    /// No longer participates, because a log write failed.
    Stopped,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Follower => "follower",
            Self::PreCandidate => "pre-candidate",
            Self::Candidate => "candidate",
            Self::Leader => "leader",
            Self::Stopped => "stopped",
        })
    }
}

/// A point-in-time view of a node's state, borrowed from the core.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Status<'a> {
    /// The node's ID.
    pub id: NodeId,
    /// The role, term and leader.
    pub soft_state: SoftState,
    /// The node's vote in the current term.
    pub voted_for: Option<NodeId>,
    /// The commit index.
    pub commit_index: Index,
    /// The applied index.
    pub applied_index: Index,
    /// The last compacted entry, which precedes the first entry of the log.
    pub log_start: EntryId,
    /// The last entry of the log.
    pub last: EntryId,
    /// The approximate size of the log in bytes.
    pub log_bytes: u64,
    /// The last index persisted on this node.
    pub durable_index: Index,
    /// The current membership.
    pub membership: &'a Membership,
    /// The entry that introduced the current membership.
    pub membership_at: EntryId,
    /// The expiry time of the leader's read lease, if it holds one. A follower may still have committed
    /// more than the leader, so request a read index.
    pub lease_until: Option<Timestamp>,
    /// The target of the leadership transfer in progress.
    pub transfer_to: Option<NodeId>,
    /// The corrupted range of the log, until it has been resynchronized.
    #[doc(alias("corrupt", "corruption"))]
    pub damaged: Option<RangeInclusive<Index>>,
    /// Set if the state machine needs entries that the log no longer has. The node is waiting for a
    /// snapshot that reaches this index.
    pub needs_snapshot: Option<Index>,
    /// Whether the log's disk is full.
    pub is_storage_full: bool,
    /// The time at which the oldest pending write was issued.
    pub oldest_write: Option<Timestamp>,
    /// The replication progress of each peer, sorted by ID. Empty unless this node is the leader.
    pub progress: Vec<ProgressStatus>,
}

/// The leader's view of one follower's replication progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProgressStatus {
    /// The follower's ID.
    pub id: NodeId,
    /// The highest index known to be persisted on the follower.
    pub match_index: Index,
    /// The next entry to send.
    pub next_index: Index,
    /// The replication mode.
    pub state: ProgressState,
    /// The send time of the latest message that the follower acknowledged.
    pub acked_at: Timestamp,
    /// The smoothed round-trip time, including processing on both nodes. `None` until the first
    /// reply.
    #[doc(alias = "rtt")]
    pub round_trip: Option<Duration>,
    /// The size of the entries in flight to the follower.
    pub inflight_bytes: usize,
    /// The status that the follower last reported.
    pub report: Report,
}

/// How a leader sends entries to one follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ProgressState {
    /// Sends one message at a time until the last matching index is found.
    Probe,
    /// Pipelines messages up to the in-flight limits.
    Replicate,
    /// Sends a snapshot, because the follower needs purged entries.
    Snapshot,
}

/// How well a cluster with a witness is protected against a further failure.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Redundancy {
    /// Whether this node is a leader that needs the witness to commit, because too few data voters
    /// keep up.
    pub is_degraded: bool,
    /// Whether the leader is degraded, and no second data node is required for a commit.
    pub is_single_copy: bool,
    /// On the leader, the number of committed entries that are not known to be on two data nodes.
    pub single_copy_entries: u64,
    /// Without a leader, the other data voters if the witness has rejected this node's candidacy.
    /// One of them still leads or has entries that this node lacks, and must become reachable.
    pub awaited: Vec<NodeId>,
}

impl Status<'_> {
    /// Returns the current term.
    #[must_use]
    pub fn term(&self) -> Term {
        self.soft_state.term
    }

    /// Returns whether a message built for [`Outbound::SendStored`](crate::Outbound::SendStored)
    /// may still be sent. Call this after reading the entries, and drop the message if it returns
    /// false.
    ///
    /// A leader never overwrites its own entries (§5.3), but a new leader can overwrite them while
    /// the read is in progress:
    ///
    /// ```text
    ///   n1 leads term 4    starts reading 3@2 for n4
    ///   n5 leads term 5    n1 replaces it with 3@3
    ///   n1                 the read returns 3@3 for a message of term 4
    /// ```
    ///
    /// If n4 is still in term 4, it would accept entries that the leader of term 4 never had.
    #[must_use]
    pub fn may_send_stored(&self, message: &Message) -> bool {
        self.soft_state.role == Role::Leader && self.soft_state.term == message.term
    }
}
