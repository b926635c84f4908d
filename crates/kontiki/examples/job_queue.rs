//! A replicated job queue. Each process submits jobs and works on them. Only the leader reads a
//! clock: it returns a job to the queue if its worker has not finished in time.
//!
//! Run `job_queue 1`, `job_queue 2` and `job_queue 3`, and `kill -9` any of them. `job_queue ID PORT
//! audit` does no work. It prints the jobs that were submitted and finished, and then keeps running
//! as a member.
#![expect(clippy::print_stdout, reason = "the example prints its results")]

use std::{
    collections::{BTreeMap, VecDeque},
    env,
    error::Error,
    time::{Duration, SystemTime},
};

use kontiki::{Application, Compaction, Context, Leadership, LogOptions, Raft, Typed};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

const WORK_TIME: Duration = Duration::from_millis(10);
const CLAIM_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Default, Serialize, Deserialize)]
struct Queue {
    waiting: VecDeque<String>,
    /// Jobs in progress, by the log index of their claim.
    claimed: BTreeMap<u64, String>,
    finished: Vec<String>,
}

#[derive(Serialize, Deserialize)]
enum Command {
    Submit(String),
    Claim,
    Finish(u64),
    Expire(u64),
}

#[derive(Serialize, Deserialize)]
enum Refusal {
    Empty,
    Expired,
}

impl Application for Queue {
    type Command = Command;
    /// The log index of the command, and the job.
    type Response = Result<(u64, String), Refusal>;

    fn apply(&mut self, command: Command, context: &Context) -> Self::Response {
        let index = context.at.index.get();
        let job = match &command {
            Command::Submit(job) => job.clone(),
            Command::Claim => self.waiting.pop_front().ok_or(Refusal::Empty)?,
            Command::Finish(claim) | Command::Expire(claim) => {
                self.claimed.remove(claim).ok_or(Refusal::Expired)?
            }
        };
        match command {
            Command::Submit(_) | Command::Expire(_) => self.waiting.push_back(job.clone()),
            Command::Claim => drop(self.claimed.insert(index, job.clone())),
            Command::Finish(_) => self.finished.push(job.clone()),
        }
        Ok((index, job))
    }
}

type Node = Raft<Typed<Queue>>;
type Outcome = Result<(), Box<dyn Error>>;

async fn produce(raft: &Node) -> Outcome {
    loop {
        let job =
            format!("{}-{}", raft.identity().id, SystemTime::UNIX_EPOCH.elapsed()?.as_nanos());
        if let Ok((_, job)) = raft.execute(Command::Submit(job)).await? {
            println!("submitted {job}");
        }
        sleep(2 * WORK_TIME).await;
    }
}

async fn work(raft: &Node) -> Outcome {
    loop {
        raft.wait_until(|queue| !queue.waiting.is_empty()).await?;
        let Ok((claim, _)) = raft.execute(Command::Claim).await? else { continue };
        sleep(WORK_TIME).await;
        if let Ok((_, job)) = raft.execute(Command::Finish(claim)).await? {
            println!("finished {job}");
        }
    }
}

/// Runs the timers whenever this node is the leader.
async fn supervise(raft: &Node) -> Outcome {
    loop {
        let term = raft.leadership().await?;
        println!("leading term {}", term.term());
        tokio::select! {
            () = term.lost() => {}
            Err(error) = expire_claims(&term) => println!("cannot expire claims: {error}"),
        }
    }
}

/// Expires the claims that outlast a full timeout on this leader's clock.
async fn expire_claims(term: &Leadership<Typed<Queue>>) -> Outcome {
    loop {
        let newest =
            term.raft().wait_for(|queue| queue.claimed.keys().next_back().copied()).await?;
        sleep(CLAIM_TIMEOUT).await;
        let overdue = move |queue: &Typed<Queue>| -> Vec<u64> {
            queue.claimed.range(..=newest).map(|(claim, _)| *claim).collect()
        };
        for claim in term.raft().read_stale(overdue).await? {
            if let Ok((_, job)) = term.execute(Command::Expire(claim)).await? {
                println!("expired {job}");
            }
        }
    }
}

async fn audit(raft: &Node) -> Outcome {
    let report = raft.wait_for(|queue| {
        let open =
            queue.waiting.iter().chain(queue.claimed.values()).map(|job| format!("open {job}"));
        Some(Vec::from_iter(open.chain(queue.finished.iter().map(|job| format!("done {job}")))))
    });
    println!("{}\nend of audit", report.await?.join("\n"));
    Err(raft.stopped().await.into())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome {
    let id = env::args().nth(1).ok_or("usage: job_queue 1|2|3 [PORT [audit]]")?.parse()?;
    let port: u64 = env::args().nth(2).map_or(Ok(7000), |port| port.parse())?;
    let raft = Raft::builder(id, Typed::<Queue>::default())
        .data_dir(format!("job-queue-data/{id}"))
        .bootstrap([1, 2, 3].map(|id| (id, format!("127.0.0.1:{}", port + id))))
        // Small settings for a demonstration: quick failover, small files, frequent snapshots.
        .tune(|config| {
            config.heartbeat_interval = Duration::from_millis(20);
            config.election_timeout = Duration::from_millis(150);
        })
        .request_timeout(Duration::from_millis(500))
        .log_options(LogOptions { segment_bytes: 1 << 20, ..LogOptions::default() })
        .compaction(Compaction { snapshot_after_bytes: 20_000, ..Compaction::default() })
        .start()
        .await?;
    if env::args().nth(3).is_some_and(|mode| mode == "audit") {
        return audit(&raft).await;
    }
    tokio::try_join!(produce(&raft), work(&raft), supervise(&raft)).map(drop)
}
