//! A command that never returns is reported, and does not block a shutdown.

use crate::app::{cluster, soon, until};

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
