//! SQL that applications for plain SQLite use.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use kontiki_sqlite::{
    rusqlite::functions::FunctionFlags,
    sql::{Batch, Value},
};
use serde_json::json;

use crate::{
    app::until,
    site::{Site, assert_fails, contents, single},
};

const FAMILY: &str = "CREATE TABLE parents (id INTEGER PRIMARY KEY AUTOINCREMENT);
    CREATE TABLE children (id INTEGER PRIMARY KEY, parent REFERENCES parents ON DELETE CASCADE);
    CREATE TABLE toys (child REFERENCES children ON DELETE CASCADE);
    INSERT INTO parents VALUES (1), (2);
    INSERT INTO children VALUES (1, 1), (2, 2);
    INSERT INTO toys VALUES (1), (2)";

const PURE: FunctionFlags = FunctionFlags::SQLITE_DETERMINISTIC;

fn rebuild(table: &str, columns: &str) -> String {
    format!(
        "CREATE TABLE new_{table} (id INTEGER PRIMARY KEY{columns});
         INSERT INTO new_{table} SELECT * FROM {table};
         DROP TABLE {table};
         ALTER TABLE new_{table} RENAME TO {table};"
    )
}

#[tokio::test]
async fn foreign_keys_can_be_turned_off_anywhere_in_a_script() {
    let parents = rebuild("parents", "");
    let children = rebuild("children", ", parent NOT NULL REFERENCES parents ON DELETE CASCADE");
    let trigger = "CREATE TRIGGER t AFTER INSERT ON toys BEGIN SELECT 1; SELECT ';'; END;";
    for script in [
        format!(
            "-- a comment\nCREATE TABLE a (b); PRAGMA defer_foreign_keys=ON; PRAGMA foreign_keys=OFF; {parents} {children}
             PRAGMA foreign_key_check; PRAGMA foreign_keys=ON; PRAGMA defer_foreign_keys=OFF; {trigger}"
        ),
        format!("{trigger} PRAGMA foreign_keys=OFF;--> a comment\n{parents} PRAGMA foreign_keys=ON; {children}"),
        format!("BEGIN; PRAGMA main.foreign_keys('false'); {parents} END TRANSACTION; PRAGMA foreign_keys = 1;"),
    ] {
        let site = Site::new(1);
        let cascade = format!("{script} DELETE FROM parents WHERE id = 1");
        let db = site.node(0).migrations([FAMILY, &cascade]).start().await.unwrap();
        let toys = db.after_migration(2).query::<i64>("SELECT child FROM toys", ()).await;
        assert_eq!(toys.unwrap(), [2], "{script}");
    }

    let (site, db) = single(FAMILY).await;
    db.shutdown().await.unwrap();
    let orphaning = "SELECT 1; PRAGMA foreign_keys = off; DELETE FROM parents; PRAGMA foreign_keys = on; SELECT 1";
    let db = site.node(0).migrations([FAMILY, orphaning]).start().await.unwrap();
    until(async || db.raft().database_status().migration_failure.is_some()).await;
    let failure = db.raft().database_status().migration_failure.unwrap();
    assert!(failure.reason.contains("refers to a missing row"), "{failure:?}");
}

#[tokio::test]
async fn a_sequence_can_be_set() {
    let (_site, db) = single(FAMILY).await;
    let set = "UPDATE sqlite_sequence SET seq = ? WHERE name = 'parents'";
    let insert = "INSERT INTO parents DEFAULT VALUES";
    db.execute(set, [99]).await.unwrap();
    assert_eq!(db.execute(insert, ()).await.unwrap().last_insert_rowid, 100);
    assert_fails(db.execute(set, [i64::MAX]).await, "largest rowid");
    db.execute(set, [1e30]).await.unwrap();
    assert_fails(db.execute(insert, ()).await, "largest rowid");
}

#[tokio::test]
async fn the_last_rowid_is_known_within_a_batch_or_a_trigger() {
    let (_site, db) = single(FAMILY).await;
    let trigger = "CREATE TRIGGER gift AFTER INSERT ON children BEGIN INSERT INTO toys VALUES (last_insert_rowid()); END";
    db.execute(trigger, ()).await.unwrap();
    let child = "INSERT INTO children VALUES (7, Last_Insert_Rowid ())";
    let mut batch = Batch::new();
    batch.push("INSERT INTO parents DEFAULT VALUES", ()).push(child, ());
    db.batch(batch).await.unwrap();
    let family = "SELECT parent, child FROM children JOIN toys ON child = id WHERE id = 7";
    assert_eq!(db.query_one::<(i64, i64)>(family, ()).await.unwrap(), (3, 7));
    assert_fails(db.execute(child, ()).await, "in the same batch");
}

#[tokio::test]
async fn mathematical_functions_work_unless_the_application_has_its_own() {
    let site = Site::new(1);
    let schema = "CREATE TABLE t (a, root AS (sqrt(a))); CREATE INDEX whole ON t (floor(a))";
    let node = site.node(0).migrations([schema]).connection(|db| {
        db.create_scalar_function("trunc", -1, PURE, |_| Ok("own"))?;
        db.create_scalar_function("random", 0, PURE, |_| Ok(4))
    });
    let db = node.start().await.unwrap();
    db.execute("INSERT INTO t VALUES (6.25)", ()).await.unwrap();
    let sql = "SELECT root, floor(-a), ceil(a), floor(7), ceil(' 3 '), ceil('.5'), floor('inf'), sqrt(-1), trunc(a), random() FROM t";
    let expected = json!([[2.5, -7.0, 7.0, 7, 3, 1.0, null, null, "own", 4]]);
    assert_eq!(json!(db.execute(sql, ()).await.unwrap().rows), expected);
    let queried = db.query_one::<(f64, f64)>("SELECT root, floor(a) FROM t", ()).await;
    assert_eq!(queried.unwrap(), (2.5, 6.0));
    assert!(db.raft().compare_databases().await.unwrap().is_equal());
}

