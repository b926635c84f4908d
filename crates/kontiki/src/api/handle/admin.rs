//! Administrative operations: membership changes, snapshots and leadership changes.

use std::time::Duration;

use kontiki_raft::{ChangeSet, Index, NodeId, Role, SnapshotMeta, SoftState};
use tokio::sync::oneshot;

use super::{Raft, SubmitError};
use crate::{
    ProposeError, ReadError, SnapshotError, StateMachine, TransferError,
    runtime::request::{ChangeResult, Request},
};

/// Fallback for a transfer whose outcome is never observed. The protocol itself aborts a transfer
/// after an election timeout.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);

impl<S: StateMachine> Raft<S> {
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
    /// The leader promotes a learner once it has kept up with the log and applied it for an
    /// election timeout. A voter change needs a quorum of both the old and the new voters. A
    /// cluster that grows from one voter to two therefore stops if the new one fails.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`propose`](Self::propose), and these rejections:
    ///
    /// - [`Rejection::InvalidChange`](crate::Rejection::InvalidChange) if the change is invalid.
    /// - [`Rejection::MembershipChanged`](crate::Rejection::MembershipChanged) if
    ///   [`ChangeSet::expect`] does not match.
    /// - [`Rejection::MembershipInProgress`](crate::Rejection::MembershipInProgress) if another
    ///   change is still in progress at the timeout.
    /// - [`Rejection::NoQuorum`](crate::Rejection::NoQuorum) if the remaining voters could not serve.
    ///   [`health`](Self::health) names the members at fault.
    ///
    /// A node whose settings list only itself adds no member, and returns [`ProposeError::SoleFounder`].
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
        self.submit(Request::ChangeMembership { change, promoted_within, reply })
            .map_err(|refused| self.propose_error(&refused))?;
        response.await.unwrap_or_else(|_| Err(ProposeError::Stopped(self.fault())))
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
        self.submit(Request::Snapshot(reply)).map_err(|refused| self.snapshot_error(&refused))?;
        response.await.unwrap_or_else(|_| Err(SnapshotError::Stopped(self.fault())))
    }

    /// Transfers leadership to `to`, or to the best-suited follower if `to` is `None`. Returns the
    /// new leader.
    ///
    /// Proposals wait during the transfer, for at most one election timeout. A leader also
    /// automatically transfers leadership if its disk is full, or its state machine is corrupt or
    /// stalled. In the groups of a host, a corrupt or stalled leader stays.
    ///
    /// ```rust
    /// use kontiki::{Raft, StateMachine, TransferError};
    ///
    /// async fn step_down<S: StateMachine>(raft: &Raft<S>) -> Result<(), TransferError> {
    ///     println!("the new leader is {}", raft.transfer_leadership(None).await?);
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if this node is not the leader or the transfer times out.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the transfer may or may not complete.
    pub async fn transfer_leadership(&self, to: Option<NodeId>) -> Result<NodeId, TransferError> {
        let mut soft_state = self.parts.soft_state.clone();
        let before = *soft_state.borrow_and_update();
        if before.role != Role::Leader {
            return Err(TransferError::NotLeader { leader: before.leader });
        }
        self.submit(Request::Transfer { to }).map_err(|refused| match refused {
            SubmitError::Busy | SubmitError::InApply => TransferError::TimedOut,
            SubmitError::Stopped => TransferError::Stopped(self.fault()),
        })?;
        let is_decided = |now: &SoftState| now.term != before.term && now.leader.is_some();
        let decided = tokio::time::timeout(TRANSFER_TIMEOUT, soft_state.wait_for(is_decided)).await;
        match decided {
            Ok(Ok(after)) => match after.leader {
                Some(leader) if leader != self.parts.identity.id => Ok(leader),
                Some(_) | None => Err(TransferError::TimedOut),
            },
            Ok(Err(_)) => Err(TransferError::Stopped(self.fault())),
            Err(_) => Err(TransferError::TimedOut),
        }
    }

    /// Reports that a persistent state machine has made the entries up to `upto` durable, so that
    /// the log can be purged. `upto` must not exceed [`StateMachine::durable_applied`]. Otherwise,
    /// the node may purge entries that it needs after a crash.
    ///
    /// The node calls `durable_applied` only between batches. If a batch blocks until the disk has
    /// space, call this method periodically, because that space may have to come from the log.
    /// The entries of the current batches are not purged, and neither are those of an in-memory
    /// state machine.
    ///
    /// # Errors
    ///
    /// Fails if the node has stopped or is overloaded.
    pub fn report_durable(&self, upto: Index) -> Result<(), ReadError> {
        self.notify(Request::ReportDurable(upto))
    }

    /// Starts an election on this node, unless another node is the leader.
    ///
    /// # Errors
    ///
    /// Fails if the node has stopped or is overloaded.
    pub fn campaign(&self) -> Result<(), ReadError> {
        self.notify(Request::Campaign)
    }
}
