//! The [`Resources`] of a simulated node. They record what one turn of the production driver
//! submits, so that the checkers can see the whole turn before any of it takes effect.

use std::sync::Arc;

use kontiki::{
    Answer, AppliedHash, Fault, SnapshotTransfer,
    host_parts::Resources,
    node_logic::{ApplyJob, LogJob, NodeAction, StoredRead},
};
use kontiki_log::Snapshots;
use kontiki_raft::{EntryId, Envelope, Extension, Index, Membership, NodeId, Session, SoftState};

use crate::world::machine::SimMachine;

/// A call to a resource, or a change that the checkers follow.
pub(super) enum Output {
    Send(Envelope),
    Log(LogJob),
    Apply(ApplyJob<SimMachine>),
    ReadStored(StoredRead),
    SendSnapshot(SnapshotTransfer),
    CancelSnapshot(NodeId, Session),
    SettleSnapshots(Index),
    RemoveSnapshots(Index),
    RemoveFallback(Index),
    SendHashes(Vec<AppliedHash>),
    SendExtension(NodeId, Extension),
    Membership(EntryId, Arc<Membership>),
    SoftState(SoftState),
    /// A request has completed. For a membership change, includes the entry of the final
    /// membership, which the handle does not return.
    Completed(Option<EntryId>),
    Stop(Fault),
}

pub(super) struct Outputs {
    pub(super) list: Vec<Output>,
    /// The entry of the membership that the driver is about to announce.
    membership_at: Option<EntryId>,
    snapshots: Snapshots,
    has_strict_log_limit: bool,
}

impl Outputs {
    pub(super) fn new(snapshots: Snapshots, has_strict_log_limit: bool) -> Self {
        Self { list: Vec::new(), membership_at: None, snapshots, has_strict_log_limit }
    }
}

impl Resources<SimMachine> for Outputs {
    fn send(&mut self, envelope: Envelope) {
        self.list.push(Output::Send(envelope));
    }

    fn log(&mut self, job: LogJob) -> Result<(), Fault> {
        self.list.push(Output::Log(job));
        Ok(())
    }

    fn apply(&mut self, job: ApplyJob<SimMachine>) {
        self.list.push(Output::Apply(job));
    }

    fn read_stored(&mut self, read: StoredRead) {
        self.list.push(Output::ReadStored(read));
    }

    fn snapshots(&self) -> Option<&Snapshots> {
        Some(&self.snapshots)
    }

    fn send_snapshot(&mut self, transfer: SnapshotTransfer) {
        self.list.push(Output::SendSnapshot(transfer));
    }

    fn snapshot_bytes(&self) -> Option<u64> {
        self.snapshots.newest().filter(|_| !self.has_strict_log_limit).map(|info| info.bytes)
    }

    fn cancel_snapshot(&mut self, to: NodeId, session: Session) {
        self.list.push(Output::CancelSnapshot(to, session));
    }

    fn settle_snapshots(&mut self, durable: Index) {
        self.list.push(Output::SettleSnapshots(durable));
    }

    fn remove_snapshots(&mut self, upto: Index) {
        self.list.push(Output::RemoveSnapshots(upto));
    }

    fn remove_fallback(&mut self, newest: Index) {
        self.list.push(Output::RemoveFallback(newest));
    }

    fn send_hashes(&mut self, hashes: Vec<AppliedHash>) {
        self.list.push(Output::SendHashes(hashes));
    }

    fn send_extension(&mut self, to: NodeId, extension: Extension) -> bool {
        self.list.push(Output::SendExtension(to, extension));
        true
    }

    fn set_members(&mut self, membership: Arc<Membership>) {
        let at = self.membership_at.take().expect("an action is observed before it is executed");
        self.list.push(Output::Membership(at, membership));
    }

    fn observe<W>(&mut self, action: &NodeAction<SimMachine, W>) {
        self.list.push(match action {
            NodeAction::Membership(at, _) => return self.membership_at = Some(*at),
            NodeAction::SoftState(state) => Output::SoftState(*state),
            NodeAction::Answer { answer: Answer::MembershipChanged { at, .. }, .. } => {
                Output::Completed(Some(*at))
            }
            NodeAction::Respond { .. }
            | NodeAction::Answer { .. }
            | NodeAction::Unfinished { .. } => Output::Completed(None),
            NodeAction::Stop(fault) => Output::Stop(fault.clone()),
            _ => return,
        });
    }
}
