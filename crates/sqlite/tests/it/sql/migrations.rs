//! Lists of SQL migrations.

use kontiki_sqlite::{Db, rusqlite, sql::Error};

use crate::{
    app::{soon, until},
    site::{Site, assert_fails, contents, single},
};

const FIRST: &str = "CREATE TABLE t (\na\n)";
const SECOND: &str = "PRAGMA journal_mode=WAL; BEGIN; ALTER TABLE t ADD b; COMMIT;";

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
    let start = |at: usize| soon(site.node(at).migrations([scripts[at]]).start());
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
    let db = site.node(0).migrations([FIRST, "ALTER TABLE u ADD b"]).start().await.unwrap();
    until(async || db.raft().database_status().migration_failure.is_some()).await;
    db.execute("INSERT INTO t VALUES (1)", ()).await.unwrap();
    assert_fails(db.execute("UPDATE t SET b = 2", ()).await, "version 2 failed: no such table: u");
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
