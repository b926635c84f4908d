//! Connects the [`SnapshotScheduler`](crate::node_logic::snapshots::scheduler::SnapshotScheduler) to the driver.

use super::{Node, NodeAction};
use std::{collections::BTreeSet, io};

use kontiki_raft::{Index, Input, NodeId, Session, SnapshotMeta, Timestamp};

use crate::node_logic::snapshots::scheduler::SnapshotOrder;

use crate::{StateMachine, storage::SnapshotTransfer};

impl<S: StateMachine, W> Node<S, W> {
    /// Requests a snapshot of the current state.
    #[doc(alias = "snapshot")]
    pub fn save(&mut self, waiter: W) {
        self.is_poll_due = true;
        self.scheduler.request(waiter);
    }

    /// Repeats a request that was answered with the snapshot at `missing`, whose file is gone.
    pub(crate) fn save_again(&mut self, waiter: W, missing: Index) {
        self.scheduler.forget(missing);
        self.save(waiter);
    }

    /// Handles a follower's need for a snapshot that covers `at_least`.
    pub(super) fn send_snapshot(
        &mut self,
        now: Timestamp,
        to: NodeId,
        session: Session,
        at_least: Index,
    ) {
        if self.outvoted_by.is_some() {
            return self.scheduler.refuse(to, session);
        }
        // A full leader needs its reserve for deletions.
        let at_least = match self.purging.is_disk_full() {
            true => at_least,
            false => self.scheduler.avoid_tried(now, to, at_least),
        };
        self.scheduler.send(to, session, at_least);
    }

    pub(super) fn cancel_snapshot(&mut self, to: NodeId, session: Session) {
        // The driver knows only the transfers that the scheduler has started.
        if !self.scheduler.cancel(to, session) {
            self.actions.push(NodeAction::CancelSnapshot { to, session });
        }
    }

    /// While a `majority` is set, this node confirms no reads and sends no snapshots. It accepts only
    /// the snapshots of those members.
    pub(crate) fn set_outvoted_by(&mut self, majority: Option<BTreeSet<NodeId>>) {
        if majority.is_some() {
            self.scheduler.take_received();
            self.scheduler.forget(self.applying.applied_index());
        }
        self.outvoted_by = majority;
    }

    /// Its file would otherwise stand in for another member's snapshot of the same entries.
    pub(super) fn discard_snapshot(&mut self, meta: &SnapshotMeta) {
        // The removal would include an accepted snapshot that is not installed yet.
        if !self.scheduler.has_unsettled() {
            self.scheduler.forget(meta.last.index);
            self.actions.push(NodeAction::RemoveSnapshots(meta.last.index));
        }
    }

    /// Records that `follower` could not write the snapshot that was sent to it.
    pub(crate) fn on_snapshot_refused(&mut self, follower: NodeId) {
        self.scheduler.on_refused(follower);
    }

    /// Fails a transfer whose snapshot no longer exists. The core retries it with a new snapshot.
    pub(crate) fn on_snapshot_missing(&mut self, now: Timestamp, transfer: &SnapshotTransfer) {
        let SnapshotTransfer { to, session, last, .. } = *transfer;
        self.scheduler.forget(last.index);
        self.handle(now, Input::SnapshotSent { to, session, sent: None });
    }

    /// Handles the result of writing a snapshot.
    pub fn on_snapshot(&mut self, now: Timestamp, result: io::Result<SnapshotMeta>) {
        self.scheduler.on_written(now, result);
        self.maybe_remove_fallback(now);
        self.report_space(now);
        self.report_applied(now);
    }

    /// Allows the removal of snapshots that a received one has replaced.
    pub(super) fn settle_snapshots(&mut self) {
        if self.scheduler.has_unsettled() {
            let upto = self.scheduler.settle(self.status().durable_index);
            self.actions.push(NodeAction::SettleSnapshots(upto));
        }
    }

    /// Translates the snapshot scheduler's pending orders into actions for the driver.
    pub(super) fn take_orders(&mut self, now: Timestamp) {
        for order in self.scheduler.take_orders() {
            let action = match order {
                SnapshotOrder::Take => self.order_freeze(),
                SnapshotOrder::Send { to, session, last } => {
                    let term = self.soft_state.term;
                    NodeAction::SendSnapshot(SnapshotTransfer { to, session, term, last })
                }
                SnapshotOrder::NotSent { to, session } => {
                    self.handle(now, Input::SnapshotSent { to, session, sent: None });
                    continue;
                }
                SnapshotOrder::Answer { reply: waiter, result } => {
                    NodeAction::SnapshotMade { waiter, result }
                }
            };
            self.actions.push(action);
        }
    }
}
