//! A cluster of `Db` that has more nodes than voters.

use std::time::Duration;

use kontiki::with_causes;
use kontiki_sqlite::{Db, sql::Error};

use super::log::Log;
use crate::{
    app::{soon, until},
    site::{Site, stop},
};

const SCRIPTS: [&str; 2] = ["CREATE TABLE a (n INTEGER)", "CREATE TABLE b (n INTEGER)"];

/// Starts a node with the first `version` scripts. The first three nodes are the seeds.
fn start(
    site: &Site,
    at: usize,
    version: usize,
) -> impl Future<Output = Result<Db, Error>> + use<> {
    let node = Db::builder(site.path(&at.to_string()), site.free_address(at), &site.seeds[..3]);
    node.migrations(&SCRIPTS[..version]).start_with(|node| node.learner_timeout(Duration::ZERO))
}

async fn start_first(site: &Site, count: usize, version: usize) -> Vec<Db> {
    let starts: Vec<_> = (0..count).map(|at| tokio::spawn(start(site, at, version))).collect();
    let mut nodes = Vec::new();
    for start in starts {
        nodes.push(soon(start).await.unwrap().unwrap());
    }
    nodes
}

#[tokio::test]
async fn a_migration_runs_without_a_silent_learner_which_votes_after_its_upgrade() {
    let log = Log::capture();
    let site = Site::new(4);
    let nodes = start_first(&site, 4, 1).await;
    nodes[3].execute("INSERT INTO a VALUES (1)", ()).await.unwrap();
    let id = nodes[3].raft().identity().id;
    stop(nodes).await;

    let voters = start_first(&site, 3, 2).await;
    voters[0].execute("INSERT INTO b VALUES (2)", ()).await.unwrap();

    // The second start replays the entries from the node's own log.
    for starts in 1..=2 {
        let error = match start(&site, 3, 1).await {
            Ok(outdated) => soon(outdated.stopped()).await,
            Err(error) => error,
        };
        assert!(with_causes(&error).contains("upgrade this node"), "{error:?}");
        assert_eq!(log.count(id, "upgrade this node"), starts, "{log}");
    }
    assert!(!log.to_string().contains("guides/recovery"), "{log}");
    let upgraded = start(&site, 3, 2).await.unwrap();
    assert_eq!(upgraded.query_one::<i64>("SELECT n FROM b", ()).await.unwrap(), 2);

    // A busy machine can delay the peers' reports, which causes a refusal.
    until(async || voters[0].leave().await.is_ok()).await;
    until(async || upgraded.raft().status().await.unwrap().membership.is_voter(id)).await;
    upgraded.execute("INSERT INTO b VALUES (3)", ()).await.unwrap();
}
