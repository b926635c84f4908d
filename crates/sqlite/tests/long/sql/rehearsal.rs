//! Writes that the accepting node refuses before they are logged.

use std::{
    convert::Infallible,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
        mpsc,
    },
    time::Duration,
};

use kontiki::{
    Context, Retry,
    remote::{Client, Connection, RequestOf, ResponseOf},
};
use kontiki_sqlite::{
    Abort, Db,
    rusqlite::{self, functions::FunctionFlags},
    sql::{Batch, Builder, Command, Error, Extension, Remote, Sql},
};

use crate::{
    app::soon,
    site::{Site, assert_fails, contents, single},
};

const SCHEMA: &str = r#"CREATE TABLE notes (id INTEGER PRIMARY KEY, title, deleted_at);
    CREATE VIEW drafts AS SELECT id FROM notes WHERE title = "draft";
    CREATE TABLE totals (total);
    WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 1000)
        INSERT INTO notes (title) SELECT 'draft' FROM n"#;
const JOIN: &str = "INSERT INTO totals SELECT count(*) FROM notes a, notes b, notes c, notes d";
const INSERT: &str = "INSERT INTO totals VALUES (?)";
const PURGE: &str = r#"DELETE FROM "notes" WHERE "deletedAt" IS NOT NULL"#;

fn impatient(node: Builder) -> Builder {
    node.migrations([SCHEMA]).write_timeout(Duration::from_millis(300))
}

async fn last_index(db: &Db<impl Extension>) -> u64 {
    db.raft().status().await.unwrap().last.index.get()
}

pub(super) struct InProcess<E: Extension = ()>(Db<E>);

impl<E: Extension> Connection<Sql<E>> for InProcess<E> {
    type Error = Infallible;

    async fn call(&self, request: &RequestOf<Sql<E>>) -> Result<ResponseOf<Sql<E>>, Infallible> {
        let request = serde_json::to_string(request).unwrap();
        Ok(self.0.raft().serve(serde_json::from_str(&request).unwrap()).await)
    }
}

pub(super) fn remote(db: &Db) -> Db<(), Remote<(), InProcess>> {
    Db::remote(Client::new([InProcess(db.clone())]))
}

#[tokio::test]
async fn an_endless_join_costs_one_request() {
    let site = Site::new(3);
    let nodes = site.start(impatient).await;
    let client = remote(&nodes[1]);
    let (local, from_afar, ordinary) = soon(async {
        tokio::join!(
            nodes[0].execute(JOIN, ()),
            client.execute(JOIN, ()),
            nodes[0].execute(INSERT, [1])
        )
    })
    .await;
    for refused in [local, from_afar] {
        assert_eq!(refused.as_ref().unwrap_err().retry(), Retry::No);
        assert_fails(refused, "did not finish within 300ms");
    }
    ordinary.unwrap();
    for db in &nodes {
        soon(db.execute("UPDATE totals SET total = total + 1", ())).await.unwrap();
    }
    assert_eq!(nodes[2].query::<i64>("SELECT total FROM totals", ()).await.unwrap(), [4]);
    contents(&nodes).await;
}

/// The function cannot be interrupted, and takes longer than a remote request waits for its turn.
#[tokio::test]
async fn a_remote_request_waits_for_the_end_of_its_rehearsal() {
    let site = Site::new(1);
    let node = site.node(0).migrations([SCHEMA]).connection(|db| {
        db.create_scalar_function("slow", 0, FunctionFlags::SQLITE_UTF8, |_| {
            std::thread::sleep(Duration::from_millis(600));
            Ok(7)
        })
    });
    let db = node.start().await.unwrap();
    soon(remote(&db).execute("INSERT INTO totals VALUES (slow())", ())).await.unwrap();
    assert_eq!(db.query::<i64>("SELECT total FROM totals", ()).await.unwrap(), [7]);
}

