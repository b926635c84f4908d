//! What a [`Node`] asks of its driver.

#[cfg(doc)]
use super::Node;
use std::{fmt, sync::Arc};

use kontiki_raft::{
    EntryId, Envelope, Extension, Health, Index, Membership, NodeId, Session, SnapshotMeta,
    SoftState,
};

use crate::node_logic::{AppliedHash, ApplyJob, LogJob, Reply, StoredRead};

use crate::{Answer, Fault, RequestId, SnapshotError, SnapshotTransfer, StateMachine};

/// An instruction for the driver, which can execute it immediately. Each worker's jobs must keep
/// their order. Only messages may be dropped. `W` is the reply handle of a request.
///
/// Report job results with [`Node::on_log`], [`on_apply`](Node::on_apply),
/// [`on_stored`](Node::on_stored) and [`on_snapshot`](Node::on_snapshot), and transfer results with
/// [`Event::SnapshotSent`](crate::Event::SnapshotSent). No actions follow `Stop`.
#[must_use = "actions do nothing unless the driver executes them"]
#[expect(clippy::exhaustive_enums, reason = "a driver must handle every action")]
pub enum NodeAction<S: StateMachine, W> {
    Send(Envelope),
    Log(LogJob),
    Apply(ApplyJob<S>),
    ReadStored(StoredRead),
    SendSnapshot(SnapshotTransfer),
    CancelSnapshot {
        to: NodeId,
        session: Session,
    },
    SettleSnapshots(Index),
    RemoveSnapshots(Index),
    RemoveFallback(Index),
    TellHashes(Vec<AppliedHash>),
    /// Report a peer that lacks support with [`Node::on_extension_unsupported`].
    SendExtension(NodeId, Extension),
    Membership(EntryId, Arc<Membership>),
    SoftState(SoftState),
    Respond {
        id: RequestId,
        waiter: W,
        at: EntryId,
        reply: Reply<S::Response>,
    },
    Answer {
        id: RequestId,
        waiter: W,
        answer: Answer,
    },
    /// The membership change is committed, but promotion timed out. The leader continues it.
    Unfinished {
        id: RequestId,
        waiter: W,
        at: EntryId,
    },
    SnapshotMade {
        waiter: W,
        result: Result<SnapshotMeta, SnapshotError>,
    },
    Health {
        waiter: W,
        health: Health,
    },
    Stop(Fault),
}

impl<S: StateMachine, W> fmt::Debug for NodeAction<S, W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeAction").finish_non_exhaustive()
    }
}
