//! An openraft node with pipelined appends, whose followers forward commands to the leader.

#[path = "../../../with_openraft/memory_log.rs"]
mod memory_log;
mod network;
mod on_raft_log;
mod storage;

use std::{collections::BTreeSet, fmt, net::TcpListener, path::Path, sync::Arc};

use bytes::Bytes;
use openraft::{
    Config, SnapshotPolicy, async_runtime::WatchReceiver as _, storage::RaftLogStorage,
};
use serde::{Deserialize, Serialize};

use self::{network::Network, storage::StateMachine};
pub use self::{on_raft_log::ChunkedLog, storage::DurableLog};
use super::{entries_per_snapshot, sessions::Client};
use crate::{
    Outcome,
    node::{Node, Setup},
    state::Put,
};

/// An entry of [`super::sessions`], which also delivers the response.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Command(Bytes);

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

openraft::declare_raft_types!(pub T: D = Command, R = (), Node = ());

type Raft = openraft::Raft<T, StateMachine>;

#[derive(Clone)]
struct Handle {
    raft: Raft,
    client: Arc<Client>,
    network: Network,
}

impl Node for Handle {
    async fn execute(&self, command: Put) -> Outcome {
        let (entry, response) = self.client.number(&command);
        match self.leader().ok_or("no leader")? {
            leader if leader == *self.raft.node_id() => {
                self.raft.client_write_ff(Command(entry), None).await?;
            }
            leader => self.network.forward(leader, Command(entry)),
        }
        response.await?;
        Ok(())
    }

    fn leader(&self) -> Option<u64> {
        self.raft.metrics().borrow_watched().current_leader
    }
}

pub async fn start(
    setup: &Setup,
    dir: &Path,
    listener: TcpListener,
    log: impl RaftLogStorage<T>,
) -> Outcome<impl Node> {
    let entries = entries_per_snapshot(setup.bytes);
    let config = Config {
        heartbeat_interval: 100,
        election_timeout_min: 1_000,
        election_timeout_max: 2_000,
        max_payload_entries: 4_096,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(entries),
        // This driver sends no snapshots, so the log must cover a slow follower.
        max_in_snapshot_log_to_keep: 2 * entries,
        // This helps a lone caller more than it costs many.
        broadcast_submitted_on_append: Some(true),
        ..Config::default()
    };
    let client = Client::new(setup.id);
    let network = Network::connect(setup).await?;
    let machine = StateMachine::new(dir, Arc::clone(&client));
    let config = Arc::new(config.validate()?);
    let raft = Raft::new(setup.id, config, network.clone(), log, machine).await?;
    network.serve(listener, raft.clone())?;
    if setup.id == 1 {
        raft.initialize(BTreeSet::from([1, 2, 3])).await?;
    }
    // A node names the leader as soon as it has seen that leader's vote.
    raft.wait(Some(crate::node::TIMEOUT)).applied_index_at_least(Some(1), "a leader").await?;
    Ok(Handle { raft, client, network })
}
