//! Lets the simulator's checkers follow a [`Node`](super::Node) that runs on a
//! [`Host`](crate::Host).

use kontiki_raft::{Apply, Envelope, Input, SoftState, Status};

use super::{ApplyJob, LogEvent, LogJob, NodeAction};
use crate::{Fault, StateMachine, storage::SnapshotTransfer};

/// Receives the inputs and actions of a node.
pub type Observer = Box<dyn FnMut(&Observation<'_>) + Send>;

/// An input or an action. Each poll reports its log jobs, then the status, then its other actions.
#[derive(Debug)]
#[non_exhaustive]
pub enum Observation<'a> {
    /// The node is about to handle an input.
    Input(&'a Input),
    /// The node is about to handle the result of a log job.
    Logged(&'a LogEvent),
    /// The node submits a log job, and has this state afterwards.
    Submitted(&'a LogJob, SoftState),
    /// The node's status after a poll.
    Polled(&'a Status<'a>),
    /// The node sends a message.
    Sent(&'a Envelope),
    /// The node starts a snapshot transfer.
    SendingSnapshot(&'a SnapshotTransfer),
    /// The node submits entries or a snapshot to its state machine.
    Applying(&'a Apply),
    /// The node stops.
    Stopped(&'a Fault),
}

pub(super) fn report_poll<S: StateMachine, W>(
    observer: &mut Observer,
    status: &Status<'_>,
    actions: &[NodeAction<S, W>],
) {
    for action in actions {
        if let NodeAction::Log(job) = action {
            observer(&Observation::Submitted(job, status.soft_state));
        }
    }
    observer(&Observation::Polled(status));
    for action in actions {
        observer(&match action {
            NodeAction::Send(envelope) => Observation::Sent(envelope),
            NodeAction::SendSnapshot(transfer) => Observation::SendingSnapshot(transfer),
            NodeAction::Apply(ApplyJob::Apply { what, .. }) => Observation::Applying(what),
            NodeAction::Stop(fault) => Observation::Stopped(fault),
            _ => continue,
        });
    }
}
