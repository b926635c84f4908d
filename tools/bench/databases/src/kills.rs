//! Kills the processes of a cluster under load, and then compares its responses, its feed and its
//! databases. Half of the commands are rejected.

use std::{
    env,
    path::Path,
    process::{Child, Command},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, Ordering::Relaxed},
    },
    time::Duration,
};

use kontiki::{Compaction, LogOptions, Raft, remote::Client};
use tokio::time::{sleep, timeout};

use crate::{
    Outcome,
    app::{Engine, Events, open},
    net::{self, Server},
};

const WRITERS: usize = 16;
const PEER_PORT: u64 = 19_200;
const CLIENT_PORT: u64 = 19_210;
const TIME_LIMIT: Duration = Duration::from_mins(2);

/// The tag of the last event, which ends the feeds.
const END: i64 = -2;

type Remote = Client<Events, Server>;

fn address(base: u64, id: u64) -> String {
    format!("127.0.0.1:{}", base + id)
}

/// The log is so short that a restarted node often needs a snapshot.
pub(crate) async fn serve<D: Engine>(dir: &Path, id: u64) -> Outcome {
    let raft = Raft::builder(id, open::<D>(dir)?)
        .data_dir(dir.join("raft"))
        .bootstrap([1, 2, 3].map(|id| (id, address(PEER_PORT, id))))
        .log_options(LogOptions { segment_bytes: 1 << 18, ..LogOptions::default() })
        .compaction(Compaction {
            keep_bytes: 0,
            slow_follower_bytes_max: 1 << 16,
            ..<_>::default()
        })
        .start()
        .await?;
    let handle = raft.clone();
    let listen = net::listen(address(CLIENT_PORT, id), move |request| {
        let raft = handle.clone();
        async move { raft.serve(request).await }
    });
    tokio::select! {
        result = listen => Ok(result?),
        fault = raft.stopped() => Err(kontiki::with_causes(&fault).into()),
    }
}

struct Killed(Child);

impl Drop for Killed {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

pub(crate) async fn run<D: Engine>(dir: &Path, kills: usize) -> Outcome {
    let dir = tempfile::tempdir_in(dir)?;
    let start = |id: usize| -> Outcome<Killed> {
        let mut command = Command::new(env::current_exe()?);
        command.args(["serve", D::ENGINE]).arg(dir.path().join(id.to_string())).arg(id.to_string());
        Ok(Killed(command.spawn()?))
    };
    let mut nodes = [Some(start(1)?), Some(start(2)?), Some(start(3)?)];
    let client = Arc::new(connect(&[1, 2, 3]));
    let feed = tokio::spawn(read_feed(connect(&[2, 3, 1])));
    let next_tag = Arc::new(AtomicI64::new(0));
    let is_done = Arc::new(AtomicBool::new(false));
    let mut writers = tokio::task::JoinSet::new();
    for _ in 0..WRITERS {
        writers.spawn(write(Arc::clone(&client), Arc::clone(&next_tag), Arc::clone(&is_done)));
    }
    for round in 1..=kills {
        // Each kill interrupts a cluster that is accepting writes.
        timeout(TIME_LIMIT, client.execute((1, String::new()))).await??;
        sleep(Duration::from_millis(fastrand::u64(50..800))).await;
        for node in nodes.iter_mut().flatten() {
            if let Some(status) = node.0.try_wait()? {
                return Err(format!("a node has stopped: {status}").into());
            }
        }
        let victims = if round % 10 == 0 { vec![1, 2, 3] } else { vec![fastrand::usize(1..=3)] };
        victims.iter().for_each(|id| nodes[id - 1] = None);
        sleep(Duration::from_millis(if round % 4 == 0 { 2_500 } else { 50 })).await;
        for id in victims {
            nodes[id - 1] = Some(start(id)?);
        }
    }
    is_done.store(true, Relaxed);
    let mut expected = writers.join_all().await.into_iter().collect::<Outcome<Vec<_>>>()?.concat();
    expected.push((client.execute((END, String::new())).await?.ok_or("rejected")?, END));
    expected.sort_unstable();
    check("the feed", &timeout(TIME_LIMIT, feed).await???, &expected)?;
    for id in 1..=3 {
        let stored = timeout(TIME_LIMIT, read_feed(connect(&[id]))).await??;
        check(&format!("node {id}"), &stored, &expected)?;
    }
    let (commands, events) = (next_tag.load(Relaxed), expected.len());
    println!("{kills} kills, {commands} commands, {events} events: none lost or duplicated");
    Ok(())
}

fn connect(ids: &[u64]) -> Remote {
    Client::new(ids.iter().map(|id| Server(address(CLIENT_PORT, *id)))).with_timeout(TIME_LIMIT)
}

/// Returns the number and the tag of each accepted command.
async fn write(
    client: Arc<Remote>,
    next_tag: Arc<AtomicI64>,
    is_done: Arc<AtomicBool>,
) -> Outcome<Vec<(i64, i64)>> {
    let mut accepted = Vec::new();
    while !is_done.load(Relaxed) {
        let tag = next_tag.fetch_add(1, Relaxed);
        let number = client.execute((tag, "x".repeat(200))).await?;
        if number.is_some() != (tag % 2 == 0) {
            return Err(format!("the command {tag} has returned {number:?}").into());
        }
        accepted.extend(number.map(|number| (number, tag)));
        sleep(Duration::from_millis(10)).await; // each call takes a local port
    }
    Ok(accepted)
}

async fn read_feed(client: Remote) -> Outcome<Vec<(i64, i64)>> {
    let mut feed = client.feed(None);
    let mut events: Vec<(i64, i64)> = Vec::new();
    while events.last().is_none_or(|(_, tag)| *tag != END) {
        events.extend(feed.next(events.last().map_or(0, |(number, _)| *number)).await?);
    }
    Ok(events)
}

fn check(what: &str, found: &[(i64, i64)], expected: &[(i64, i64)]) -> Outcome {
    if found == expected {
        return Ok(());
    }
    let difference = found.iter().zip(expected).find(|(found, expected)| found != expected);
    Err(format!("{what} differs from the responses; found and expected: {difference:?}").into())
}
