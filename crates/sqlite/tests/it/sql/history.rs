//! A command's result must not depend on what its connection has run before, because a node that has
//! restarted, or that applies other batches, would get another one.

use kontiki_sqlite::{Db, sql::Batch};

use crate::site::{assert_fails, single};

#[tokio::test]
async fn a_repeated_definition_is_checked_again() {
    let (_site, db) = single(
        "CREATE TABLE parent (id INTEGER PRIMARY KEY); INSERT INTO parent VALUES (1);
         CREATE TABLE child (id REFERENCES parent ON DELETE CASCADE); INSERT INTO child VALUES (1);
         CREATE TABLE blocker (id REFERENCES parent); INSERT INTO blocker VALUES (1)",
    )
    .await;
    assert_fails(db.execute("DROP TABLE parent", ()).await, "FOREIGN KEY");
    db.execute("DELETE FROM blocker", ()).await.unwrap();
    assert_fails(db.execute("DROP TABLE parent", ()).await, "would delete");

    let deferred = "CREATE TABLE later (id REFERENCES parent DEFERRABLE INITIALLY DEFERRED)";
    assert_fails(db.execute(deferred, [1]).await, "parameters");
    assert_fails(db.execute(deferred, ()).await, "deferred");
}

#[tokio::test]
async fn a_plan_that_depends_on_the_time_is_not_reused() {
    let (_site, db) = single(
        "CREATE TABLE jobs (id INTEGER PRIMARY KEY, due, kind, body);
         CREATE INDEX by_due ON jobs (due); CREATE INDEX by_kind ON jobs (kind, id DESC)",
    )
    .await;
    let order = async |db: &Db, comment: &str| {
        let sql = format!(
            "SELECT id, body FROM jobs WHERE due < unixepoch('subsec') AND kind = 1 {comment}"
        );
        db.execute(&sql, ()).await.unwrap().rows
    };
    // The first plan must be made while no job is due. A slow machine needs a longer delay.
    for delay in (0..).map(|doublings| 1 << doublings) {
        let fill = "WITH n(i) AS (SELECT 1 UNION SELECT i + 1 FROM n LIMIT 2000)
                    REPLACE INTO jobs SELECT i, unixepoch('subsec') + ?, i % 100, NULL FROM n";
        let mut batch = Batch::new();
        batch.push(fill, [delay]).push("ANALYZE", ());
        db.batch(batch).await.unwrap();
        if order(&db, "").await.is_empty() {
            break;
        }
    }
    let is_due = "SELECT max(due) < unixepoch('subsec') FROM jobs";
    while !db.query_one::<bool>(is_due, ()).await.unwrap() {}
    assert_eq!(order(&db, "").await, order(&db, "-- a new statement").await);
}

#[tokio::test]
async fn a_full_text_index_does_not_leak_the_rowids_of_an_earlier_command() {
    let (_site, db) =
        single("CREATE VIRTUAL TABLE words USING fts5(a); INSERT INTO words VALUES ('a')").await;
    db.execute("SELECT 1", ()).await.unwrap(); // opens the session, so that both commands share a batch
    let (inserted, deleted) = tokio::join!(
        db.execute("INSERT INTO words (rowid, a) VALUES (9, 'a')", ()),
        db.execute("DELETE FROM words WHERE rowid = 1", ()),
    );
    assert_eq!([inserted, deleted].map(|output| output.unwrap().last_insert_rowid), [9, 0]);
}
