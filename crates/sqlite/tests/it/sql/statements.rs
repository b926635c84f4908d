//! Statements, batches, queries and their limits.

use kontiki::db::Constraint;
use kontiki_sqlite::sql::{Batch, Error, Value};
use serde_json::json;

use super::bank;
use crate::{
    app::soon,
    site::{Site, assert_fails, single, stop},
};

const USERS: &str = "CREATE TABLE users (id INTEGER PRIMARY KEY, name UNIQUE, photo)";
const INSERT: &str = "INSERT INTO users (name) VALUES (?)";
const NAMES: &str = "SELECT name FROM users ORDER BY id";

#[tokio::test]
async fn rows_become_tuples_structs_and_scalars() {
    #[derive(Debug, PartialEq, serde::Deserialize)]
    struct User {
        photo: Option<Vec<u8>>,
        name: String,
    }
    let (_site, db) = single(USERS).await;
    let output =
        db.execute("INSERT INTO users VALUES (?, ?, ?) RETURNING id", (7, "a", vec![0_u8, 255]));
    let output = output.await.unwrap();
    assert_eq!((output.changes, output.last_insert_rowid, output.one().unwrap()), (1, 7, 7));
    let user: User = db.query_one("SELECT * FROM users", ()).await.unwrap();
    assert_eq!(user, User { photo: Some(vec![0, 255]), name: "a".into() });
    let values = (true, None::<i64>, f64::INFINITY, i64::MIN);
    let echoed = db.execute("SELECT ?, ?, ?, ?", values).await.unwrap();
    assert_eq!((echoed.changes, echoed.one().unwrap()), (0, values));
    assert_eq!(db.query_optional::<i64>("SELECT 1 WHERE 0", ()).await.unwrap(), None);
    assert!(matches!(db.query_one::<i64>("VALUES (1), (2)", ()).await, Err(Error::RowCount(2))));
    assert_fails(db.query::<i64>(NAMES, ()).await, "column name");
    assert_fails(db.query::<(i64, i64)>(NAMES, ()).await, "1 columns, not 2");
}

#[test]
fn json_preserves_values() {
    let text = r#"[null,1,1.0,{"real":"-inf"},"a",{"blob":"AP8="}]"#;
    let values: Vec<Value> = serde_json::from_str(text).unwrap();
    assert_eq!(values[5], Value::Blob(vec![0, 255]));
    assert_eq!(serde_json::to_string(&values).unwrap(), text);
    for invalid in ["[]", "{}", r#"{"blob":"*"}"#, "18446744073709551615"] {
        assert!(serde_json::from_str::<Value>(invalid).is_err(), "{invalid}");
    }
}

#[tokio::test]
async fn a_batch_is_atomic() {
    let (_site, db) = single(USERS).await;
    let batch = |second| {
        let mut batch = Batch::new();
        batch.push(INSERT, ["a"]).push(INSERT, [second]);
        db.batch(batch)
    };
    assert_eq!(batch("a").await.unwrap_err().constraint(), Some(Constraint::Unique));
    assert_eq!(batch("b").await.unwrap()[1].last_insert_rowid, 2);
    assert_eq!(db.query::<String>(NAMES, ()).await.unwrap(), ["a", "b"]);
}

#[tokio::test]
async fn a_bad_statement_fails_alone_and_reaches_no_file() {
    let (site, db) = single(USERS).await;
    db.execute(INSERT, ["a"]).await.unwrap();
    let file = site.path("other");
    for sql in [
        &*format!("ATTACH '{}' AS other", file.display()),
        &format!("VACUUM INTO '{}'", file.display()),
        &format!("SELECT load_extension('{}')", file.display()),
        "PRAGMA temp_store_directory = '.'",
        "SELECT fts3_tokenizer('simple')",
        "DELETE FROM users; SELECT 1",
        "DELETE FROM users\0 WHERE id = 9",
        "DELETE FROM users WHERE id = ?",
        "DELETE FROM users RETURNING zeroblob(2e6)",
        "DELETE FROM _kontiki",
        "SELECT zeroblob(2e7)",
        "SELECT length(randomblob(1e8))",
        &"SELECT 1;".repeat(20_000),
        "DELETE FROM _kontiki_migrations",
        "COMMIT",
        "VACUUM",
        "",
    ] {
        let command = db.execute(sql, ()).await;
        assert!(matches!(command, Err(Error::Aborted(_))), "{sql}: {command:?}");
        let query = db.query::<i64>(sql, ()).await;
        assert!(matches!(query, Err(Error::Aborted(_))), "{sql}: {query:?}");
    }
    assert!(!file.exists());
    assert_eq!(db.query::<String>(NAMES, ()).await.unwrap(), ["a"]);
}

#[tokio::test]
async fn an_endless_statement_stays_out_of_the_log() {
    let (_site, db) = single(USERS).await;
    let sql = "\u{feff}WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i != ?)
               INSERT INTO users (name) SELECT max(i) FROM n";
    assert_fails(db.execute(sql, [0]).await, "did not finish");
    db.execute(sql, [5]).await.unwrap();
    assert_eq!(db.query::<i64>(NAMES, ()).await.unwrap(), [5]);
}

