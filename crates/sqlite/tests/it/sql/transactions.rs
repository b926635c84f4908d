//! Transactions that read, decide and write.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
        mpsc,
    },
    time::Duration,
};

use futures_util::future::join_all;
use kontiki::{
    Retry,
    db::{Constraint, Rules},
};
use kontiki_sqlite::{
    Db,
    rusqlite::functions::FunctionFlags,
    sql::{Error, Transaction},
};
use tokio::time::timeout;

use crate::{
    app::soon,
    site::{Site, assert_fails, contents, single},
};

const SCHEMA: &str = "CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance);
    CREATE TABLE notes (id INTEGER PRIMARY KEY, text UNIQUE);
    INSERT INTO accounts VALUES (1, 100), (2, 0)";
const BALANCES: &str = "SELECT balance FROM accounts ORDER BY id";

#[derive(Debug, thiserror::Error)]
enum BankError {
    #[error("insufficient funds")]
    Insufficient,
    #[error(transparent)]
    Db(#[from] Error),
}

async fn transfer(db: &Db, from: i64, to: i64, amount: i64) -> Result<i64, BankError> {
    db.transaction(move |tx| {
        tx.execute("UPDATE accounts SET balance = balance + ? WHERE id = ?", (amount, to))?;
        let balance: i64 = tx.query_one("SELECT balance FROM accounts WHERE id = ?", [from])?;
        if balance < amount {
            return Err(BankError::Insufficient);
        }
        tx.execute("UPDATE accounts SET balance = ? WHERE id = ?", (balance - amount, from))?;
        Ok(balance - amount)
    })
    .await
}

fn increment(tx: &Transaction) -> Result<i64, Error> {
    let value: i64 = tx.query_one("SELECT balance FROM accounts WHERE id = 2", ())?;
    tx.execute("UPDATE accounts SET balance = ? WHERE id = 2", [value + 1])?;
    Ok(value)
}

async fn last_index(db: &Db) -> u64 {
    db.raft().status().await.unwrap().last.index.get()
}

#[tokio::test]
async fn concurrent_transfers_on_all_nodes_never_overdraw() {
    let site = Site::new(3);
    let nodes = site.start(|node| node.migrations([SCHEMA])).await;
    let results = soon(join_all((0..30).map(|at| transfer(&nodes[at % 3], 1, 2, 10)))).await;
    let mut left: Vec<i64> = results.iter().flatten().copied().collect();
    left.sort_unstable();
    assert_eq!(left, [0, 10, 20, 30, 40, 50, 60, 70, 80, 90]);
    assert_eq!(results.iter().filter(|it| matches!(it, Err(BankError::Insufficient))).count(), 20);
    assert_eq!(nodes[1].query::<i64>(BALANCES, ()).await.unwrap(), [0, 100]);
    contents(&nodes).await;
}

#[tokio::test]
async fn callers_on_one_node_do_not_conflict() {
    let (_site, db) = single(SCHEMA).await;
    db.transaction(increment).await.unwrap();
    let runs = Arc::new(AtomicUsize::new(0));
    let caller = async || {
        for _ in 0..5 {
            let runs = Arc::clone(&runs);
            let counted =
                move |tx: &Transaction| increment(tx).inspect(|_| _ = runs.fetch_add(1, Relaxed));
            db.transaction(counted).await.unwrap();
        }
    };
    soon(join_all((0..20).map(|_| caller()))).await;
    assert_eq!(db.query::<i64>(BALANCES, ()).await.unwrap(), [100, 101]);
    assert_eq!(runs.load(Relaxed), 100);
}

/// Runs `body` on the first node. During its first run, the second node applies `write`.
async fn overtaken<T: Send + 'static>(
    nodes: &[Db],
    write: &str,
    mut body: impl FnMut(&Transaction) -> Result<T, Error> + Send + 'static,
) -> (Result<T, Error>, usize) {
    let (started, has_started) = tokio::sync::oneshot::channel();
    let (written, has_written) = mpsc::channel::<()>();
    let mut started = Some(started);
    let runs = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&runs);
    let transaction = nodes[0].transaction(move |tx| {
        counter.fetch_add(1, Relaxed);
        started.take().map(|started| started.send(()));
        has_written.recv().unwrap_err();
        body(tx)
    });
    let overtake = async move {
        has_started.await.unwrap();
        nodes[1].execute(write, ()).await.unwrap();
        drop(written);
    };
    (soon(async { tokio::join!(transaction, overtake).0 }).await, runs.load(Relaxed))
}