#[tokio::test]
async fn a_string_is_not_taken_for_a_reserved_table() {
    let (_site, db) = single("CREATE TABLE t (a); ANALYZE").await;
    let insert = "INSERT INTO t VALUES ('dbstat'), ('it''sqlite_stat1'), ('_kontiki_migrations') RETURNING a";
    assert_eq!(db.execute(insert, ()).await.unwrap().rows[0], [Value::Text("dbstat".into())]);
    assert_fails(db.execute("INSERT INTO missing VALUES ('dbstat')", ()).await, "no such table");
    for sql in ["DELETE FROM 'sqlite_stat1'", "SELECT 'dbstat' FROM t, '_kontiki_migrations'"] {
        assert_fails(db.execute(sql, ()).await, "only be used in a query");
    }
}

#[tokio::test]
async fn numbered_parameters_are_never_swapped() {
    let (_site, db) =
        single("CREATE TABLE t (id, text); INSERT INTO t VALUES (1, 0), (2, 0)").await;
    let swapped = "UPDATE t SET text = $2 WHERE id = $1";
    assert_fails(db.execute(swapped, (1, 2)).await, "write ?N");
    assert_fails(db.query::<i64>("SELECT $2 - $1", (1, 2)).await, "write ?N");

    let serve = async |request: serde_json::Value| {
        json!(db.raft().serve(serde_json::from_value(request).unwrap()).await)
    };
    let opened = &serve(json!("open")).await["opened"];
    let response = serve(json!({"execute": {
        "session": opened["session"], "sequence": opened["first_sequence"],
        "lowest_unanswered": opened["first_sequence"], "version": 1,
        "command": {"sql": {"statements": [{"sql": swapped, "params": [1, 2]}]}},
    }}));
    let response = response.await;
    assert!(
        response["rejected"].as_str().is_some_and(|why| why.contains("write ?N")),
        "{response}"
    );

    db.execute("UPDATE t SET text = $1 || '$9' WHERE id = $2 AND $1 = 5", (5, 2)).await.unwrap();
    assert_eq!(contents(&[db]).await[1..], ["t: 1, 1, 0", "t: 2, 2, '5$9'"]);
}

#[tokio::test]
async fn reading_the_time_evaluates_only_the_written_rows() {
    let schema = "CREATE TABLE log (at);
        CREATE TABLE days (id, part, day CHECK (date(counted(day)) IS NOT NULL), PRIMARY KEY (id, part)) WITHOUT ROWID;
        WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 100) INSERT INTO days SELECT i, 'a', '2026-01-01' FROM n";
    let site = Site::new(1);
    let calls = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&calls);
    let node = site.node(0).migrations([schema]).connection(move |db| {
        let counter = Arc::clone(&counter);
        db.create_scalar_function("counted", 1, PURE, move |context| {
            counter.fetch_add(1, Relaxed);
            context.get::<String>(0)
        })
    });
    let db = node.start().await.unwrap();
    let count_calls = async |sql| {
        calls.store(0, Relaxed);
        db.execute(sql, ()).await.unwrap();
        calls.load(Relaxed)
    };
    assert_eq!(count_calls("INSERT INTO log VALUES (CURRENT_TIMESTAMP), (date('now'))").await, 0);
    // Two calls when it is applied, and in each of at most two rehearsals.
    assert!((4..=6).contains(&count_calls("INSERT INTO days VALUES (0, 'a', date('now'))").await));
    for change in [
        "SELECT 1",
        "ALTER TABLE days RENAME part TO piece",
        "DROP TRIGGER \"_kontiki INSERT days\"",
    ] {
        db.execute(change, ()).await.unwrap();
        for sql in [
            "INSERT INTO days VALUES (0, 'b', 'now')",
            "UPDATE days SET id = -1, day = 'now' WHERE id = 7",
        ] {
            assert_fails(db.execute(sql, ()).await, "uses the current time");
        }
    }
    let mut unwatched = Batch::new();
    unwatched.push("DROP TRIGGER \"_kontiki INSERT days\"", ());
    unwatched.push("INSERT INTO days VALUES (0, 'b', 'now')", ());
    assert_fails(db.batch(unwatched).await, "uses the current time");
    db.execute("DROP TABLE days", ()).await.unwrap();
    assert_eq!(count_calls("INSERT INTO log VALUES (date('now'))").await, 0);
}

#[tokio::test]
async fn a_backup_is_restored_although_the_program_still_imports() {
    let (old, db) = single("CREATE TABLE t (a)").await;
    db.export(old.path("plain")).await.unwrap();
    db.execute("INSERT INTO t VALUES (1)", ()).await.unwrap();
    db.raft().backup(std::fs::File::create(old.path("backup")).unwrap()).await.unwrap();
    let site = Site::new(1);
    let node = site.node(0).migrations(["CREATE TABLE t (a)"]).restore(old.path("backup"));
    let restored = node.import(old.path("plain"), 1).start().await.unwrap();
    assert_eq!(restored.query::<i64>("SELECT a FROM t", ()).await.unwrap(), [1]);
}
