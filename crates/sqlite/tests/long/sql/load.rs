//! Transactions on a hot row, and rehearsals that take longer than a node's and a client's timeouts.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
        mpsc,
    },
    time::Duration,
};

use futures_util::future::join_all;
use kontiki::health::Problem;
use kontiki_http::{Access, router};
use kontiki_sqlite::{
    Db,
    rusqlite::functions::FunctionFlags,
    sql::{Error, Sql, Transaction},
};
use kontiki_test_support::free_ports;
use tokio::task::JoinSet;

use crate::{
    app::{soon, until},
    site::{Site, assert_fails, contents},
};

const SCHEMA: &str = "CREATE TABLE counter (value); INSERT INTO counter VALUES (0)";

fn increment(tx: &Transaction) -> Result<i64, Error> {
    let value: i64 = tx.query_one("SELECT value FROM counter", ())?;
    tx.execute("UPDATE counter SET value = ?", [value + 1])?;
    Ok(value)
}

#[tokio::test]
async fn callers_on_three_nodes_lose_no_increment() {
    let site = Site::new(3);
    let nodes = site.start(|node| node.migrations([SCHEMA])).await;
    let started = Arc::new(AtomicUsize::new(0));
    let mut callers = JoinSet::new();
    for caller in 0..64 {
        let (db, started) = (nodes[caller % 3].clone(), Arc::clone(&started));
        callers.spawn(async move {
            let mut seen = Vec::new();
            while started.fetch_add(1, Relaxed) < 5_000 {
                seen.push(db.transaction(increment).await.unwrap());
            }
            seen
        });
    }
    let seen = callers.join_all().await;
    assert!(seen.iter().all(|values| 1 < values.len()), "a caller has starved");
    let mut seen = seen.concat();
    seen.sort_unstable();
    assert!(seen.into_iter().eq(0..5_000));
    assert_eq!(nodes[0].query_one::<i64>("SELECT value FROM counter", ()).await.unwrap(), 5_000);
    contents(&nodes).await;
}

#[tokio::test]
async fn a_long_rehearsal_is_no_stall_and_its_client_waits_for_it() {
    let site = Site::new(3);
    let runs = Arc::new(AtomicUsize::new(0));
    let nodes = site.start(|node| {
        let runs = Arc::clone(&runs);
        node.migrations([SCHEMA]).write_timeout(Duration::from_secs(8)).connection(move |db| {
            let runs = Arc::clone(&runs);
            db.create_scalar_function("started", 0, FunctionFlags::SQLITE_UTF8, move |_| {
                Ok(runs.fetch_add(1, Relaxed) == 0)
            })
        })
    });
    let nodes = nodes.await;
    let address = format!("127.0.0.1:{}", free_ports(1)[0]);
    let routes = router(nodes[0].raft().clone(), Access::bearer("secret"));
    let _server = JoinSet::from_iter([kontiki_http::serve(address.clone(), routes)]);
    let client = kontiki_http::connect([format!("http://{address}")]).bearer("secret");
    let client = Db::remote(client.build::<Sql>().unwrap());
    until(async || client.query::<i64>("SELECT 1", ()).await.is_ok()).await;

    let endless = "WITH n(i) AS (SELECT started() UNION ALL SELECT i FROM n)
        UPDATE counter SET value = (SELECT count(*) FROM n)";
    let has_ended = AtomicBool::new(false);
    let write = async {
        let refused = client.execute(endless, ()).await;
        has_ended.store(true, Relaxed);
        refused
    };
    let others = until(async || {
        if 2 <= runs.load(Relaxed) {
            nodes[1].transaction(increment).await.unwrap();
            let health = nodes[1].raft().health().await.unwrap();
            let mut problems = health.members.iter().flat_map(|member| &member.problems);
            assert!(!problems.any(|problem| *problem == Problem::StateStalled), "{health:?}");
        }
        has_ended.load(Relaxed)
    });
    let (refused, ()) = soon(async { tokio::join!(write, others) }).await;
    assert_eq!(refused.as_ref().unwrap_err().retry(), kontiki::Retry::No);
    assert_fails(refused, "did not finish within 8s");
    assert_eq!(runs.load(Relaxed), 2, "a brief rehearsal, and a slow one");
}

#[tokio::test]
async fn endless_closures_do_not_use_up_the_time_of_another() {
    let (_site, db) = crate::site::single(SCHEMA).await;
    let releases = [(); 3].map(|()| mpsc::channel::<()>()).map(|(release, released)| {
        let stuck = db.transaction(move |_| Ok::<_, Error>(released.recv().is_err()));
        (release, stuck)
    });
    let (_releases, stuck): (Vec<_>, Vec<_>) = releases.into_iter().unzip();
    let (stuck, last) = tokio::join!(join_all(stuck), db.transaction(increment));
    for refused in stuck {
        assert_fails(refused, "did not finish within 10s");
    }
    assert_eq!(last.unwrap(), 0);
}
