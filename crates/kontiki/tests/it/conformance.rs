//! The conformance suites accept the bundled implementations and reject wrong ones.

use std::{
    collections::BTreeMap,
    io,
    path::Path,
    sync::{Arc, Mutex, mpsc},
    time::Duration,
};

use kontiki::{
    ChannelTransport, Disk, EntryId, FileLog, Identity, IdentityRequest, LogFailure, LogStore,
    LogWriter, Membership, NodeId, OpenedLog, StoreId, WriteBatch,
    clock::BoxFuture,
    protocol::{Envelope, Session},
    storage::{MemoryLog, SnapshotTransfer},
    testing::conformance,
    transport::{DiscoverError, Discovered, Inbox, Links, Local, TcpTransport, Transport},
};

use crate::support::{free_address, small_log};

fn file_log(disk: Arc<dyn Disk>, dir: &Path) -> FileLog {
    FileLog::new(disk, dir.to_owned(), small_log())
}

fn memory_logs() -> impl Fn(&Path) -> MemoryLog {
    let logs = Mutex::new(BTreeMap::<_, MemoryLog>::new());
    move |dir| logs.lock().unwrap().entry(dir.to_owned()).or_default().clone()
}

#[tokio::test]
async fn the_file_log_conforms() {
    conformance::log_on_disk(file_log).await.unwrap();
}

#[tokio::test]
async fn the_memory_log_conforms() {
    conformance::log(memory_logs()).await.unwrap();
}

