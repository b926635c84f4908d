//! Shrinking one node's file, which must not change any later result.

use std::{
    fs,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use kontiki::db::{Database as _, Persistent};
use kontiki_sqlite::{
    Db, Sqlite,
    sql::{Batch, Error},
};

use crate::{
    app::{soon, until},
    site::{Site, contents, single},
};

/// The kinds of objects alternate, and each table has gaps between its rowids.
const SCHEMA: &str = "
    CREATE TABLE plain (a);
    CREATE VIEW seen AS SELECT * FROM plain;
    CREATE TABLE indexed (a UNIQUE, b AS (a * 2), c DEFAULT (unixepoch()) CHECK (0 < c));
    CREATE INDEX partial ON indexed (b) WHERE 3 < a ;
    CREATE TRIGGER first AFTER INSERT ON indexed BEGIN INSERT INTO plain VALUES (-1); END;
    CREATE VIRTUAL TABLE words USING fts5(a);
    CREATE TRIGGER second AFTER INSERT ON indexed BEGIN INSERT INTO plain VALUES (-2); END;
    CREATE TABLE keyed (a PRIMARY KEY REFERENCES indexed (a) ON DELETE CASCADE) WITHOUT ROWID;
    CREATE TABLE counted (id INTEGER PRIMARY KEY AUTOINCREMENT);
    CREATE TABLE ballast (a);
    INSERT INTO indexed (a) WITH n(i) AS (SELECT 1 UNION SELECT i + 1 FROM n LIMIT 50) SELECT i FROM n;
    INSERT INTO keyed SELECT a FROM indexed;
    INSERT INTO counted SELECT a FROM indexed;
    INSERT INTO words SELECT 'word ' || a FROM indexed;
    INSERT INTO ballast SELECT zeroblob(100000) FROM indexed;
    DELETE FROM plain WHERE rowid % 3 = 1;
    DELETE FROM indexed WHERE a % 3 = 1;
    DELETE FROM counted WHERE 40 < id;
    DELETE FROM words WHERE rowid % 3 = 1;
    ANALYZE";

/// Stores what a command can observe, so that a comparison finds any difference.
const OBSERVE: [&str; 7] = [
    "INSERT INTO indexed (a) VALUES (1000)",
    "INSERT INTO counted VALUES (NULL)",
    "INSERT INTO ballast SELECT rowid || a FROM plain",
    "INSERT INTO ballast SELECT rowid || ' ' || a FROM indexed WHERE 3 < a AND 0 < b",
    "INSERT INTO ballast SELECT rowid FROM words WHERE words MATCH 'word'",
    "INSERT INTO ballast SELECT rowid || name || ifnull(sql, '') FROM sqlite_schema",
    "INSERT INTO ballast SELECT rowid || name || seq FROM sqlite_sequence",
];

/// The size of a node's database, its write-ahead log and any copies.
fn bytes(site: &Site, node: usize) -> u64 {
    let files = fs::read_dir(site.path(&node.to_string())).unwrap();
    let files = files.map(|file| file.unwrap().metadata().unwrap());
    files.filter(fs::Metadata::is_file).map(|file| file.len()).sum()
}

async fn add_word(db: &Db) {
    let added = db.transaction(|tx| tx.execute("INSERT INTO words VALUES ('word')", ()).map(drop));
    let added: Result<(), Error> = added.await;
    added.unwrap();
}

async fn dump(db: &Db) -> Vec<String> {
    Sqlite::dump(&db.raft().read(Persistent::view).await.unwrap().unwrap()).unwrap()
}

#[tokio::test]
async fn a_vacuumed_leader_shrinks_under_load_and_stays_equal_to_its_peers() {
    let site = Site::new(3);
    let nodes = site.start(|node| node.migrations([SCHEMA])).await;
    nodes[0].execute("DELETE FROM ballast", ()).await.unwrap();
    let is_leader = |db: &Db| db.raft().watch().borrow().leader == Some(db.raft().identity().id);
    until(async || nodes.iter().any(is_leader)).await;
    let at = nodes.iter().position(is_leader).unwrap_or(0);
    let db = &nodes[at];
    add_word(db).await;
    assert!(5_000_000 < bytes(&site, at));

    let is_done = AtomicBool::new(false);
    let load = async |db: &Db| {
        while !is_done.load(Relaxed) {
            db.execute("INSERT INTO plain VALUES (random())", ()).await.unwrap();
            db.query::<i64>("SELECT count(*) FROM seen", ()).await.unwrap();
        }
    };
    let vacuum = async {
        db.vacuum().await.unwrap();
        is_done.store(true, Relaxed);
    };
    soon(async { tokio::join!(load(db), load(&nodes[(at + 1) % 3]), vacuum) }).await;
    assert!(!is_leader(db));
    assert!(bytes(&site, at) < 500_000, "{}", bytes(&site, at));

    add_word(db).await;
    let mut batch = Batch::new();
    for sql in OBSERVE {
        batch.push(sql, ());
    }
    db.batch(batch).await.unwrap();
    assert!(db.raft().compare_databases().await.unwrap().is_equal());
    contents(&nodes).await;
}

#[tokio::test]
async fn a_vacuum_waits_for_a_view_and_survives_a_restart() {
    let (site, db) = single(SCHEMA).await;
    for sql in ["DELETE FROM ballast", "DROP TABLE counted"] {
        db.execute(sql, ()).await.unwrap();
    }
    db.execute("INSERT INTO sqlite_sequence VALUES ('later', 7)", ()).await.unwrap();
    let rows = dump(&db).await;
    let view = db.raft().read(Persistent::view).await.unwrap().unwrap();
    let read_meanwhile = async {
        let sql = "SELECT freelist_count FROM pragma_freelist_count";
        until(async || db.query_one::<i64>(sql, ()).await.unwrap() < 10).await;
        assert_eq!(Sqlite::dump(&view).unwrap(), rows);
        drop(view);
    };
    tokio::join!(db.vacuum(), read_meanwhile).0.unwrap();
    assert!(bytes(&site, 0) < 500_000, "{}", bytes(&site, 0));
    db.shutdown().await.unwrap();

    let db = site.node(0).migrations([SCHEMA]).start().await.unwrap();
    assert_eq!(dump(&db).await, rows);
    assert_eq!(db.query_one::<i64>("SELECT seq FROM sqlite_sequence", ()).await.unwrap(), 7);
}
