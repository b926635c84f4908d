//! Lists of SQL migrations.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use kontiki_sqlite::{
    Db,
    rusqlite::{self, Connection, functions::FunctionFlags},
    sql::Error,
};

use crate::{
    app::{soon, until},
    site::{Site, assert_fails, contents, single, stop},
};

const FIRST: &str = "CREATE TABLE t (\na\n)";
const SECOND: &str = "PRAGMA journal_mode=WAL; BEGIN; ALTER TABLE t ADD b; COMMIT;";
const DUPLICATES: &str = "CREATE TABLE t (a); INSERT INTO t VALUES (1), (1)";
const UNIQUE: &str = "CREATE UNIQUE INDEX once ON t (a)";

#[tokio::test]
async fn an_edit_is_reported_at_startup() {
    let (site, db) = single(FIRST).await;
    db.execute("INSERT INTO t VALUES (1)", ()).await.unwrap();
    db.shutdown().await.unwrap();
    let edited = site.node(0).migrations(["CREATE TABLE t (a, b)"]).start().await;
    assert!(
        matches!(edited, Err(Error::EditedMigration { version: 1, applied }) if applied == FIRST)
    );
    let from_windows = format!("\u{feff}{}", FIRST.replace('\n', "\r\n"));
    site.node(0).migrations([from_windows]).start().await.unwrap();
}

async fn found(site: &Site, scripts: [&str; 3]) -> [Result<Db, Error>; 3] {
    let start = |at: usize| Box::pin(soon(site.node(at).migrations([scripts[at]]).start()));
    tokio::join!(start(0), start(1), start(2)).into()
}

#[tokio::test]
async fn only_the_founder_with_another_first_migration_stops() {
    let found_with = async |odd: usize| {
        let site = Site::new(3);
        let mut scripts = [FIRST; 3];
        scripts[odd] = "CREATE TABLE u (a)";
        let mut nodes = Vec::from(found(&site, scripts).await);
        let error = match nodes.remove(odd) {
            Ok(node) => soon(node.stopped()).await,
            Err(error) => error,
        };
        assert_fails(Err::<(), _>(error), "migration");
        for node in &nodes {
            node.as_ref().unwrap().execute("INSERT INTO t VALUES (1)", ()).await.unwrap();
        }
    };
    for odd in 0..3 {
        found_with(odd).await;
    }
}

#[tokio::test]
async fn founders_wait_until_most_have_the_same_first_migration() {
    let site = Site::new(3);
    let scripts = [FIRST, "CREATE TABLE u (a)", "CREATE TABLE v (a)"];
    let [first, second, _third] = found(&site, scripts).await.map(Result::unwrap);
    until(async || first.raft().database_status().migration_failure.is_some()).await;
    second.shutdown().await.unwrap();
    let second = site.node(1).migrations([FIRST]).start().await.unwrap();
    second.execute("INSERT INTO t VALUES (1)", ()).await.unwrap();
    until(async || first.raft().database_status().migration_failure.is_none()).await;
}

#[tokio::test]
async fn a_failed_migration_can_be_corrected() {
    let site = Site::new(1);
    assert_fails(site.node(0).migrations(["CREATE TABEL t (a)"]).start().await, "syntax error");
    site.node(0).migrations([FIRST]).start().await.unwrap().shutdown().await.unwrap();
    let violating = "ALTER TABLE t ADD b CHECK (b); INSERT INTO t VALUES (0, 0)";
    let db = site.node(0).migrations([FIRST, violating]).start().await.unwrap();
    until(async || db.raft().database_status().migration_failure.is_some()).await;
    db.execute("INSERT INTO t VALUES (1)", ()).await.unwrap();
    assert_fails(db.execute("UPDATE t SET b = 2", ()).await, "version 2 failed: CHECK");
    db.shutdown().await.unwrap();
    let db = site.node(0).migrations([FIRST, SECOND]).start().await.unwrap();
    assert_eq!(db.execute("UPDATE t SET b = 2", ()).await.unwrap().changes, 1);
}