#[tokio::test]
async fn a_remote_request_does_not_wait_for_a_later_one_in_its_transaction() {
    let site = Site::new(3);
    let (unblock, unblocked) = mpsc::channel::<()>();
    let unblocked = Arc::new(Mutex::new(unblocked));
    let configure = |node: Builder| {
        let unblocked = Arc::clone(&unblocked);
        node.migrations([SCHEMA]).connection(move |db| {
            let unblocked = Arc::clone(&unblocked);
            db.create_scalar_function("blocked", 0, FunctionFlags::SQLITE_UTF8, move |_| {
                Ok(unblocked.lock().unwrap().recv().is_ok())
            })
        })
    };
    let nodes = site.start(configure).await;
    let client = Db::remote(Client::new(nodes.iter().cloned().map(InProcess)));
    soon(client.execute("DELETE FROM totals", ())).await.unwrap();
    let (release, released) = mpsc::channel::<()>();
    let (_, first, second, ()) = soon(async {
        tokio::join!(
            biased;
            nodes[0].raft().read_stale(move |_| released.recv()),
            async { client.execute(INSERT, [1]).await.inspect(|_| drop(unblock)) },
            nodes[0].execute("INSERT INTO totals VALUES (blocked())", ()),
            async { drop(release) },
        )
    })
    .await;
    assert_eq!([first.unwrap().changes, second.unwrap().changes], [1, 1]);
}

#[derive(serde::Serialize, serde::Deserialize)]
struct Run(String);

impl Command for Run {
    const SINCE: u32 = 1;
    type Response = usize;

    fn apply(self, tx: &rusqlite::Connection, _: &Context) -> Result<usize, Abort<usize>> {
        assert!(!self.0.is_empty(), "no statement");
        match tx.execute(&self.0, [])? {
            0 => Err(Abort::Reject(0)),
            changes => Ok(changes),
        }
    }
}

kontiki_sqlite::extension!(Runs { commands: [Run], queries: [] });

#[tokio::test]
async fn a_command_in_rust_is_rehearsed() {
    let site = Site::new(1);
    let db = impatient(site.node(0)).extension::<Runs>().start().await.unwrap();
    assert_fails(soon(db.call(Run(JOIN.into()))).await, "did not finish");
    assert_fails(db.call(Run(String::new())).await, "panicked: no statement");
    assert_eq!(db.call(Run("DELETE FROM totals".into())).await.unwrap(), 0);
    assert_eq!(db.call(Run("DELETE FROM notes".into())).await.unwrap(), 1_000);
}

#[tokio::test]
async fn a_statement_that_was_small_is_rehearsed_again_after_the_schema_changes() {
    let site = Site::new(1);
    let db = impatient(site.node(0)).start().await.unwrap();
    let insert = "INSERT INTO notes (title) VALUES (?)";
    db.execute(insert, ["a"]).await.unwrap();
    db.execute(&format!("CREATE TRIGGER sums AFTER INSERT ON notes BEGIN {JOIN}; END"), ())
        .await
        .unwrap();
    assert_fails(soon(db.execute(insert, ["b"])).await, "did not finish");
}

/// Registers the function `name`, which returns how often it was called before.
fn counting(node: Builder, calls: &Arc<AtomicUsize>, name: &'static str) -> Builder {
    let calls = Arc::clone(calls);
    node.connection(move |db| {
        let calls = Arc::clone(&calls);
        db.create_scalar_function(name, 0, FunctionFlags::SQLITE_UTF8, move |_| {
            Ok(i64::try_from(calls.fetch_add(1, Relaxed)).unwrap())
        })
    })
}

#[tokio::test]
async fn an_abandoned_write_is_not_rehearsed() {
    let site = Site::new(1);
    let calls = Arc::default();
    let db = counting(site.node(0), &calls, "calls").migrations([SCHEMA]).start().await.unwrap();
    let (release, released) = mpsc::channel::<()>();
    tokio::select! {
        biased;
        _ = db.raft().read_stale(move |_| released.recv()) => panic!("the node is not busy"),
        _ = db.execute("INSERT INTO totals VALUES (calls())", ()) => panic!("it did not wait"),
        () = std::future::ready(()) => {}
    }
    drop(release);
    db.raft().read_stale(|_| ()).await.unwrap();
    assert_eq!(calls.load(Relaxed), 0);
}

