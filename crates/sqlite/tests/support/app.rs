//! An application that runs any SQL, and clusters of it.

use std::{
    env,
    io::Read as _,
    path::{Path, PathBuf},
    process,
    task::Poll,
    time::Duration,
};

use kontiki::{
    Builder, Compaction, Context, LogOptions, Raft,
    db::{Database as _, Persistent, Protocol, Transactional},
    testing::{Cluster, Release},
};
use kontiki_sqlite::{
    Abort, Sqlite,
    rusqlite::{Connection, Error, OptionalExtension as _},
    without_foreign_keys,
};
use kontiki_test_support::eventually;
use tokio::time::timeout;

const WAIT_LIMIT: Duration = Duration::from_secs(120);

/// Version 2 adds a column, and fails if a name is "poison".
pub(crate) struct Sql<const VERSION: u32>;

pub(crate) type Machine<const VERSION: u32 = 2> = Persistent<Sql<VERSION>, Sqlite>;

impl<const VERSION: u32> Protocol for Sql<VERSION> {
    /// Statements, separated by " | ". The errors of those that start with "try" are ignored.
    /// Those that start with "rust" select a branch of `run_code`, and "unchecked" turns foreign keys off.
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
            match statement.split_once(' ') {
                Some(("try", statement)) => drop(tx.execute_batch(statement)),
                Some(("unchecked", sql)) => {
                    without_foreign_keys(tx, |tx| Ok(tx.execute_batch(sql)?))?;
                }
                Some(("rust", name)) => value = Some(run_code(tx, name)?),
                _ => value = first(tx, statement)?,
            }
        }
        Ok(value)
    }

    fn query(db: &Connection, sql: &String, _: u32) -> Result<Poll<i64>, Abort> {
        Ok(first(db, sql)?.map_or(Poll::Pending, Poll::Ready))
    }
}

fn run_code(tx: &Connection, name: &str) -> Result<i64, Abort<Option<i64>>> {
    match name {
        "short input" => name.as_bytes().read_exact(&mut [0; 100])?,
        "drop in loop" => {
            tx.query_row("SELECT * FROM items", [], |_| tx.execute_batch("DROP TABLE items"))?;
        }
        "last rowid" => return Ok(tx.last_insert_rowid()),
        "changes" => return Ok(tx.changes().cast_signed()),
        "wrapped disk error" => {
            Err(Error::ToSqlConversionFailure(std::io::Error::from_raw_os_error(5).into()))?;
        }
        "caught panic" => drop(std::panic::catch_unwind(|| panic!("caught"))),
        "hang" => loop {
            std::thread::park();
        },
        _ => panic!("planted"),
    }
    Ok(0)
}

pub(crate) async fn dump(raft: &Raft<Machine>) -> Vec<String> {
    raft.query(count()).await.unwrap();
    Sqlite::dump(&raft.read(Persistent::view).await.unwrap().unwrap()).unwrap()
}

/// Fails the test instead of hanging.
pub(crate) async fn soon<T>(future: impl Future<Output = T>) -> T {
    timeout(WAIT_LIMIT, future).await.expect("timed out")
}

pub(crate) async fn until(mut condition: impl AsyncFnMut() -> bool) {
    eventually("the condition holds", WAIT_LIMIT, async || condition().await.then_some(())).await;
}

/// Overwrites the root page of a table in a database that is closed.
pub(crate) fn zero_root(path: &Path, table: &str) {
    let sql = format!("SELECT rootpage FROM sqlite_schema WHERE name = '{table}'");
    let page = first(&Connection::open(path).unwrap(), &sql).unwrap().unwrap_or(1);
    let mut bytes = std::fs::read(path).unwrap();
    bytes.chunks_mut(4_096).nth(usize::try_from(page - 1).unwrap()).unwrap().fill(0);
    std::fs::write(path, bytes).unwrap();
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

/// Runs the calling test in a process of its own, and asserts that it passes. Returns false in that
/// process.
pub(crate) fn ran_in_child(test: &str, variables: &[(&str, &str)]) -> bool {
    const MARKER: &str = "KONTIKI_TEST_CHILD";
    if env::var_os(MARKER).is_some() {
        return false;
    }
    let mut child = process::Command::new(env::current_exe().unwrap());
    let output = child.arg(test).env(MARKER, "1").envs(variables.iter().copied()).output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stdout.contains("ok. 1 passed"), "{}\n{stdout}{stderr}", output.status);
    true
}
