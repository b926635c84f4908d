//! Verifies the checksums of a file that is in use.
//!
//! redb checks only a database that has no transactions. But it never overwrites its last durable
//! commit, so a second instance can open that commit as after a crash. Its writes stay in memory.

use std::{
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use kontiki::db::Interrupt;
use redb::{BackendError, Error, StorageBackend};

use crate::errors::{corrupt, to_io};

const CACHE_BYTES: usize = 4 << 20;

/// It contains redb's header, which the first instance rewrites when the file grows.
const HEADER_BYTES: usize = 512;

/// No durable commit may run meanwhile.
pub(crate) fn verify(file: &Arc<dyn StorageBackend>, interrupt: &Interrupt) -> io::Result<()> {
    // The first attempt may have read the header while the file was growing.
    check(file, interrupt).or_else(|_| check(file, interrupt))
}

/// Whether an unreadable file has been a database, and is not some other file.
pub(crate) fn was_database(file: &dyn StorageBackend) -> bool {
    let mut header = [0; HEADER_BYTES];
    file.read(0, &mut header).is_ok()
        && (header.starts_with(b"redb\x1a") || header == [0; HEADER_BYTES])
}

fn check(file: &Arc<dyn StorageBackend>, interrupt: &Interrupt) -> io::Result<()> {
    let open = || -> Result<(), Error> {
        let mut header = vec![0; HEADER_BYTES];
        file.read(0, &mut header)?;
        let file_bytes = file.len()?;
        let changes = Mutex::new(Changes { bytes: file_bytes, writes: vec![(0, header)] });
        let overlay =
            Overlay { file: Arc::clone(file), file_bytes, changes, interrupt: interrupt.clone() };
        let mut builder = redb::Builder::new();
        builder.set_cache_size(CACHE_BYTES).set_check_integrity_on_open(true);
        Ok(builder.create_with_backend(overlay).map(drop)?)
    };
    let opened = catch_unwind(AssertUnwindSafe(open));
    interrupt.check()?;
    match opened {
        // The header is invalid, or the file is too short.
        Ok(Err(Error::Io(error)))
            if matches!(
                error.kind(),
                io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof
            ) =>
        {
            Err(corrupt(error.to_string()))
        }
        Ok(result) => result.map_err(to_io),
        Err(_) => Err(corrupt("redb cannot read a page".to_owned())),
    }
}

#[derive(Debug)]
struct Overlay {
    file: Arc<dyn StorageBackend>,
    file_bytes: u64,
    changes: Mutex<Changes>,
    interrupt: Interrupt,
}

#[derive(Debug)]
struct Changes {
    bytes: u64,
    /// The offset and the data of each write, oldest first. A recovery makes few.
    writes: Vec<(u64, Vec<u8>)>,
}

impl Overlay {
    fn changes(&self) -> MutexGuard<'_, Changes> {
        self.changes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl StorageBackend for Overlay {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.changes().bytes)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let distance =
            |from: u64, to: u64| usize::try_from(to.saturating_sub(from)).unwrap_or(usize::MAX);
        self.interrupt.check()?;
        let (stored, beyond) = out.split_at_mut(distance(offset, self.file_bytes).min(out.len()));
        beyond.fill(0);
        if !stored.is_empty() {
            self.file.read(offset, stored)?;
        }
        for (at, data) in &self.changes().writes {
            let to = out.get_mut(distance(offset, *at)..).unwrap_or_default();
            let from = data.get(distance(*at, offset)..).unwrap_or_default();
            let count = to.len().min(from.len());
            to[..count].copy_from_slice(&from[..count]);
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.changes().bytes = len;
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.changes().writes.push((offset, data.to_vec()));
        Ok(())
    }
}
