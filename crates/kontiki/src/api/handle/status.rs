//! The methods that report a node's status.

use kontiki_raft::{Health, SoftState};
use tokio::sync::watch;

use super::Raft;
use crate::{
    Fault, ReadError, StateMachine, Status,
    node_logic::{lifecycle::lineage::Lineage, status::NodeIdentity},
    runtime::request::Request,
};

impl<S: StateMachine> Raft<S> {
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
        self.call(Request::Status).await
    }

    /// Returns how many failures the cluster tolerates now, what limits that, and which members are
    /// safe to stop. It needs no leader or quorum.
    ///
    /// The result is based on reports that the members send after this call. It takes a round trip if
    /// all members are healthy, and otherwise one election timeout, or 2 s if that is less. [`Status::health`] is immediate,
    /// but can be a few seconds old.
    ///
    /// ```no_run
    /// # async fn example(raft: kontiki::Raft<kontiki::Witness>) -> Result<(), kontiki::ReadError> {
    /// let health = raft.health().await?;
    /// if let Some((member, problem)) = health.limited_by() {
    ///     println!("{:?}, because {member} {problem}", health.tolerance);
    /// }
    /// let is_safe = health.member(raft.identity().id).is_some_and(|it| it.is_safe_to_stop);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// With [`require_two_copies`](crate::Builder::require_two_copies), a data node counts as safe
    /// to stop, although writes fail while it is down.
    ///
    /// # Errors
    ///
    /// See [`status`](Self::status).
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    #[doc(alias("fault_tolerance", "safe_to_stop"))]
    pub async fn health(&self) -> Result<Health, ReadError> {
        self.call(Request::Health).await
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
        self.call(Request::WatchStatus).await
    }

    /// Waits until this node learns that it was removed from the cluster, after which it is safe to
    /// [shut down](Self::shutdown). A node that is unreachable during its removal may not be
    /// notified.
    ///
    /// Keep the node running until then, because the removal may need it for a quorum. Afterwards,
    /// it rejects proposals and linearizable reads. It does not rejoin unless you delete its data.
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
            let removal = statuses.wait_for(Status::is_removed).await;
            removal.map(|_| ()).map_err(|_| ReadError::Stopped(self.fault()))
        };
        match wait.await {
            Err(ReadError::Stopped(Fault::Removed)) => Ok(()),
            result => result,
        }
    }

    /// Returns the node, cluster and store IDs.
    #[must_use]
    pub fn identity(&self) -> NodeIdentity {
        self.parts.identity
    }

    /// Returns a random number that all members of this cluster share. Unlike the cluster ID, it
    /// differs if a cluster is bootstrapped again with the same settings.
    ///
    /// Returns `None` until the node has reached its peers. Clusters that were restored, rebuilt or
    /// bootstrapped by version 0.1.2 or earlier have none, nor have those with a custom transport
    /// and the groups of a [`Host`](crate::Host).
    #[must_use]
    pub fn lineage(&self) -> Option<u64> {
        self.current_lineage().id
    }

    pub(crate) fn current_lineage(&self) -> Lineage {
        self.parts.record.as_ref().map_or(Lineage::NONE, |record| record.borrow().lineage)
    }

    /// Waits until the lineage is no longer pending.
    pub(crate) async fn lineage_settled(&self) -> Result<(), Fault> {
        let Some(mut record) = self.parts.record.clone() else { return Ok(()) };
        let settled = record.wait_for(|record| !record.lineage.is_pending()).await;
        settled.map(drop).map_err(|_| self.fault())
    }

    /// Subscribes to this node's role, term and known leader.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<SoftState> {
        self.parts.soft_state.clone()
    }
}
