//! Runs a cluster on the implementation under test.

use std::{collections::BTreeMap, io};

use kontiki_raft::{Bytes, Change, ChangeSet, EntryId};
use tokio::time::timeout;

use super::{Checked, Violation, ensure, named};
use crate::{
    Builder, Command, Compaction, Raft, StateMachine,
    runtime::request::Request,
    testing::{TIMEOUT, tune_for_tests},
};

/// Adds storage and a transport to the builder of a node. Also returns its address.
pub(super) type Equip<'a> =
    &'a mut (dyn FnMut(u64, Builder<Recorder>) -> (Builder<Recorder>, String) + Send);

const JOINER: u64 = 4;

/// Twelve commands exceed the size of one snapshot chunk.
const COMMAND_BYTES: usize = 100_000;

/// Concatenates its commands.
#[derive(Default)]
pub(super) struct Recorder {
    commands: Vec<u8>,
    has_restored: bool,
}

impl StateMachine for Recorder {
    type Response = ();
    type Snapshot = Vec<u8>;

    fn apply(&mut self, command: Command<'_>) {
        self.commands.extend_from_slice(command.data);
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        Ok(self.commands.clone())
    }

    fn restore(&mut self, _: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        self.has_restored = true;
        self.commands.clear();
        from.read_to_end(&mut self.commands).map(drop)
    }
}

struct Scenario<'a> {
    equip: Equip<'a>,
    addresses: BTreeMap<u64, String>,
    nodes: BTreeMap<u64, Raft<Recorder>>,
    expected: Vec<u8>,
}

/// A custom log may decline to purge. If `purges`, the lagging node must receive a snapshot.
pub(super) async fn run(purges: bool, equip: Equip<'_>) -> Result<(), Violation> {
    let address = |node| (node, equip(node, Raft::joiner(Recorder::default())).1);
    let addresses = (1..=JOINER).map(address).collect();
    let mut scenario = Scenario { equip, addresses, nodes: BTreeMap::new(), expected: Vec::new() };
    step("replication", scenario.replicate()).await?;
    step("snapshot transfer", scenario.catch_up(purges)).await?;
    step("join", scenario.join()).await?;
    step("restart", scenario.restart_all()).await?;
    step("shutdown", scenario.stop_all()).await
}

async fn step(check: &'static str, run: impl Future<Output = Checked>) -> Result<(), Violation> {
    let finished = timeout(2 * TIMEOUT, Box::pin(run)).await;
    named(check, finished.unwrap_or_else(|_| Err("the cluster made no progress".into())))
}

impl Scenario<'_> {
    async fn replicate(&mut self) -> Checked {
        for node in 1..JOINER {
            self.start(node).await?;
        }
        self.write(3).await
    }

    /// The other nodes purge their logs while one node is down.
    async fn catch_up(&mut self, purges: bool) -> Checked {
        self.stop(3).await;
        for _ in 0..2 {
            self.write(6).await?;
            for raft in self.nodes.values() {
                raft.snapshot_now().await?;
            }
        }
        self.start(3).await?;
        self.write(1).await?;
        let has_restored = self.nodes[&3].read_stale(|recorder| recorder.has_restored).await?;
        ensure(has_restored || !purges, "the lagging node received no snapshot")
    }

    async fn join(&mut self) -> Checked {
        let address = self.addresses[&JOINER].as_str().into();
        let add = Change::AddLearner { address, context: Bytes::new(), auto_promote: true };
        self.nodes[&1].change_membership(ChangeSet::one(add)).await?;
        self.start(JOINER).await?;
        let mut status = self.nodes[&JOINER].watch_status().await?;
        status.wait_for(|it| it.membership.is_voter(it.identity.id)).await?;
        self.write(1).await
    }

    async fn restart_all(&mut self) -> Checked {
        self.stop_all().await?;
        // The node that joined must find its identity without its peers.
        for node in (1..=JOINER).rev() {
            self.start(node).await?;
        }
        self.write(1).await
    }

    async fn stop_all(&mut self) -> Checked {
        for node in 1..=JOINER {
            self.stop(node).await;
        }
        Ok(())
    }

    async fn start(&mut self, node: u64) -> Checked {
        let voters = self.addresses.clone().into_iter().filter(|(node, _)| *node != JOINER);
        let builder = if node == JOINER {
            let joiner = Raft::joiner(Recorder::default()).listen(&self.addresses[&node]);
            joiner.join(voters.map(|(_, address)| address))
        } else {
            Raft::builder(node, Recorder::default()).bootstrap(voters)
        };
        let compaction = Compaction {
            snapshot_after_bytes: u64::MAX,
            keep_bytes: 0,
            slow_follower_bytes_max: 0,
        };
        let builder = builder.sessions().tune(tune_for_tests).compaction(compaction);
        let raft = Box::pin((self.equip)(node, builder).0.start()).await?;
        self.nodes.insert(node, raft);
        Ok(())
    }

    async fn stop(&mut self, node: u64) {
        if let Some(raft) = self.nodes.remove(&node) {
            raft.send(Request::Abort).await;
            raft.stopped().await;
        }
    }

    /// Proposes commands through the running nodes in turn, and checks the state of each.
    async fn write(&mut self, count: usize) -> Checked {
        for raft in self.nodes.values().cycle().take(count) {
            let command = vec![u8::try_from(self.expected.len() / COMMAND_BYTES)?; COMMAND_BYTES];
            self.expected.extend_from_slice(&command);
            raft.session().await?.propose(command).await?;
        }
        for (node, raft) in &self.nodes {
            let state = raft.wait_for(|recorder| Some(recorder.commands.clone())).await?;
            ensure(state == self.expected, format!("node {node} applied different commands"))?;
        }
        Ok(())
    }
}
