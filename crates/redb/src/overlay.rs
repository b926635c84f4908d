//! A private, writable copy of a file that is in use, without copying it.
//!
//! redb never overwrites its last durable commit, so a second instance can open that commit as after a
//! crash, as long as no other durable commit runs. Its writes go to separate storage.

use std::{
    collections::BTreeMap,
    fmt, io,
    ops::Range,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use redb::{BackendError, StorageBackend};

const BLOCK_BYTES: u64 = 4_096;

/// Called before each block is read or written. An error fails that access.
pub(crate) type Check = Box<dyn Fn() -> io::Result<()> + Send + Sync>;

pub(crate) struct Overlay {
    file: Arc<dyn StorageBackend>,
    file_bytes: u64,
    scratch: Box<dyn StorageBackend>,
    check: Check,
    state: Mutex<State>,
}

struct State {
    bytes: u64,
    /// The offset in the scratch storage of each changed block, by its offset in the file.
    blocks: BTreeMap<u64, u64>,
}

impl Overlay {
    pub(crate) fn new(
        file: &Arc<dyn StorageBackend>,
        scratch: impl StorageBackend,
        check: Check,
    ) -> Result<Self, BackendError> {
        let file_bytes = file.len()?;
        let state = Mutex::new(State { bytes: file_bytes, blocks: BTreeMap::new() });
        let overlay =
            Self { file: Arc::clone(file), file_bytes, scratch: Box::new(scratch), check, state };
        // The first instance rewrites the header when the file grows.
        overlay.copy_block(0)?;
        Ok(overlay)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn read_file(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let (stored, beyond) = out.split_at_mut(distance(offset, self.file_bytes).min(out.len()));
        beyond.fill(0);
        if stored.is_empty() { Ok(()) } else { self.file.read(offset, stored) }
    }

    /// Moves a block to the scratch storage unless it is there, and returns its offset.
    fn copy_block(&self, block: u64) -> Result<u64, BackendError> {
        let blocks = &mut self.state().blocks;
        if let Some(offset) = blocks.get(&block) {
            return Ok(*offset);
        }
        let offset = blocks.len() as u64 * BLOCK_BYTES;
        let mut bytes = vec![0; distance(0, BLOCK_BYTES)];
        self.read_file(block, &mut bytes)?;
        self.scratch.set_len(offset + BLOCK_BYTES)?;
        self.scratch.write(offset, &bytes)?;
        blocks.insert(block, offset);
        Ok(offset)
    }
}

fn distance(from: u64, to: u64) -> usize {
    usize::try_from(to.saturating_sub(from)).unwrap_or(usize::MAX)
}

/// Splits an access into blocks. Yields each block, the offset within it, and its part of the buffer.
fn parts(offset: u64, length: usize) -> impl Iterator<Item = (u64, u64, Range<usize>)> {
    let end = offset + length as u64;
    (offset / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES)).map(move |number| {
        let block = number * BLOCK_BYTES;
        let part = distance(offset, block)..distance(offset, end.min(block + BLOCK_BYTES));
        (block, offset.saturating_sub(block), part)
    })
}

impl StorageBackend for Overlay {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.state().bytes)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        parts(offset, out.len()).try_for_each(|(block, within, part)| {
            (self.check)()?;
            match self.state().blocks.get(&block) {
                Some(copy) => self.scratch.read(copy + within, &mut out[part]),
                None => self.read_file(block + within, &mut out[part]),
            }
        })
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.state().bytes = len;
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        parts(offset, data.len()).try_for_each(|(block, within, part)| {
            (self.check)()?;
            self.scratch.write(self.copy_block(block)? + within, &data[part])
        })
    }
}

impl fmt::Debug for Overlay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Overlay").field("file", &self.file).finish_non_exhaustive()
    }
}
