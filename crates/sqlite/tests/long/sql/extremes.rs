//! Statements that reach a limit of SQLite, and must leave the node running.

use kontiki::Context;
use kontiki_sqlite::{
    Abort,
    rusqlite::Connection,
    sql::{Batch, Command},
};

use crate::{
    app::{ran_in_child, until},
    site::{assert_fails, contents, single},
};

#[derive(serde::Serialize, serde::Deserialize)]
struct Large {
    aborts: bool,
}

const LARGE_BYTES: usize = 65 << 20;

impl Command for Large {
    const SINCE: u32 = 1;
    type Response = String;

    fn apply(self, tx: &Connection, _: &Context) -> Result<String, Abort<String>> {
        tx.execute("INSERT INTO t VALUES (1)", [])?;
        let text = "é".repeat(LARGE_BYTES / 2);
        if self.aborts { Err(Abort::Invalid(text)) } else { Ok(text) }
    }
}

kontiki_sqlite::extension!(Sizes { commands: [Large], queries: [] });

#[tokio::test]
async fn a_response_or_an_error_can_exceed_the_largest_row() {
    let site = crate::site::Site::new(1);
    let node = site.node(0).migrations(["CREATE TABLE t (a)"]).extension::<Sizes>();
    let db = node.start().await.unwrap();
    assert_eq!(db.call(Large { aborts: false }).await.map(|text| text.len()).unwrap(), LARGE_BYTES);
    assert_fails(db.call(Large { aborts: true }).await.map(drop), "ééé");
    assert_eq!(db.query_one::<i64>("SELECT count(*) FROM t", ()).await.unwrap(), 1);
}

#[tokio::test]
async fn the_longest_pattern_fits_on_the_stack() {
    if ran_in_child("the_longest_pattern_fits_on_the_stack", &[]) {
        return;
    }
    let schema = "CREATE TABLE t (text, pattern); CREATE INDEX matches ON t (text LIKE pattern)";
    let (_site, db) = single(schema).await;
    let pattern = "%a".repeat(25_000);
    db.execute("INSERT INTO t VALUES (?, ?)", ["a".repeat(25_000), pattern.clone()]).await.unwrap();
    let count = db.query_one::<i64>("SELECT count(*) FROM t WHERE text LIKE ?", [&pattern]).await;
    assert_eq!(count.unwrap(), 1);
    // Verifying a file evaluates its indexes.
    assert!(db.raft().compare_databases().await.unwrap().is_equal());
    contents(std::slice::from_ref(&db)).await;
    assert_eq!(db.execute("DELETE FROM t WHERE text LIKE ?", [pattern]).await.unwrap().changes, 1);
}

#[tokio::test]
async fn the_schema_cannot_call_a_function_with_the_wrong_number_of_arguments() {
    let first = "CREATE TABLE jobs (started, ended)";
    let (site, db) = single(first).await;
    for call in ["timediff(a)", "random(1)", "randomblob()", "changes(a)", "\"current_date\"(a)"] {
        let sql = format!("CREATE TABLE t (a CHECK ({call}))");
        assert_fails(db.execute(&sql, ()).await, "wrong number of arguments");
    }
    db.shutdown().await.unwrap();
    let second = "ALTER TABLE jobs ADD took AS (timediff('second', ended, started))";
    let db = site.node(0).migrations([first, second]).start().await.unwrap();
    until(async || db.raft().database_status().migration_failure.is_some()).await;
    db.execute("INSERT INTO jobs VALUES (timediff('2026-01-02', '2026-01-01'), 0)", ())
        .await
        .unwrap();
    assert!(db.raft().compare_databases().await.unwrap().is_equal());
}

#[tokio::test]
async fn a_full_text_index_with_too_many_segments_aborts_its_writes() {
    let schema = "CREATE VIRTUAL TABLE notes USING fts5(text);
        INSERT INTO notes (notes, rank) VALUES ('automerge', 0);
        INSERT INTO notes (notes, rank) VALUES ('crisismerge', 2000)";
    let (_site, db) = single(schema).await;
    // A descending rowid starts a segment. Those of a crisis merge count too.
    let descending = "WITH n(i) AS (SELECT ? UNION ALL SELECT i - 1 FROM n LIMIT 100)
        INSERT INTO notes (rowid, text) SELECT i, 'a word' FROM n";
    let mut next = 0;
    while db.execute(descending, [next]).await.is_ok() {
        next -= 100;
        assert!(-10_000 < next);
    }
    let insert = async || db.execute("INSERT INTO notes VALUES ('a word')", ()).await;
    let mut added = 0;
    while insert().await.is_ok() {
        added += 1;
        assert!(added < 200);
    }
    assert_fails(insert().await, "2,000 segments");
    assert_eq!(db.query_one::<i64>("SELECT count(*) FROM notes", ()).await.unwrap(), added - next);
    db.execute("INSERT INTO notes (notes) VALUES ('rebuild')", ()).await.unwrap();
    insert().await.unwrap();
}

#[tokio::test]
async fn a_batch_with_too_many_statements_is_told_so() {
    let (_site, db) = single("CREATE TABLE t (a)").await;
    let mut batch = Batch::new();
    for _ in 0..66_000 {
        batch.push("INSERT INTO t VALUES (1)", ());
    }
    assert_fails(db.batch(batch).await, "at most 65536 statements");
}
