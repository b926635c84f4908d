//! The SQLite program of Kontiki's README, on hiqlite. Run it with the arguments 1, 2 and 3.
//!
//! An unoptimized build needs larger stacks, as with `RUST_MIN_STACK=33554432`.

use std::time::UNIX_EPOCH;

use hiqlite::{LogSync, Node, NodeConfig};
use rust_embed::Embed;

#[derive(Embed)]
#[folder = "examples/migrations"]
struct Migrations;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let node_id = std::env::args().nth(1).ok_or("usage: notes 1|2|3")?.parse()?;
    let address = |port| format!("127.0.0.1:{port}");
    let node = |id| Node { id, addr_raft: address(7000 + id), addr_api: address(8000 + id) };
    let config = NodeConfig {
        node_id,
        nodes: (1..=3).map(node).collect(),
        listen_addr_api: "127.0.0.1".into(),
        listen_addr_raft: "127.0.0.1".into(),
        data_dir: format!("notes-data/{node_id}").into(),
        wal_sync: LogSync::Immediate,
        secret_raft: "only-for-this-example".into(),
        secret_api: "only-for-this-example".into(),
        ..NodeConfig::default()
    };
    let db = hiqlite::start_node(config).await?;
    db.wait_until_healthy_db().await;
    db.migrate::<Migrations>().await?;

    // hiqlite does not allow `CURRENT_TIMESTAMP` in a write.
    let now = i64::try_from(UNIX_EPOCH.elapsed()?.as_secs())?;
    db.execute("INSERT INTO notes VALUES (?, ?)", vec![node_id.to_string().into(), now.into()])
        .await?;
    let notes = db.query_consistent("SELECT * FROM notes", Vec::new()).await?;
    println!("{notes:?}");
    std::future::pending().await
}