#[tokio::test]
async fn a_rolling_upgrade_serves_the_old_schema_until_its_end() {
    let site = Site::new(3);
    let mut nodes = site.start(|node| node.migrations([FIRST])).await;
    for (at, node) in nodes.iter_mut().enumerate() {
        node.clone().shutdown().await.unwrap();
        *node = site.node(at).migrations([FIRST, SECOND]).start().await.unwrap();
        node.execute("INSERT INTO t (a) VALUES (1)", ()).await.unwrap();
        assert!(at == 2 || node.raft().database_status().version == 1);
    }
    assert_eq!(nodes[0].execute("UPDATE t SET b = 2", ()).await.unwrap().changes, 3);
    contents(&nodes).await;
    let versions = || nodes[0].raft().database_status().engine_versions;
    until(async || versions().values().eq([rusqlite::version(); 3])).await;
}

#[tokio::test]
async fn a_script_that_does_not_compile_fails_the_start_of_the_first_upgraded_node() {
    let site = Site::new(3);
    let first = format!("{FIRST}; CREATE VIRTUAL TABLE words USING fts5(word); ANALYZE");
    let mut nodes = site.start(|node| node.migrations([&first])).await;
    nodes.remove(0).shutdown().await.unwrap();
    for (script, reason) in [
        ("CREATE TABEL u (a)", "syntax error"),
        ("ALTER TABLE u ADD c", "no such table: u"),
        ("CREATE VIRTUAL TABLE u USING fts6(a)", "no such module: fts6"),
        // The first statement fails only without data.
        (
            "CREATE TABLE u (a NOT NULL); INSERT INTO u SELECT max(b) FROM t; UPDATE t SET c = 1",
            "no such column: c",
        ),
    ] {
        let started = site.node(0).migrations([&first, SECOND, script]).start().await;
        assert!(matches!(started, Err(Error::Migration { version: 3, .. })), "{started:?}");
        assert_fails(started, reason);
        nodes[0].execute("INSERT INTO t VALUES (1)", ()).await.unwrap();
    }
}

#[tokio::test]
async fn a_syntax_error_fails_the_start_without_a_quorum() {
    let site = Site::new(2);
    stop(site.start(|node| node.migrations([FIRST])).await).await;
    let scripts = [FIRST, "DROP TABEL t"];
    assert_fails(site.node(0).migrations(scripts).start().await, "syntax error");
    site.start(|node| node.migrations(scripts).hold_version(1)).await;
}

#[tokio::test]
async fn the_scripts_after_an_import_are_checked() {
    let site = Site::new(1);
    Connection::open(site.path("plain")).unwrap().execute_batch(DUPLICATES).unwrap();
    let start = |second| {
        site.node(0).migrations(["never run", second]).import(site.path("plain"), 1).start()
    };
    assert_fails(start("ALTER TABLE u ADD b").await, "version 2 failed: no such table: u");
    let db = start(UNIQUE).await.unwrap();
    until(async || db.raft().database_status().migration_failure.is_some()).await;
}

#[tokio::test]
async fn a_copy_that_is_behind_does_not_fail_the_start() {
    let site = Site::new(3);
    let mut nodes = site.start(|node| node.migrations([FIRST])).await;
    nodes.remove(0).shutdown().await.unwrap();
    nodes[0]
        .execute("CREATE TABLE later (id INTEGER PRIMARY KEY AUTOINCREMENT)", ())
        .await
        .unwrap();
    nodes[0].execute("CREATE INDEX whole ON later (floor(id))", ()).await.unwrap();
    // Only the failure of the last statement ends the wait of `start`.
    let second = "ALTER TABLE later ADD b CHECK (b); DROP INDEX whole; ANALYZE;
        DELETE FROM sqlite_sequence; DELETE FROM sqlite_stat1; INSERT INTO later VALUES (1, 0)";
    let db = site.node(0).migrations([FIRST, second]).start().await.unwrap();
    db.execute("INSERT INTO later VALUES (1)", ()).await.unwrap();
}

