//! Stops the node, gracefully or after a fault.

use super::{Node, NodeAction};

use kontiki_raft::{Input, Role, Timestamp};

use crate::{Fault, StateMachine};

#[derive(Debug, Default)]
pub(super) struct Stopping {
    /// The deadline for the leadership transfer during a graceful shutdown.
    stop_at: Option<Timestamp>,
    fault: Option<Fault>,
}

impl Stopping {
    pub(super) fn deadline(&self) -> Option<Timestamp> {
        self.stop_at
    }

    pub(super) fn take_fault(&mut self) -> Option<Fault> {
        self.fault.take()
    }
}

impl<S: StateMachine, W> Node<S, W> {
    /// Returns whether the node is shutting down and rejects new proposals.
    pub fn is_stopping(&self) -> bool {
        self.stopping.stop_at.is_some()
    }

    /// Starts a graceful shutdown. A leader transfers leadership first, to avoid an election
    /// timeout.
    pub fn shut_down(&mut self, now: Timestamp) {
        if self.stopping.stop_at.is_some() {
            return;
        }
        self.core_mut().pause_early_apply(true);
        let others = self.status().membership.data_voters().any(|id| id != self.id());
        let must_transfer = others && self.soft_state.role == Role::Leader;
        if must_transfer {
            self.handle(now, Input::TransferLeadership { to: None });
        }
        let must_wait = must_transfer || self.core.is_apply_ahead();
        self.stopping.stop_at =
            Some(if must_wait { now + self.core.config().election_timeout } else { now });
    }

    /// Stops the node immediately. Only the first fault is reported.
    pub fn fail(&mut self, fault: Fault) {
        self.is_poll_due = true;
        self.stopping.fault.get_or_insert(fault);
    }

    /// Completes a graceful shutdown once another node is the leader or the deadline has passed.
    /// Stepping down is not enough, because the successor may need this node's vote.
    pub(super) fn maybe_stop(&mut self, now: Timestamp) {
        let is_transferred = self.soft_state.leader.is_some_and(|leader| leader != self.id());
        // The state machine can store its final state only once the log has all of it.
        let is_done = is_transferred && !self.core.is_apply_ahead();
        if self.stopping.stop_at.is_some_and(|at| at <= now || is_done) {
            self.stopping.fault.get_or_insert(Fault::Shutdown);
        }
        self.actions.extend(self.stopping.fault.take().map(NodeAction::Stop));
    }
}
