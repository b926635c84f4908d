//! One process: the production driver and workers, with an application whose migrations a test chooses.

use std::{
    cell::{Cell, RefCell},
    io,
    path::Path,
    sync::Arc,
    task::Poll,
    time::Duration,
};

use kontiki::{
    Compaction, Config, Context, IdentityRequest, Index, LogOptions, Membership, NodeId, Raft,
    StoreId,
    clock::Timestamp,
    db::{Persistent, Protocol, Rules, Transactional},
    health::NodeIdentity,
    protocol::{Envelope, Extension},
    state::AppliedHash,
    storage::{MemoryDisk, SnapshotTransfer},
    unstable::{
        Applier, ApplyJob, LogNext, SessionCodec, Sessions, SteppedNode, WrittenSnapshot,
        lifecycle::open::{OpenOptions, StoredNode, node_settings},
    },
    with_causes,
};
use kontiki_log::{Log, Snapshots};
use kontiki_raft::Apply;
use kontiki_sim::stepped::{Output, SimNode, default_options};
use kontiki_sqlite::{
    Abort, Sqlite,
    rusqlite::{self, Connection, ffi, functions::FunctionFlags},
    without_foreign_keys,
};

use crate::app::Sql;

/// Marks a migration that runs without foreign keys.
pub(crate) const WITHOUT_KEYS: &str = "/* without keys */";

thread_local! {
    /// The migrations of the node that is running.
    static MIGRATIONS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
    /// Whether the disk of that node is full.
    static IS_FULL: Cell<bool> = const { Cell::new(false) };
}

/// Like [`Sql`], and replaces `$version` in commands.
pub(super) struct Scripted;

pub(super) type Machine<A = Scripted> = Persistent<A, Sqlite>;

pub(super) type Connect<A> = Box<dyn FnOnce(Raft<Machine<A>>) -> <A as App>::Handle + Send>;

/// An application that a world can run.
pub(super) trait App: Transactional<Sqlite> + Sized {
    /// What its callers need in addition to the node.
    type Handle;

    fn open(path: &Path, release: &Release) -> (Machine<Self>, Connect<Self>);

    /// Any query that succeeds.
    fn probe() -> Self::Query;
}

impl App for Scripted {
    type Handle = ();

    fn open(path: &Path, release: &Release) -> (Machine, Connect<Self>) {
        let machine = Persistent::new(Self, Sqlite::open_with(path, set_up).unwrap()).unwrap();
        let version = release.migrations.len().try_into().unwrap();
        (machine.hold_version(version).hold_rules(release.rules), Box::new(drop))
    }

    fn probe() -> String {
        "SELECT 1".into()
    }
}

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

pub(super) struct Process<A: App> {
    pub(super) node: SimNode<Machine<A>>,
    pub(super) handle: A::Handle,
    pub(super) snapshots: Snapshots,
    pub(super) outbox: Vec<Packet>,
    /// Whether the SQL function `needs_space()` fails as on a full disk.
    pub(super) is_full: bool,
    jobs: Vec<ApplyJob<Machine<A>>>,
    migrations: Vec<String>,
}

impl<A: App> Process<A> {
    pub(super) fn start(
        config: Config,
        size: u64,
        disk: &MemoryDisk,
        path: &Path,
        release: &Release,
        apply_before: Option<Index>,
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
        let (machine, connect) = A::open(path, release);
        let machine = machine.with_manual_sync().compare_every(Some(Duration::from_secs(10)));
        let mut stored = StoredNode {
            id,
            is_witness: false,
            recovered: opened.recovered,
            log: Arc::new(log.reader()),
            machine,
            sessions: Some(Sessions::new(SessionCodec::new())),
            snapshots: Some(snapshots.clone()),
        };
        let start = stored.recover().unwrap();
        let settings = node_settings(&config, None, Compaction::default(), true);
        let options = OpenOptions {
            has_had_peers: 1 < size,
            apply_before,
            traces_replay: true,
            ..default_options(settings, config)
        };
        let (driver, parts) =
            SteppedNode::open_typed(stored, start, options, identity, now).unwrap();
        let mut node =
            SimNode::new(driver, Applier::new(parts), log, 1 << 10, Some(snapshots.clone()));
        node.has_strict_log_limit = true;
        let migrations = release.migrations.clone();
        let handle = connect(node.raft().clone());
        Self {
            node,
            handle,
            snapshots,
            outbox: Vec::new(),
            is_full: false,
            jobs: Vec::new(),
            migrations,
        }
    }

