//! Records what one turn of the production driver submits, for the world to execute.

use std::sync::Arc;

use kontiki::{
    AppliedHash, Fault, SnapshotTransfer,
    host_parts::Resources,
    node_logic::{ApplyJob, LogJob, StoredRead},
};
use kontiki_log::Snapshots;
use kontiki_raft::{Envelope, Extension, Index, Membership, Message, NodeId, Session};

use super::database::Database;

/// What a connection carries.
pub(super) enum Frame {
    Message(Message),
    Extension(Extension),
}

pub(super) enum Output {
    Send(NodeId, Frame),
    Log(LogJob),
    Apply(ApplyJob<Database>),
    ReadStored(StoredRead),
    Membership(Arc<Membership>),
}

#[derive(Default)]
pub(super) struct Outputs(pub(super) Vec<Output>);

impl Resources<Database> for Outputs {
    fn send(&mut self, envelope: Envelope) {
        self.0.push(Output::Send(envelope.to, Frame::Message(envelope.message)));
    }

    fn log(&mut self, job: LogJob) -> Result<(), Fault> {
        self.0.push(Output::Log(job));
        Ok(())
    }

    fn apply(&mut self, job: ApplyJob<Database>) {
        self.0.push(Output::Apply(job));
    }

    fn read_stored(&mut self, read: StoredRead) {
        self.0.push(Output::ReadStored(read));
    }

    fn snapshots(&self) -> Option<&Snapshots> {
        None
    }

    fn send_snapshot(&mut self, _: SnapshotTransfer) {
        unreachable!("the logs stay short")
    }

    fn cancel_snapshot(&mut self, _: NodeId, _: Session) {}

    fn settle_snapshots(&mut self, _: Index) {}

    fn remove_snapshots(&mut self, _: Index) {}

    fn remove_fallback(&mut self, _: Index) {}

    fn send_hashes(&mut self, _: Vec<AppliedHash>) {}

    fn send_extension(&mut self, to: NodeId, extension: Extension) -> bool {
        self.0.push(Output::Send(to, Frame::Extension(extension)));
        true
    }

    fn set_members(&mut self, membership: Arc<Membership>) {
        self.0.push(Output::Membership(membership));
    }
}
