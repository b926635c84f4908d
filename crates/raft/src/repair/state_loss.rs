//! Recovery from state machine loss on a node whose log is intact (§7).
//!
//! At startup, the log may begin after the state machine's applied index. This happens when the
//! state machine's files were corrupt and were quarantined, and the entries that produced them have
//! been purged. The node still has its term, vote and log, so it has broken no Raft guarantee. It
//! votes, acknowledges entries and counts in every quorum as usual, but it cannot apply entries. If
//! it is the only member, no peer can send a snapshot, so it fails to start.
//!
//! Each append reply reports the minimum snapshot index that the node needs, and the leader sends a
//! snapshot even though the logs match. The snapshot ends at or after the start of the log. The
//! state machine installs it and then applies the remaining entries.
//!
//! Such a node avoids leadership: it campaigns later than its peers, and as the leader it transfers
//! leadership to a follower that can serve requests. It must still be able to campaign, because it
//! may be the only running node that has all committed entries. While it is the leader, it rejects
//! proposals.

use crate::{
    Index, NodeId, RaftCore, Recovered, RestoreError, consensus::node::Node,
    consensus::replicate::Leading,
};

/// Fails if the state machine needs a snapshot and no peer exists to supply one. A corrupt log may
/// have lost the entries that added the peers, so `has_had_peers` takes precedence in that case.
pub(crate) fn check_state(
    id: NodeId,
    recovered: &Recovered,
    has_had_peers: bool,
) -> Result<(), RestoreError> {
    let &Recovered { applied, log_start, ref memberships, ref damaged, .. } = recovered;
    if has_had_peers && damaged.is_some() {
        return Ok(());
    }
    let is_alone = memberships
        .last()
        .is_some_and(|(_, membership)| membership.is_voter(id) && membership.replicas().len() == 1);
    if applied < log_start.index && is_alone {
        return Err(RestoreError::LogStartsAfterApplied { applied, log_start });
    }
    Ok(())
}

impl RaftCore {
    /// Treats the state machine as lost, although the log may have the entries that it needs. Has no
    /// effect on a witness, or without another data node.
    pub fn request_snapshot(&mut self) {
        let node = &mut self.node;
        let membership = node.memberships.current();
        let is_data_peer = |id| id != node.config.id && !membership.is_witness(id);
        if !node.is_witness && membership.replica_ids().any(is_data_peer) {
            node.applying.await_snapshot();
        }
    }

    /// Withdraws [`request_snapshot`](Self::request_snapshot), if the log has the entries that the state
    /// machine needs. The state must be usable, with all entries that it has received.
    pub fn cancel_snapshot_request(&mut self) {
        self.node.applying.resume(self.node.log.start().index);
    }

    /// Like [`request_snapshot`](Self::request_snapshot), for a state machine that has failed and will
    /// not report the entries that it has already received as applied.
    pub fn replace_failed_state(&mut self) {
        self.request_snapshot();
        self.node.applying.on_skipped();
        // This releases a snapshot that was waiting for those entries.
        self.on_applied(self.node.applying.applied(), Index::ZERO);
    }
}

impl Leading {
    /// Sends a snapshot to a follower that has reported needing one. Log replication to that
    /// follower continues concurrently.
    pub(crate) fn send_requested_snapshot(&mut self, node: &mut Node, to: NodeId) {
        let needed = self.progress.get(&to).and_then(|progress| progress.report.needs_snapshot);
        if let Some(needed) = needed {
            self.begin_snapshot(node, to, needed.max(node.log.start().index));
        }
    }
}

impl Node {
    /// Returns the minimum snapshot index, if the state machine cannot continue without a snapshot.
    pub(crate) fn needs_snapshot(&self) -> Option<Index> {
        // A snapshot cannot be installed in place of entries that were already dispatched.
        let first = || self.log.start().index.max(self.applying.emitted().next());
        self.applying.is_awaiting_snapshot().then(first)
    }
}
