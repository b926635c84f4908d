//! Statements that are sent while a migration is pending.

use std::{
    fs::File,
    sync::{Arc, Condvar, Mutex},
    time::Duration,
};

use kontiki_sqlite::{
    Db,
    rusqlite::functions::FunctionFlags,
    sql::{Batch, Transaction},
};
use tokio::time::timeout;

use crate::{
    app::{soon, until},
    site::{Site, assert_fails, contents, single},
};

const FIRST: &str = r#"CREATE TABLE notes (id INTEGER PRIMARY KEY, title);
    CREATE TABLE users (deleted_at);
    CREATE VIEW drafts AS SELECT * FROM notes WHERE title = "draft";
    INSERT INTO notes (title) VALUES ('a'), ('b'), ('draft')"#;
const SECOND: &str =
    "ALTER TABLE notes ADD COLUMN Deleted_At; ALTER TABLE notes ADD added DEFAULT 7;
    INSERT INTO users VALUES (1); CREATE UNIQUE INDEX titles ON notes (title)";
const PURGE: &str = r#"DELETE FROM "notes" WHERE "title" != 'kept' AND "deleted_at" IS NOT NULL"#;

#[derive(Debug, serde::Deserialize)]
struct Note {
    added: i64,
}

#[derive(Debug, serde::Deserialize)]
struct Lenient {
    added: Option<i64>,
}

#[derive(Debug, serde::Deserialize)]
struct Unrelated {
    #[serde(default)]
    never_stored: i64,
}

async fn count(db: &Db) -> i64 {
    db.query_one("SELECT count(*) FROM notes", ()).await.unwrap()
}

