//! Receives a snapshot chunk by chunk, resuming after lost connections and restarts.
//!
//! Chunks are written to a partial file whose name identifies the snapshot. Intermediate syncs are
//! not relied on: on resumption, every chunk is verified, and the transfer continues from the first
//! invalid one (pitfall M16).

use std::{io, path::PathBuf, sync::Arc};

use kontiki_disk::{DiskError, DiskFile};

use super::{
    Origin, SYNC_CHUNKS, SnapshotInfo, Snapshots,
    format::{CHUNK_BYTES, CHUNK_HEAD_BYTES, Header, add_to_checksum, check_chunk},
};
use crate::LogError;

/// The result of [`Snapshots::receive`].
#[derive(Debug)]
#[expect(clippy::exhaustive_enums, reason = "callers must handle every variant")]
pub enum Receiving {
    /// A verified, durable copy of the snapshot already exists.
    Here,
    /// The snapshot is needed. Write its chunks to this receiver.
    Wanted(SnapshotReceiver),
}

/// An incoming snapshot transfer. If it is dropped before it finishes, the received chunks are kept
/// so that the transfer can resume.
#[derive(Debug)]
pub struct SnapshotReceiver {
    snapshots: Snapshots,
    /// Only the newest receiver of a directory may write.
    generation: u64,
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    offer: SnapshotInfo,
    /// Set once the first chunk arrives, because its length determines the chunk size.
    header: Option<Header>,
    next: u64,
    bytes: u64,
    checksum: u32,
}

impl SnapshotReceiver {
    /// Opens or creates the partial file at `path`.
    pub(super) fn open(
        snapshots: &Snapshots,
        generation: u64,
        path: PathBuf,
        offer: SnapshotInfo,
    ) -> Result<Self, LogError> {
        let disk = snapshots.disk();
        let (file, is_old) = match disk.open(&path) {
            Ok(file) => (file, true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                (disk.create(&path).map_err(DiskError::making("create", &path))?, false)
            }
            Err(error) => return Err(LogError::io("open", &path)(error)),
        };
        let snapshots = snapshots.clone();
        let (header, next, bytes, checksum) = (None, 0, 0, 0);
        let mut receiver =
            Self { snapshots, generation, path, file, offer, header, next, bytes, checksum };
        if is_old {
            receiver.resume();
        }
        Ok(receiver)
    }

    /// Finds the valid prefix of the partial file. Unreadable or corrupt chunks are requested
    /// again, so they are not errors.
    fn resume(&mut self) {
        let header = Header::read(&*self.file, &self.path);
        let Some(header) = header.ok().filter(|header| header.meta == self.offer.meta) else {
            return;
        };
        while self.next < self.offer.chunk_count {
            let mut chunk = vec![0; header.chunk_len(self.next, &self.offer)];
            let is_read = self.file.read_at(header.chunk_at(self.next), &mut chunk).is_ok();
            match self.check(Some(&header), self.next, &chunk) {
                Ok(crc) if is_read => self.count(&chunk, crc),
                _ => break,
            }
        }
        self.header = (0 < self.next).then_some(header);
    }

    /// Returns the number of the next chunk to receive, or the chunk count if all have arrived.
    #[must_use]
    pub const fn next_chunk(&self) -> u64 {
        self.next
    }

    /// Writes the next chunk, as returned by
    /// [`SnapshotSource::chunk`](super::SnapshotSource::chunk).
    ///
    /// # Errors
    ///
    /// Returns [`LogError::BadChunk`] if the chunk is out of order or corrupt. Nothing is written
    /// in that case, so request [`next_chunk`](Self::next_chunk) again. Returns
    /// [`LogError::Replaced`] if a newer receiver was opened. All other errors are disk errors.
    pub fn put(&mut self, number: u64, chunk: &[u8]) -> Result<(), LogError> {
        self.snapshots.check_generation(self.generation)?;
        let crc = self
            .check(self.header.as_ref(), number, chunk)
            .map_err(|what| LogError::BadChunk { number, what })?;
        let header = match self.header.take() {
            Some(header) => header,
            None => self.write_header(chunk)?,
        };
        let result = self.file.write_at(header.chunk_at(number), chunk);
        self.header = Some(header);
        result.map_err(DiskError::making("write", &self.path))?;
        self.count(chunk, crc);
        if self.next.is_multiple_of(SYNC_CHUNKS)
            && let Err(error) = self.snapshots.partial_sync().pace(&*self.file)
        {
            return Err(self.discard(error));
        }
        Ok(())
    }

