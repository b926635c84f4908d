//! Three Kontiki nodes with in-memory logs, connected by channels.

use std::{
    collections::VecDeque,
    io,
    ops::RangeInclusive,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use kontiki::{
    clock::BoxFuture,
    protocol::{Envelope, Message, Payload, Session},
    storage::{MemoryDisk, SnapshotTransfer},
    transport::{Inbox, Links, Local, Transport},
    *,
};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::{
    ENTRIES_KEPT, ENTRIES_PER_SNAPSHOT, Outcome,
    load::{self, Caller, Length, Measured},
};

fn pristine(members: Membership) -> Recovered {
    Recovered {
        memberships: vec![(EntryId::ZERO, Arc::new(members))],
        is_pristine: true,
        ..Recovered::default()
    }
}

#[derive(Clone, Debug, Default)]
struct MemoryLog(Arc<Mutex<VecDeque<Entry>>>);

/// Returns the number of entries before `index`.
fn before(entries: &VecDeque<Entry>, index: u64) -> usize {
    entries
        .front()
        .map_or(0, |first| index.saturating_sub(first.id.index.get()) as usize)
        .min(entries.len())
}

impl LogStore for MemoryLog {
    fn open(self: Box<Self>, request: &IdentityRequest) -> Result<OpenedLog, LogFailure> {
        let IdentityRequest { cluster, node, new_store: store, ref genesis } = *request;
        Ok(OpenedLog {
            identity: Identity { cluster, node, store, genesis: genesis.clone() },
            recovered: pristine(genesis.clone()),
            reader: Arc::new(MemoryLog(self.0.clone())),
            writer: self,
            upkeep: None,
        })
    }
    fn snapshot_disk(&self) -> Option<Arc<dyn Disk>> {
        Some(Arc::new(MemoryDisk::volatile()))
    }
}

impl LogWriter for MemoryLog {
    fn is_nonblocking(&self) -> bool {
        true
    }
    fn write(&mut self, batches: &[WriteBatch]) -> Result<(), LogFailure> {
        let mut entries = self.0.lock().unwrap();
        for batch in batches.iter().filter(|batch| !batch.entries.is_empty()) {
            let keep = before(&entries, batch.entries[0].id.index.get());
            entries.truncate(keep);
            entries.extend(batch.entries.iter().cloned());
        }
        Ok(())
    }
    fn sync(&mut self) -> Result<(), LogFailure> {
        Ok(())
    }
    fn purge(&mut self, upto: EntryId) -> Result<EntryId, LogFailure> {
        let mut entries = self.0.lock().unwrap();
        let purged = before(&entries, upto.index.get() + 1);
        entries.drain(..purged);
        Ok(upto)
    }
}

impl LogReader for MemoryLog {
    fn read(
        &self,
        range: RangeInclusive<Index>,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, LogFailure> {
        let entries = self.0.lock().unwrap();
        let (from, to) =
            (before(&entries, range.start().get()), before(&entries, range.end().get() + 1));
        let first =
            entries.get(from).filter(|entry| entry.id.index == *range.start()).ok_or("purged")?;
        Ok(entries.range(from..to).take((bytes_max / first.byte_len()).max(1)).cloned().collect())
    }
}

type Delivery = (NodeId, Message);

#[derive(Debug)]
struct Channels(Vec<UnboundedSender<Delivery>>, UnboundedReceiver<Delivery>);
#[derive(Debug)]
struct Outgoing(NodeId, Vec<UnboundedSender<Delivery>>);

impl Transport for Channels {
    fn start(
        self: Box<Self>,
        local: Local,
        inbox: Inbox,
    ) -> BoxFuture<'static, io::Result<Box<dyn Links>>> {
        let Channels(peers, mut own) = *self;
        // `Links::send` cannot wait and `Inbox::deliver` can, so a task forwards messages.
        tokio::spawn(async move {
            while let Some((from, message)) = own.recv().await
                && inbox.deliver(from, message).await.is_ok()
            {}
        });
        Box::pin(async move { Ok(Box::new(Outgoing(local.id, peers)) as _) })
    }
}

impl Links for Outgoing {
    fn send(&mut self, envelope: Envelope) {
        let _ = self.1[envelope.to.get() as usize - 1].send((self.0, envelope.message));
    }
    fn set_members(&mut self, _: &Arc<Membership>) {}
    fn send_snapshot(&mut self, _: SnapshotTransfer) {
        panic!("a follower fell behind the log");
    }
    fn cancel_snapshot(&mut self, _: NodeId, _: Session) {}
    fn close(self: Box<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }
}

/// Counts commands. It claims to be durable so that the log is purged without snapshot files.
struct Counter {
    count: Arc<AtomicU64>,
    upto: Index,
    is_brief: bool,
}

impl StateMachine for Counter {
    type Response = ();
    type Snapshot = Vec<u8>;
    fn apply(&mut self, _: Command<'_>) {}
    fn apply_batch(&mut self, batch: Batch<'_>, respond: &mut dyn FnMut(())) -> io::Result<()> {
        batch.commands.iter().for_each(|_| respond(()));
        self.count.fetch_add(batch.commands.len() as u64, Relaxed);
        self.upto = batch.upto.index;
        Ok(())
    }
    fn durable_applied(&self) -> Option<Index> {
        Some(self.upto)
    }
    fn is_brief(&self, _: &Bytes) -> bool {
        self.is_brief
    }
    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        Err(io::ErrorKind::Unsupported.into())
    }
    fn restore(&mut self, _: EntryId, _: &mut dyn io::Read) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

impl Caller for Raft<Counter> {
    async fn call(&self) -> bool {
        self.propose(Bytes::new()).await.is_ok()
    }
}

/// Starts a cluster, and returns its leader and all of its nodes. The log retention is measured in
/// bytes, so it depends on the size of the `payload` that the callers propose.
pub async fn start<S: StateMachine>(
    machines: [S; 3],
    payload: Payload,
) -> Outcome<(Raft<S>, Vec<Raft<S>>)> {
    let entry_bytes = Entry::new(EntryId::ZERO, payload).byte_len() as u64;
    let compaction = Compaction {
        snapshot_after_bytes: ENTRIES_PER_SNAPSHOT * entry_bytes,
        keep_bytes: ENTRIES_KEPT * entry_bytes,
        ..Compaction::default()
    };
    let (senders, receivers): (Vec<_>, Vec<_>) = (0..3).map(|_| unbounded_channel()).unzip();
    let mut nodes = Vec::new();
    for ((id, own), machine) in (1..).zip(receivers).zip(machines) {
        let builder = Raft::builder(id, machine)
            .bootstrap([(1, "a"), (2, "b"), (3, "c")])
            .compaction(compaction)
            .log_store(MemoryLog::default())
            .transport(Channels(senders.clone(), own));
        nodes.push(builder.start().await?);
    }
    nodes[0].campaign()?;
    let leader = || nodes.iter().find(|node| node.watch().borrow().role == Role::Leader);
    load::until("a leader", || leader().is_some()).await?;
    Ok((leader().ok_or("no leader")?.clone(), nodes))
}

pub async fn run(callers: usize, length: Length, is_brief: bool) -> Outcome<Measured> {
    let counts: [Arc<AtomicU64>; 3] = Default::default();
    let machines = counts.clone().map(|count| Counter { count, upto: Index::ZERO, is_brief });
    let (leader, _nodes) = start(machines, Payload::Command(Bytes::new())).await?;
    let result = load::drive(vec![leader; callers], length).await?;
    load::until("all applied everywhere", || {
        counts.iter().all(|count| result.total <= count.load(Relaxed))
    })
    .await?;
    Ok(result)
}
