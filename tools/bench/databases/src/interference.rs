//! How much waiting queries, long queries and comparisons slow other requests down.

use std::{
    fs,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use kontiki::db::Persistent;
use kontiki_sqlite::Sqlite;
use tokio::{task::JoinSet, time::sleep};

use crate::{
    Outcome,
    app::UPDATE,
    cluster::{self, Node},
    load::BODY_BYTES,
};

const ROUNDS: usize = 5;
const WRITERS: usize = 16;

/// The latency of a read that follows a write, with and without 1,000 waiting queries.
pub(crate) async fn subscribers(dir: &Path) -> Outcome {
    let dir = tempfile::tempdir_in(dir)?;
    let nodes = cluster::start::<Sqlite>(dir.path(), |machine| machine).await?;
    let mut results = [0, 1_000].map(|count| (count, Vec::new()));
    for _ in 0..ROUNDS {
        for (count, latencies) in &mut results {
            let mut waiting = JoinSet::new();
            for _ in 0..*count {
                let node = nodes[0].clone();
                waiting.spawn(async move { node.query(i64::MAX - 1).await });
            }
            sleep(Duration::from_millis(500)).await;
            for _ in 0..500 {
                let number = nodes[0].execute((0, String::new())).await?.ok_or("rejected")?;
                let started = Instant::now();
                nodes[0].query(number - 1).await?;
                latencies.push(started.elapsed());
            }
        }
    }
    for (count, mut latencies) in results {
        latencies.sort();
        let [median, p99] = [50, 99].map(|percent| latencies[latencies.len() * percent / 100]);
        println!("{count:4} subscribers: median {median:.0?}, p99 {p99:.0?}");
    }
    cluster::stop(nodes).await
}

/// The longest write in 20 s, with and without a read transaction of 3 s that starts every second.
pub(crate) async fn long_queries(dir: &Path) -> Outcome {
    for has_queries in [false, true] {
        let dir = tempfile::tempdir_in(dir)?;
        let nodes = cluster::start::<Sqlite>(dir.path(), |machine| machine).await?;
        let writers = Writers::start(&nodes[0], 0);
        for _ in 0..20 {
            if has_queries {
                let view = nodes[0].read(Persistent::view).await??;
                tokio::spawn(async move {
                    sleep(Duration::from_secs(3)).await;
                    drop(view);
                });
            }
            sleep(Duration::from_secs(1)).await;
        }
        let wal = dir.path().join(nodes[0].identity().id.get().to_string()).join("events.db-wal");
        let megabytes = fs::metadata(wal)?.len() / 1_000_000;
        // The write-ahead log is reused once the queries have ended.
        sleep(Duration::from_secs(8)).await;
        let longest = writers.longest_millis.load(Relaxed);
        let count = writers.count.load(Relaxed);
        println!(
            "queries {has_queries:5}: {count} writes, longest {longest} ms, WAL {megabytes} MB"
        );
        drop(writers);
        cluster::stop(nodes).await?;
    }
    Ok(())
}

/// The writes that periodic comparisons cost on 400 MB, at the shortest interval that can be set.
pub(crate) async fn comparison(dir: &Path) -> Outcome {
    const SAMPLE: Duration = Duration::from_secs(1);
    /// Longer than a scan.
    const WINDOW: usize = 10;
    let dir = tempfile::tempdir_in(dir)?;
    let nodes =
        cluster::start::<Sqlite>(dir.path(), |machine| machine.compare_every(Some(Duration::ZERO)))
            .await?;
    let mut loaders = JoinSet::new();
    for _ in 0..100 {
        let node = nodes[0].clone();
        loaders.spawn(async move {
            for _ in 0..4_000 {
                node.execute((0, "x".repeat(1_000))).await?;
            }
            Outcome::Ok(())
        });
    }
    loaders.join_all().await.into_iter().collect::<Outcome>()?;
    let writers = Writers::start(&nodes[0], UPDATE);
    let mut latest = nodes[0].database_status().comparison;
    let mut samples = Vec::new();
    let mut ends = Vec::new();
    while ends.len() < 3 {
        sleep(SAMPLE).await;
        samples.push(writers.count.swap(0, Relaxed));
        if std::mem::replace(&mut latest, nodes[0].database_status().comparison) != latest {
            ends.push(samples.len());
        }
    }
    for cycle in ends.windows(2).map(|ends| &samples[ends[0]..ends[1]]) {
        let mean = |samples: &[u64]| samples.iter().sum::<u64>() as f64 / samples.len() as f64;
        let (between, during) = cycle.split_at(cycle.len().saturating_sub(WINDOW));
        println!(
            "cycle of {} s: {:.0} writes/s between scans, {:.0} overall ({:+.1}%), {} in the slowest second of the scan",
            cycle.len(),
            mean(between),
            mean(cycle),
            100.0 * (mean(cycle) / mean(between) - 1.0),
            during.iter().min().unwrap_or(&0),
        );
    }
    drop(writers);
    cluster::stop(nodes).await
}

/// Closed-loop callers, which stop when this is dropped.
struct Writers {
    count: Arc<AtomicU64>,
    longest_millis: Arc<AtomicU64>,
    tasks: JoinSet<()>,
}

impl Writers {
    fn start(node: &Node, tag: i64) -> Self {
        let mut writers =
            Self { count: Arc::default(), longest_millis: Arc::default(), tasks: JoinSet::new() };
        for _ in 0..WRITERS {
            let node = node.clone();
            let count = Arc::clone(&writers.count);
            let longest_millis = Arc::clone(&writers.longest_millis);
            writers.tasks.spawn(async move {
                loop {
                    let started = Instant::now();
                    let result = node.execute((tag, "x".repeat(BODY_BYTES))).await;
                    count.fetch_add(result.is_ok().into(), Relaxed);
                    longest_millis.fetch_max(started.elapsed().as_millis() as u64, Relaxed);
                }
            });
        }
        writers
    }
}
