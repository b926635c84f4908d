//! The longest write and the memory growth while one node snapshots a database of 400 MB.

use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

use kontiki::{Raft, db::Persistent};

use crate::{
    Outcome,
    app::{Engine, Events, open},
    load,
};

const ROWS: usize = 400_000;
const ROW_BYTES: usize = 1_000;
const LOADERS: usize = 200;
const ROUNDS: usize = 5;

pub(crate) async fn run<D: Engine>(dir: &Path) -> Outcome {
    let dir = tempfile::tempdir_in(dir)?;
    let builder = Raft::builder(1, open::<D>(dir.path())?).data_dir(dir.path().join("raft"));
    let raft = builder.bootstrap([(1, "127.0.0.1:0")]).start().await?;
    let mut loaders = tokio::task::JoinSet::new();
    for _ in 0..LOADERS {
        let raft = raft.clone();
        loaders.spawn(async move {
            for _ in 0..ROWS / LOADERS {
                let body = std::iter::repeat_with(fastrand::alphanumeric).take(ROW_BYTES).collect();
                raft.execute((0, body)).await?;
            }
            Outcome::Ok(())
        });
    }
    loaders.join_all().await.into_iter().collect::<Outcome>()?;

    println!("\n| Longest write before, ms | During, ms | Snapshot, s | Memory growth, MB |");
    println!("| ---: | ---: | ---: | ---: |");
    for _ in 0..ROUNDS {
        let idle = async {
            tokio::time::sleep(load::MEASURED).await;
            Ok(())
        };
        let before = longest_write(&raft, idle).await?;
        fs::write("/proc/self/clear_refs", "5")?; // resets the peak
        let resident = status_kb("VmRSS:")?;
        let started = Instant::now();
        let during =
            longest_write(&raft, async { Ok(raft.snapshot_now().await.map(drop)?) }).await?;
        println!(
            "| {} | {} | {:.1} | {} |",
            before.as_millis(),
            during.as_millis(),
            started.elapsed().as_secs_f64(),
            status_kb("VmHWM:")?.saturating_sub(resident) / 1_000,
        );
    }
    Ok(raft.shutdown().await?)
}

/// Writes continuously until `work` has ended, and completes the last write.
async fn longest_write<D: Engine>(
    raft: &Raft<Persistent<Events, D>>,
    work: impl Future<Output = Outcome>,
) -> Outcome<Duration> {
    let is_done = std::cell::Cell::new(false);
    let work = async {
        let result = work.await;
        is_done.set(true);
        result
    };
    let write = async {
        let mut longest = Duration::ZERO;
        while !is_done.get() {
            let started = Instant::now();
            raft.execute((0, "x".repeat(load::BODY_BYTES))).await?;
            longest = longest.max(started.elapsed());
        }
        Ok(longest)
    };
    Ok(tokio::try_join!(write, work)?.0)
}

fn status_kb(field: &str) -> Outcome<u64> {
    let status = fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix(field)).ok_or("no such field")?;
    Ok(line.trim_end_matches("kB").trim().parse()?)
}
