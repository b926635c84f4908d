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

use crate::{NodeId, Recovered, RestoreError};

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
