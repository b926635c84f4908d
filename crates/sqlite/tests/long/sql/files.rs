//! Imports, exports and restores.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use kontiki_sqlite::{
    Db, ExportError, export_backup,
    rusqlite::{self, Connection, functions::FunctionFlags},
    sql::Builder,
};

use crate::{
    app::soon,
    site::{Site, assert_fails, contents, dump, single, stop},
};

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

    let founder = (0..3).min_by_key(|at| &site.seeds[*at]).unwrap();
    wipe(&site, &nodes, founder).await;
    nodes[founder] = soon(configure(site.node(founder)).start()).await.unwrap();
    assert_eq!(contents(&nodes).await, expected);

    stop(nodes).await;
    stop(site.start(configure).await).await;
    // This changes only the write-ahead log.
    original.execute_batch(INSERT).unwrap();
    assert_eq!(files()[0], before[0]);
    for at in 0..3 {
        assert_fails(configure(site.node(at)).start().await, "did not begin with");
    }
    fs::remove_file(&path).unwrap();
    assert_eq!(site.start(configure).await[0].query_one::<i64>(MATCHES, ()).await.unwrap(), 2);
}

#[tokio::test]
async fn two_wiped_nodes_found_no_cluster_beside_the_survivor() {
    let site = Site::new(3);
    let path = site.path("app.db");
    Connection::open(&path).unwrap().execute_batch(MIGRATIONS[0]).unwrap();
    let importing = |node: Builder| node.migrations(MIGRATIONS).import(&path, 1);
    let mut nodes = site.start(importing).await;
    // The node that would found a new cluster is among those that are wiped.
    let position = (0..3).max_by_key(|at| &site.seeds[*at]).unwrap();
    let _survivor = nodes.remove(position);
    stop(nodes).await;
    let wiped = [1, 2].map(|offset| (position + offset) % 3);
    for at in wiped {
        fs::remove_dir_all(site.path(&at.to_string())).unwrap();
    }
    let [first, second] = wiped.map(|at| Box::pin(importing(site.node(at)).start()));
    let either = async {
        tokio::select! {
            started = first => started,
            started = second => started,
        }
    };
    // This covers several rounds of probes. A node that is going to start does so in its second round.
    let outcome = tokio::time::timeout(Duration::from_secs(2), either).await;
    outcome.expect_err("a node has started without a quorum");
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

/// Registers a collation, and a function that is built in with another number of arguments.
fn setup(db: &Connection) -> rusqlite::Result<()> {
    db.create_collation("folded", |left, right| left.to_lowercase().cmp(&right.to_lowercase()))?;
    db.create_scalar_function("lower", 2, FunctionFlags::SQLITE_DETERMINISTIC, |call| {
        Ok(call.get::<String>(0)?.to_lowercase())
    })
}

fn open_with_setup(path: &Path) -> Connection {
    let db = Connection::open(path).unwrap();
    setup(&db).unwrap();
    db
}

const OWN_KEYS: [&str; 2] = ["lower(name, 'en')", "name COLLATE folded"];

fn names_indexed_by(key: &str) -> String {
    format!(
        "CREATE TABLE names (name); CREATE UNIQUE INDEX by_name ON names ({key});
         INSERT INTO names VALUES ('a'), ('B')"
    )
}

#[track_caller]
fn assert_exported(path: &Path) {
    let db = open_with_setup(path);
    let text = |sql| db.query_one(sql, [], |row| row.get::<_, String>(0)).unwrap();
    assert_eq!(text("PRAGMA integrity_check"), "ok");
    assert_eq!(text("SELECT group_concat(name ORDER BY name) FROM sqlite_schema"), "by_name,names");
    assert_eq!(text("SELECT group_concat(name ORDER BY rowid) FROM names"), "a,B");
}

#[tokio::test]
async fn a_node_restarts_with_an_index_that_needs_its_setup() {
    for key in OWN_KEYS {
        let site = Site::new(1);
        let configure = |node: Builder| node.connection(setup).migrations([names_indexed_by(key)]);
        stop(site.start(configure).await).await;
        let db = site.start(configure).await.remove(0);
        assert_eq!(db.execute("DELETE FROM names WHERE true", ()).await.unwrap().changes, 2);
        db.shutdown().await.unwrap();
    }
}

#[tokio::test]
async fn an_index_that_needs_the_setup_is_exported() {
    for key in OWN_KEYS {
        let site = Site::new(1);
        let path = site.path("app.db");
        // With this setting, dropping the library's tables moves the root page of the index.
        let original = Connection::open(&path).unwrap();
        original.execute_batch("PRAGMA auto_vacuum = full; VACUUM").unwrap();
        let scripts = ["SELECT 1".to_owned(), names_indexed_by(key)];
        let node = site.node(0).connection(setup).migrations(scripts).import(&path, 1);
        node.start().await.unwrap().export(site.path("plain")).await.unwrap();
        assert_exported(&site.path("plain"));
    }
}

#[tokio::test]
async fn an_index_that_needs_the_setup_is_exported_from_a_backup() {
    for key in OWN_KEYS {
        let site = Site::new(1);
        let node = site.node(0).connection(setup).migrations([names_indexed_by(key)]);
        let [backup, plain] = ["backup", "plain"].map(|name| site.path(name));
        let db = node.start().await.unwrap();
        db.raft().backup(fs::File::create(&backup).unwrap()).await.unwrap();
        export_backup(fs::File::open(&backup).unwrap(), &plain).unwrap();
        assert_exported(&plain);
    }
}

#[tokio::test]
async fn an_index_that_needs_the_setup_is_imported() {
    for (key, source) in OWN_KEYS.into_iter().flat_map(|key| [(key, "live"), (key, "crashed")]) {
        let site = Site::new(1);
        let writer = open_with_setup(&site.path("live"));
        writer.execute_batch(&names_indexed_by(key)).unwrap();
        writer.execute_batch("BEGIN; INSERT INTO names VALUES ('c')").unwrap();
        writer.cache_flush().unwrap();
        for (from, to) in [("live", "crashed"), ("live-journal", "crashed-journal")] {
            fs::copy(site.path(from), site.path(to)).unwrap();
        }
        drop(writer);
        let db = site.node(0).connection(setup).import(site.path(source), 1).start().await.unwrap();
        assert_fails(db.execute("INSERT INTO names VALUES ('b')", ()).await, "UNIQUE");
        db.export(site.path("plain")).await.unwrap();
        assert_exported(&site.path("plain"));
    }
}

/// Creates a file with functions that distinguish the case, unlike those of [`setup`].
fn create_stale(path: &Path, key: &str) -> Connection {
    let db = Connection::open(path).unwrap();
    db.create_collation("folded", str::cmp).unwrap();
    let flags = FunctionFlags::SQLITE_DETERMINISTIC;
    db.create_scalar_function("lower", 2, flags, |call| call.get::<String>(0)).unwrap();
    // An import reads such a file without a connection.
    db.execute_batch("PRAGMA journal_mode = wal").unwrap();
    db.execute_batch(&names_indexed_by(key)).unwrap();
    db
}

#[tokio::test]
async fn an_import_rebuilds_a_stale_index() {
    for key in OWN_KEYS.into_iter().rev() {
        let site = Site::new(1);
        let path = site.path("app.db");
        drop(create_stale(&path, key));
        let db = site.node(0).connection(setup).import(&path, 1).start().await.unwrap();
        assert_eq!(db.query_one::<String>("PRAGMA integrity_check", ()).await.unwrap(), "ok");
        assert_eq!(db.execute("DELETE FROM names WHERE rowid = 2", ()).await.unwrap().changes, 1);
    }
}

#[tokio::test]
async fn an_import_rejects_duplicates_that_a_stale_index_hides() {
    for key in OWN_KEYS.into_iter().rev() {
        let site = Site::new(1);
        let path = site.path("app.db");
        create_stale(&path, key).execute_batch("INSERT INTO names VALUES ('b')").unwrap();
        let started = site.node(0).connection(setup).import(&path, 1).start().await;
        assert_fails(started, "cannot rebuild the index by_name: UNIQUE constraint failed");
    }
}

#[tokio::test]
async fn an_import_keeps_an_index_whose_function_or_collation_is_not_registered() {
    for key in ["own(name)", "name COLLATE folded"] {
        let site = Site::new(1);
        let path = site.path("app.db");
        let original = open_with_setup(&path);
        let flags = FunctionFlags::SQLITE_DETERMINISTIC;
        original.create_scalar_function("own", 1, flags, |call| call.get::<String>(0)).unwrap();
        original.execute_batch(&names_indexed_by(key)).unwrap();
        let db = site.node(0).import(&path, 1).start().await.unwrap();
        let names = db.query::<String>("SELECT name FROM names ORDER BY rowid", ()).await;
        assert_eq!(names.unwrap(), ["a", "B"]);
        db.shutdown().await.unwrap();

        // This is the remedy that the warning gives.
        let node = site.node(0).migrations(["SELECT 1", "REINDEX by_name"]).connection(move |db| {
            db.create_scalar_function("own", 1, flags, |call| Ok(call.get::<String>(0)? + "!"))?;
            db.create_collation("folded", str::cmp)
        });
        let db = node.start().await.unwrap();
        assert_eq!(db.query_one::<String>("PRAGMA integrity_check", ()).await.unwrap(), "ok");
    }
}

#[tokio::test]
async fn a_checkpoint_of_the_imported_file_does_not_prevent_a_restart() {
    let site = Site::new(1);
    let path = site.path("app.db");
    let original = Connection::open(&path).unwrap();
    // The write-ahead log keeps frames from before its restart, and the database then shrinks.
    for sql in [
        "PRAGMA journal_mode = wal",
        MIGRATIONS[0],
        "INSERT INTO posts (body) VALUES (zeroblob(200000))",
        "PRAGMA wal_checkpoint(RESTART)",
        "DELETE FROM posts",
        "VACUUM",
        INSERT,
    ] {
        original.execute_batch(sql).unwrap();
    }
    let configure = |node: Builder| node.migrations([MIGRATIONS[0]]).import(&path, 1);
    stop(site.start(configure).await).await;
    let before = fs::read(&path).unwrap();
    drop(original);
    assert_ne!(fs::read(&path).unwrap(), before);
    let db = site.start(configure).await.remove(0);
    assert_eq!(db.query_one::<String>("SELECT body FROM posts", ()).await.unwrap(), "a raft");
}

#[tokio::test]
async fn an_import_or_a_restore_fails_on_the_directory_of_a_rehearsal() {
    let (site, db) = single(MIGRATIONS[0]).await;
    let [backup, plain] = ["backup", "plain"].map(|name| site.path(name));
    db.raft().backup(fs::File::create(&backup).unwrap()).await.unwrap();
    db.export(&plain).await.unwrap();
    db.shutdown().await.unwrap();
    let node = || site.node(0).migrations([MIGRATIONS[0]]);
    assert_fails(node().import(&plain, 1).start().await, "did not begin with");
    assert_fails(node().restore(&backup).start().await, "did not begin with");
    node().start().await.unwrap();
}

/// Writes a database that has `rows` posts, and returns its path.
fn write_posts(site: &Site, rows: usize) -> PathBuf {
    let path = site.path(&format!("{rows}.db"));
    let db = Connection::open(&path).unwrap();
    db.execute_batch(MIGRATIONS[0]).unwrap();
    db.execute_batch(&[INSERT, ";"].concat().repeat(rows)).unwrap();
    path
}

/// Waits until the cluster has three voters and no other member.
async fn until_complete(nodes: &[Db]) {
    for node in nodes {
        let is_complete = async || {
            let membership = node.raft().status().await.unwrap().membership;
            let sizes = [membership.voters().count(), membership.members.len()];
            !membership.is_joint() && sizes == [3, 3]
        };
        soon(async { while !is_complete().await {} }).await;
    }
}

async fn wipe(site: &Site, nodes: &[Db], at: usize) {
    until_complete(nodes).await;
    nodes[at].clone().shutdown().await.unwrap();
    fs::remove_dir_all(site.path(&at.to_string())).unwrap();
}

#[tokio::test]
async fn an_empty_seed_with_a_file_does_not_join_a_running_rehearsal() {
    for began_empty in [true, false] {
        let site = Site::new(3);
        let [test, real] = [1, 2].map(|rows| write_posts(&site, rows));
        let rehearsal = |node: Builder| match began_empty {
            true => node.migrations([MIGRATIONS[0]]),
            false => node.migrations([MIGRATIONS[0]]).import(&test, 1),
        };
        let nodes = site.start(rehearsal).await;
        let backup = site.path("backup");
        nodes[0].raft().backup(fs::File::create(&backup).unwrap()).await.unwrap();
        // Only members that have learned the origin from the founder remain.
        let founder = (0..3).min_by_key(|at| &site.seeds[*at]).unwrap();
        wipe(&site, &nodes, founder).await;
        let survivor = &nodes[(founder + 1) % 3];
        let next_id = async || survivor.raft().status().await.unwrap().membership.next_id;
        let before = next_id().await;

        let node = || site.node(founder).migrations([MIGRATIONS[0]]);
        assert_fails(soon(node().import(&real, 1).start()).await, "did not begin with");
        assert_fails(soon(node().restore(&backup).start()).await, "did not begin with");
        survivor.execute(INSERT, ()).await.unwrap();
        assert_eq!(next_id().await, before, "the node has asked to join");
        soon(rehearsal(site.node(founder)).start()).await.unwrap();
    }
}

#[tokio::test]
async fn members_that_joined_without_the_file_know_the_origin_of_their_cluster() {
    let site = Site::new(3);
    let [real, other] = [1, 2].map(|rows| write_posts(&site, rows));
    let plain = |at| site.node(at).migrations([MIGRATIONS[0]]);
    let mut nodes = site.start(|node| node.migrations([MIGRATIONS[0]]).import(&real, 1)).await;
    wipe(&site, &nodes, 1).await;
    nodes[1] = soon(plain(1).start()).await.unwrap();
    wipe(&site, &nodes, 2).await;
    nodes[2] = soon(plain(2).import(site.path("missing"), 1).start()).await.unwrap();

    wipe(&site, &nodes, 0).await;
    assert_fails(soon(plain(0).import(&other, 1).start()).await, "did not begin with");
    nodes[0] = soon(plain(0).import(&real, 1).start()).await.unwrap();
    until_complete(&nodes).await;
    stop(nodes).await;
    let nodes = site.start(|node| node.migrations([MIGRATIONS[0]]).import(&real, 1)).await;
    assert_eq!(nodes[1].query_one::<i64>("SELECT count(*) FROM posts", ()).await.unwrap(), 1);
}

#[tokio::test]
async fn any_file_joins_a_cluster_of_unknown_origin() {
    let site = Site::new(3);
    let files = [1, 2].map(|rows| write_posts(&site, rows));
    let plain = |node: Builder| node.migrations([MIGRATIONS[0]]);
    let nodes = site.start(plain).await;
    contents(&nodes).await;
    stop(nodes).await;
    // An earlier release has no record.
    for at in 0..3 {
        fs::remove_file(site.path(&format!("{at}/raft/origin"))).unwrap();
    }
    let mut nodes = site.start(plain).await;
    // The second node must not take the file of the first for the origin of the cluster.
    for (at, file) in files.iter().enumerate() {
        wipe(&site, &nodes, at).await;
        nodes[at] = soon(plain(site.node(at)).import(file, 1).start()).await.unwrap();
    }
}

#[cfg(feature = "tls")]
#[tokio::test]
async fn a_node_beyond_loopback_needs_a_secret_or_a_trusted_network() {
    let site = Site::new(1);
    let start = |node: Builder| node.start_with(|node| node.listen("0.0.0.0:0"));
    assert_fails(start(site.node(0)).await, "not a loopback address");
    let secret = kontiki_sqlite::Secret::new("0123456789abcdef0123456789abcdef").unwrap();
    for node in [site.node(0).secret(secret), site.node(0).trust_network()] {
        start(node).await.unwrap().shutdown().await.unwrap();
    }
}

#[cfg(unix)]
#[tokio::test]
async fn the_files_are_private_also_after_an_upgrade() {
    use kontiki_test_support::permissions::{expose, exposed};

    let (site, db) = single(MIGRATIONS[0]).await;
    let dir = site.path("0");
    db.execute(INSERT, ()).await.unwrap();
    assert!(dir.join("data.sqlite-wal").exists());
    assert_eq!(exposed(&dir), [""; 0]);
    db.shutdown().await.unwrap();

    expose(&dir, &[""]);
    let db = site.start(|node| node.migrations([MIGRATIONS[0]])).await.remove(0);
    assert_eq!(exposed(&dir), [""; 0]);
    db.export(dir.join("export")).await.unwrap();
    assert_eq!(exposed(&dir), [""; 0]);
    db.shutdown().await.unwrap();

    // An export is not the library's file, and the directory is now shared with it.
    expose(&dir, &["export", "data.sqlite"]);
    for name in ["export", "data.sqlite"] {
        kontiki_sqlite::Sqlite::open(dir.join(name)).unwrap();
    }
    assert_eq!(exposed(&dir), ["", "export"]);
}