#[tokio::test]
async fn only_a_small_statement_skips_its_rehearsal() {
    let site = Site::new(1);
    let calls = Arc::default();
    // A statement's cost is known if it only calls functions with the names of small ones.
    let db = counting(site.node(0), &calls, "abs").migrations([SCHEMA]).start().await.unwrap();
    let runs_of = async |sql, count| {
        let mut batch = Batch::new();
        (0..count).for_each(|_| _ = batch.push(sql, ()));
        db.batch(batch).await.unwrap();
        calls.swap(0, Relaxed) / count
    };
    let by_key = "UPDATE notes SET title = abs() WHERE id = 1";
    assert!(2 <= runs_of(by_key, 1).await);
    assert_eq!(runs_of(by_key, 1).await, 1);
    assert!(2 <= runs_of(by_key, 17).await);
    for _ in 0..2 {
        assert!(2 <= runs_of("UPDATE notes SET title = abs() WHERE id < 2", 1).await);
    }
}

#[tokio::test]
async fn a_retry_gets_its_response_although_its_rehearsal_fails() {
    let site = Site::new(1);
    let db = impatient(site.node(0)).start().await.unwrap();
    db.execute("ALTER TABLE notes ADD deletedAt", ()).await.unwrap();
    let client = Client::new([InProcess(db.clone())]);
    // The first one becomes endless, and the second has an unknown name.
    let grow = "INSERT INTO totals SELECT id FROM notes
        WHERE (SELECT count(*) FROM totals a, totals b, totals c, totals d) = 0";
    let mut sent = Vec::new();
    for sql in [grow, PURGE] {
        let command = serde_json::json!({"sql": {"statements": [{"sql": sql}]}});
        let request = client.prepare(serde_json::from_value(command).unwrap()).await.unwrap();
        sent.push((client.execute_prepared(&request).await.unwrap(), request));
    }
    db.execute("ALTER TABLE notes DROP deletedAt", ()).await.unwrap();
    for (response, request) in sent {
        assert_eq!(soon(client.execute_prepared(&request)).await.unwrap(), response);
    }
}

#[tokio::test]
async fn a_copy_that_is_behind_refuses_nothing() {
    let site = Site::new(3);
    let mut nodes = site.start(impatient).await;
    nodes.pop().unwrap().shutdown().await.unwrap();
    nodes[0].execute("DELETE FROM notes WHERE 1 < id", ()).await.unwrap();
    nodes[0].execute("ALTER TABLE notes ADD deletedAt", ()).await.unwrap();
    crate::site::stop(nodes).await;
    let behind = impatient(site.node(2)).start().await.unwrap();
    let writes = async { tokio::join!(behind.execute(JOIN, ()), behind.execute(PURGE, ())) };
    let ((joined, purged), _other) = tokio::join!(writes, impatient(site.node(0)).start());
    assert_eq!([joined.unwrap().changes, purged.unwrap().changes], [1, 0]);
}

