//! One host process. It reads a command with its numbers from each line of stdin, and prints a line
//! with the resulting numbers or an error.

use std::{
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use kontiki::{Bytes, Host, ProposeError, Raft, Rejection};
use tokio::{sync::mpsc, task::JoinSet, time::sleep};

use crate::{Result, machine::Counter};

const KIND: &str = "counter";

/// The disk counts as filled once it has been full for this many seconds without a successful write.
const FILLED_SECONDS: u32 = 4;

pub(crate) async fn run(dir: &Path, id: u64, addresses: &[&str]) -> Result<()> {
    let builder =
        Host::builder(id).data_dir(dir.join("data")).peers((1..).zip(addresses.iter().copied()));
    let host = builder.machines_with(KIND, Counter::machines(dir)).start().await?;
    let (sender, mut lines) = mpsc::unbounded_channel();
    std::thread::spawn(move || {
        io::stdin().lines().map_while(io::Result::ok).all(|it| sender.send(it).is_ok())
    });
    println!();
    while let Some(line) = lines.recv().await {
        let mut words = line.split(' ');
        let command = words.next().unwrap_or_default();
        let numbers = words.map(str::parse).collect::<std::result::Result<Vec<u64>, _>>()?;
        match handle(&host, command, &numbers).await {
            Ok(numbers) => numbers.iter().for_each(|number| print!("{number} ")),
            Err(error) => print!("{command} {numbers:?} on host {id}: {error}"),
        }
        println!();
    }
    Ok(())
}

async fn handle(host: &Host, command: &str, numbers: &[u64]) -> Result<Vec<u64>> {
    let raft = |group: u64| host.group::<Counter>(group);
    Ok(match (command, numbers) {
        ("create", &[group]) => {
            host.create::<Counter>(group, KIND, [1, 2, 3]).await.map(|_| vec![])?
        }
        ("delete", &[group]) => host.delete(group).await.map(|()| vec![])?,
        ("read", &[group]) => vec![raft(group)?.read(Counter::count).await?],
        ("write", &[group, bytes]) => vec![raft(group)?.propose(value(bytes)?).await?.response],
        ("is-full", []) => vec![host.status().await?.is_storage_full.into()],
        ("fill", &[groups, callers, bytes]) => {
            let groups = (0..groups).map(raft).collect::<std::result::Result<_, _>>()?;
            fill(host, groups, callers, value(bytes)?).await?
        }
        _ => return Err("invalid command".into()),
    })
}

fn value(bytes: u64) -> Result<Bytes> {
    Ok(vec![7; usize::try_from(bytes)?].into())
}

/// Writes to all groups until the disk is filled. Returns each group's highest acknowledged count.
async fn fill(
    host: &Host,
    groups: Arc<[Raft<Counter>]>,
    callers: u64,
    value: Bytes,
) -> Result<Vec<u64>> {
    let counts: Arc<[AtomicU64]> = groups.iter().map(|_| AtomicU64::new(0)).collect();
    let mut tasks = JoinSet::new();
    for caller in 0..usize::try_from(callers)? {
        let (groups, counts, value) = (Arc::clone(&groups), Arc::clone(&counts), value.clone());
        tasks.spawn(async move {
            for (raft, count) in groups.iter().zip(&*counts).cycle().skip(caller) {
                match raft.propose(value.slice(..value.len() - caller % 8 * value.len() / 16)).await
                {
                    Ok(applied) => _ = count.fetch_max(applied.response, Ordering::Relaxed),
                    Err(_) => sleep(Duration::from_millis(100)).await,
                }
            }
        });
    }
    let (mut latest, mut seconds) = (Vec::new(), 0);
    while seconds < FILLED_SECONDS {
        sleep(Duration::from_secs(1)).await;
        let now: Vec<u64> = counts.iter().map(|count| count.load(Ordering::Relaxed)).collect();
        // The other two hosts may fill up first.
        let is_full = host.status().await?.is_storage_full;
        let is_idle = std::mem::replace(&mut latest, now) == latest;
        seconds =
            if is_idle { seconds + u32::from(is_full || is_rejected(&groups).await) } else { 0 };
    }
    Ok(latest)
}

/// Whether the first group rejects proposals for lack of space.
async fn is_rejected(groups: &[Raft<Counter>]) -> bool {
    let result = groups[0].propose(Bytes::from_static(&[7])).await;
    matches!(result, Err(ProposeError::Rejected(Rejection::NoSpace)))
}
