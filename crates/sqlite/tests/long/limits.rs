//! A command that never returns is reported, and does not block a shutdown. A slow vacuum is not
//! reported.

use std::{
    sync::{Arc, Mutex, mpsc},
    time::{Duration, Instant},
};

use crate::{
    app::{cluster, soon, until},
    site::Site,
};

#[tokio::test]
async fn nodes_that_are_all_stuck_report_it_and_shut_down() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = cluster(dir.path(), 2).await;
    let raft = cluster.node(1);
    tokio::spawn(async move { raft.execute("rust hang".into()).await });
    until(async || {
        let members = cluster.node(2).health().await.unwrap().members;
        members
            .iter()
            .all(|member| member.problems.iter().any(|problem| problem.name() == "state_stalled"))
    })
    .await;
    let fault = soon(cluster.node(2).shutdown()).await.unwrap_err();
    assert!(fault.to_string().contains("a command has not returned"), "{fault}");
}

#[tokio::test]
async fn a_slow_vacuum_is_no_stall_and_delays_no_other_node() {
    /// Longer than a node may apply nothing.
    const PAUSE: Duration = Duration::from_secs(7);
    // The next connection of any node waits until the sender is dropped.
    let gate = Arc::new(Mutex::new(None::<mpsc::Receiver<()>>));
    let site = Site::new(3);
    let start = site.start(|node| {
        let gate = Arc::clone(&gate);
        node.migrations(["CREATE TABLE t (a)"]).connection(move |_| {
            let closed = gate.lock().unwrap().take();
            if let Some(closed) = closed {
                closed.recv().expect_err("nothing is ever sent");
            }
            Ok(())
        })
    });
    let nodes = start.await;
    let insert = async |at: usize| nodes[at].execute("INSERT INTO t VALUES (1)", ()).await.unwrap();
    for at in 0..3 {
        insert(at).await;
    }
    let (opener, closed) = mpsc::channel();
    *gate.lock().unwrap() = Some(closed);
    let observe = async {
        until(async || gate.lock().unwrap().is_none()).await;
        let started = Instant::now();
        until(async || {
            insert(1).await;
            let members = nodes[1].raft().health().await.unwrap().members;
            let mut problems = members.iter().flat_map(|member| &member.problems);
            assert!(problems.all(|problem| problem.name() != "state_stalled"), "{members:?}");
            PAUSE < started.elapsed()
        })
        .await;
        drop(opener);
    };
    tokio::join!(nodes[0].vacuum(), observe).0.unwrap();
    assert!(nodes[0].raft().compare_databases().await.unwrap().is_equal());
}