    /// Deletes the partial file after a failed sync. A later successful sync would not prove that
    /// these bytes are durable, even if the cause was a full disk.
    fn discard(&self, error: io::Error) -> LogError {
        drop(self.snapshots.disk().remove(&self.path));
        DiskError::making("sync", &self.path)(error).into()
    }

    /// Verifies that a chunk is the next one and is intact, and returns its checksum.
    fn check(
        &self,
        header: Option<&Header>,
        number: u64,
        chunk: &[u8],
    ) -> Result<u32, &'static str> {
        if number != self.next || self.offer.chunk_count <= number {
            return Err("chunk is out of order");
        }
        let is_last = number + 1 == self.offer.chunk_count;
        let bytes = self.bytes + chunk.len() as u64;
        let fits = match header {
            Some(header) => chunk.len() == header.chunk_len(number, &self.offer),
            None => is_last || CHUNK_HEAD_BYTES < chunk.len(),
        };
        if !fits || self.offer.bytes < bytes || is_last != (self.offer.bytes == bytes) {
            return Err("chunk length does not match the offered snapshot");
        }
        check_chunk(self.offer.meta.last, number, chunk)
    }

    fn count(&mut self, chunk: &[u8], crc: u32) {
        self.next += 1;
        self.bytes += chunk.len() as u64;
        self.checksum = add_to_checksum(self.checksum, crc);
    }

    fn write_header(&self, first: &[u8]) -> Result<Header, LogError> {
        let is_only = self.offer.chunk_count == 1;
        let chunk_bytes = if is_only { CHUNK_BYTES } else { first.len() - CHUNK_HEAD_BYTES };
        let (header, bytes) = Header::encode(&self.offer.meta, chunk_bytes);
        self.file.write_at(0, &bytes).map_err(DiskError::making("write", &self.path))?;
        Ok(header)
    }

    /// Verifies the complete snapshot, syncs it and renames it into place. The snapshot is not
    /// usable until this succeeds.
    ///
    /// # Errors
    ///
    /// Returns [`LogError::Damaged`] if chunks are missing or the data does not match the offer,
    /// and [`LogError::Replaced`] if a newer receiver was opened. All other errors are disk errors.
    /// The partial file is kept unless it is corrupt or a sync failed.
    pub fn finish(self) -> Result<SnapshotInfo, LogError> {
        self.snapshots.check_generation(self.generation)?;
        let result = self.complete();
        if result.as_ref().is_err_and(LogError::is_damage) {
            drop(self.snapshots.disk().remove(&self.path));
        }
        result.map(|()| self.offer)
    }

    fn complete(&self) -> Result<(), LogError> {
        let is_complete =
            self.next == self.offer.chunk_count && self.checksum == self.offer.checksum;
        let Some(header) = self.header.as_ref().filter(|_| is_complete) else {
            let what = "received snapshot is incomplete or does not match the offered checksum";
            return Err(LogError::damaged(&self.path, 0, what));
        };
        let trailer = header.encode_trailer(&self.offer);
        let at = header.len + self.offer.bytes;
        self.file.write_at(at, &trailer).map_err(DiskError::making("write", &self.path))?;
        // An earlier attempt may have left a longer file.
        self.file
            .set_len(at + trailer.len() as u64)
            .map_err(DiskError::making("truncate", &self.path))?;
        let earlier = self.snapshots.partial_sync().wait();
        earlier.and_then(|()| self.file.sync_data()).map_err(|error| self.discard(error))?;
        self.snapshots.publish(&self.file, &self.path, &self.offer, Origin::Received)
    }
}