#[tokio::test]
async fn the_retry_of_an_applied_statement_is_not_tried_again() {
    let (_site, db) =
        single("CREATE TABLE links (id, up); INSERT INTO links VALUES (1, 2), (2, NULL)").await;
    let serve = async |request: serde_json::Value| {
        let response = db.raft().serve(serde_json::from_value(request).unwrap()).await;
        serde_json::to_value(response).unwrap()
    };
    let opened = &serve(json!("open")).await["opened"];
    // It closes a cycle, so a second run would never end.
    let sql = "WITH path(id) AS (SELECT 1 UNION ALL SELECT up FROM links JOIN path USING (id))
               UPDATE links SET up = 1 WHERE id = (SELECT max(id) FROM path)";
    let first = opened["first_sequence"].as_u64().unwrap();
    let execute = |sequence: u64| {
        serve(json!({"execute": {
            "session": opened["session"], "sequence": sequence, "lowest_unanswered": first,
            "version": 1, "command": {"sql": {"statements": [{"sql": sql}]}},
        }}))
    };
    let applied = execute(first).await;
    assert!(applied.get("applied").is_some(), "{applied}");
    assert_eq!(execute(first).await, applied);
    assert!(execute(first + 1).await.to_string().contains("did not finish"));
}

#[tokio::test]
async fn a_watch_yields_changes_and_a_stale_query_needs_no_quorum() {
    let site = Site::new(3);
    let mut nodes = site.start(|node| node.migrations([USERS])).await;
    let last = nodes.remove(2);
    let mut watch = last.watch(NAMES, ()).unwrap();
    assert!(watch.next::<String>().await.unwrap().is_empty());
    let writes = async {
        nodes[0].execute("CREATE TABLE unrelated (a)", ()).await.unwrap();
        nodes[1].execute(INSERT, ["a"]).await.unwrap();
    };
    assert_eq!(tokio::join!(soon(watch.next::<String>()), writes).0.unwrap(), ["a"]);
    stop(nodes).await;
    assert_eq!(last.query_stale::<String>(NAMES, ()).await.unwrap(), ["a"]);
}

#[tokio::test]
async fn commands_in_rust_can_be_added_to_existing_data() {
    let (site, db) = single(bank::SCHEMA).await;
    db.execute("INSERT INTO accounts VALUES (3, 5)", ()).await.unwrap();
    db.shutdown().await.unwrap();
    let node = site.node(0).migrations([bank::SCHEMA, ""]).extension::<bank::Bank>();
    let db = node.start().await.unwrap();
    let transfer = || db.call(bank::Transfer { payer: 3, payee: 2, amount: 5, memo: "a".into() });
    assert_eq!(transfer().await.unwrap(), 1);
    assert_eq!(transfer().await.unwrap_err().constraint(), Some(Constraint::Check));
    assert_eq!(db.ask(bank::TransfersAfter(0)).await.unwrap(), [(1, "a".to_owned())]);
}

#[tokio::test]
async fn statements_that_would_stop_or_diverge_nodes_are_aborted() {
    let (_site, db) = single("CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT); CREATE VIRTUAL TABLE f USING fts5(a); ANALYZE").await;
    for (sql, reason) in [
        ("INSERT INTO t VALUES (9223372036854775807), (NULL)", "largest rowid"),
        ("CREATE TABLE c (k REFERENCES f_data (block))", "internal table"),
        ("DELETE FROM sqlite_stat1", "in a query"),
        ("SELECT count(*) FROM DBSTAT", "in a query"),
        ("EXPLAIN SELECT * FROM f", "in a query"),
        ("\u{a0}EXPLAIN SELECT * FROM f", "in a query"),
        ("CREATE TABLE Pragma_Index_Info (a)", "reserved"),
        ("CREATE VIEW pragma_table_list AS SELECT 1", "reserved"),
        ("ALTER TABLE t RENAME TO _kontiki_reset", "reserved"),
    ] {
        assert_fails(db.execute(sql, ()).await, reason);
    }
    db.execute("CREATE TRIGGER a AFTER INSERT ON t BEGIN SELECT ';'; END; -- a;", ())
        .await
        .unwrap();
}

#[tokio::test]
async fn an_exhausted_sequence_is_not_taken_for_a_full_disk() {
    let create = "CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, a NOT NULL)";
    let ignored = "INSERT OR IGNORE INTO t VALUES (9223372036854775807, NULL)";
    let next = "INSERT INTO t VALUES (NULL, 1)";
    let (_site, db) = single("CREATE TABLE other (a)").await;
    let mut batch = Batch::new();
    batch.push(create, ()).push(ignored, ()).push(next, ());
    assert_fails(db.batch(batch).await, "largest rowid");

    db.execute(create, ()).await.unwrap();
    let both = format!("{ignored}, (NULL, 1)");
    let (before, failed, after) =
        tokio::join!(db.execute(next, ()), db.execute(&both, ()), db.execute(next, ()));
    assert_fails(failed, "largest rowid");
    assert_eq!(before.unwrap().last_insert_rowid + after.unwrap().last_insert_rowid, 3);
}

#[tokio::test]
async fn an_aborted_analysis_does_not_change_the_order_of_rows() {
    let schema = "CREATE TABLE t (a, b, c); CREATE INDEX a ON t (a, c); CREATE INDEX b ON t (b, c DESC); ANALYZE;
        WITH n(i) AS (SELECT 0 UNION SELECT i + 1 FROM n LIMIT 2000) INSERT INTO t SELECT i / 2, 1, i FROM n";
    let (_site, db) = single(schema).await;
    let order =
        async || db.execute("SELECT c FROM t WHERE a = 7 AND b = 1", ()).await.unwrap().rows;
    let before = order().await;
    let mut batch = Batch::new();
    batch.push("ANALYZE", ()).push("SELECT * FROM missing", ());
    assert_fails(db.batch(batch).await, "no such table");
    assert_eq!(order().await, before);
    db.execute("ANALYZE", ()).await.unwrap();
    assert_ne!(order().await, before);
}
