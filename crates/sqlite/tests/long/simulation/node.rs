//! One process: the production driver and workers, with an application whose migrations a test chooses.

use std::{cell::RefCell, io, path::Path, sync::Arc, task::Poll, time::Duration};

use kontiki::{
    AppliedHash, Compaction, Config, Context, Envelope, Extension, Fault, IdentityRequest, Index,
    LogOptions, LogReader, Membership, MemoryDisk, NodeId, NodeIdentity, Session, SnapshotTransfer,
    StoreId, Timestamp,
    db::{Persistent, Protocol, Rules, Transactional},
    host_parts::{Resources, SteppedNode, SteppedWorkers},
    node_logic::{
        Applier, ApplyJob, LogJob, LogNext, NodeAction, SessionCodec, Sessions, StoredRead,
        lifecycle::open::{OpenOptions, StoredNode, node_settings},
    },
    with_causes,
};
use kontiki_log::{Log, Snapshots};
use kontiki_raft::Reporting;
use kontiki_sqlite::{Abort, Sqlite, rusqlite::Connection, without_foreign_keys};

use crate::app::Sql;

/// Marks a migration that runs without foreign keys.
pub(crate) const WITHOUT_KEYS: &str = "/* without keys */";

thread_local! {
    /// The migrations of the node that is running.
    static MIGRATIONS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// Like [`Sql`], and replaces `$version` in commands.
pub(super) struct Scripted;

pub(super) type Machine = Persistent<Scripted, Sqlite>;

impl Protocol for Scripted {
    type Command = String;
    type Response = Option<i64>;
    type Query = String;
    type Answer = i64;

    const VERSION: u32 = 100;
}

impl Transactional<Sqlite> for Scripted {
    fn migrate(tx: &Connection, version: u32) -> Result<(), Abort> {
        let sql = MIGRATIONS.with_borrow(|migrations| migrations[version as usize - 1].clone());
        let run = |tx: &Connection| Ok(tx.execute_batch(&sql)?);
        if sql.starts_with(WITHOUT_KEYS) { without_foreign_keys(tx, run) } else { run(tx) }
    }

    fn apply(
        tx: &Connection,
        sql: String,
        context: &Context,
    ) -> Result<Option<i64>, Abort<Option<i64>>> {
        Sql::<1>::apply(tx, sql.replace("$version", &context.version.to_string()), context)
    }

    fn query(db: &Connection, sql: &String, version: u32) -> Result<Poll<i64>, Abort> {
        Sql::<1>::query(db, sql, version)
    }
}

/// What a node is started with.
#[derive(Clone)]
pub(super) struct Release {
    pub(super) migrations: Vec<String>,
    pub(super) rules: Rules,
}

pub(super) enum Packet {
    Message(Envelope),
    Extension(NodeId, Extension),
    Hashes(Vec<AppliedHash>),
    Snapshot(SnapshotTransfer),
}

pub(super) struct Process {
    pub(super) node: SteppedNode<Machine>,
    pub(super) parts: Parts,
    migrations: Vec<String>,
}

pub(super) struct Parts {
    workers: SteppedWorkers<Machine, Log>,
    reader: Arc<dyn LogReader>,
    pub(super) snapshots: Snapshots,
    jobs: Vec<ApplyJob<Machine>>,
    reads: Vec<StoredRead>,
    pub(super) outbox: Vec<Packet>,
}

impl Process {
    pub(super) fn start(
        config: Config,
        size: u64,
        disk: &MemoryDisk,
        path: &Path,
        release: &Release,
        now: Timestamp,
    ) -> Self {
        let id = config.id;
        let addresses: Vec<_> = (1..=size).map(|id| (NodeId(id), format!("node:{id}"))).collect();
        let genesis =
            Membership::of_voters(addresses.iter().map(|(id, address)| (*id, address.as_str())));
        let identity = NodeIdentity { id, cluster: 1, store: StoreId(id.get()) };
        let request = IdentityRequest { cluster: 1, node: id, genesis, new_store: identity.store };
        let options =
            LogOptions { segment_bytes: 1 << 14, seed: config.seed, ..LogOptions::default() };
        let (log, opened) =
            Log::open(Arc::new(disk.clone()), Path::new("/"), &request, options).unwrap();
        let snapshots = Snapshots::open(Arc::new(disk.clone()), Path::new("/")).unwrap();
        let reader: Arc<dyn LogReader> = Arc::new(log.reader());
        // A small cache exposes the pages that are corrupted while the node runs.
        let database = Sqlite::open_with(path, |db| db.execute_batch("PRAGMA cache_size = 2"));
        let machine = Persistent::new(Scripted, database.unwrap())
            .unwrap()
            .with_manual_sync()
            .hold_version(release.migrations.len().try_into().unwrap())
            .hold_rules(release.rules)
            .compare_every(Some(Duration::from_secs(10)));
        let mut stored = StoredNode {
            id,
            is_witness: false,
            recovered: opened.recovered,
            log: Arc::clone(&reader),
            machine,
            sessions: Some(Sessions::new(SessionCodec::new().with_logged_evictions())),
            snapshots: Some(snapshots.clone()),
        };
        let start = stored.recover().unwrap();
        let options = OpenOptions {
            settings: node_settings(&config, None, Compaction::default(), true),
            config,
            has_had_peers: 1 < size,
            requires_two_copies: false,
            yields_when_slow: false,
            applies_early: false,
            narrows_read_rounds: true,
            reporting: Reporting::Periodic,
        };
        let (node, applier) =
            SteppedNode::open_typed(stored, start, options, identity, now).unwrap();
        let spares = Box::new(log.spares());
        let workers = SteppedWorkers::new(identity, log, (spares, 1 << 10), Applier::new(applier));
        let parts = Parts {
            workers,
            reader,
            snapshots,
            jobs: Vec::new(),
            reads: Vec::new(),
            outbox: Vec::new(),
        };
        Self { node, parts, migrations: release.migrations.clone() }
    }

    pub(super) fn machine(&self) -> &Machine {
        self.parts.workers.applier().machine()
    }

    /// Runs the node and its workers. The state machine falls behind unless it `applies`.
    pub(super) fn turn(&mut self, now: Timestamp, applies: bool) {
        let Self { node, parts, migrations } = self;
        node.turn(now, parts);
        while parts.workers.run_log() == LogNext::Sync {}
        if parts.workers.take_upkeep_wakeup() {
            parts.workers.run_upkeep();
        }
        for read in parts.reads.drain(..) {
            node.on_worker(now, read.run(&*parts.reader));
        }
        if let Some(mut frozen) = parts.workers.take_frozen() {
            let meta = frozen.meta.clone();
            let mut file = frozen.begin(&parts.snapshots).unwrap();
            let written: io::Result<_> =
                frozen.write_to(&mut file).and_then(|()| Ok(file.finish()?));
            node.on_worker(now, written.map(|_| meta));
        }
        if applies && !parts.jobs.is_empty() {
            MIGRATIONS.set(migrations.clone());
            parts.workers.run_apply(now, parts.jobs.drain(..));
        }
        for event in parts.workers.take_events() {
            node.on_worker(now, event);
        }
    }
}

impl Resources<Machine> for Parts {
    fn send(&mut self, envelope: Envelope) {
        self.outbox.push(Packet::Message(envelope));
    }

    fn log(&mut self, job: LogJob) -> Result<(), Fault> {
        self.workers.submit_log(job);
        Ok(())
    }

    fn apply(&mut self, job: ApplyJob<Machine>) {
        self.jobs.push(job);
    }

    fn read_stored(&mut self, read: StoredRead) {
        self.reads.push(read);
    }

    fn snapshots(&self) -> Option<&Snapshots> {
        Some(&self.snapshots)
    }

    fn send_snapshot(&mut self, transfer: SnapshotTransfer) {
        self.outbox.push(Packet::Snapshot(transfer));
    }

    /// The transfer completes, as if the cancellation came too late.
    fn cancel_snapshot(&mut self, _: NodeId, _: Session) {}

    fn settle_snapshots(&mut self, durable: Index) {
        self.snapshots.settle(durable);
    }

    fn remove_snapshots(&mut self, upto: Index) {
        for info in self.snapshots.list().iter().filter(|info| info.meta.last.index <= upto) {
            self.snapshots.remove(info.meta.last).unwrap();
        }
    }

    fn remove_fallback(&mut self, _: Index) {
        unreachable!("a persistent state machine has none");
    }

    fn send_hashes(&mut self, hashes: Vec<AppliedHash>) {
        self.outbox.push(Packet::Hashes(hashes));
    }

    fn send_extension(&mut self, to: NodeId, extension: Extension) -> bool {
        self.outbox.push(Packet::Extension(to, extension));
        true
    }

    fn set_members(&mut self, _: Arc<Membership>) {}

    fn observe<W>(&mut self, action: &NodeAction<Machine, W>) {
        if let NodeAction::Stop(fault) = action {
            panic!("a node has stopped: {}", with_causes(fault));
        }
    }
}
