//! The identity and status of a node, as applications see them.

use std::ops::RangeInclusive;

use kontiki_raft::{
    EntryId, Health, Index, Membership, NodeId, ProgressStatus, Redundancy, SoftState, StoreId,
    Timestamp,
};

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
    /// The first entry that this node does not apply, if [`apply_before`](crate::Builder::apply_before)
    /// is set.
    pub apply_before: Option<Index>,
    /// The end of a received snapshot that `apply_before` excludes.
    pub(crate) excluded_snapshot: Option<Index>,
    /// The index of the last entry that is durable on this node.
    pub durable_index: Index,
    /// The entry that precedes the first retained entry.
    pub log_start: EntryId,
    /// The last log entry. Pass it as [`ChangeSet::expect`](crate::ChangeSet::expect) to make a
    /// change conditional on the current [`membership`](Self::membership).
    ///
    /// After a permanent loss of the quorum, it identifies the most up-to-date survivor:
    ///
    /// ```rust
    /// use kontiki::{EntryId, NodeId};
    ///
    /// fn most_up_to_date(survivors: &[(NodeId, EntryId)]) -> Option<NodeId> {
    ///     let best = survivors.iter().max_by_key(|(_, last)| (last.term, last.index));
    ///     best.map(|(id, _)| *id)
    /// }
    ///
    /// let entry = |index, term| EntryId { index: kontiki::Index(index), term: kontiki::Term(term) };
    /// let survivors = [(NodeId(1), entry(120, 3)), (NodeId(2), entry(105, 4))];
    /// assert_eq!(most_up_to_date(&survivors), Some(NodeId(2)));
    /// ```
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
    /// The expiry time of the leader's read lease, if it holds one. A follower may still have committed
    /// more than the leader, so use a read barrier.
    pub lease_until: Option<Timestamp>,
    /// The target of the leadership transfer in progress.
    pub transfer_to: Option<NodeId>,
    /// The corrupt log range that awaits repair. The node does not vote or campaign until it is
    /// repaired.
    ///
    /// ```rust
    /// use kontiki::{Raft, ReadError, StateMachine};
    ///
    /// async fn is_log_intact<S: StateMachine>(raft: &Raft<S>) -> Result<bool, ReadError> {
    ///     Ok(raft.status().await?.damaged.is_none())
    /// }
    /// ```
    #[doc(alias = "corrupt")]
    pub damaged: Option<RangeInclusive<Index>>,
    /// Set if the state machine is missing purged entries. It applies nothing until it receives a
    /// snapshot that covers this index.
    ///
    /// The node still votes meanwhile. Linearizable reads wait, and stale reads fail.
    pub needs_snapshot: Option<Index>,
    /// The latest index at which this node's state hash matched a quorum of voters. 0 until enough
    /// members have exchanged hashes.
    pub agreed_index: Index,
    /// An index at which members have diverged and no quorum of voters agrees.
    #[doc(alias = "divergence")]
    pub conflict: Option<Index>,
    /// A peer that has this cluster's ID but another history, and was in contact within the last 10
    /// seconds. Neither node is provably stale, so both keep running, and an operator must
    /// [decide](crate::guides::identity#disputes).
    #[doc(alias("fork", "split_brain"))]
    pub disputed_peer: Option<NodeId>,
    /// The initial members that keep this empty node from bootstrapping its cluster, because they are
    /// unreachable or reject it. A new cluster [needs all of them](crate::guides::identity#empty-nodes).
    pub awaited_founders: Vec<NodeId>,
    /// Whether the log disk or the state machine disk is full. A leader with a full disk rejects
    /// proposals that need space.
    pub is_storage_full: bool,
    /// The submission time of the oldest write that is not yet durable.
    pub oldest_write: Option<Timestamp>,
    /// Whether the log's disk has had work for [`storage_stall_timeout`](crate::Config::storage_stall_timeout),
    /// and has completed none. The node may still serve, but it can neither vote nor acknowledge entries.
    pub is_disk_hung: bool,
    /// The replication progress of each peer. Empty unless this node is the leader.
    pub progress: Vec<ProgressStatus>,
    /// Whether a cluster with a witness has lost a copy of its data.
    pub redundancy: Redundancy,
    /// How many failures the cluster tolerates, according to the members' periodic reports. `None`
    /// for one election timeout after startup. The groups of a [`Host`](crate::Host) report only on
    /// request, so use [`Raft::health`](crate::Raft::health) there.
    pub health: Option<Health>,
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
            apply_before: None,
            excluded_snapshot: None,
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
            disputed_peer: None,
            awaited_founders: Vec::new(),
            is_storage_full: status.is_storage_full,
            oldest_write: status.oldest_write,
            is_disk_hung: false,
            progress: status.progress,
            redundancy: Redundancy::default(),
            health: None,
        }
    }

    /// Returns the replication lag of peer `id` in entries. Returns `None` unless this node is the
    /// leader and `id` is one of its peers.
    ///
    /// ```rust
    /// use kontiki::{NodeId, Raft, ReadError, StateMachine};
    ///
    /// async fn wait_for<S: StateMachine>(leader: &Raft<S>, follower: NodeId) -> Result<(), ReadError> {
    ///     let mut status = leader.watch_status().await?;
    ///     let caught_up = status.wait_for(|status| status.lag(follower) == Some(0)).await;
    ///     println!("{follower} caught up: {}", caught_up.is_ok());
    ///     Ok(())
    /// }
    /// ```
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
