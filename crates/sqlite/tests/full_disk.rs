//! A member's disk is too small for a write, or for an entry that the others have committed.
//!
//! It requires root on Linux, because that disk is a tmpfs. A plain `cargo test` skips this target.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::{path::Path, process::Command, task::Poll, time::Duration};

use kontiki::{
    Context, Disk as _, NodeId, RealDisk,
    db::{Database, Persistent, Protocol, Transactional},
    testing::Cluster,
};
use kontiki_redb::{
    Redb,
    redb::{ReadTransaction, ReadableTableMetadata as _, TableDefinition, WriteTransaction},
};
use kontiki_sqlite::{Db, Sqlite, rusqlite::Connection, sql::Error};
use kontiki_test_support::{eventually, free_ports};
use tempfile::TempDir;

const BLOBS: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("blobs");
const BLOB_BYTES: usize = 100_000;
const WAIT_LIMIT: Duration = Duration::from_secs(120);

/// A command adds that many blobs. It returns their total, like a query.
struct Blobs;

impl Protocol for Blobs {
    type Command = u32;
    type Response = u32;
    type Query = ();
    type Answer = u32;
}

impl Transactional<Sqlite> for Blobs {
    fn migrate(tx: &Connection, _: u32) -> Result<(), kontiki_sqlite::Abort> {
        Ok(tx.execute_batch("CREATE TABLE blobs (id INTEGER PRIMARY KEY AUTOINCREMENT, bytes)")?)
    }

    fn apply(tx: &Connection, count: u32, _: &Context) -> Result<u32, kontiki_sqlite::Abort<u32>> {
        for _ in 0..count {
            tx.execute("INSERT INTO blobs VALUES (NULL, ?)", [vec![1_u8; BLOB_BYTES]])?;
        }
        Ok(tx.query_one("SELECT count(*) FROM blobs", [], |row| row.get(0))?)
    }

    fn query(db: &Connection, (): &(), _: u32) -> Result<Poll<u32>, kontiki_sqlite::Abort> {
        Ok(Poll::Ready(db.query_one("SELECT count(*) FROM blobs", [], |row| row.get(0))?))
    }
}

impl Transactional<Redb> for Blobs {
    fn migrate(tx: &WriteTransaction, _: u32) -> Result<(), kontiki_redb::Abort> {
        Ok(tx.open_table(BLOBS).map(drop)?)
    }

    fn apply(
        tx: &WriteTransaction,
        count: u32,
        _: &Context,
    ) -> Result<u32, kontiki_redb::Abort<u32>> {
        let mut blobs = tx.open_table(BLOBS)?;
        for _ in 0..count {
            blobs.insert(blobs.len()?, &vec![1; BLOB_BYTES][..])?;
        }
        Ok(blobs.len()?.try_into().unwrap())
    }

    fn query(db: &ReadTransaction, (): &(), _: u32) -> Result<Poll<u32>, kontiki_redb::Abort> {
        Ok(Poll::Ready(db.open_table(BLOBS)?.len()?.try_into().unwrap()))
    }
}

/// A tmpfs, which is unmounted when this is dropped.
struct SmallDisk(TempDir);

impl SmallDisk {
    fn new() -> Self {
        let disk = Self(tempfile::tempdir().unwrap());
        disk.mount("size=16m");
        disk
    }

    fn mount(&self, options: &str) {
        let mut command = Command::new("mount");
        let status =
            command.args(["-t", "tmpfs", "-o", options, "tmpfs"]).arg(self.0.path()).status();
        assert!(status.unwrap().success(), "cannot mount a tmpfs; run as root");
    }

    fn free(&self) -> u64 {
        RealDisk.space(self.0.path()).unwrap().free
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        drop(Command::new("umount").arg("--lazy").arg(self.0.path()).status());
    }
}

#[tokio::test]
async fn sqlite_waits_for_space_without_holding_any() {
    let is_waiting = |free| 12 << 20 < free;
    wait_for_space(|path| Sqlite::open(path).unwrap(), is_waiting).await;
}

#[tokio::test]
async fn redb_waits_for_space() {
    let is_waiting = |free| free < 1 << 20;
    let open = |path: &Path| {
        let mut options = kontiki_redb::Options::default();
        options.cache_bytes = 1 << 20;
        Redb::open_with(path, &[&BLOBS], options).unwrap()
    };
    wait_for_space(open, is_waiting).await;
}

