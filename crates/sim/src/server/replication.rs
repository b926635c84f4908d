//! The Raft handle and the state machine that connect a server to its simulated node.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use kontiki::{
    Applied, Batch, Bytes, ChangeSet, Command, EntryId, Index, Membership, NodeId, ProposeError,
    ReadError, ReadMode, SnapshotWriter as _, StateMachine as _, Status, TransferError,
    health::{Health, SoftState},
    state::StateHash,
    unstable::EntryTimes,
};
use kontiki_server::simulation::{BoxFuture, Machine, NodeInfo, Replication, Reply};
use tokio::sync::{oneshot, watch};

use super::{
    executor::{RpcId, Scheduler, lock},
    memory::MemoryCharge,
};
use crate::world::{application::ApplicationMachine, machine::SimSnapshot};

/// A request that waits to be passed to the node.
pub(super) enum NodeRequest {
    Status(oneshot::Sender<Status>),
    Health(oneshot::Sender<Result<Health, ReadError>>),
    SetStateCorrupt(bool),
    ReportDurable(Index),
    AbandonState(Index),
    RequestSnapshot,
    Propose {
        command: Bytes,
        /// The time until the deadline.
        timeout: Option<Duration>,
        reply: oneshot::Sender<Result<Applied<Reply>, ProposeError>>,
    },
    Read(ReadMode, oneshot::Sender<Result<Index, ReadError>>),
    Change(ChangeSet, oneshot::Sender<Result<Arc<Membership>, ProposeError>>),
}

/// The counterpart of [`kontiki::Raft`].
pub(super) struct RaftHandle {
    pub(super) scheduler: Scheduler,
    pub(super) soft_state: watch::Sender<SoftState>,
    pub(super) inbox: Mutex<Vec<(Option<RpcId>, NodeRequest)>>,
}

impl RaftHandle {
    async fn request<T>(&self, request: impl FnOnce(oneshot::Sender<T>) -> NodeRequest) -> T {
        let (sender, response) = oneshot::channel();
        lock(&self.inbox).push((self.scheduler.current_rpc(), request(sender)));
        let response = response.await.expect("tasks end with their node");
        self.scheduler.preempt().await;
        response
    }
}

impl NodeInfo for RaftHandle {
    fn status(&self) -> BoxFuture<'_, Result<Status, ReadError>> {
        Box::pin(async { Ok(self.request(NodeRequest::Status).await) })
    }

    fn health(&self) -> BoxFuture<'_, Result<Health, ReadError>> {
        Box::pin(self.request(NodeRequest::Health))
    }

    fn entry_times(&self, _: Index) -> BoxFuture<'_, Result<EntryTimes, ReadError>> {
        Box::pin(async { Ok(EntryTimes::default()) })
    }

    fn watch(&self) -> watch::Receiver<SoftState> {
        self.soft_state.subscribe()
    }
}

impl Replication<Reply> for RaftHandle {
    fn propose(&self, command: Bytes) -> BoxFuture<'_, Result<Applied<Reply>, ProposeError>> {
        Box::pin(self.request(|reply| NodeRequest::Propose { command, timeout: None, reply }))
    }

    fn propose_for(
        &self,
        command: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Applied<Reply>, ProposeError>> {
        let timeout = Some(timeout);
        Box::pin(self.request(move |reply| NodeRequest::Propose { command, timeout, reply }))
    }

    fn set_state_corrupt(&self, is_corrupt: bool) -> Result<(), ReadError> {
        lock(&self.inbox).push((None, NodeRequest::SetStateCorrupt(is_corrupt)));
        Ok(())
    }

    fn report_durable(&self, upto: Index) -> Result<(), ReadError> {
        lock(&self.inbox).push((None, NodeRequest::ReportDurable(upto)));
        Ok(())
    }

    fn abandon_state(&self, upto: Index) -> Result<(), ReadError> {
        lock(&self.inbox).push((None, NodeRequest::AbandonState(upto)));
        Ok(())
    }

    fn request_snapshot(&self) -> Result<(), ReadError> {
        lock(&self.inbox).push((None, NodeRequest::RequestSnapshot));
        Ok(())
    }

    fn read_barrier_with(&self, mode: ReadMode) -> BoxFuture<'_, Result<Index, ReadError>> {
        Box::pin(self.request(move |reply| NodeRequest::Read(mode, reply)))
    }

    fn change_membership(
        &self,
        change: ChangeSet,
    ) -> BoxFuture<'_, Result<Arc<Membership>, ProposeError>> {
        Box::pin(self.request(|reply| NodeRequest::Change(change, reply)))
    }

    fn transfer_leadership(
        &self,
        _: Option<NodeId>,
    ) -> BoxFuture<'_, Result<NodeId, TransferError>> {
        unreachable!("no simulated client calls MoveLeader; scenarios transfer leadership directly")
    }
}

/// The server's state machine on a simulated node.
#[derive(Clone, Debug)]
pub(super) struct ServerMachine {
    pub(super) machine: Arc<Machine>,
    pub(super) scheduler: Scheduler,
    pub(super) charge: Arc<MemoryCharge>,
    /// One slot for each pending proposal of this member, by request number.
    pub(super) replies: Arc<Mutex<BTreeMap<u64, Option<Reply>>>>,
}

impl ApplicationMachine for ServerMachine {
    fn apply(&mut self, commands: &[(EntryId, u64, Bytes)], upto: EntryId) -> io::Result<()> {
        let mut requests = commands.iter().map(|(_, request, _)| request);
        let commands: Vec<_> =
            commands.iter().map(|(id, _, data)| Command { id: *id, data }).collect();
        let mut respond = |reply| {
            let request = requests.next().expect("one reply per command");
            if let Some(slot) = lock(&self.replies).get_mut(request) {
                *slot = Some(reply);
            }
        };
        let batch = Batch { commands: &commands, upto };
        let apply = || self.machine.state_machine().apply_batch(batch, &mut respond);
        self.charge.apply(commands.len(), apply)
    }

    fn snapshot(&mut self) -> io::Result<SimSnapshot> {
        let mut snapshot = self.machine.state_machine().snapshot()?;
        let view = snapshot.persistent_view();
        let mut frozen = SimSnapshot::new(move |to| snapshot.write_to(to));
        frozen.view = view;
        Ok(frozen)
    }

    fn restore(&mut self, at: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        self.charge.restore(|| self.machine.state_machine().restore(at, from))
    }

    fn membership_changed(&mut self, at: EntryId, membership: &Membership) {
        self.machine.state_machine().membership_changed(at, membership);
    }

    fn state_hash(&self) -> Option<StateHash> {
        self.machine.state_machine().state_hash()
    }

    fn follow_log(&mut self, log: kontiki::state::DurableLog) -> bool {
        self.machine.state_machine().follow_log(log)
    }

    fn allows_log_recycling(&self) -> bool {
        self.machine.state_machine().allows_log_recycling()
    }

    fn is_blocked(&self) -> bool {
        self.machine.is_out_of_memory()
    }

    fn is_storage_full(&self) -> bool {
        self.machine.state_machine().is_storage_full()
    }
}