#[tokio::test]
async fn a_name_in_double_quotes_is_never_a_string() {
    for rules in [kontiki::db::Rules::THIRD, kontiki::db::Rules::LATEST] {
        let site = Site::new(1);
        let db = site.node(0).migrations([SCHEMA]).hold_rules(rules).start().await.unwrap();
        assert_eq!(db.raft().database_status().rules, rules);
        let client = remote(&db);
        let advice = "no such column: deletedAt; correct the name, or write a string in single";
        for sql in [
            PURGE,
            r#"ALTER TABLE notes ADD is_gone AS ("deletedAt" IS NOT NULL)"#,
            r#"CREATE INDEX deleted ON notes ("deletedAt")"#,
            r#"CREATE VIEW trash AS SELECT id FROM notes WHERE "deletedAt" IS NOT NULL"#,
            &format!("CREATE TRIGGER purge AFTER UPDATE ON totals BEGIN {PURGE}; END"),
        ] {
            assert!(
                matches!(db.execute(sql, ()).await, Err(Error::Aborted(why)) if why.contains(advice)),
                "{sql}"
            );
            assert_fails(client.execute(sql, ()).await, advice);
        }
        let select = r#"SELECT count("deletedAt") FROM notes"#;
        assert_fails(db.query::<i64>(select, ()).await, advice);
        assert_fails(db.query_stale::<i64>(select, ()).await, advice);
        assert_fails(client.query::<i64>(select, ()).await, advice);
        assert_fails(db.execute(r#"DELETE FROM "notess"#, ()).await, "unrecognized token");

        // An existing view keeps its string, and names keep their text.
        let output = db.execute(r#"SELECT count("id") FROM "drafts""#, ()).await.unwrap();
        assert_eq!((&*output.columns[0], output.one().unwrap()), (r#"count("id")"#, 1_000));
        for create in
            [r#"CREATE TABLE "a`""b" ("c")"#, r#"CREATE VIEW "v" AS SELECT "c" FROM "a`""b""#]
        {
            db.execute(create, ()).await.unwrap();
            let stored =
                db.query::<i64>("SELECT 1 FROM sqlite_schema WHERE sql = ?", [create]).await;
            assert_eq!(stored.unwrap(), [1]);
        }
    }
}

#[tokio::test]
async fn a_name_that_is_dropped_after_the_rehearsal_is_no_string() {
    let (_site, db) = single(SCHEMA).await;
    let sql = r#"DELETE FROM notes WHERE "deleted_at" IS NOT NULL"#;
    let command = serde_json::json!({"sql": {"statements": [{"sql": sql}]}});
    let rehearsed = db.raft().prepare(serde_json::from_value(command).unwrap()).await.unwrap();
    db.execute("ALTER TABLE notes DROP deleted_at", ()).await.unwrap();
    let before = last_index(&db).await;
    let applied = db.raft().execute_prepared(&rehearsed).await;
    assert_fails(applied.map_err(Error::from), "no such column: deleted_at");
    assert!(before < last_index(&db).await);
}

#[tokio::test]
async fn a_command_that_aborts_in_its_rehearsal_runs_no_further() {
    let site = Site::new(1);
    let calls = Arc::default();
    let node = counting(site.node(0), &calls, "calls").migrations([SCHEMA]);
    let db = node.extension::<Runs>().start().await.unwrap();
    let client = Db::remote(Client::new([InProcess(db.clone())]));
    // The condition of each changes after its rehearsals, as if another write had come first.
    let batch = || {
        let mut batch = Batch::new();
        batch.push("INSERT INTO notes (id) SELECT 1 WHERE calls() < 3", ()).push(INSERT, [1]);
        batch
    };
    assert!(db.batch(batch()).await.unwrap_err().constraint().is_some());
    calls.store(0, Relaxed);
    assert!(client.batch(batch()).await.unwrap_err().constraint().is_some());
    calls.store(0, Relaxed);
    let rejected = db.call(Run("INSERT INTO totals SELECT 1 WHERE 2 <= calls()".into()));
    assert_eq!(rejected.await.unwrap(), 0);
}

#[tokio::test]
async fn no_statement_is_rehearsed_on_top_of_a_large_one() {
    let site = Site::new(1);
    let db = impatient(site.node(0)).start().await.unwrap();
    let clear = serde_json::json!({"sql": {"statements": [{"sql": "DELETE FROM notes"}]}});
    let (release, released) = mpsc::channel::<()>();
    // Both writes wait for the busy node, and the first is never proposed.
    let (_, prepared, joined, ()) = soon(async {
        tokio::join!(
            db.raft().read_stale(move |_| released.recv()),
            db.raft().prepare(serde_json::from_value(clear).unwrap()),
            db.execute(JOIN, ()),
            async { drop(release) },
        )
    })
    .await;
    prepared.unwrap();
    assert_fails(joined, "did not finish");
}
