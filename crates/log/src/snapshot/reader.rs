//! Reads a snapshot file chunk by chunk, verifying each chunk before returning any of its bytes.

use std::{io, ops::Range, path::PathBuf, sync::Arc};

use kontiki_disk::{Disk, DiskFile};
use kontiki_raft::Bytes;

use super::{
    SnapshotInfo,
    format::{CHUNK_HEAD_BYTES, Header, add_to_checksum, check_chunk},
    view::ViewChunks,
};
use crate::LogError;

/// How much a reader evicts from the page cache at a time.
const UNCACHE_BYTES: u64 = 8 << 20;

/// Where the chunks of a snapshot are.
#[derive(Clone, Debug)]
enum Content {
    File(Arc<dyn DiskFile>),
    View(Arc<ViewChunks>),
}

/// An open snapshot that can be read chunk by chunk for sending. It remains readable even if the
/// file is renamed or deleted.
#[derive(Clone, Debug)]
pub struct SnapshotSource {
    path: PathBuf,
    content: Content,
    header: Header,
    info: SnapshotInfo,
}

impl SnapshotSource {
    pub(super) fn open(disk: &dyn Disk, path: PathBuf) -> Result<Self, LogError> {
        let file = disk.open(&path).map_err(LogError::io("open", &path))?;
        Self::of_file(file, path)
    }

    pub(super) fn open_uncached(disk: &dyn Disk, path: PathBuf) -> Result<Self, LogError> {
        let file = disk.open(&path).map_err(LogError::io("open", &path))?;
        let len = file.len().map_err(LogError::io("read", &path))?;
        file.try_uncache(0, len).map_err(LogError::io("bypass the page cache for", &path))?;
        Self::of_file(file, path)
    }

    pub(super) fn of_file(file: Arc<dyn DiskFile>, path: PathBuf) -> Result<Self, LogError> {
        let header = Header::read(&*file, &path)?;
        let info = header.read_trailer(&*file, &path)?;
        Ok(Self { path, content: Content::File(file), header, info })
    }

    /// `path` only names the snapshot in errors.
    pub(super) fn of_view(
        view: ViewChunks,
        path: PathBuf,
        header: Header,
        info: SnapshotInfo,
    ) -> Self {
        Self { path, content: Content::View(Arc::new(view)), header, info }
    }

    /// Returns the snapshot's metadata.
    #[must_use]
    pub const fn info(&self) -> &SnapshotInfo {
        &self.info
    }

    /// Reads one chunk in its transfer format: length, checksum and data.
    ///
    /// # Errors
    ///
    /// Returns [`LogError::Damaged`] if the chunk is corrupt or `number` is out of range.
    pub fn chunk(&self, number: u64) -> Result<Bytes, LogError> {
        let mut chunk = Vec::new();
        self.read(number, &mut chunk)?;
        Ok(chunk.into())
    }

    /// Returns a reader that starts at the beginning of the snapshot data.
    #[must_use]
    pub fn reader(&self) -> SnapshotReader {
        SnapshotReader::new(self.clone())
    }

    /// Reads and verifies a chunk, and returns its checksum.
    fn read(&self, number: u64, chunk: &mut Vec<u8>) -> Result<u32, LogError> {
        let at = self.header.chunk_at(number);
        let bad = |what: &str| LogError::damaged(&self.path, at, format!("chunk {number}: {what}"));
        if self.info.chunk_count <= number {
            return Err(bad("chunk number is out of range"));
        }
        chunk.resize(self.header.chunk_len(number, &self.info), 0);
        let read = match &self.content {
            Content::File(file) => file.read_at(at, chunk),
            Content::View(view) => view.read(number, chunk),
        };
        read.map_err(LogError::io("read", &self.path))?;
        check_chunk(self.info.meta.last, number, chunk).map_err(bad)
    }

    /// Reads and verifies the whole snapshot.
    pub(super) fn verify(self) -> Result<(), LogError> {
        let mut reader = SnapshotReader::new(self);
        while reader.next_chunk()? {}
        Ok(())
    }
}

/// Reads snapshot data sequentially, buffering one chunk at a time.
///
/// Each chunk is verified before any of its bytes are returned. Corruption is reported as an
/// `InvalidData` error that wraps a [`LogError`].
#[derive(Debug)]
pub struct SnapshotReader {
    source: SnapshotSource,
    next: u64,
    checksum: u32,
    chunk: Vec<u8>,
    /// The part of `chunk` that is verified and unread.
    rest: Range<usize>,
    /// The offset up to which the file was evicted from the page cache, if the reader does that.
    uncached: Option<u64>,
}

impl SnapshotReader {
    pub(super) const fn new(source: SnapshotSource) -> Self {
        Self { source, next: 0, checksum: 0, chunk: Vec::new(), rest: 0..0, uncached: None }
    }

    /// Evicts what has been read from the page cache. Use this for the last read of a file, so that
    /// the state that is restored from it can reuse the memory.
    #[must_use]
    pub fn without_caching(self) -> Self {
        Self { uncached: Some(0), ..self }
    }

    /// Returns the snapshot's metadata.
    #[must_use]
    pub const fn info(&self) -> &SnapshotInfo {
        &self.source.info
    }

    /// Reads the next chunk. Returns `false` after the last.
    fn next_chunk(&mut self) -> Result<bool, LogError> {
        let info = &self.source.info;
        if self.next == info.chunk_count {
            return Ok(false);
        }
        let crc = self.source.read(self.next, &mut self.chunk)?;
        self.checksum = add_to_checksum(self.checksum, crc);
        self.next += 1;
        if self.next == info.chunk_count && self.checksum != info.checksum {
            let what = "snapshot checksum mismatch";
            return Err(LogError::damaged(&self.source.path, 0, what));
        }
        self.rest = CHUNK_HEAD_BYTES..self.chunk.len();
        if let (Some(uncached), Content::File(file)) = (&mut self.uncached, &self.source.content)
            && *uncached + UNCACHE_BYTES <= self.source.header.chunk_at(self.next)
        {
            drop(file.try_uncache(*uncached, UNCACHE_BYTES)); // only a hint
            *uncached += UNCACHE_BYTES;
        }
        Ok(true)
    }
}

impl io::Read for SnapshotReader {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        while self.rest.is_empty() {
            if !self.next_chunk()? {
                return Ok(0);
            }
        }
        let len = buf.len().min(self.rest.len());
        buf[..len].copy_from_slice(&self.chunk[self.rest.start..][..len]);
        self.rest.start += len;
        Ok(len)
    }
}