#[tokio::test]
async fn a_closure_runs_again_only_if_what_it_has_seen_changes() {
    let site = Site::new(3);
    let nodes = site.start(|node| node.migrations([SCHEMA])).await;
    let note = "INSERT INTO notes (text) VALUES (random())";
    let reading = |sql: &'static str| {
        move |tx: &Transaction| Ok((tx.query::<i64>(sql, ())?, tx.execute(note, ())?).0)
    };
    let by_balance = "SELECT id FROM accounts ORDER BY balance";
    for (write, read, expected, expected_runs) in [
        (note, BALANCES, &[100, 0][..], 1),
        ("UPDATE accounts SET balance = 5 WHERE id = 2", BALANCES, &[100, 5], 2),
        ("UPDATE accounts SET balance = 1 WHERE id = 1", by_balance, &[1, 2], 2),
        ("INSERT INTO accounts VALUES (3, 0)", "SELECT id FROM accounts WHERE id = 3", &[3], 2),
        // Only the unspecified order changes.
        (
            "CREATE INDEX balances ON accounts (balance)",
            "SELECT balance FROM accounts",
            &[1, 5, 0],
            1,
        ),
    ] {
        let (seen, runs) = overtaken(&nodes, write, reading(read)).await;
        assert_eq!((&seen.unwrap()[..], runs), (expected, expected_runs), "{write}");
    }

    // A failure that the closure has handled is a result too.
    let claim = move |tx: &Transaction| {
        let error = tx.execute("INSERT INTO notes (text) VALUES ('a')", ()).err();
        tx.execute(note, ())?;
        Ok(error.and_then(|error| error.constraint()))
    };
    let (seen, runs) = overtaken(&nodes, "INSERT INTO notes (text) VALUES ('a')", claim).await;
    assert_eq!((seen.unwrap(), runs), (Some(Constraint::Unique), 2));
    let (seen, runs) = overtaken(&nodes, "DELETE FROM notes", claim).await;
    assert_eq!((seen.unwrap(), runs), (None, 2));
    contents(&nodes).await;
}

#[tokio::test]
async fn the_order_of_a_scan_decides_no_conflict() {
    let site = Site::new(2);
    let schema = "CREATE TABLE t (id INTEGER PRIMARY KEY, rank); INSERT INTO t VALUES (1, 0), (2, 0), (3, 0);
        CREATE VIEW joined AS SELECT group_concat(id) FROM t";
    let start = |at, pragma: &'static str| {
        site.node(at).migrations([schema]).connection(move |db| db.execute_batch(pragma)).start()
    };
    let nodes = tokio::try_join!(start(0, ""), start(1, "PRAGMA reverse_unordered_selects = on"));
    let nodes: [Db; 2] = nodes.unwrap().into();
    for sql in [
        "SELECT id FROM t",
        "SELECT 1 AS found FROM t LIMIT 1;",
        "SELECT (SELECT rank FROM t WHERE id = outside.id) FROM t outside",
        "SELECT count(*) FROM (SELECT 1 FROM t LIMIT 2)",
        "SELECT row_number() OVER (ORDER BY id) + count(*) OVER () FROM t",
        "SELECT id FROM t ORDER BY rank -- ties",
        "SELECT id FROM t ORDER BY rank LIMIT 1",
        "SELECT id FROM t UNION ALL SELECT 9 ORDER BY 1 LIMIT 1 OFFSET 1",
        "SELECT EXISTS (SELECT 1 FROM t LIMIT 1)",
        "SELECT length(group_concat(id ORDER BY id)) FROM t",
        "UPDATE t SET rank = rank RETURNING id",
    ] {
        let body = move |tx: &Transaction| {
            tx.query::<i64>(sql, ())?;
            tx.execute("UPDATE t SET rank = rank + 1", ())
        };
        nodes[0].transaction(body).await.unwrap();
        contents(&nodes).await;
    }
    let tied = nodes[0].transaction(|tx| tx.query::<i64>("SELECT -id FROM t ORDER BY rank", ()));
    assert_eq!(tied.await.unwrap(), [-3, -2, -1]);
    for sql in [
        "SELECT group_concat(id) FROM t",
        "SELECT (SELECT id FROM t LIMIT 1)",
        "SELECT id FROM t LIMIT 1",
        "SELECT (SELECT id FROM t WHERE 0 <= rank)",
        "SELECT * FROM joined",
        "SELECT id FROM t UNION ALL SELECT 1 FROM t LIMIT 1",
        "SELECT id, row_number() OVER () FROM t",
    ] {
        let refused = nodes[0].transaction(move |tx| tx.query::<String>(sql, ())).await;
        assert_fails(refused, "an ORDER BY");
    }
}