    pub(super) fn machine(&self) -> &Machine<A> {
        self.node.machine()
    }

    /// Runs the node and its workers. The state machine falls behind unless it `applies`. It never
    /// finishes the job that contains the entry `stuck_at`.
    pub(super) fn turn(&mut self, now: Timestamp, applies: bool, stuck_at: Option<Index>) {
        let Self { node, snapshots, outbox, is_full, jobs, migrations, .. } = self;
        let mut log_jobs = Vec::new();
        let mut reads = Vec::new();
        node.turn(now, &mut |output| match output {
            Output::Send(envelope) => outbox.push(Packet::Message(envelope)),
            Output::SendExtension(to, extension) => outbox.push(Packet::Extension(to, extension)),
            Output::SendHashes(hashes) => outbox.push(Packet::Hashes(hashes)),
            Output::SendSnapshot(transfer) => outbox.push(Packet::Snapshot(transfer)),
            Output::Log(job) => log_jobs.push(job),
            Output::Apply(job) => jobs.push(job),
            Output::ReadStored(read) => reads.push(read),
            Output::SettleSnapshots(durable) => snapshots.settle(durable),
            Output::RemoveSnapshots(upto) => {
                for info in snapshots.list().iter().filter(|info| info.meta.last.index <= upto) {
                    snapshots.remove(info.meta.last).unwrap();
                }
            }
            Output::RemoveFallback(_) => unreachable!("a persistent state machine has none"),
            Output::Stop(fault) => panic!("a node has stopped: {}", with_causes(&fault)),
            // A canceled transfer completes, as if the cancellation came too late.
            _ => {}
        });
        log_jobs.into_iter().for_each(|job| node.workers.submit_log(job));
        while node.workers.run_log() == LogNext::Sync {}
        if node.workers.take_upkeep_wakeup() {
            node.workers.run_upkeep();
        }
        reads.into_iter().for_each(|read| node.run_read(now, read));
        if let Some(mut frozen) = node.workers.take_frozen() {
            let meta = frozen.meta.clone();
            let mut file = frozen.begin(snapshots).unwrap();
            let written: io::Result<_> =
                frozen.write_to(&mut file).and_then(|()| Ok(file.finish()?));
            node.on_worker(now, written.map(|_| WrittenSnapshot::of(snapshots, meta)));
        }
        let is_stuck = |job| stuck_at.is_some_and(|index| contains(job, index));
        let runnable = jobs.iter().position(is_stuck).unwrap_or(jobs.len());
        if applies && (0 < runnable || node.workers.retry_at().is_some()) {
            IS_FULL.set(*is_full);
            MIGRATIONS.set(migrations.clone());
            node.workers.run_apply(now, jobs.drain(..runnable));
        }
        node.deliver_events(now);
    }
}

fn set_up(db: &Connection) -> rusqlite::Result<()> {
    db.create_scalar_function("needs_space", 0, FunctionFlags::SQLITE_UTF8, |_| {
        if IS_FULL.get() {
            return Err(rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_FULL), None));
        }
        Ok(1)
    })?;
    // A small cache exposes the pages that are corrupted while the node runs.
    db.execute_batch("PRAGMA cache_size = 2")
}

fn contains<A>(job: &ApplyJob<Machine<A>>, index: Index) -> bool {
    match job {
        ApplyJob::Apply { what: Apply::Entries(entries), .. } => {
            entries.iter().any(|entry| entry.id.index == index)
        }
        ApplyJob::Apply { what: Apply::Stored(range), .. } => range.contains(&index),
        _ => false,
    }
}