#[tokio::test]
async fn a_rolling_upgrade_takes_no_new_column_for_a_string() {
    let site = Site::new(3);
    let mut nodes = site.start(|node| node.migrations([FIRST])).await;
    let upgrade = async |at: usize, old: Db| {
        old.shutdown().await.unwrap();
        site.node(at).migrations([FIRST, SECOND]).start().await.unwrap()
    };
    let db = upgrade(0, nodes.remove(0)).await;
    let select = r#"SELECT DISTINCT "deleted_at" FROM notes"#;
    assert_fails(db.query_stale::<String>(select, ()).await, "no such column: deleted_at");

    let mut own_table = Batch::new();
    own_table
        .push("CREATE TABLE tags (tag)", ())
        .push(r#"INSERT INTO tags ("tag") VALUES ('new')"#, ());
    let mut after_own_table = Batch::new();
    after_own_table.push("CREATE TABLE other (a)", ()).push(PURGE, ());
    let upsert = "INSERT INTO notes (title) VALUES ('a') ON CONFLICT (title) DO NOTHING";
    // This client reaches only a node without the script.
    let client = super::rehearsal::remote(&nodes[1]);
    let offered = async || db.raft().database_status().migration_waits_for.len() == 2;
    until(offered).await;
    let patience = Duration::from_millis(1_500);
    let (written, read) = tokio::join!(
        timeout(patience, client.execute(PURGE, ())),
        timeout(patience, client.query::<Option<String>>(select, ()))
    );
    assert!(written.is_err() && read.is_err(), "{written:?} {read:?}");
    assert_fails(nodes[1].execute(PURGE, ()).await, "no such column");
    drop(client);
    let client = super::rehearsal::remote(&db);
    let everything = "SELECT * FROM notes WHERE id = ?; -- one";
    let waiting = async {
        tokio::join!(
            client.execute(PURGE, ()),
            client.query_one::<Note>(everything, [1]),
            async {
                let body = move |tx: &Transaction| tx.query_one::<Lenient>(everything, [1]);
                let (queried, read) =
                    tokio::join!(db.query_one::<Lenient>(everything, [1]), db.transaction(body));
                assert_eq!([queried.unwrap().added, read.unwrap().added], [Some(7); 2]);
                db.query_one::<Note>(everything, [1]).await
            },
            db.execute(PURGE, ()),
            db.batch(after_own_table),
            db.execute(upsert, ()),
            db.query::<Option<String>>(select, ()),
        )
    };
    let others = async {
        // These need nothing new, although the view has a string in double quotes.
        db.execute(r#"UPDATE notes SET "title" = 'c' WHERE id IN (SELECT id FROM drafts)"#, ())
            .await
            .unwrap();
        db.batch(own_table).await.unwrap();
        assert_eq!(db.query_one::<Unrelated>(everything, [1]).await.unwrap().never_stored, 0);
        assert_eq!((count(&db).await, db.raft().database_status().version), (3, 1));
        let [second, third] = nodes.try_into().unwrap();
        [upgrade(1, second).await, upgrade(2, third).await]
    };
    let ((sent, fetched, note, purged, batch, upserted, selected), others) =
        soon(Box::pin(async { tokio::join!(waiting, others) })).await;
    assert_eq!(
        [purged.unwrap().changes, batch.unwrap()[1].changes, upserted.unwrap().changes],
        [0; 3]
    );
    assert_eq!((sent.unwrap().changes, fetched.unwrap().added, note.unwrap().added), (0, 7, 7));
    assert_eq!(selected.unwrap(), [None]);
    assert_eq!(count(&db).await, 3);
    contents(&others).await;
}

#[tokio::test]
async fn a_held_or_failed_migration_keeps_its_columns_from_statements() {
    let (site, db) = single(FIRST).await;
    assert_fails(db.query::<Note>("SELECT * FROM notes", ()).await, "missing field `added`");
    db.shutdown().await.unwrap();
    let db = site.node(0).migrations([FIRST, SECOND]).hold_version(1).start().await.unwrap();
    assert!(timeout(Duration::from_millis(200), db.execute(PURGE, ())).await.is_err());
    let view = r#"CREATE VIEW trash AS SELECT id FROM notes WHERE "deleted_at" IS NOT NULL"#;
    assert!(timeout(Duration::from_millis(200), db.execute(view, ())).await.is_err());
    // No migration can give this query another column.
    let total = "SELECT count(*) * 2 AS total FROM notes";
    assert_eq!(db.query_one::<Lenient>(total, ()).await.unwrap().added, None);
    db.transaction(move |tx| tx.query_one::<Lenient>(total, ())).await.unwrap();
    db.execute("INSERT INTO notes (title) VALUES ('a')", ()).await.unwrap();
    assert_eq!(count(&db).await, 4);
    db.shutdown().await.unwrap();

    let db = site.node(0).migrations([FIRST, SECOND]).start().await.unwrap();
    until(async || db.raft().database_status().migration_failure.is_some()).await;
    assert_fails(db.execute(PURGE, ()).await, "version 2 failed: UNIQUE");
    assert_eq!(count(&db).await, 4);
    db.execute("DELETE FROM notes WHERE id = 4", ()).await.unwrap();
    assert_eq!(db.execute(PURGE, ()).await.unwrap().changes, 0);
}

#[tokio::test]
async fn a_statement_does_not_wait_for_a_held_migration_that_it_does_not_need() {
    let site = Site::new(2);
    let [first, second] = site.start(|node| node.migrations([FIRST])).await.try_into().unwrap();
    let upgrade = async |at: usize, old: Db| {
        old.shutdown().await.unwrap();
        let scripts = [FIRST, SECOND, "ALTER TABLE notes ADD later"];
        site.node(at).migrations(scripts).hold_version(2).start().await.unwrap()
    };
    let db = upgrade(0, first).await;
    let (purged, _second) = tokio::join!(db.execute(PURGE, ()), upgrade(1, second));
    assert_eq!(purged.unwrap().changes, 0);
}

#[tokio::test]
async fn a_mistake_in_a_later_migration_stops_only_a_new_cluster() {
    let site = Site::new(1);
    for _ in 0..2 {
        let started =
            site.node(0).migrations([FIRST, SECOND, "ALTER TABLE ntoes ADD a"]).start().await;
        assert_fails(started, "version 3 failed: no such table: ntoes");
    }

    // This migration needs a table that a statement has created.
    let site = Site::new(3);
    let nodes = site.start(|node| node.migrations([FIRST])).await;
    nodes[0].execute("CREATE TABLE later (a)", ()).await.unwrap();
    crate::site::stop(nodes).await;
    let scripts = [FIRST, "ALTER TABLE later ADD b"];
    let mut nodes = site.start(|node| node.migrations(scripts)).await;
    nodes.remove(0).shutdown().await.unwrap();
    std::fs::remove_dir_all(site.path("0")).unwrap();
    let replacement = soon(site.node(0).migrations(scripts).start()).await.unwrap();
    replacement.execute("INSERT INTO later VALUES (1, 2)", ()).await.unwrap();
}

#[tokio::test]
async fn a_pending_script_takes_no_unknown_name_for_a_string() {
    let old = r#"INSERT INTO notes (title) VALUES ("old")"#;
    let site = Site::new(1);
    site.node(0).migrations([FIRST, old]).start().await.unwrap().shutdown().await.unwrap();
    for script in [PURGE, r#"CREATE INDEX titles ON notes ("deleted_at")"#] {
        let started = site.node(0).migrations([FIRST, old, script]).start().await;
        assert_fails(started, "version 3 failed: no such column: deleted_at");
    }
    let db = site.node(0).migrations([FIRST, old, SECOND, PURGE]).start().await.unwrap();
    assert_eq!((count(&db).await, db.raft().database_status().version), (4, 4));
}

#[tokio::test]
async fn a_pending_script_does_not_run_while_it_is_checked() {
    let (site, db) = single(FIRST).await;
    db.shutdown().await.unwrap();
    let script = format!("{PURGE}; SELECT counted()");
    let runs = Arc::new((Mutex::new(0), Condvar::new()));
    let node = site.node(0).migrations([FIRST, &script]).connection(move |db| {
        // The check is in memory. It leaves the time for a trial and a commit.
        if db.path() == Some("") {
            let (count, patience) = (runs.0.lock().unwrap(), Duration::from_millis(500));
            drop(runs.1.wait_timeout_while(count, patience, |count| *count < 2));
        }
        let runs = Arc::clone(&runs);
        db.create_scalar_function("counted", 0, FunctionFlags::SQLITE_UTF8, move |_| {
            *runs.0.lock().unwrap() += 1;
            runs.1.notify_all();
            Ok(0)
        })
    });
    assert_fails(node.start().await, "no such column: deleted_at");
    assert_eq!(count(&site.node(0).migrations([FIRST]).start().await.unwrap()).await, 3);
}

#[tokio::test]
async fn a_restore_repeats_a_script_whose_strings_are_in_double_quotes() {
    let (old_site, db) = single(FIRST).await;
    let backup = old_site.path("backup");
    db.raft().backup(File::create(&backup).unwrap()).await.unwrap();
    let site = Site::new(1);
    let node = site.node(0).migrations([FIRST, r#"INSERT INTO notes (title) VALUES ("old")"#]);
    assert_eq!(count(&node.restore(backup).start().await.unwrap().after_migration(2)).await, 4);
}
