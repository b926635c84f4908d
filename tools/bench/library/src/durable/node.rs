//! One node's process. It exchanges these messages with its parent, on its standard streams:
//!
//! ```text
//!   its address ─►  ◄─ Setup     ready ─►  ◄─ Workload     Report ─►  ◄─ all commands     applied ─►
//! ```
//!
//! With `--baseline`, the node is a build of another commit, so these messages must stay compatible.

use std::{
    io,
    net::{SocketAddr, TcpListener},
    path::Path,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tokio::{
    runtime::Builder,
    task::{JoinSet, spawn_blocking},
    time::{sleep, timeout},
};

use crate::{
    Library, Outcome, load,
    peers::{disk, with_openraft, with_raft_rs},
    process::{receive, send},
    state::{self, GROUPS, Put},
    with_host, with_kontiki,
};

/// Ends a run that is stuck. The drivers of openraft and raft-rs do not retry after an election.
pub const TIMEOUT: Duration = Duration::from_secs(30);

const WARM_UP_COMMAND_BYTES: usize = 64 << 10;

#[derive(Serialize, Deserialize)]
pub struct Setup {
    pub id: u64,
    /// Those of nodes 1 to 3.
    pub addresses: Vec<SocketAddr>,
    pub library: Library,
    /// The size of a command.
    pub bytes: usize,
    /// What the cluster writes before the workload.
    pub warm_up_mib: u16,
}

pub trait Node: Clone + Send + Sync + 'static {
    /// Completes once this node has applied the command.
    fn execute(&self, command: Put) -> impl Future<Output = Outcome> + Send;

    fn leader(&self) -> Option<u64>;
}

pub fn run(dir: &Path) -> Outcome {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    send(io::stdout(), &listener.local_addr()?)?;
    let setup: Setup = receive(io::stdin())?;
    Builder::new_current_thread().enable_all().build()?.block_on(async {
        match setup.library {
            Library::Kontiki | Library::KontikiSecret | Library::KontikiSharedPort => {
                serve(with_kontiki::start(&setup, dir, listener).await?, &setup).await
            }
            Library::KontikiHost | Library::KontikiHostHeld => {
                serve(with_host::start(&setup, dir, listener).await?, &setup).await
            }
            Library::Openraft => {
                let log = with_openraft::DurableLog::create(dir)?;
                serve(with_openraft::start(&setup, dir, listener, log).await?, &setup).await
            }
            Library::OpenraftRaftLog => {
                let log = with_openraft::ChunkedLog::create(dir)?;
                serve(with_openraft::start(&setup, dir, listener, log).await?, &setup).await
            }
            Library::RaftRsEngine => {
                let log = with_raft_rs::EngineLog::create(dir)?;
                serve(with_raft_rs::start(&setup, dir, listener, log).await?, &setup).await
            }
            Library::RaftRs => {
                let log = disk::Log::create(dir)?;
                serve(with_raft_rs::start(&setup, dir, listener, log).await?, &setup).await
            }
        }
    })
}

async fn serve(node: impl Node, setup: &Setup) -> Outcome {
    until("a leader", || node.leader().is_some()).await?;
    let warm_up_commands = warm_up(&node, setup).await?;
    timeout(TIMEOUT, node.execute(Put::new(0, setup.bytes))).await??;
    send(io::stdout(), &())?;
    let workload = spawn_blocking(|| receive(io::stdin())).await??;
    let report = load::drive(&node, setup.id, workload).await?;
    // The parent reads the reports in turn, and another node may still need this one for a quorum.
    spawn_blocking(move || send(io::stdout(), &report)).await??;
    let commands: u64 = spawn_blocking(|| receive(io::stdin())).await??;
    let expected = commands + 3 * (warm_up_commands + 1); // with the first commands of each node
    until("every command applied once", || state::applied() == expected).await?;
    send(io::stdout(), &())?;
    // The other nodes may still need this one. The parent then kills it.
    spawn_blocking(|| receive(io::stdin())).await?
}

/// Writes this node's third of the warm-up, and returns the number of its commands. Their values do
/// not stay in the state.
async fn warm_up(node: &impl Node, setup: &Setup) -> Outcome<u64> {
    let per_key =
        (usize::from(setup.warm_up_mib) << 20).div_ceil(3 * GROUPS * WARM_UP_COMMAND_BYTES);
    let mut callers = JoinSet::new();
    for key in 0..GROUPS as u64 {
        let (node, bytes) = (node.clone(), setup.bytes);
        callers.spawn(async move {
            for _ in 0..per_key {
                node.execute(Put::new(key, WARM_UP_COMMAND_BYTES)).await?;
            }
            node.execute(Put::new(key, bytes)).await
        });
    }
    timeout(TIMEOUT, callers.join_all()).await?.into_iter().collect::<Outcome>()?;
    Ok((GROUPS * (per_key + 1)) as u64)
}

pub async fn until(what: &str, holds: impl Fn() -> bool) -> Outcome {
    let wait = async {
        while !holds() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TIMEOUT, wait).await.map_err(|_| format!("timed out: {what}").into())
}
