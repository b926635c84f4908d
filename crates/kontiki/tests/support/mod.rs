//! Fixtures of the tests.
//!
//! This module has a small cluster in this process, on real disks and loopback sockets. [`harness`]
//! steps replicas manually, and [`runtimes`] runs nodes or hosts on simulated disks.

pub(crate) mod harness;
pub(crate) mod log;
#[expect(dead_code, reason = "only the tests of the core purge the model")]
#[path = "../../../raft/tests/it/log_model.rs"]
mod log_model;
pub(crate) mod runtimes;
pub(crate) mod sum;
pub(crate) mod wiring;

use std::{io, path::PathBuf, time::Duration};

use futures_util::future::join_all;
use kontiki::{
    Builder, Command, Config, EntryId, LogOptions, Raft, Role, StartError, StateMachine,
};
use tempfile::TempDir;

/// Far longer than any step takes, even on a busy machine.
pub(crate) const WAIT_LIMIT: Duration = Duration::from_secs(20);

/// A list of the applied commands. The response is the length of the list.
#[derive(Debug, Default)]
pub(crate) struct List(pub(crate) Vec<Vec<u8>>);

impl StateMachine for List {
    type Response = usize;
    type Snapshot = Vec<u8>;

    fn apply(&mut self, command: Command<'_>) -> usize {
        self.0.push(command.data.to_vec());
        self.0.len()
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        for item in &self.0 {
            bytes.extend(u32::try_from(item.len()).unwrap().to_le_bytes());
            bytes.extend(item);
        }
        Ok(bytes)
    }

    fn restore(&mut self, _: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        let mut bytes = Vec::new();
        from.read_to_end(&mut bytes)?;
        let mut rest = &bytes[..];
        self.0.clear();
        while let Some((len, after)) = rest.split_first_chunk::<4>() {
            let len = usize::try_from(u32::from_le_bytes(*len)).unwrap();
            let (item, after) = after.split_at(len);
            self.0.push(item.to_vec());
            rest = after;
        }
        Ok(())
    }
}

/// Three nodes that can be started and stopped individually.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) dir: TempDir,
    pub(crate) members: Vec<(u64, String)>,
}

impl Cluster {
    pub(crate) fn new(count: u64) -> Self {
        let members = (1..=count).map(|id| (id, free_address())).collect();
        Self { dir: tempfile::tempdir().expect("cannot create a temporary directory"), members }
    }

    pub(crate) fn data_dir(&self, id: u64) -> PathBuf {
        self.dir.path().join(id.to_string())
    }

    pub(crate) fn builder(&self, id: u64) -> Builder<List> {
        wiring::node(Raft::builder(id, List::default()))
            .data_dir(self.data_dir(id))
            .bootstrap(self.members.clone())
            .bootstrap_once()
            .log_options(small_log())
            .tune(quick)
    }

    /// Starts a node. Retries while a previous incarnation still holds the data directory or the
    /// port.
    pub(crate) async fn start(&self, id: u64) -> Raft<List> {
        eventually("the node starts", || async {
            match self.builder(id).start().await {
                Ok(raft) => Some(raft),
                Err(StartError::Log(_) | StartError::Listen { .. }) => None,
                Err(error) => panic!("cannot start node {id}: {error:?}"),
            }
        })
        .await
    }

    pub(crate) async fn start_all(&self) -> Vec<Raft<List>> {
        let mut nodes = Vec::new();
        for &(id, _) in &self.members {
            nodes.push(self.start(id).await);
        }
        nodes
    }
}

/// Sets timeouts that keep tests fast but tolerate a busy machine. A leader that briefly loses its
/// quorum would leave proposals with an unknown outcome.
pub(crate) fn quick(config: &mut Config) {
    config.heartbeat_interval = Duration::from_millis(25);
    config.election_timeout = Duration::from_millis(500);
}

/// Lets a cluster form without one of its founders.
pub(crate) fn by_majority(config: &mut Config) {
    config.awaits_all_founders = false;
}

/// Small files, so that tests do not fill the disk.
pub(crate) fn small_log() -> LogOptions {
    LogOptions { segment_bytes: 256 << 10, spares: 1, ..LogOptions::default() }
}

/// Polls until `attempt` returns `Some`.
pub(crate) async fn eventually<T>(what: &str, attempt: impl AsyncFnMut() -> Option<T>) -> T {
    kontiki_test_support::eventually(what, WAIT_LIMIT, attempt).await
}

/// Runs the independent cases of a test at once, so that their waits for timers overlap.
pub(crate) async fn concurrently<T>(cases: impl IntoIterator<Item = T>, test: impl AsyncFn(T)) {
    join_all(cases.into_iter().map(|case| test(case))).await;
}

/// Waits for a leader, and returns its position in `nodes`.
pub(crate) async fn leader<S: StateMachine>(nodes: &[Raft<S>]) -> usize {
    eventually("there is a leader", || async {
        nodes.iter().position(|node| node.watch().borrow().role == Role::Leader)
    })
    .await
}

/// Waits until a node has applied at least `count` commands.
pub(crate) async fn until_applied(node: &Raft<List>, count: usize) {
    eventually("the commands are applied", || async {
        node.read_stale(|list| list.0.len()).await.ok().filter(|&applied| count <= applied)
    })
    .await;
}

/// Returns an unused address. Its port is below the ephemeral range, so an outgoing connection
/// cannot take it while the node is down.
pub(crate) fn free_address() -> String {
    format!("127.0.0.1:{}", free_port())
}

/// Returns an unused port. See [`free_address`].
pub(crate) fn free_port() -> u16 {
    kontiki_test_support::free_ports(1)[0]
}
