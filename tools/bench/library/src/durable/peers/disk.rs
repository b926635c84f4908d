//! A log with checksums and group commit, and snapshot files. Neither is ever read.
//!
//! The log is a ring in a file that is written and synced in advance, so that no sync has to update
//! metadata. That is the best case of a log that recycles its segments.

use std::{
    fs::{self, File},
    io::{self, Write},
    iter,
    os::unix::fs::FileExt,
    path::Path,
    sync::mpsc::{self, Receiver, Sender},
    thread,
};

use crate::SNAPSHOT_BYTES;

const RING_BYTES: u64 = 2 * SNAPSHOT_BYTES;
const ZERO_FILL_BYTES: usize = 64 << 10;

struct Append {
    record: Vec<u8>,
    on_durable: Box<dyn FnOnce() + Send>,
}

pub struct Log(Sender<Append>);

impl Log {
    pub fn create(dir: &Path) -> io::Result<Self> {
        let mut file = File::create(dir.join("log"))?;
        for _ in (0..RING_BYTES).step_by(ZERO_FILL_BYTES) {
            file.write_all(&[0; ZERO_FILL_BYTES])?;
        }
        file.sync_all()?;
        let (sender, appends) = mpsc::channel();
        thread::spawn(move || write(&file, &appends).expect("the log is writable"));
        Ok(Self(sender))
    }

    /// The callbacks run in order. An empty record only waits for the earlier ones.
    pub fn append(&self, record: Vec<u8>, on_durable: impl FnOnce() + Send + 'static) {
        self.0.send(Append { record, on_durable: Box::new(on_durable) }).expect("the log is open");
    }
}

fn write(file: &File, appends: &Receiver<Append>) -> io::Result<()> {
    let mut offset = 0;
    let mut buffer = Vec::new();
    while let Ok(first) = appends.recv() {
        let group: Vec<Append> = iter::once(first).chain(appends.try_iter()).collect();
        buffer.clear();
        for Append { record, .. } in group.iter().filter(|append| !append.record.is_empty()) {
            buffer.extend((record.len() as u64).to_le_bytes());
            buffer.extend(crc32c::crc32c(record).to_le_bytes());
            buffer.extend_from_slice(record);
        }
        if !buffer.is_empty() {
            if RING_BYTES < offset + buffer.len() as u64 {
                offset = 0;
            }
            file.write_all_at(&buffer, offset)?;
            file.sync_data()?;
            offset += buffer.len() as u64;
        }
        group.into_iter().for_each(|append| (append.on_durable)());
    }
    Ok(())
}

/// Replaces the snapshot file atomically. `index` is that of the snapshot's last entry.
pub fn save_snapshot(dir: &Path, index: u64, state: &[u8]) -> io::Result<()> {
    let temporary = dir.join(format!("snapshot.{index}"));
    let mut file = File::create(&temporary)?;
    file.write_all(state)?;
    file.write_all(&crc32c::crc32c(state).to_le_bytes())?;
    file.sync_data()?;
    fs::rename(temporary, dir.join("snapshot"))?;
    File::open(dir)?.sync_all()
}