#[tokio::test]
async fn the_tcp_transport_conforms() {
    let mut addresses = BTreeMap::new();
    let create =
        |node| (TcpTransport::new(), addresses.entry(node).or_insert_with(free_address).clone());
    conformance::transport(create).await.unwrap();
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum LogBug {
    LosesVote,
    ResurrectsSuffix,
    IgnoresReset,
    PurgesTooMuch,
    HasNoIdentity,
    NeverSyncs,
    RecoversFromFailedSync,
}

#[derive(Debug)]
struct WrongLog<L>(L, LogBug);

#[derive(Debug)]
struct WrongWriter {
    inner: Box<dyn LogWriter>,
    bug: LogBug,
    last: EntryId,
    has_failed: bool,
}

impl<L: LogStore> LogStore for WrongLog<L> {
    fn open(self: Box<Self>, request: &IdentityRequest) -> Result<OpenedLog, LogFailure> {
        let log = Box::new(self.0).open(request)?;
        let writer = WrongWriter {
            inner: log.writer,
            bug: self.1,
            last: log.recovered.last,
            has_failed: false,
        };
        Ok(OpenedLog { writer: Box::new(writer), ..log })
    }

    fn identity(&self) -> Result<Option<Identity>, LogFailure> {
        Ok(self.0.identity()?.filter(|_| self.1 != LogBug::HasNoIdentity))
    }
}

impl LogWriter for WrongWriter {
    fn write(&mut self, batches: &[WriteBatch]) -> Result<(), LogFailure> {
        let mut batches = batches.to_vec();
        for batch in &mut batches {
            match (self.bug, batch.entries.last()) {
                (LogBug::LosesVote, _) => {
                    batch.hard_state.iter_mut().for_each(|it| it.voted_for = None);
                }
                (LogBug::IgnoresReset, _) => batch.reset_to = None,
                (LogBug::ResurrectsSuffix, Some(last)) if last.id.index < self.last.index => {
                    let id = EntryId { index: last.id.index.next(), ..last.id };
                    batch.entries.push(kontiki::Entry::new(id, last.payload.clone()));
                }
                _ => {}
            }
        }
        self.inner.write(&batches)
    }

    fn sync(&mut self) -> Result<(), LogFailure> {
        match self.bug {
            LogBug::NeverSyncs => Ok(()),
            LogBug::RecoversFromFailedSync if self.has_failed => Ok(()),
            _ => self.inner.sync().inspect_err(|_| self.has_failed = true),
        }
    }

    fn purge(&mut self, upto: EntryId) -> Result<EntryId, LogFailure> {
        self.inner.purge(if self.bug == LogBug::PurgesTooMuch { self.last } else { upto })
    }
}

#[tokio::test]
async fn wrong_logs_are_rejected() {
    for (bug, check) in [
        (LogBug::LosesVote, "vote"),
        (LogBug::ResurrectsSuffix, "truncation"),
        (LogBug::IgnoresReset, "reset within the log"),
        (LogBug::PurgesTooMuch, "purge"),
        (LogBug::HasNoIdentity, "identity"),
    ] {
        let logs = memory_logs();
        let violation = conformance::log(move |dir| WrongLog(logs(dir), bug)).await.unwrap_err();
        assert_eq!(violation.check, check, "{bug:?}: {violation}");
    }
    for (bug, check) in
        [(LogBug::NeverSyncs, "vote"), (LogBug::RecoversFromFailedSync, "failed sync")]
    {
        let suite = conformance::log_on_disk(move |disk, dir| WrongLog(file_log(disk, dir), bug));
        let violation = suite.await.unwrap_err();
        assert_eq!(violation.check, check, "{bug:?}: {violation}");
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum TransportBug {
    FalseNotSent,
    BlockingSend,
    AltersMessages,
    Broadcasts,
    IgnoresStoreId,
    FalseSnapshotSuccess,
    CannotDiscover,
}

#[derive(Debug)]
struct WrongTransport(ChannelTransport, TransportBug);

#[derive(Debug)]
struct WrongLinks {
    inner: Box<dyn Links>,
    bug: TransportBug,
    inbox: Inbox,
}

impl Transport for WrongTransport {
    fn start(
        self: Box<Self>,
        mut local: Local,
        inbox: Inbox,
    ) -> BoxFuture<'static, io::Result<Box<dyn Links>>> {
        if self.1 == TransportBug::IgnoresStoreId {
            local.store = StoreId(1);
        }
        Box::pin(async move {
            let inner = Box::new(self.0).start(local, inbox.clone()).await?;
            Ok(Box::new(WrongLinks { inner, bug: self.1, inbox }) as Box<dyn Links>)
        })
    }

    fn discover<'a>(
        &'a mut self,
        peers: &'a [String],
        address: &'a str,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Discovered, DiscoverError>> {
        match self.1 {
            TransportBug::CannotDiscover => self.0.discover(&[], address, Duration::ZERO),
            _ => self.0.discover(peers, address, timeout),
        }
    }
}

impl Links for WrongLinks {
    fn send(&mut self, mut envelope: Envelope) {
        match self.bug {
            TransportBug::FalseNotSent => {
                self.inbox.not_sent(envelope.to, envelope.message.clone());
            }
            TransportBug::BlockingSend if envelope.to == NodeId(3) => {
                let (_connected, connection) = mpsc::channel::<()>();
                connection.recv().unwrap();
            }
            TransportBug::AltersMessages => {
                envelope.message.body = kontiki::protocol::Body::Propose(Vec::new());
            }
            TransportBug::Broadcasts => envelope.to = NodeId(2),
            _ => {}
        }
        self.inner.send(envelope);
    }

    fn set_members(&mut self, membership: &Arc<Membership>) {
        self.inner.set_members(membership);
    }

    fn send_snapshot(&mut self, transfer: SnapshotTransfer) {
        if self.bug == TransportBug::FalseSnapshotSuccess {
            return self.inbox.snapshot_sent(transfer.to, transfer.session, Some(transfer.last));
        }
        self.inner.send_snapshot(transfer);
    }

    fn cancel_snapshot(&mut self, to: NodeId, session: Session) {
        self.inner.cancel_snapshot(to, session);
    }

    fn close(self: Box<Self>) -> BoxFuture<'static, ()> {
        self.inner.close()
    }
}

#[tokio::test]
async fn wrong_transports_are_rejected() {
    for (bug, expected) in [
        (TransportBug::FalseNotSent, "`not_sent`"),
        (TransportBug::BlockingSend, "must not block"),
        (TransportBug::AltersMessages, "altered"),
        (TransportBug::Broadcasts, "wrong node"),
        (TransportBug::IgnoresStoreId, "changed store ID"),
        (TransportBug::FalseSnapshotSuccess, "snapshot result"),
        (TransportBug::CannotDiscover, "cannot join"),
    ] {
        let network = ChannelTransport::new();
        let create = |node| (WrongTransport(network.clone(), bug), format!("n{node}"));
        let violation = conformance::transport(create).await.unwrap_err();
        assert!(violation.to_string().contains(expected), "{bug:?}: {violation}");
    }
}
