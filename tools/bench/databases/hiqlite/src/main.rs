//! Prints hiqlite's writes per second: `hiqlite-bench DIR CALLERS`.
//!
//! Three nodes in one process use TCP, and sync their logs before they acknowledge a write.

#[path = "../../src/load.rs"]
mod load;

use std::{env, error::Error, process};

use hiqlite::{LogSync, Node, NodeConfig, Param};
use kontiki_test_support::free_ports;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let [_, dir, callers] = &env::args().collect::<Vec<_>>()[..] else {
        return Err("usage: hiqlite-bench DIR CALLERS".into());
    };
    let dir = tempfile::tempdir_in(dir)?;
    let address = || format!("127.0.0.1:{}", free_ports(1)[0]);
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(Node { id, addr_raft: address(), addr_api: address() });
    }
    let starting = [1, 2, 3].map(|node_id| {
        tokio::spawn(hiqlite::start_node(NodeConfig {
            node_id,
            nodes: nodes.clone(),
            listen_addr_api: "127.0.0.1".into(),
            listen_addr_raft: "127.0.0.1".into(),
            data_dir: dir.path().join(node_id.to_string()).display().to_string().into(),
            wal_sync: LogSync::Immediate,
            secret_raft: "only-for-this-benchmark".to_owned(),
            secret_api: "only-for-this-benchmark".to_owned(),
            ..NodeConfig::default()
        }))
    });
    let mut clients = Vec::new();
    for node in starting {
        clients.push(node.await??);
    }
    let mut leader = None;
    for client in &clients {
        client.wait_until_healthy_db().await;
        while client.metrics_db().await?.membership_config.voter_ids().count() < 3 {
            tokio::time::sleep(load::WARM_UP).await;
        }
        if client.is_leader_db().await {
            leader = Some(client.clone());
        }
    }
    let leader = leader.ok_or("no leader")?;
    leader.execute(load::CREATE, Vec::new()).await?;
    let write = move || {
        let leader = leader.clone();
        let row = vec![Param::Integer(0), Param::Text("x".repeat(load::BODY_BYTES))];
        async move { leader.execute(load::INSERT, row).await.is_ok() }
    };
    println!("{:.0}", load::writes_per_second(callers.parse()?, write).await);
    drop(dir);
    process::exit(0) // without waiting for the nodes to shut down
}
