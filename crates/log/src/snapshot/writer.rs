//! Writes a snapshot file, which has a temporary name until it is durable and verified.

use std::{io, mem, path::PathBuf, sync::Arc};

use kontiki_disk::{DiskError, DiskFile};
use kontiki_raft::SnapshotMeta;

use super::{
    Origin, SYNC_CHUNKS, SnapshotInfo, SnapshotSource, SnapshotView, Snapshots,
    format::{CHUNK_HEAD_BYTES, Header, add_to_checksum, finish_chunk},
    view::ViewChunks,
};
use crate::LogError;

/// What becomes of the chunks.
#[derive(Debug)]
enum Target {
    File(Arc<dyn DiskFile>),
    /// Only their headers are kept.
    View(Arc<dyn SnapshotView>, Vec<[u8; CHUNK_HEAD_BYTES]>),
}

/// Writes a new snapshot to a temporary file. The file is deleted unless [`finish`](Self::finish)
/// succeeds.
#[derive(Debug)]
pub struct SnapshotFileWriter {
    snapshots: Snapshots,
    path: PathBuf,
    target: Target,
    header: Header,
    /// The current chunk: space for its header, and its data so far.
    chunk: Vec<u8>,
    info: SnapshotInfo,
    is_finished: bool,
}

impl SnapshotFileWriter {
    pub(super) fn new(
        snapshots: &Snapshots,
        path: PathBuf,
        meta: &SnapshotMeta,
    ) -> Result<Self, LogError> {
        let file = snapshots.disk().create(&path).map_err(DiskError::making("create", &path))?;
        let (header, bytes) = Header::encode(meta, snapshots.chunk_bytes());
        let writer = Self::with_target(snapshots, path, header, Target::File(Arc::clone(&file)));
        writer.write_at(&*file, 0, &bytes)?; // on failure, `Drop` removes the file
        Ok(writer)
    }

    pub(super) fn of_view(
        snapshots: &Snapshots,
        meta: &SnapshotMeta,
        view: Arc<dyn SnapshotView>,
    ) -> Self {
        let (header, _) = Header::encode(meta, snapshots.chunk_bytes());
        Self::with_target(
            snapshots,
            snapshots.path(meta.last),
            header,
            Target::View(view, Vec::new()),
        )
    }

    fn with_target(snapshots: &Snapshots, path: PathBuf, header: Header, target: Target) -> Self {
        Self {
            snapshots: snapshots.clone(),
            path,
            target,
            chunk: vec![0; CHUNK_HEAD_BYTES],
            info: SnapshotInfo { meta: header.meta.clone(), bytes: 0, chunk_count: 0, checksum: 0 },
            header,
            is_finished: false,
        }
    }

    /// Syncs the snapshot, verifies it by reading it back, and renames it into place. The previous
    /// snapshot is kept as a fallback in case this one becomes corrupt.
    ///
    /// # Errors
    ///
    /// Returns [`LogError::Damaged`] if verification fails, [`LogError::NoSpace`] if the disk is
    /// full, or another I/O error. Earlier snapshots and the log are unaffected, so the snapshot
    /// can be retried later.
    pub fn finish(mut self) -> Result<SnapshotInfo, LogError> {
        if CHUNK_HEAD_BYTES < self.chunk.len() || self.info.chunk_count == 0 {
            self.write_chunk()?;
        }
        let info = self.info.clone();
        let file = match &mut self.target {
            Target::File(file) => Arc::clone(file),
            Target::View(view, heads) => {
                let chunk_bytes = self.header.chunk_bytes;
                let view =
                    ViewChunks { view: Arc::clone(view), chunk_bytes, heads: mem::take(heads) };
                let source =
                    SnapshotSource::of_view(view, self.path.clone(), self.header.clone(), info);
                return Ok(self.snapshots.publish_view(source));
            }
        };
        let trailer = self.header.encode_trailer(&info);
        self.write_at(&*file, self.header.len + info.bytes, &trailer)?;
        file.sync_data().map_err(DiskError::making("sync", &self.path))?;
        self.snapshots.publish(&file, &self.path, &info, Origin::Own)?;
        self.is_finished = true;
        Ok(info)
    }

    /// Buffers a prefix of `bytes` and returns its length. Writes the chunk once it is full.
    fn take(&mut self, bytes: &[u8]) -> Result<usize, LogError> {
        let remaining = CHUNK_HEAD_BYTES + self.header.chunk_bytes - self.chunk.len();
        let taken = remaining.min(bytes.len());
        self.chunk.extend_from_slice(&bytes[..taken]);
        if taken == remaining && 0 < taken {
            self.write_chunk()?;
        }
        Ok(taken)
    }

    fn write_chunk(&mut self) -> Result<(), LogError> {
        let number = self.info.chunk_count;
        let mut chunk = mem::take(&mut self.chunk);
        let crc = finish_chunk(self.info.meta.last, number, &mut chunk);
        match &mut self.target {
            Target::File(file) => {
                let written = file.write_at(self.header.chunk_at(number), &chunk);
                written.map_err(DiskError::making("write", &self.path))?;
            }
            Target::View(_, heads) => heads.extend(chunk.first_chunk()),
        }
        self.info.chunk_count += 1;
        self.info.bytes += chunk.len() as u64;
        self.info.checksum = add_to_checksum(self.info.checksum, crc);
        if let Target::File(file) = &self.target
            && self.info.chunk_count.is_multiple_of(SYNC_CHUNKS)
        {
            file.sync_data().map_err(DiskError::making("sync", &self.path))?;
        }
        chunk.truncate(CHUNK_HEAD_BYTES);
        self.chunk = chunk;
        Ok(())
    }

    fn write_at(&self, file: &dyn DiskFile, offset: u64, bytes: &[u8]) -> Result<(), LogError> {
        let result = file.write_at(offset, bytes);
        Ok(result.map_err(DiskError::making("write", &self.path))?)
    }
}

impl io::Write for SnapshotFileWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(self.take(bytes)?)
    }

    /// Does nothing. Use [`finish`](SnapshotFileWriter::finish) to make the snapshot durable.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for SnapshotFileWriter {
    fn drop(&mut self) {
        if !self.is_finished && matches!(self.target, Target::File(_)) {
            // If this fails, the next startup removes the file.
            drop(self.snapshots.disk().remove(&self.path));
        }
    }
}
