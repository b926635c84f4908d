//! The logs, databases and backups of each release open intact on both engines, and migrate.

use std::{fs, io, path::Path, task::Poll};

use kontiki::db::{Database, Persistent, Protocol, Transactional};
use kontiki::{Context, ExecuteError, NumberedCommand, Raft};
use kontiki_redb::redb::{ReadTransaction, ReadableTable, TableDefinition, WriteTransaction};
use kontiki_redb::{Abort as RedbAbort, Redb};
use kontiki_sqlite::{Abort, Sqlite, rusqlite::Connection};

const OF_1CD2FE9: &[u8] = include_bytes!("../released/1cd2fe9-databases.tar.zst");
const OF_6F7399B: &[u8] = include_bytes!("../released/6f7399b-databases.tar.zst");
const OF_C922DD5: &[u8] = include_bytes!("../released/c922dd5-databases.tar.zst");

const WRITES: i64 = 40;
const BALANCES: TableDefinition<'_, &str, i64> = TableDefinition::new("balances");

/// Balances cannot be negative. Each migration adds its version to the account "migrations".
struct Ledger;

impl Protocol for Ledger {
    type Command = (String, i64);
    type Response = i64;
    type Query = String;
    type Answer = i64;
    const VERSION: u32 = 3;

    fn version_of_query(_: &String) -> u32 {
        3
    }
}

impl Transactional<Sqlite> for Ledger {
    fn migrate(tx: &Connection, version: u32) -> Result<(), Abort> {
        if version == 1 {
            tx.execute_batch(
                "CREATE TABLE balances (account TEXT PRIMARY KEY, amount CHECK (amount >= 0));
                 INSERT INTO balances VALUES ('ada', 0), ('migrations', 0)",
            )?;
        }
        tx.execute(
            "UPDATE balances SET amount = amount + ? WHERE account = 'migrations'",
            [version],
        )?;
        Ok(())
    }

    fn apply(tx: &Connection, entry: (String, i64), _: &Context) -> Result<i64, Abort<i64>> {
        let sql = "UPDATE balances SET amount = amount + ?2 WHERE account = ?1 RETURNING amount";
        Ok(tx.query_one(sql, entry, |row| row.get(0))?)
    }

    fn query(db: &Connection, account: &String, _: u32) -> Result<Poll<i64>, Abort> {
        let sql = "SELECT amount FROM balances WHERE account = ?";
        Ok(Poll::Ready(db.query_one(sql, [account], |row| row.get(0))?))
    }
}

fn add<R>(tx: &WriteTransaction, account: &str, amount: i64) -> Result<i64, RedbAbort<R>> {
    let mut balances = tx.open_table(BALANCES)?;
    let balance = balances.get(account)?.map_or(0, |stored| stored.value()) + amount;
    balances.insert(account, balance)?;
    if balance < 0 { Err(RedbAbort::Invalid("overdrawn".into())) } else { Ok(balance) }
}

impl Transactional<Redb> for Ledger {
    fn migrate(tx: &WriteTransaction, version: u32) -> Result<(), RedbAbort> {
        add(tx, "migrations", version.into()).map(drop)
    }

    fn apply(
        tx: &WriteTransaction,
        entry: (String, i64),
        _: &Context,
    ) -> Result<i64, RedbAbort<i64>> {
        add(tx, &entry.0, entry.1)
    }

    fn query(db: &ReadTransaction, account: &String, _: u32) -> Result<Poll<i64>, RedbAbort> {
        Ok(Poll::Ready(
            db.open_table(BALANCES)?.get(&**account)?.map_or(0, |stored| stored.value()),
        ))
    }
}

/// `port` is part of the cluster's identity.
async fn check<D: Database>(archive: &[u8], open: fn(&Path) -> io::Result<D>, port: u16)
where
    Ledger: Transactional<D>
        + Protocol<Command = (String, i64), Response = i64, Query = String, Answer = i64>,
{
    let unpacked = tempfile::tempdir().unwrap();
    tar::Archive::new(ruzstd::decoding::StreamingDecoder::new(archive).unwrap())
        .unpack(&unpacked)
        .unwrap();
    let dir = unpacked.path().join(D::ENGINE);
    let builder = |name: &str, file: &str| {
        let machine = Persistent::new(Ledger, open(&dir.join(name).join(file)).unwrap()).unwrap();
        let builder = Raft::builder(1, machine).data_dir(dir.join(name).join("raft"));
        builder.bootstrap([(1, format!("127.0.0.1:{port}"))]).listen("127.0.0.1:0")
    };
    let prepared = |name| NumberedCommand::from_bytes(fs::read(dir.join(name)).unwrap()).unwrap();
    // The second database is new, so it replays the log.
    for file in ["ledger.db", "replayed.db"] {
        let raft = builder("node", file).start().await.unwrap();
        let aborted = raft.execute_prepared(&prepared("aborted")).await;
        assert!(matches!(aborted, Err(ExecuteError::Aborted(_))), "{aborted:?}");
        assert_eq!(raft.execute_prepared(&prepared("applied")).await.unwrap(), WRITES + 1);
        assert_eq!(raft.query("migrations".into()).await.unwrap(), 1 + 2 + 3);
        assert_eq!(raft.query("ada".into()).await.unwrap(), WRITES + 1);
        raft.shutdown().await.unwrap();
    }
    let backup = fs::File::open(dir.join("backup")).unwrap();
    let restored = builder("restored", "ledger.db").restore(backup).start().await.unwrap();
    assert_eq!(restored.query("ada".into()).await.unwrap(), WRITES / 2);
}

#[tokio::test]
async fn the_sqlite_data_of_1cd2fe9_opens_intact() {
    check(OF_1CD2FE9, |path| Sqlite::open(path), 12_951).await;
}

#[tokio::test]
async fn the_sqlite_data_of_6f7399b_opens_intact() {
    check(OF_6F7399B, |path| Sqlite::open(path), 12_951).await;
}

#[tokio::test]
async fn the_sqlite_data_of_c922dd5_opens_intact() {
    check(OF_C922DD5, |path| Sqlite::open(path), 12_951).await;
}

#[tokio::test]
async fn the_redb_data_of_1cd2fe9_opens_intact() {
    check(OF_1CD2FE9, |path| Redb::open(path, &[&BALANCES]), 12_953).await;
}

#[tokio::test]
async fn the_redb_data_of_6f7399b_opens_intact() {
    check(OF_6F7399B, |path| Redb::open(path, &[&BALANCES]), 12_953).await;
}

#[tokio::test]
async fn the_redb_data_of_c922dd5_opens_intact() {
    check(OF_C922DD5, |path| Redb::open(path, &[&BALANCES]), 12_953).await;
}
