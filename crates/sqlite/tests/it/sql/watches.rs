//! Which writes make a watch run again, and what the queries of a node wait for.

use std::{
    pin::pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
        mpsc,
    },
};

use kontiki_sqlite::{Db, rusqlite::functions::FunctionFlags};
use tokio::{
    runtime,
    task::{JoinSet, spawn_blocking},
};

use crate::{
    app::{soon, until},
    site::{Site, single},
};

const SCHEMA: &str = "CREATE TABLE watched (name); INSERT INTO watched VALUES ('a'), ('b');
    CREATE TABLE other (name)";

/// Each run calls the collation once. Unlike a function, that does not make it run after every write.
const COUNTED: &str = "SELECT name FROM watched WHERE rowid = 1 AND name != '' COLLATE counted";

async fn counting_node(site: &Site) -> (Db, Arc<AtomicUsize>) {
    let runs = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&runs);
    let node = site.node(0).migrations([SCHEMA]).connection(move |db| {
        let runs = Arc::clone(&counter);
        db.create_collation("counted", move |one, other| {
            runs.fetch_add(1, Relaxed);
            one.cmp(other)
        })
    });
    (node.start().await.unwrap(), runs)
}

#[tokio::test]
async fn equal_watches_run_once_and_only_after_a_write_to_their_table() {
    const WATCHES: usize = 50;
    let site = Site::new(1);
    let (db, runs) = counting_node(&site).await;
    let mut watches = JoinSet::new();
    for _ in 0..WATCHES {
        let mut watch = db.watch(COUNTED, ()).unwrap();
        assert_eq!(watch.next::<String>().await.unwrap(), ["a"]);
        watches.spawn(async move { watch.next::<String>().await.unwrap() });
    }
    until(async || WATCHES < runs.load(Relaxed)).await;
    for _ in 0..30 {
        db.execute("INSERT INTO other VALUES (1)", ()).await.unwrap();
    }
    // The first of these writes can precede the subscription.
    assert!(runs.load(Relaxed) < WATCHES + 10, "{runs:?}");
    let before = runs.load(Relaxed);
    db.execute("UPDATE watched SET name = 'c'", ()).await.unwrap();
    assert_eq!(soon(watches.join_all()).await, [["c"]; WATCHES]);
    assert!(runs.load(Relaxed) < before + 10, "{runs:?}");
}

#[tokio::test]
async fn a_watch_that_is_not_polled_does_not_hold_up_an_equal_one() {
    let site = Site::new(1);
    let (db, runs) = counting_node(&site).await;
    let [mut idle, mut active] = [(); 2].map(|()| db.watch(COUNTED, ()).unwrap());
    idle.next::<String>().await.unwrap();
    active.next::<String>().await.unwrap();
    let mut forgotten = pin!(idle.next::<String>());
    tokio::select! {
        _ = &mut forgotten => panic!("nothing has changed"),
        () = until(async || 2 < runs.load(Relaxed)) => {}
    }
    db.execute("UPDATE watched SET name = 'c'", ()).await.unwrap();
    assert_eq!(soon(active.next::<String>()).await.unwrap(), ["c"]);
    assert_eq!(soon(forgotten).await.unwrap(), ["c"]);
}

#[tokio::test]
async fn a_canceled_watch_on_an_idle_runtime_does_not_hold_up_others() {
    let site = Site::new(1);
    let (db, runs) = counting_node(&site).await;
    let [mut canceled, mut active] = [(); 2].map(|()| db.watch(COUNTED, ()).unwrap());
    canceled.next::<String>().await.unwrap();
    active.next::<String>().await.unwrap();
    let idle = spawn_blocking(move || {
        let runtime = runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(async {
            tokio::select! {
                _ = canceled.next::<String>() => panic!("nothing has changed"),
                () = until(async || 2 < runs.load(Relaxed)) => {}
            }
        });
        runtime
    });
    let idle = idle.await.unwrap();
    db.execute("UPDATE watched SET name = 'c'", ()).await.unwrap();
    assert_eq!(soon(active.next::<String>()).await.unwrap(), ["c"]);
    idle.shutdown_background();
}

#[tokio::test]
async fn a_shutdown_ends_all_equal_watches() {
    let (_site, db) = single(SCHEMA).await;
    let mut watches = JoinSet::new();
    for _ in 0..3 {
        let mut watch = db.watch("SELECT name FROM watched", ()).unwrap();
        watch.next::<String>().await.unwrap();
        watches.spawn(async move { watch.next::<String>().await });
    }
    db.query::<i64>("SELECT 1", ()).await.unwrap();
    db.shutdown().await.unwrap();
    assert!(soon(watches.join_all()).await.iter().all(Result::is_err));
}

#[tokio::test]
async fn a_stale_query_does_not_wait_for_a_running_write() {
    let gate = Arc::new(Mutex::new(None::<mpsc::Receiver<()>>));
    let shared = Arc::clone(&gate);
    let site = Site::new(1);
    let node = site.node(0).migrations([SCHEMA]).connection(move |db| {
        let gate = Arc::clone(&shared);
        db.create_scalar_function("block", 0, FunctionFlags::default(), move |_| {
            let closed = gate.lock().unwrap().take();
            Ok(closed.is_some_and(|closed| closed.recv().is_ok()))
        })
    });
    let db = node.start().await.unwrap();
    let count =
        async || soon(db.query_stale::<i64>("SELECT count(*) FROM other", ())).await.unwrap();
    // The state machine has no more events after this, such as a change of the rules.
    db.transaction(|tx| tx.execute("INSERT INTO other VALUES (1)", ())).await.unwrap();
    assert_eq!(count().await, [1]);
    let (opener, closed) = mpsc::channel();
    *gate.lock().unwrap() = Some(closed);
    let observe = async {
        until(async || gate.lock().unwrap().is_none()).await;
        assert_eq!(count().await, [1]);
        drop(opener);
    };
    tokio::join!(db.execute("INSERT INTO other VALUES (2), (block())", ()), observe).0.unwrap();
    assert_eq!(count().await, [3]);
}
