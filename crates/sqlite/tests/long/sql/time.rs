//! Time and randomness that come from the log.

use std::{
    fs,
    sync::atomic::{AtomicBool, Ordering},
    task::Poll,
};

use kontiki::{
    Context, ExecuteError, Raft,
    db::{Never, Persistent, Protocol, Transactional},
};
use kontiki_sim::{Draws, check_db};
use kontiki_sqlite::{Abort, Sqlite, rusqlite::Connection, sql::Batch};
use tokio::task::JoinSet;

use crate::{
    app::until,
    site::{Site, assert_fails, contents, single, stop},
};

const SCHEMA: &str = "
    CREATE TABLE events (key UNIQUE, token DEFAULT (randomblob(16)), at DEFAULT CURRENT_TIMESTAMP);
    CREATE INDEX by_day ON events (date(at));
    CREATE TABLE audit (a, b);
    CREATE TRIGGER log AFTER INSERT ON events BEGIN INSERT INTO audit VALUES (random(), julianday()); END;";

#[tokio::test]
async fn nodes_and_replays_get_equal_values() {
    let site = Site::new(3);
    let insert = "INSERT INTO events (key) VALUES (random())";
    let migrations = [&*format!("{SCHEMA} {insert}"), insert, insert].map(str::to_owned);
    stop(site.start(|node| node.migrations(&migrations[..2])).await).await;
    let nodes = site.start(|node| node.migrations(&migrations)).await;
    // Each abort reruns the earlier commands of its batch.
    let mut writes = JoinSet::new();
    for (key, node) in (0..90).zip(nodes.iter().cycle()) {
        let db = node.after_migration(3);
        writes.spawn(
            async move { db.execute("INSERT INTO events (key) VALUES (?)", [key % 45]).await },
        );
    }
    assert_eq!(writes.join_all().await.into_iter().flatten().count(), 45);
    let sql =
        "SELECT count(DISTINCT token) FROM events WHERE abs(unixepoch() - unixepoch(at)) < 900";
    assert_eq!(nodes[0].query_one::<i64>(sql, ()).await.unwrap(), 48);
    let before = contents(&nodes).await;
    stop(nodes).await;
    for name in ["data.sqlite", "data.sqlite-wal", "data.sqlite-shm"] {
        drop(fs::remove_file(site.path("1").join(name)));
    }
    assert_eq!(contents(&site.start(|node| node.migrations(&migrations)).await).await, before);
}

#[tokio::test]
async fn a_command_has_one_time_in_all_forms() {
    let (_site, db) = single("").await;
    let sql = "SELECT CURRENT_TIMESTAMP = datetime('NOW'), CURRENT_DATE = date(), CURRENT_TIME = time(),
        strftime('%s') + 60 = unixepoch('now', '+1 minute'), datetime('subsec') = datetime('now', 'subsec')";
    assert_eq!(db.execute(sql, ()).await.unwrap().one::<[bool; 5]>().unwrap(), [true; 5]);
    assert_fails(db.execute("SELECT date('now', 'localtime')", ()).await, "time zone");
}

#[tokio::test]
async fn the_schema_cannot_depend_on_the_time() {
    let schema = "CREATE TABLE checked (a CHECK (date(a) IS NOT NULL));
        CREATE TABLE stored (a, b AS (date(a)) STORED);
        CREATE TABLE indexes (a PRIMARY KEY, b, c, d) WITHOUT ROWID; CREATE INDEX i ON indexes (date(a));
        CREATE TABLE partial (a); CREATE INDEX p ON partial (a) WHERE date(a) > '2000'";
    let (_site, db) = single(schema).await;
    for table in ["checked", "stored", "indexes", "partial"] {
        let insert = async |value| {
            db.execute(&format!("INSERT INTO {table} (a) VALUES ({value})"), ()).await
        };
        insert("datetime('now')").await.unwrap();
        assert_fails(insert("'now'").await, "uses the current time");
    }
    let index = db.execute("CREATE INDEX age ON checked (julianday() - julianday(a))", ()).await;
    assert_fails(index, "uses the current time");
    assert_fails(
        db.execute("CREATE TABLE empty (a, b AS (date('now')))", ()).await,
        "uses the current time",
    );
    db.execute("CREATE INDEX j ON partial (date(a ->> 'day')) WHERE json_valid(a)", ())
        .await
        .unwrap();
    db.execute("INSERT INTO partial VALUES (datetime())", ()).await.unwrap();
}

