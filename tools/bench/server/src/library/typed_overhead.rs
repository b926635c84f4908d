//! Compares the throughput of a typed application with the same counter on the byte API.
//!
//! Three durable nodes run in this process and communicate over loopback. The two variants
//! alternate, and the medians are reported.

use std::{io, net::TcpListener, time::Duration};

use kontiki::{Application, Command, Context, EntryId, Raft, StateMachine, Typed};
use serde::{Deserialize, Serialize};
use tokio::{task::JoinSet, time::Instant};

use super::Result;

const ROUND: Duration = Duration::from_secs(2);

/// The value size of the server's benchmarks.
const PAYLOAD_BYTES: usize = 256;

/// Sums the lengths of its commands.
#[derive(Default, Serialize, Deserialize)]
struct Total(u64);

impl Application for Total {
    type Command = String;
    type Response = u64;

    fn apply(&mut self, command: String, _: &Context) -> u64 {
        self.0 += command.len() as u64;
        self.0
    }
}

impl StateMachine for Total {
    type Response = u64;
    type Snapshot = Vec<u8>;

    fn apply(&mut self, command: Command<'_>) -> u64 {
        self.0 += command.data.len() as u64;
        self.0
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        Ok(self.0.to_string().into_bytes())
    }

    fn restore(&mut self, _: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        self.0 = io::read_to_string(from)?.parse().map_err(io::Error::other)?;
        Ok(())
    }
}

/// Returns the commands per second of `callers` tasks that each call `submit` on the leader.
async fn measure<S: StateMachine + Default, F: Future<Output = bool> + Send + 'static>(
    callers: usize,
    submit: fn(Raft<S>, String) -> F,
) -> Result<f64> {
    let (dir, mut members, mut sockets) = (tempfile::tempdir()?, Vec::new(), Vec::new());
    for id in 1..=3 {
        let socket = TcpListener::bind("127.0.0.1:0")?;
        members.push((id, socket.local_addr()?.to_string()));
        sockets.push((id, socket));
    }
    let (mut nodes, mut elections) = (Vec::new(), JoinSet::new());
    for (id, socket) in sockets {
        let builder = Raft::builder(id, S::default()).data_dir(dir.path().join(id.to_string()));
        let raft = builder.bootstrap(members.clone()).listener(socket).start().await?;
        nodes.push(raft.clone());
        elections.spawn(async move { raft.leadership().await });
    }
    let leader = elections.join_next().await.ok_or("no nodes")???;
    let (start, mut tasks) = (Instant::now() + ROUND / 4, JoinSet::new());
    for _ in 0..callers {
        let raft = leader.raft().clone();
        tasks.spawn(async move {
            let mut count = 0;
            while submit(raft.clone(), "x".repeat(PAYLOAD_BYTES)).await {
                match Instant::now().checked_duration_since(start) {
                    Some(elapsed) if ROUND <= elapsed => return Some(count),
                    elapsed => count += u32::from(elapsed.is_some()),
                }
            }
            None
        });
    }
    let count: Option<u32> = tasks.join_all().await.into_iter().sum();
    for raft in nodes {
        raft.shutdown().await?;
    }
    Ok(f64::from(count.ok_or("a command failed")?) / ROUND.as_secs_f64())
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

pub(super) async fn run(rounds: usize, callers: &[usize]) -> Result {
    for &callers in callers {
        let (mut bytes, mut typed) = (Vec::new(), Vec::new());
        for _ in 0..rounds {
            let propose = |raft: Raft<Total>, it| async move { raft.propose(it).await.is_ok() };
            bytes.push(measure(callers, propose).await?);
            let execute =
                |raft: Raft<Typed<Total>>, it| async move { raft.execute(it).await.is_ok() };
            typed.push(measure(callers, execute).await?);
        }
        let (bytes, typed) = (median(bytes), median(typed));
        println!(
            "{callers} callers: bytes {bytes:.0}/s, typed {typed:.0}/s, ratio {:.2}",
            typed / bytes
        );
    }
    Ok(())
}