/// `is_waiting` recognizes the free space of a node that waits.
async fn wait_for_space<D: Database>(open: fn(&Path) -> D, is_waiting: fn(u64) -> bool)
where
    Blobs: Transactional<D>,
{
    let small = SmallDisk::new();
    let large = tempfile::tempdir().unwrap();
    let dirs = [small.0.path(), large.path(), large.path()].map(Path::to_owned);
    let machine = move |id: u64| {
        let path = dirs[usize::try_from(id).unwrap() - 1].join(id.to_string());
        Persistent::new(Blobs, open(&path)).unwrap()
    };
    let mut cluster = Cluster::configured(3, machine, |builder| builder).await;
    assert_eq!(cluster.node(1).execute(1).await.unwrap(), 1);
    eventually("the member with the small disk leads", WAIT_LIMIT, async || {
        let leader = cluster.leader().await;
        if leader != 1 {
            drop(cluster.node(leader).transfer_leadership(Some(NodeId(1))).await);
        }
        (leader == 1).then_some(())
    })
    .await;
    assert_eq!(cluster.node(2).execute(300).await.unwrap(), 301);

    for total in [302, 303] {
        eventually("the full member is named and does not lead", WAIT_LIMIT, async || {
            let status = cluster.node(1).status().await.expect("the node has stopped");
            let health = cluster.node(2).health().await.unwrap();
            let is_named = health.member(NodeId(1)).is_some_and(|member| {
                member.problems.iter().any(|problem| {
                    matches!(
                        problem,
                        kontiki::health::Problem::DiskFull | kontiki::health::Problem::StateStalled
                    )
                })
            });
            let is_following = status.soft_state.leader.is_some_and(|id| id != NodeId(1));
            (is_named && is_following && is_waiting(small.free())).then_some(())
        })
        .await;
        assert_eq!(cluster.node(2).execute(1).await.unwrap(), total);
        if total == 302 {
            cluster.node(1).shutdown().await.unwrap();
            cluster.restart(1).await;
        }
    }

    small.mount("remount,size=256m");
    let raft = cluster.node(1);
    let count = eventually("the node continues", WAIT_LIMIT, async || raft.query(()).await.ok());
    assert_eq!(count.await, 303);
    assert_eq!(raft.execute(1).await.unwrap(), 304);
    assert!(raft.compare_databases().await.unwrap().is_equal());
}

#[tokio::test]
async fn a_write_that_does_not_fit_costs_one_request() {
    const FILL: &str = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT ?)
        INSERT INTO blobs SELECT zeroblob(10000) FROM n";
    let disk = SmallDisk::new();
    disk.mount("remount,size=256m");
    let address = format!("127.0.0.1:{}", free_ports(1)[0]);
    let node = Db::builder(disk.0.path(), &address, [&address]);
    let db = node.migrations(["CREATE TABLE blobs (bytes)"]).start().await.unwrap();
    let assert_refused =
        |error: Error| assert!(error.to_string().contains("the disk is full"), "{error}");
    // The second one fits in the write-ahead log, but not again in the file.
    for rows in [1_000_000, 13_000] {
        let free = disk.free();
        assert_refused(db.execute(FILL, [rows]).await.unwrap_err());
        assert_refused(db.transaction(move |tx| tx.execute(FILL, [rows])).await.unwrap_err());
        assert!(free < disk.free() + (8 << 20), "the rehearsal has kept its space");
    }
    while db.execute(FILL, [1_000]).await.is_ok() && 80 << 20 < disk.free() {}
    let update = "UPDATE blobs SET bytes = zeroblob(20000)";
    assert_refused(db.execute(update, ()).await.unwrap_err());
    db.execute("INSERT INTO blobs VALUES (1)", ()).await.unwrap();

    // Another program takes most of the reserve.
    let filler = vec![0; usize::try_from(disk.free()).unwrap() - (12 << 20)];
    std::fs::write(disk.0.path().join("filler"), filler).unwrap();
    assert!(5_000 < db.execute("DELETE FROM blobs WHERE 1 < rowid", ()).await.unwrap().changes);
    db.shutdown().await.unwrap();
}
