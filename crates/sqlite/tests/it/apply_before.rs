//! Backups from before an entry, with `Builder::apply_before`.

use std::{
    collections::BTreeSet,
    fs::File,
    io,
    path::Path,
    sync::{Arc, Mutex},
    task::Poll,
};

use kontiki::{
    Context, Fault, Index, LogOptions, Raft, Status,
    backup::BackupError,
    db::{Persistent, Protocol, Transactional},
    health::Problem,
};
use kontiki_redb::{
    Abort, Redb,
    redb::{ReadTransaction, ReadableTableMetadata as _, TableDefinition, WriteTransaction},
};
use kontiki_sqlite::Db;
use tokio::task::JoinSet;

use crate::{
    app::{ran_in_child, soon, until},
    site::{Site, assert_fails, single, stop},
};

const SCHEMA: &str = "CREATE TABLE notes (id INTEGER PRIMARY KEY)";
const INSERT: &str = "INSERT INTO notes VALUES (?)";
const SELECT: &str = "SELECT id FROM notes";

async fn status(db: &Db) -> Status {
    db.raft().status().await.unwrap()
}

async fn start_before(site: &Site, at: usize, limit: Index) -> Db {
    let node = site.node(at).migrations([SCHEMA]);
    soon(node.start_with(|node| node.apply_before(limit.get()).apply_early())).await.unwrap()
}

async fn assert_exceeded(db: &Db, expected: Index) {
    let error = db.raft().backup(io::sink()).await.unwrap_err();
    assert!(
        matches!(error, BackupError::LimitExceeded { limit, .. } if limit == expected),
        "{error}"
    );
}

#[tokio::test]
async fn a_backup_at_the_limit_has_every_acknowledged_write_and_no_later_one() {
    let site = Site::new(3);
    let nodes = site.start(|node| node.migrations([SCHEMA])).await;
    nodes[0].execute(INSERT, [-1]).await.unwrap();
    let limit = Index(status(&nodes[0]).await.last.index.get() + 40);
    stop(nodes).await;
    let mut nodes = Vec::new();
    for at in 0..3 {
        nodes.push(start_before(&site, at, limit).await);
    }
    nodes[1].execute(INSERT, [-2]).await.unwrap();
    let (_, early) = nodes[2].raft().backup(io::sink()).await.unwrap();
    assert!(early.last.index.next() < limit, "below the limit, a backup uses its read barrier");

    // Concurrent writes form batches that cross the limit.
    let acknowledged = Arc::new(Mutex::new(BTreeSet::from([-1, -2])));
    let mut writers = JoinSet::new();
    for (id, db) in (0..100_i64).zip(nodes.iter().cloned().cycle()) {
        let acknowledged = Arc::clone(&acknowledged);
        writers.spawn(async move {
            db.execute(INSERT, [id]).await.unwrap();
            acknowledged.lock().unwrap().insert(id);
        });
    }
    for db in &nodes {
        until(async || limit < status(db).await.commit_index).await;
        let file = File::create(site.path("backup")).unwrap();
        assert_eq!(db.raft().backup(file).await.unwrap().1.last.index, limit.prev());
        assert_eq!(status(db).await.apply_before, Some(limit));
    }
    for member in nodes[0].raft().health().await.unwrap().members {
        assert_eq!(member.applied, Some(limit.prev()));
        assert!(member.problems.contains(&Problem::StateStalled), "{member:?}");
    }
    writers.shutdown().await;
    stop(nodes).await;

    let new = Site::new(1);
    let restore = || new.node(0).migrations([SCHEMA]).restore(site.path("backup"));
    assert_fails(restore().start_with(|node| node.apply_before(1)).await, "cannot restore");
    let restored = restore().start().await.unwrap().query::<i64>(SELECT, ()).await.unwrap();
    let restored = BTreeSet::from_iter(restored);
    assert!(acknowledged.lock().unwrap().is_subset(&restored));

    // The limit has removed nothing from the log.
    let nodes = site.start(|node| node.migrations([SCHEMA])).await;
    assert!(restored.len() < nodes[0].query::<i64>(SELECT, ()).await.unwrap().len());
}

#[tokio::test]
async fn a_node_that_has_applied_the_entry_creates_no_backup() {
    let (site, db) = single(SCHEMA).await;
    db.execute(INSERT, [1]).await.unwrap();
    let applied = status(&db).await.applied_index;
    db.shutdown().await.unwrap();
    let node = site.node(0).migrations([SCHEMA]);
    assert_fails(node.start_with(|node| node.apply_before(0)).await, "is 0");
    assert_exceeded(&start_before(&site, 0, applied).await, applied).await;
}

#[tokio::test]
async fn a_peer_that_has_applied_the_entry_prevents_the_backup() {
    let site = Site::new(3);
    let mut nodes = site.start(|node| node.migrations([SCHEMA])).await;
    let limit = Index(status(&nodes[0]).await.last.index.get() + 10);
    nodes.pop().unwrap().shutdown().await.unwrap();
    let limited = start_before(&site, 2, limit).await;
    for id in 0..20 {
        nodes[0].execute(INSERT, [id]).await.unwrap();
    }
    until(async || status(&limited).await.applied_index == limit.prev()).await;
    until(async || {
        let health = limited.raft().health().await.unwrap();
        health.members.iter().all(|member| member.applied.is_some())
    })
    .await;
    assert_exceeded(&limited, limit).await;
}