#[tokio::test]
async fn the_first_upgraded_node_reports_a_failure_and_the_members_that_it_waits_for() {
    let site = Site::new(3);
    let mut nodes = site.start(|node| node.migrations([DUPLICATES])).await;
    let ids: Vec<_> = nodes.iter().map(|node| node.raft().identity().id).collect();
    nodes.remove(0).shutdown().await.unwrap();
    let db = site.node(0).migrations([DUPLICATES, UNIQUE]).start().await.unwrap();
    let status = || db.raft().database_status();
    let failure = status().migration_failure.unwrap();
    assert_eq!((failure.version, failure.node), (2, Some(ids[0])));
    assert!(failure.reason.contains("UNIQUE"), "{failure:?}");
    let mut others = ids[1..].to_vec();
    others.sort();
    assert_eq!(status().migration_waits_for, others);
    assert_eq!(nodes[0].raft().database_status().migration_waits_for, []);

    nodes[0].execute("DELETE FROM t WHERE rowid = 2", ()).await.unwrap();
    until(async || status().migration_failure.is_none()).await;
    assert_eq!((status().version, status().migration_waits_for), (1, others));
}

#[tokio::test]
async fn only_the_first_upgraded_node_tries_a_good_migration_early() {
    let site = Site::new(3);
    let nodes = site.start(|node| node.migrations([FIRST])).await;
    let calls = [(); 3].map(|()| Arc::new(AtomicU64::new(0)));
    let upgrade = async |at: usize, held: u32| {
        drop(nodes[at].clone().shutdown().await); // it may have stopped before
        let calls = Arc::clone(&calls[at]);
        let node = site.node(at).migrations([FIRST, "INSERT INTO t VALUES (counted())"]);
        let node = node.hold_version(held).connection(move |db| {
            let calls = Arc::clone(&calls);
            db.create_scalar_function("counted", 0, FunctionFlags::SQLITE_UTF8, move |_| {
                calls.fetch_add(1, Relaxed);
                Ok(1)
            })
        });
        node.start().await.unwrap()
    };
    let last = nodes[2].raft().identity().id;
    let held = upgrade(2, 1).await;
    until(async || held.raft().database_status().migration_waits_for == [last]).await;
    let (first, second) = tokio::join!(upgrade(0, 2), async {
        until(async || calls[0].load(Relaxed) == 1).await;
        upgrade(1, 2).await
    });
    for node in [&first, &second] {
        until(async || node.raft().database_status().migration_waits_for == [last]).await;
    }
    assert_eq!(calls.each_ref().map(|calls| calls.load(Relaxed)), [1, 0, 0]);

    held.shutdown().await.unwrap();
    let _third = upgrade(2, 2).await;
    until(async || first.raft().database_status().version == 2).await;
    assert_eq!(first.raft().database_status().migration_waits_for, []);
}

#[tokio::test]
async fn an_upgrade_cannot_fill_and_rename_an_index_that_merges_at_the_commit() {
    let create = "CREATE VIRTUAL TABLE f USING fts4(t); INSERT INTO f (f) VALUES ('automerge=2')";
    let fill = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 4000)
        INSERT INTO f SELECT hex(i * 7919) || 'abcdefghijklmnopqrstuvwxyz' FROM n";
    let rename = "ALTER TABLE f RENAME TO g";
    let site = Site::new(1);
    let at_once = format!("{create}; {fill}; {rename}");
    assert_fails(site.node(0).migrations([at_once]).start().await, "automerge");
    site.node(0).migrations([create]).start().await.unwrap().shutdown().await.unwrap();
    for last in [rename, "DROP TABLE f"] {
        let db = site.node(0).migrations([create, fill, last]).start().await.unwrap();
        until(async || db.raft().database_status().migration_failure.is_some()).await;
        let failure = db.raft().database_status().migration_failure.unwrap();
        assert!(failure.reason.contains("automerge"), "{failure:?}");
        db.shutdown().await.unwrap();
    }
    // A few rows do not start a merge, so a new cluster can run the scripts of an old one.
    let site = Site::new(1);
    let node = site.node(0).migrations([create, "INSERT INTO f VALUES ('a')", rename]);
    let db = node.start().await.unwrap();
    assert_eq!(db.after_migration(3).query::<String>("SELECT t FROM g", ()).await.unwrap(), ["a"]);
}
