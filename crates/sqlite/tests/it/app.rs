//! An application that runs any SQL, and clusters of it.

use std::{
    path::{Path, PathBuf},
    task::Poll,
};

use kontiki::{
    Builder, Compaction, Context, LogOptions, Raft,
    db::{Persistent, Protocol, Transactional},
    testing::{Cluster, Release},
};
use kontiki_sqlite::{
    Abort, Sqlite,
    rusqlite::{Connection, Error, OptionalExtension as _},
};

/// Version 2 adds a column, and fails if a name is "poison".
pub(crate) struct Sql<const VERSION: u32>;

pub(crate) type Machine<const VERSION: u32 = 2> = Persistent<Sql<VERSION>, Sqlite>;

impl<const VERSION: u32> Protocol for Sql<VERSION> {
    /// Statements, separated by " | ". The errors of those that start with "try" are ignored.
    type Command = String;
    /// The first value that the last statement returns.
    type Response = Option<i64>;
    /// It waits until it returns a row.
    type Query = String;
    type Answer = i64;

    const VERSION: u32 = VERSION;

    fn version_of_query(query: &String) -> u32 {
        if query.contains("size") { 2 } else { 1 }
    }
}

impl<const VERSION: u32> Transactional<Sqlite> for Sql<VERSION> {
    fn migrate(tx: &Connection, version: u32) -> Result<(), Abort> {
        Ok(tx.execute_batch(match version {
            1 => "CREATE TABLE items (id INTEGER PRIMARY KEY, name TEXT UNIQUE)",
            _ => {
                "ALTER TABLE items ADD COLUMN size CHECK (size != 6);
                 UPDATE items SET size = iif(name = 'poison', 6, 0)"
            }
        })?)
    }

    fn apply(tx: &Connection, sql: String, _: &Context) -> Result<Option<i64>, Abort<Option<i64>>> {
        let mut value = None;
        for statement in sql.split(" | ") {
            match statement.strip_prefix("try ") {
                Some(statement) => drop(tx.execute_batch(statement)),
                None => value = first(tx, statement)?,
            }
        }
        Ok(value)
    }

    fn query(db: &Connection, sql: &String, _: u32) -> Result<Poll<i64>, Abort> {
        Ok(first(db, sql)?.map_or(Poll::Pending, Poll::Ready))
    }
}

pub(crate) fn first(db: &Connection, sql: &str) -> Result<Option<i64>, Error> {
    db.query_row(sql, [], |row| row.get(0)).optional()
}

pub(crate) fn insert(name: &str) -> String {
    format!("INSERT INTO items (name) VALUES ('{name}') RETURNING id")
}

pub(crate) fn count() -> String {
    "SELECT count(*) FROM items".to_owned()
}

pub(crate) fn open<const VERSION: u32>(dir: &Path, id: u64) -> Machine<VERSION> {
    Persistent::new(Sql, Sqlite::open(dir.join(format!("{id}.db"))).unwrap()).unwrap()
}

/// Keeps almost no log, so that a node that was stopped needs a snapshot.
fn short_log(builder: Builder<Machine>) -> Builder<Machine> {
    builder.compaction(Compaction {
        keep_bytes: 0,
        slow_follower_bytes_max: 1,
        ..Compaction::default()
    })
}

/// A release that offers at most `version`.
pub(crate) fn release(dir: &Path, version: u32) -> Release<Machine> {
    let dir = dir.to_owned();
    Release::configured(move |id| open(&dir, id).hold_version(version), short_log)
}

pub(crate) async fn cluster(dir: &Path, version: u32) -> Cluster<Machine> {
    let dir = dir.to_owned();
    Cluster::configured(3, move |id| open(&dir, id).hold_version(version), short_log).await
}

/// A cluster of one node, with its log in `dir`.
pub(crate) fn single(dir: PathBuf, machine: Machine) -> Builder<Machine> {
    let log = LogOptions { segment_bytes: 1 << 16, ..LogOptions::default() };
    Raft::builder(1, machine).data_dir(dir).bootstrap([(1, "127.0.0.1:0")]).log_options(log)
}