#[tokio::test]
async fn a_snapshot_with_the_entry_is_not_installed_and_prevents_the_backup() {
    let site = Site::new(3);
    let starts = (0..3).map(|at| {
        site.node(at).migrations([SCHEMA]).start_with(|node| {
            let log = LogOptions { segment_bytes: 1 << 16, ..LogOptions::default() };
            node.log_options(log).tune(|config| {
                config.purge_entries_min = 1;
                config.log_keep_bytes = 0;
                config.log_bytes_max = 1;
            })
        })
    });
    let mut nodes: Vec<Db> = Vec::new();
    for start in starts.map(tokio::spawn).collect::<Vec<_>>() {
        nodes.push(soon(start).await.unwrap().unwrap());
    }
    nodes.pop().unwrap().shutdown().await.unwrap();
    nodes[0].execute(INSERT, [None::<i64>]).await.unwrap();
    let limit = status(&nodes[0]).await.last.index.next();
    for db in &nodes {
        until(async || {
            db.execute("SELECT length(?)", ["x".repeat(8000)]).await.unwrap();
            limit < status(db).await.log_start.index
        })
        .await;
    }
    let limited = start_before(&site, 2, limit).await;
    until(async || limit < status(&limited).await.commit_index).await;
    stop(nodes).await; // only the snapshot now shows what they have applied
    assert_exceeded(&limited, limit).await;
    assert!(status(&limited).await.applied_index < limit);
}

#[tokio::test]
async fn only_databases_read_the_variable_and_reject_an_invalid_value() {
    if ran_in_child("only_databases_read_the_variable", &[("KONTIKI_APPLY_BEFORE", "12@3")]) {
        return;
    }
    let site = Site::new(1);
    assert_fails(site.node(0).start().await, "KONTIKI_APPLY_BEFORE is \"12@3\"");
    let other = Raft::builder(1, Stateless).data_dir(site.path("other"));
    let other = other.bootstrap([(1, "127.0.0.1:0")]).start().await.unwrap();
    assert_eq!(other.status().await.unwrap().apply_before, None);
}

struct Stateless;

impl kontiki::StateMachine for Stateless {
    type Response = ();
    type Snapshot = Vec<u8>;

    fn apply(&mut self, _: kontiki::Command<'_>) {}

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        Ok(Vec::new())
    }

    fn restore(&mut self, _: kontiki::EntryId, _: &mut dyn io::Read) -> io::Result<()> {
        Ok(())
    }
}

const KEYS: TableDefinition<'_, u64, ()> = TableDefinition::new("keys");
const FILLS_THE_DISK: u64 = 20;

/// Stores keys in redb, and counts them.
struct Keys;

impl Protocol for Keys {
    type Command = u64;
    type Response = ();
    type Query = ();
    type Answer = u64;
}

impl Transactional<Redb> for Keys {
    fn migrate(tx: &WriteTransaction, _: u32) -> Result<(), Abort> {
        tx.open_table(KEYS)?;
        Ok(())
    }

    fn apply(tx: &WriteTransaction, key: u64, _: &Context) -> Result<(), Abort<()>> {
        if key == FILLS_THE_DISK {
            Err(io::Error::new(io::ErrorKind::StorageFull, "planted"))?;
        }
        tx.open_table(KEYS)?.insert(key, ())?;
        Ok(())
    }

    fn query(db: &ReadTransaction, (): &(), _: u32) -> Result<Poll<u64>, Abort> {
        Ok(Poll::Ready(db.open_table(KEYS)?.len()?))
    }
}

fn redb_node(dir: &Path) -> kontiki::Builder<Persistent<Keys, Redb>> {
    let database = Redb::open(dir.join("keys.redb"), &[&KEYS]).unwrap();
    let node = Raft::builder(1, Persistent::new(Keys, database).unwrap());
    node.data_dir(dir.join("raft")).bootstrap([(1, "127.0.0.1:0")])
}

#[tokio::test]
async fn a_restart_on_redb_names_the_failing_entry_and_a_restore_continues_before_it() {
    let [old, new] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let raft = redb_node(old.path()).start().await.unwrap();
    for key in 0..FILLS_THE_DISK {
        raft.execute(key).await.unwrap();
    }
    raft.execute(FILLS_THE_DISK).await.unwrap_err();
    raft.stopped().await;

    // A batch would end with the new leader's no-op entry.
    let fault = soon(redb_node(old.path()).start().await.unwrap().stopped()).await;
    assert!(kontiki::with_causes(&fault).contains("#an-entry-stops-every-node"), "{fault:?}");
    let Fault::Machine { upto, .. } = fault else { panic!("{fault}") };

    let raft = redb_node(old.path()).apply_before(upto.index.get()).start().await.unwrap();
    let (backup, info) = raft.backup(Vec::new()).await.unwrap();
    assert_eq!(info.last.index, upto.index.prev());
    let restored = redb_node(new.path()).restore(io::Cursor::new(backup)).start().await.unwrap();
    assert_eq!(restored.query(()).await.unwrap(), FILLS_THE_DISK);
    restored.execute(FILLS_THE_DISK + 1).await.unwrap();
}