#[tokio::test]
async fn the_closure_sees_the_time_and_the_random_values_of_its_entry() {
    let (_site, db) = single(SCHEMA).await;
    let insert =
        "INSERT INTO notes (text) VALUES (datetime('now', 'subsec') || random()) RETURNING text";
    let seen = db.transaction(move |tx| (0..2).map(|_| tx.query_one(insert, ())).collect());
    let seen: Result<Vec<String>, Error> = soon(seen).await;
    assert_eq!(
        db.query::<String>("SELECT text FROM notes ORDER BY id", ()).await.unwrap(),
        seen.unwrap()
    );
}

#[tokio::test]
async fn a_transaction_without_writes_logs_nothing_and_sees_no_uncommitted_one() {
    let (_site, db) = single(SCHEMA).await;
    db.transaction(increment).await.unwrap();
    let before = last_index(&db).await;
    assert!(matches!(transfer(&db, 1, 2, 101).await, Err(BankError::Insufficient)));
    let read = |tx: &Transaction| tx.query::<i64>(BALANCES, ());
    assert_eq!(db.transaction(read).await.unwrap(), [100, 1]);
    assert_eq!(last_index(&db).await, before);

    // The first one passes its rehearsal, but its entry is too large for the log.
    let doomed = db.transaction(|tx| {
        tx.execute("UPDATE accounts SET balance = 7", ())?;
        (0..3).try_for_each(|_| tx.execute("SELECT length(?)", ["a".repeat(3 << 20)]).map(drop))
    });
    let (doomed, seen, paid) = tokio::join!(doomed, db.transaction(read), transfer(&db, 1, 2, 50));
    assert!(doomed.is_err());
    assert!([[100, 1], [50, 51]].contains(&seen.unwrap().try_into().unwrap()));
    assert_eq!(paid.unwrap(), 50);
}

#[tokio::test]
async fn a_panic_costs_one_request() {
    let site = Site::new(1);
    let node = site.node(0).migrations([SCHEMA]);
    let node = node.connection(|db| db.create_collation("broken", |_, _| panic!("no order")));
    let db = node.start().await.unwrap();
    let compare = "UPDATE accounts SET balance = 'a' < 'b' COLLATE broken";
    assert_fails(db.transaction(move |tx| tx.execute(compare, ())).await, "panicked: no order");
    assert_fails(db.execute(compare, ()).await, "panicked: no order");
    let panicked = db.transaction(|tx| increment(tx).map(|value| assert_eq!(value, -1, "wrong")));
    assert!(matches!(panicked.await, Err(Error::Panicked(message)) if message.contains("wrong")));
    assert_eq!(db.query::<i64>(BALANCES, ()).await.unwrap(), [100, 0]);
}

#[tokio::test]
async fn an_endless_closure_costs_one_request() {
    let site = Site::new(1);
    let node = site.node(0).migrations([SCHEMA]).write_timeout(Duration::from_secs(1));
    let db = node.start().await.unwrap();
    let (release, released) = mpsc::channel::<()>();
    let (report, reported) = tokio::sync::oneshot::channel();
    let report = Mutex::new(Some(report));
    let stuck = db.transaction(move |tx| {
        increment(tx)?;
        released.recv().unwrap_err();
        let late = increment(tx);
        report.lock().unwrap().take().unwrap().send(late.is_err()).unwrap();
        late
    });
    let endless = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT count(*) FROM n";
    let ignoring =
        db.transaction(move |tx| increment(tx).inspect(|_| drop(tx.query::<i64>(endless, ()))));
    let (first, stuck, ignoring, last) = soon(async {
        tokio::join!(db.transaction(increment), stuck, ignoring, db.transaction(increment))
    })
    .await;
    assert_fails(stuck, "did not finish within 1s");
    assert_fails(ignoring, "did not finish within 1s");
    assert_eq!(first.unwrap() + last.unwrap(), 1);
    drop(release);
    assert!(reported.await.unwrap());
    assert_eq!(db.query::<i64>(BALANCES, ()).await.unwrap(), [100, 2]);
}

