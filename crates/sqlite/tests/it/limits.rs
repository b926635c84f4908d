//! Endless and slow work does not block other requests or a shutdown.

use std::{
    io::Cursor,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use kontiki::{Raft, db::Persistent, remote::ClientError};
use kontiki_sqlite::{
    Sqlite,
    rusqlite::{Connection, functions::FunctionFlags},
};
use tokio::task::JoinSet;

use crate::{
    app::{Machine, Sql, count, insert, open, single, soon, until},
    remote::client,
};

/// Starts a node with the SQL function `pause(milliseconds)`, and returns the number of its calls.
async fn node(dir: &Path) -> (Raft<Machine>, Arc<AtomicI64>) {
    let calls = Arc::new(AtomicI64::new(0));
    let counter = Arc::clone(&calls);
    let register = move |db: &Connection| {
        let calls = Arc::clone(&counter);
        db.create_scalar_function("pause", 1, FunctionFlags::default(), move |context| {
            let earlier = calls.fetch_add(1, Relaxed);
            thread::sleep(Duration::from_millis(context.get::<u32>(0)?.into()));
            Ok(earlier)
        })
    };
    let machine =
        Persistent::new(Sql, Sqlite::open_with(dir.join("db"), register).unwrap()).unwrap();
    let raft = single(dir.join("log"), machine).start().await.unwrap();
    raft.query(count()).await.unwrap();
    (raft, calls)
}

const ENDLESS: &str =
    "WITH RECURSIVE n(i) AS (SELECT pause(0) UNION ALL SELECT i FROM n) SELECT count(*) FROM n";

#[tokio::test]
async fn abandoned_queries_free_their_slots() {
    let dir = tempfile::tempdir().unwrap();
    let (raft, calls) = node(dir.path()).await;
    for started in 1..=9 {
        tokio::select! {
            _ = raft.query(ENDLESS.into()) => panic!("the query has ended"),
            () = until(async || calls.load(Relaxed) == started) => {}
        }
    }
    assert_eq!(soon(raft.query(count())).await.unwrap(), 0);
}

#[tokio::test]
async fn a_slow_remote_query_runs_once() {
    let dir = tempfile::tempdir().unwrap();
    let (raft, _) = node(dir.path()).await;
    assert_eq!(client([raft]).query("SELECT pause(4500)".into()).await, Ok(0));
}

#[tokio::test]
async fn a_read_overtakes_the_reruns_of_waiting_queries() {
    const WAITING: i64 = 100;
    let dir = tempfile::tempdir().unwrap();
    let (raft, calls) = node(dir.path()).await;
    let mut waiting = JoinSet::new();
    for _ in 0..WAITING {
        let raft = raft.clone();
        let slow_rerun = "SELECT 1 WHERE pause(1000 * (SELECT count(*) FROM items)) < 0";
        waiting.spawn(async move { raft.query(slow_rerun.into()).await });
    }
    until(async || WAITING <= calls.load(Relaxed)).await;
    let before = calls.load(Relaxed);
    raft.execute(insert("a")).await.unwrap();
    until(async || before < calls.load(Relaxed)).await;
    let reruns = raft.query("SELECT pause(0)".into()).await.unwrap() - before;
    assert!(reruns < WAITING * 3 / 4, "{reruns}");
    raft.shutdown().await.unwrap();
    assert!(soon(waiting.join_all()).await.iter().all(Result::is_err));
}

#[tokio::test]
async fn a_shutdown_interrupts_an_endless_command_and_commits_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (raft, calls) = node(dir.path()).await;
    tokio::select! {
        _ = raft.execute(format!("{} | try {ENDLESS}", insert("a"))) => panic!("the command has ended"),
        () = until(async || 0 < calls.load(Relaxed)) => {}
    }
    soon(raft.shutdown()).await.unwrap();
    let db = Connection::open(dir.path().join("db")).unwrap();
    assert_eq!(crate::app::first(&db, &count()).unwrap(), Some(0));
}

#[tokio::test]
async fn a_feed_without_events_notices_a_restore() {
    let dir = tempfile::tempdir().unwrap();
    let (raft, calls) = node(dir.path()).await;
    let (backup, _) = raft.backup(Vec::new()).await.unwrap();
    let original = client([raft]);
    let mut feed = original.feed(None);
    tokio::select! {
        _ = feed.next("SELECT 1 WHERE pause(0) < 0".into()) => panic!("the feed has an event"),
        () = until(async || 0 < calls.load(Relaxed)) => {}
    }
    let restored = single(dir.path().join("b"), open(dir.path(), 2)).restore(Cursor::new(backup));
    let restored = client([restored.start().await.unwrap()]);
    assert_eq!(restored.feed(feed.origin()).next(count()).await, Err(ClientError::Restored));
}