#[tokio::test]
async fn a_column_that_hides_the_rowid_does_not_hide_the_time() {
    let (_site, db) = single("").await;
    for (table, columns) in [("one", "_ROWID_"), ("all", "_rowid_, rowid, oid AS (0)")] {
        let mut schema = Batch::new();
        schema.push(&format!("CREATE TABLE t_{table} (a, {columns})"), ());
        schema.push(&format!("CREATE INDEX i_{table} ON t_{table} (date(a))"), ());
        db.batch(schema).await.unwrap();
        let insert = async |value| {
            db.execute(&format!("INSERT INTO t_{table} (a) VALUES ({value})"), ()).await
        };
        insert("datetime('now')").await.unwrap();
        assert_fails(insert("'now'").await, "uses the current time");
    }
}

#[tokio::test]
async fn a_row_that_an_index_excludes_does_not_hide_the_time() {
    let (_site, db) = single("").await;
    for (table, options) in [("plain", ""), ("rowless", "WITHOUT ROWID")] {
        let run = async |sql: &str| db.execute(&sql.replace('@', table), ()).await;
        run(&format!("CREATE TABLE @ (k, l, a, PRIMARY KEY (k, l)) {options}")).await.unwrap();
        run("INSERT INTO @ VALUES (1, 1, 'not JSON'), (1, 2, '[\"now\"]')").await.unwrap();
        let index = "CREATE INDEX by_day_@ ON @ (date(a ->> 0)) WHERE json_valid(a)";
        assert_fails(run(index).await, "uses the current time");
        run("DELETE FROM @ WHERE l = 2").await.unwrap();
        run(index).await.unwrap();
        run("INSERT INTO @ VALUES (2, 1, json_array(date()))").await.unwrap();
        let insert = "INSERT INTO @ VALUES (3, 1, '[\"now\"]')";
        assert_fails(run(insert).await, "uses the current time");
    }
}

/// Opts in at version 2.
struct Events<const VERSION: u32>;

impl<const VERSION: u32> Protocol for Events<VERSION> {
    type Command = u32;
    type Response = ();
    type Query = Never;
    type Answer = Never;

    const VERSION: u32 = VERSION;
    const TIME_AND_RANDOMNESS_SINCE: Option<u32> = if VERSION < 2 { None } else { Some(2) };
}

impl<const VERSION: u32> Transactional<Sqlite> for Events<VERSION> {
    fn migrate(tx: &Connection, version: u32) -> Result<(), Abort> {
        Ok(tx.execute_batch(if version == 1 {
            SCHEMA
        } else {
            "INSERT INTO events DEFAULT VALUES"
        })?)
    }

    fn apply(tx: &Connection, key: u32, _: &Context) -> Result<(), Abort<()>> {
        Ok(tx.execute("INSERT INTO events (key) VALUES (?)", [key]).map(drop)?)
    }

    fn query(_: &Connection, query: &Never, _: u32) -> Result<Poll<Never>, Abort> {
        match *query {}
    }
}

async fn start<const VERSION: u32>(site: &Site) -> Raft<Persistent<Events<VERSION>, Sqlite>> {
    // Each release gets an empty database, and so replays the log.
    let database = Sqlite::open(site.path(&format!("db{VERSION}"))).unwrap();
    let node =
        Raft::builder(1, Persistent::new(Events, database).unwrap()).data_dir(site.path("raft"));
    node.bootstrap([(1, site.free_address(0))]).start().await.unwrap()
}

#[tokio::test]
async fn a_command_that_was_aborted_stays_aborted() {
    let site = Site::new(1);
    let old = start::<1>(&site).await;
    assert!(matches!(old.execute(1).await, Err(ExecuteError::Aborted(_))));
    old.shutdown().await.unwrap();
    let new = start::<2>(&site).await;
    until(async || new.database_status().version == 2).await;
    new.execute(1).await.unwrap();
}

#[test]
fn opting_in_passes_the_simulator() {
    static HAS_APPLIED: AtomicBool = AtomicBool::new(false);
    let open = |dir: &std::path::Path| Sqlite::open(dir.join("db"));
    let key = |rng: &mut Draws| u32::try_from(rng.below(50)).unwrap();
    let are_distinct = |db: &Connection| {
        let count =
            |what| crate::app::first(db, &format!("SELECT count({what}) FROM events")).unwrap();
        HAS_APPLIED.fetch_or(Some(0) < count("key"), Ordering::Relaxed);
        count("DISTINCT token") == count("*")
    };
    let old = check_db(|| Events::<1>, open).commands(key);
    let new = check_db(|| Events::<2>, open).commands(key).invariant("distinct", are_distinct);
    assert_eq!(new.upgrade_from(old).seeds(0..2).run().version, 2);
    assert!(HAS_APPLIED.load(Ordering::Relaxed));
}