#[tokio::test]
async fn a_transaction_obeys_the_rules_of_a_command() {
    let (_site, db) = single(SCHEMA).await;
    for (sql, reason) in [
        ("COMMIT", "already a transaction"),
        ("SELECT * FROM sqlite_master", "differ between nodes"),
        ("PRAGMA data_version", "differ between nodes"),
        (
            r#"CREATE VIEW gone AS SELECT id FROM notes WHERE "typo" IS NOT NULL"#,
            "no such column: typo",
        ),
        ("DELETE FROM _kontiki", "belongs to the library"),
        (r#"DELETE FROM accounts WHERE "typo" IS NOT NULL"#, "no such column: typo"),
        ("INSERT INTO notes (id) VALUES (9223372036854775807)", "largest rowid"),
    ] {
        let failed = db.transaction(move |tx| increment(tx).and_then(|_| tx.execute(sql, ())));
        assert_fails(failed.await, reason);
    }
    let rollback = "INSERT OR ROLLBACK INTO accounts VALUES (1, 0)";
    let ignoring =
        db.transaction(move |tx| increment(tx).inspect(|_| drop(tx.execute(rollback, ()))));
    let (first, ignoring, last) =
        tokio::join!(db.transaction(increment), ignoring, db.transaction(increment));
    assert_fails(ignoring, "rolled back");
    assert_eq!(first.unwrap() + last.unwrap(), 1);

    db.transaction(|tx| tx.execute("ALTER TABLE accounts ADD owner DEFAULT 5", ())).await.unwrap();
    db.execute("ALTER TABLE accounts DROP balance", ()).await.unwrap();
    let read =
        db.transaction(|tx| tx.query::<(i64, i64)>("SELECT * FROM accounts ORDER BY id", ()));
    assert_eq!(read.await.unwrap(), [(1, 5), (2, 5)]);

    let allowed = db.transaction(|tx| {
        tx.execute(r#"CREATE VIEW "ids" AS SELECT "id" FROM notes"#, ())?;
        tx.query_one::<i64>("SELECT count(*) FROM sqlite_master WHERE name = :limit", ["ids"])
    });
    assert_eq!(allowed.await.unwrap(), 1);
    let large = "UPDATE accounts SET owner = 0 RETURNING zeroblob(9000000)";
    let ignoring = db.transaction(move |tx| Ok::<_, Error>(tx.execute(large, ()).is_err()));
    assert_fails(ignoring.await, "exceeds 16 MiB");

    let forged = serde_json::json!({"transaction": {"steps": [], "conflicts": 0}});
    let error = db.raft().execute(serde_json::from_value(forged).unwrap()).await.unwrap_err();
    assert_eq!(error.retry(), Retry::No);
}

#[tokio::test]
async fn a_transaction_waits_for_the_fourth_rules_and_for_its_migration() {
    let site = Site::new(2);
    let nodes = site.start(|node| node.migrations([SCHEMA]).hold_rules(Rules::THIRD)).await;
    let [first, second] = nodes.try_into().unwrap();
    let restart = async |at: usize, old: Db, scripts: &[&str]| {
        old.shutdown().await.unwrap();
        site.node(at).migrations(scripts).start().await.unwrap()
    };
    let db = restart(0, first, &[SCHEMA]).await;
    assert!(timeout(Duration::from_millis(200), db.transaction(increment)).await.is_err());
    let (value, second) = tokio::join!(db.transaction(increment), restart(1, second, &[SCHEMA]));
    assert_eq!(value.unwrap(), 0);

    let scripts = [SCHEMA, "ALTER TABLE accounts ADD owner"];
    let db = restart(0, db, &scripts).await;
    let update = db.transaction(|tx| tx.execute("UPDATE accounts SET owner = 1", ()));
    assert_eq!(tokio::join!(update, restart(1, second, &scripts)).0.unwrap(), 2);
}

#[tokio::test]
async fn no_write_is_rehearsed_on_top_of_a_large_one() {
    let site = Site::new(1);
    let rows = "CREATE TABLE t AS WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 1000) SELECT i FROM n";
    let runs = Arc::new(AtomicUsize::new(0));
    let node = site.node(0).migrations([rows]).connection(move |db| {
        let runs = Arc::clone(&runs);
        db.create_scalar_function("is_first", 0, FunctionFlags::SQLITE_UTF8, move |_| {
            Ok(runs.fetch_add(1, Relaxed) == 0)
        })
    });
    let db = node.start().await.unwrap();
    // Its entry conflicts, and its second run deletes nothing.
    let doomed = db.transaction(|tx| tx.execute("DELETE FROM t WHERE (SELECT is_first())", ()));
    let (report, counts) = mpsc::channel();
    let next = db.transaction(move |tx| {
        report.send(tx.query_one::<i64>("SELECT count(*) FROM t", ())?).unwrap();
        Ok::<_, Error>(())
    });
    assert_eq!(tokio::try_join!(doomed, next).unwrap().0, 0);
    assert_eq!(Vec::from_iter(counts.try_iter()), [1_000]);
}
