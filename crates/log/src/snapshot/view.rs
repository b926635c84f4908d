//! Snapshots without a file. Their data is read from a state that is already durable elsewhere.

use std::{fmt, io, sync::Arc};

use super::format::CHUNK_HEAD_BYTES;

/// Random access to the data of a snapshot.
pub trait SnapshotView: fmt::Debug + Send + Sync + 'static {
    /// Reads exactly `buf.len()` bytes from `offset`. The caller verifies them against the checksums
    /// that it has computed while the snapshot was written. May block.
    ///
    /// # Errors
    ///
    /// Any error discards the snapshot. The node creates another when it needs one.
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()>;
}

/// A view, and the header of each of its chunks.
#[derive(Debug)]
pub(super) struct ViewChunks {
    pub(super) view: Arc<dyn SnapshotView>,
    pub(super) chunk_bytes: usize,
    pub(super) heads: Vec<[u8; CHUNK_HEAD_BYTES]>,
}

impl ViewChunks {
    /// Fills `chunk` with what a file would contain. The chunk must exist and have this length.
    pub(super) fn read(&self, number: u64, chunk: &mut [u8]) -> io::Result<()> {
        let (head, data) = chunk.split_at_mut(CHUNK_HEAD_BYTES);
        head.copy_from_slice(&self.heads[usize::try_from(number).map_err(io::Error::other)?]);
        self.view.read_at(number * self.chunk_bytes as u64, data)
    }
}
