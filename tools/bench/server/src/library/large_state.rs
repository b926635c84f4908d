//! Measures how long a snapshot of a large typed state pauses writes. The mode `background` uses
//! `Application::clone_for_snapshot`, and `blocking` does not.
//!
//! One durable node holds the state in a persistent map. One caller overwrites random entries
//! while the node takes snapshots, and the longest wait for a response is reported.

use std::{process, time::Duration};

use kontiki::{Application, Context, Raft, Typed};
use kontiki_test_support::procfs;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::Result;

const VALUE_BYTES: usize = 200;

/// From the third one on, each snapshot also removes an old file.
const SNAPSHOTS: usize = 5;

/// The number of entries that one command writes while the state is filled.
const FILL_BATCH: u64 = 10_000;

#[derive(Clone, Serialize, Deserialize)]
struct Table {
    rows: imbl::OrdMap<u64, String>,
    is_background: bool,
}

impl Application for Table {
    /// The first key to write, and the number of keys.
    type Command = (u64, u64);
    type Response = ();

    fn apply(&mut self, (first, count): (u64, u64), context: &Context) {
        let value = format!("{:0VALUE_BYTES$}", context.at.index.get());
        self.rows.extend((first..first + count).map(|key| (key, value.clone())));
    }

    fn clone_for_snapshot(&self) -> Option<Self> {
        self.is_background.then(|| self.clone())
    }
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Mode {
    Background,
    Blocking,
}

/// Writes while `work` runs, and prints the longest write and the highest memory use.
async fn measure(
    name: &str,
    raft: &Raft<Typed<Table>>,
    keys: u64,
    work: impl Future<Output = Result>,
) -> Result {
    let (start, done) = (Instant::now(), std::cell::Cell::new(false));
    let write = async {
        let (mut longest, mut memory, mut count) = (Duration::ZERO, None, 0);
        while !done.get() {
            let began = Instant::now();
            raft.execute((fastrand::u64(..keys), 1)).await?;
            longest = longest.max(began.elapsed());
            memory = memory.max(procfs::resident_bytes(process::id()).map(|it| it / 1_000_000));
            count += 1;
        }
        Ok((longest, memory, count))
    };
    let ((longest, memory, count), ()) =
        tokio::try_join!(write, async { work.await.map(|()| done.set(true)) })?;
    let memory = memory.map_or_else(String::new, |megabytes| megabytes.to_string());
    println!("| {name} | {:.1?} | {count} | {longest:.1?} | {memory} |", start.elapsed());
    Ok(())
}

pub(super) async fn run(mode: Mode, megabytes: u64) -> Result {
    let is_background = mode == Mode::Background;
    let name = if is_background { "background" } else { "blocking" };
    let keys = megabytes.max(1) * 1_000_000 / VALUE_BYTES as u64;
    let dir = tempfile::tempdir()?;
    let table = Typed::new(Table { rows: imbl::OrdMap::new(), is_background });
    let builder = Raft::builder(1, table).data_dir(dir.path()).bootstrap([(1, "127.0.0.1:0")]);
    let raft = builder.start().await?;
    for first in (0..keys.div_ceil(FILL_BATCH)).map(|batch| batch * FILL_BATCH) {
        raft.execute((first, FILL_BATCH.min(keys - first))).await?;
    }
    let idle = async {
        sleep(Duration::from_secs(2)).await;
        Ok(())
    };
    println!("\n| Snapshot | Duration | Writes | Longest write | Resident memory, MB |");
    println!("| --- | ---: | ---: | ---: | ---: |");
    measure("none", &raft, keys, idle).await?;
    for _ in 0..SNAPSHOTS {
        measure(name, &raft, keys, async { Ok(raft.snapshot_now().await.map(drop)?) }).await?;
    }
    Ok(raft.shutdown().await?)
}
