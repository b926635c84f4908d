//! Imports, exports and restores.

use std::fs;

use kontiki_sqlite::{ExportError, export_backup, rusqlite::Connection, sql::Builder};

use crate::site::{Site, assert_fails, contents, dump, single, stop};

const MIGRATIONS: [&str; 3] = [
    "CREATE TABLE posts (id INTEGER PRIMARY KEY, up REFERENCES posts, body, at DEFAULT CURRENT_TIMESTAMP)",
    "CREATE VIRTUAL TABLE search USING fts5(body, content = posts);
     CREATE TRIGGER added AFTER INSERT ON posts BEGIN
         INSERT INTO search (rowid, body) VALUES (new.id, new.body);
     END",
    "ALTER TABLE posts ADD likes",
];
const INSERT: &str = "INSERT INTO posts (body) VALUES ('a raft')";
const MATCHES: &str = "SELECT count(*) FROM search('raft')";

#[tokio::test]
async fn an_import_founds_a_cluster_once_and_leaves_the_file_unchanged() {
    let site = Site::new(3);
    let path = site.path("app.db");
    let original = Connection::open(&path).unwrap();
    for sql in ["PRAGMA journal_mode = wal", MIGRATIONS[0], MIGRATIONS[1], INSERT] {
        original.execute_batch(sql).unwrap();
    }
    let files = || ["app.db", "app.db-wal"].map(|name| fs::read(site.path(name)).unwrap());
    let before = files();
    let configure = |node: Builder| node.migrations(MIGRATIONS).import(&path, 2);
    let mut nodes = site.start(configure).await;
    nodes[1].execute(INSERT, ()).await.unwrap();
    assert_eq!(nodes[2].execute("UPDATE posts SET likes = 1", ()).await.unwrap().changes, 2);
    let expected = contents(&nodes).await;
    assert_eq!(files(), before);

    for node in &nodes {
        // A joint membership still needs the founder.
        let is_complete = async || {
            let membership = node.raft().status().await.unwrap().membership;
            !membership.is_joint() && membership.voters().count() == 3
        };
        crate::app::soon(async { while !is_complete().await {} }).await;
    }
    let founder = (0..3).min_by_key(|at| &site.seeds[*at]).unwrap();
    nodes[founder].clone().shutdown().await.unwrap();
    fs::remove_dir_all(site.path(&founder.to_string())).unwrap();
    nodes[founder] = crate::app::soon(configure(site.node(founder)).start()).await.unwrap();
    assert_eq!(contents(&nodes).await, expected);

    stop(nodes).await;
    fs::remove_file(&path).unwrap();
    assert_eq!(site.start(configure).await[0].query_one::<i64>(MATCHES, ()).await.unwrap(), 2);
}

#[tokio::test]
async fn a_failed_import_can_be_repeated() {
    let site = Site::new(1);
    let path = site.path("app.db");
    let start = |version| site.node(0).migrations(MIGRATIONS).import(&path, version).start();
    assert_fails(start(1).await, "app.db");
    fs::write(&path, MIGRATIONS[0]).unwrap();
    assert_fails(start(1).await, "not a SQLite database");
    fs::remove_file(&path).unwrap();
    Connection::open(&path).unwrap().execute_batch(MIGRATIONS[0]).unwrap();
    assert_fails(start(4).await, "version");
    assert_eq!(start(1).await.unwrap().query_one::<i64>(MATCHES, ()).await.unwrap(), 0);
}

#[tokio::test]
async fn an_import_distinguishes_the_rowid_from_a_column_of_that_name() {
    let site = Site::new(1);
    let path = site.path("app.db");
    let original = Connection::open(&path).unwrap();
    original.execute_batch("CREATE TABLE t (_rowid_)").unwrap();
    original.execute("INSERT INTO t (oid, _rowid_) VALUES (?, 1)", [i64::MAX]).unwrap();
    assert_fails(site.node(0).import(&path, 1).start().await, "largest rowid");
    original.execute("UPDATE t SET oid = 1, _rowid_ = ?", [i64::MAX]).unwrap();
    site.node(0).import(&path, 1).start().await.unwrap();
}

#[tokio::test]
async fn a_backup_is_exported_and_restored_with_seeds() {
    let (old, db) = single(MIGRATIONS[0]).await;
    db.execute(INSERT, ()).await.unwrap();
    let [backup, plain] = ["backup", "plain"].map(|name| old.path(name));
    db.raft().backup(fs::File::create(&backup).unwrap()).await.unwrap();
    let bytes = fs::read(&backup).unwrap();
    assert!(matches!(
        export_backup(&bytes[..bytes.len() - 1], &plain),
        Err(ExportError::Backup(_))
    ));
    assert_eq!(export_backup(&bytes[..], &plain).unwrap(), 1);
    assert!(matches!(db.export(&plain).await, Err(ExportError::Exists(_))));
    let tables =
        crate::app::first(&Connection::open(&plain).unwrap(), "SELECT count(*) FROM sqlite_schema");
    assert_eq!(tables.unwrap(), Some(1));
    assert_eq!(contents(&[db]).await, dump(&plain));

    let site = Site::new(3);
    let configure = |node: Builder| node.migrations([MIGRATIONS[0]]).restore(&backup);
    let nodes = site.start(configure).await;
    assert_eq!(contents(&nodes).await, dump(&plain));
    nodes[2].execute(INSERT, ()).await.unwrap();
    stop(nodes).await;
    assert_eq!(
        site.start(configure).await[0].execute(INSERT, ()).await.unwrap().last_insert_rowid,
        3
    );
}

#[tokio::test]
async fn an_import_rolls_back_the_transaction_of_a_crashed_writer() {
    let site = Site::new(1);
    let writer = Connection::open(site.path("live")).unwrap();
    writer.execute_batch("CREATE TABLE t AS SELECT 1 AS a; BEGIN; UPDATE t SET a = 2").unwrap();
    writer.cache_flush().unwrap();
    for (from, to) in [("live", "crashed"), ("live-journal", "crashed-journal")] {
        fs::copy(site.path(from), site.path(to)).unwrap();
    }
    let db = site.node(0).import(site.path("crashed"), 1).start().await.unwrap();
    assert_eq!(db.query_one::<i64>("SELECT a FROM t", ()).await.unwrap(), 1);
    assert!(site.path("crashed-journal").exists());
}

#[tokio::test]
async fn a_shutdown_frees_the_port_before_it_returns() {
    // A process that another test starts would keep the listener open.
    if crate::app::ran_in_child("a_shutdown_frees_the_port", &[]) {
        return;
    }
    let site = Site::new(3);
    for (node, address) in site.start(|node| node).await.into_iter().zip(&site.seeds) {
        let _other_handle = node.clone();
        node.shutdown().await.unwrap();
        std::net::TcpListener::bind(address).unwrap();
    }
}
