//! What a [`Node`] asks of its driver.

#[cfg(doc)]
use super::Node;
use std::{fmt, sync::Arc};

use kontiki_raft::{
    EntryId, Envelope, Extension, Health, Index, Membership, NodeId, Session, SnapshotMeta,
    SoftState,
};

use crate::node_logic::{Answer, AppliedHash, ApplyJob, LogJob, Reply, RequestId, StoredRead};

use crate::{Fault, SnapshotError, StateMachine, storage::SnapshotTransfer};

/// An instruction for the driver, which can execute it immediately. Each worker's jobs must keep
/// their order. Only messages may be dropped. `W` is the reply handle of a request.
///
/// Report job results with [`Node::on_log`], [`on_apply`](Node::on_apply),
/// [`on_stored`](Node::on_stored) and [`on_snapshot`](Node::on_snapshot), and transfer results with
/// [`Input::SnapshotSent`](kontiki_raft::Input::SnapshotSent). No actions follow `Stop`.
#[must_use = "actions do nothing unless the driver executes them"]
#[expect(clippy::exhaustive_enums, reason = "a driver must handle every action")]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum NodeAction<S: StateMachine, W> {
    /// Send a message.
    Send(Envelope),
    /// Queue a job for the log.
    Log(LogJob),
    /// Queue a job for the state machine.
    Apply(ApplyJob<S>),
    /// Read entries that are no longer cached.
    ReadStored(StoredRead),
    /// Start a snapshot transfer.
    SendSnapshot(SnapshotTransfer),
    /// Cancel a snapshot transfer.
    CancelSnapshot { to: NodeId, session: Session },
    /// Let received snapshots up to this index replace older ones.
    SettleSnapshots(Index),
    /// Delete the snapshots up to this index.
    RemoveSnapshots(Index),
    /// Verify the snapshot that ends at this index, and then delete the older ones.
    RemoveFallback(Index),
    /// Send state hashes to the peers.
    TellHashes(Vec<AppliedHash>),
    /// Report a peer that lacks support with [`kontiki_raft::Input::ExtensionUnsupported`].
    SendExtension(NodeId, Extension),
    /// The membership changed at this entry. Update the peer connections.
    Membership(EntryId, Arc<Membership>),
    /// The role, term or known leader changed.
    SoftState(SoftState),
    /// See [`kontiki_raft::Effects::second_leader`].
    SecondLeader(NodeId),
    /// Complete a proposal with the state machine's response.
    Respond { id: RequestId, waiter: W, at: EntryId, reply: Reply<S::Response> },
    /// Complete a request without such a response.
    Answer { id: RequestId, waiter: W, answer: Answer },
    /// The membership change is committed, but promotion timed out. The leader continues it.
    Unfinished { id: RequestId, waiter: W, at: EntryId },
    /// Complete a request for a snapshot.
    SnapshotMade { waiter: W, result: Result<SnapshotMeta, SnapshotError> },
    /// Complete a survey.
    Health { waiter: W, health: Health },
    /// Stop the node.
    Stop(Fault),
}

impl<S: StateMachine, W> fmt::Debug for NodeAction<S, W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeAction").finish_non_exhaustive()
    }
}
