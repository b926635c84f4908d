//! raft-engine behind a writer thread with group commit, which is how TiKV uses it.

use std::{
    iter,
    path::Path,
    slice,
    sync::{
        Arc,
        mpsc::{self, Receiver, Sender},
    },
    thread,
};

use raft::eraftpb::{Entry, HardState};
use raft_engine::{Command, Config, Engine, LogBatch, MessageExt, ReadableSize};

use super::Log;
use crate::{Outcome, SNAPSHOT_BYTES};

const FILE_BYTES: u64 = 2 * SNAPSHOT_BYTES;
/// The engine starts to purge, and so to recycle, once it has more files.
const FILES: u64 = 4;

const GROUP: u64 = 1;
const WARM_UP_GROUP: u64 = 2;
const WARM_UP_ENTRY_BYTES: u64 = 64 << 10;

struct Entries;

impl MessageExt for Entries {
    type Entry = Entry;

    fn index(entry: &Entry) -> u64 {
        entry.index
    }
}

enum Job {
    Append(Vec<Entry>, Option<HardState>, Box<dyn FnOnce() + Send>),
    Purge(u64),
}

pub struct EngineLog(Sender<Job>);

impl EngineLog {
    pub fn create(dir: &Path) -> Outcome<Self> {
        let engine = Arc::new(Engine::open(Config {
            dir: dir.join("log").display().to_string(),
            // The benchmark's values repeat one letter, so compression would remove the writes.
            batch_compression_threshold: ReadableSize(0),
            target_file_size: ReadableSize(FILE_BYTES),
            purge_threshold: ReadableSize(FILES * FILE_BYTES),
            // A sync of a recycled file updates no metadata.
            enable_log_recycle: true,
            ..Config::default()
        })?);
        warm_up(&engine)?;
        let (sender, jobs) = mpsc::channel();
        let (wake, wakes) = mpsc::channel();
        let collector = Arc::clone(&engine);
        // A purge can rewrite entries and delete files, which must not delay the appends.
        thread::spawn(move || {
            for () in wakes {
                collector.purge_expired_files().expect("the log is writable");
            }
        });
        thread::spawn(move || write(&engine, &jobs, &wake).expect("the log is writable"));
        Ok(Self(sender))
    }
}

impl Log for EngineLog {
    fn append(
        &self,
        entries: Vec<Entry>,
        state: Option<HardState>,
        on_durable: impl FnOnce() + Send + 'static,
    ) -> Outcome {
        let job = Job::Append(entries, state, Box::new(on_durable));
        Ok(self.0.send(job).map_err(|_| "the log has failed")?)
    }

    fn purge(&self, index: u64) -> Outcome {
        Ok(self.0.send(Job::Purge(index)).map_err(|_| "the log has failed")?)
    }
}

/// Fills and purges files until the active one is recycled, as on a node that has run for a while.
/// `prefill_for_recycle` would leave the first file new.
fn warm_up(engine: &Engine) -> Outcome {
    let bytes = (FILES + 1) * FILE_BYTES + (1 << 20);
    let mut batch = LogBatch::default();
    let mut entry =
        Entry { data: vec![1; WARM_UP_ENTRY_BYTES as usize].into(), ..Entry::default() };
    for index in 1..=bytes / WARM_UP_ENTRY_BYTES {
        entry.index = index;
        batch.add_entries::<Entries>(WARM_UP_GROUP, slice::from_ref(&entry))?;
        batch.add_command(WARM_UP_GROUP, Command::Compact { index });
        engine.write(&mut batch, false)?;
        engine.purge_expired_files()?;
    }
    batch.add_command(WARM_UP_GROUP, Command::Clean);
    engine.write(&mut batch, true)?;
    Ok(())
}

fn write(engine: &Engine, jobs: &Receiver<Job>, collector: &Sender<()>) -> Outcome {
    let mut batch = LogBatch::default();
    let mut callbacks = Vec::new();
    while let Ok(first) = jobs.recv() {
        let mut has_purged = false;
        for job in iter::once(first).chain(jobs.try_iter()) {
            match job {
                Job::Append(entries, state, on_durable) => {
                    batch.add_entries::<Entries>(GROUP, &entries)?;
                    if let Some(state) = state {
                        batch.put_message(GROUP, b"state".to_vec(), &state)?;
                    }
                    callbacks.push(on_durable);
                }
                Job::Purge(index) => {
                    batch.add_command(GROUP, Command::Compact { index });
                    has_purged = true;
                }
            }
        }
        if !batch.is_empty() {
            // A purge alone needs no sync.
            engine.write(&mut batch, !callbacks.is_empty())?;
        }
        callbacks.drain(..).for_each(|on_durable| on_durable());
        if has_purged {
            collector.send(())?;
        }
    }
    Ok(())
}
