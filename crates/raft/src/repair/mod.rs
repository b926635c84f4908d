//! Recovery from lost data, and the driver's controls for it.
//!
//! `readmission` repairs a log that has lost entries, which `rollback` can detect. `state_loss`
//! replaces a state machine, and `force` recovers from the loss of a quorum.

pub(crate) mod corruption;
pub(crate) mod force;
pub(crate) mod readmission;
pub(crate) mod rollback;
pub(crate) mod state_loss;

use crate::{Index, RaftCore};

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
