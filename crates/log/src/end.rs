//! The end marker: a file that records how far a log is durable.
//!
//! A last block that reads as zeros looks like a write that never happened. With the marker, recovery
//! knows that such a log is too short. See `docs/internals/log-format.md`, "End marker".
//!
//! The marker is a lower bound, and is written only after the frames that it covers are durable. An
//! outdated, torn or missing marker therefore never makes an intact log look corrupt. For the same
//! reason, it is overwritten in place, and no write waits for its sync.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use kontiki_disk::{BackgroundSync, ByteReader, Disk, DiskError, DiskFile};
use kontiki_raft::{Index, StoreId};

use crate::{
    LogError,
    codec::{put_u32, put_u64},
};

/// A release that does not maintain the marker may shorten the log in a repair, so the marker must
/// not outlive a rollback. Such releases delete every unusable `spare-*` file when they open a log.
const NAME: &str = "spare-end";

const MAGIC: [u8; 8] = *b"KTKLGEND";
const MARKER_BYTES: usize = 48;

/// No log has this many frames, and a shared log reserves higher numbers for rewritten segments.
const SEQ_MAX: u64 = 1 << 60;

/// A position up to which a log is durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogEnd {
    pub(crate) store: StoreId,
    /// The segment and offset of the next frame.
    pub(crate) segment: u32,
    pub(crate) offset: u64,
    /// The number of the last frame that recovery must find.
    pub(crate) seq: u64,
    /// The last entry of a standalone log, for the report of a loss. Zero in a shared log.
    pub(crate) last: Index,
}

impl LogEnd {
    /// Reads the marker in the segment directory `dir`. Returns `None` if it is missing, unreadable
    /// or corrupt, or belongs to another store.
    pub(crate) fn read(disk: &dyn Disk, dir: &Path, store: StoreId) -> Option<Self> {
        let mut bytes = [0; MARKER_BYTES];
        disk.open(&dir.join(NAME)).ok()?.read_at(0, &mut bytes).ok()?;
        let mut reader = ByteReader::new(&bytes[MAGIC.len()..]);
        let end = Self {
            store: StoreId(reader.u64()?),
            segment: reader.u32()?,
            offset: reader.u64()?,
            seq: reader.u64()?,
            last: Index(reader.u64()?),
        };
        // The comparison verifies the magic number and the checksum.
        (end.store == store && end.seq <= SEQ_MAX && end.encode() == bytes).then_some(end)
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        put_u64(&mut bytes, self.store.get());
        put_u32(&mut bytes, self.segment);
        put_u64(&mut bytes, self.offset);
        put_u64(&mut bytes, self.seq);
        put_u64(&mut bytes, self.last.get());
        let crc = crc32c::crc32c(&bytes);
        put_u32(&mut bytes, crc);
        bytes
    }

    fn is_beyond(&self, other: &Self) -> bool {
        other.seq < self.seq || (other.segment, other.offset) < (self.segment, self.offset)
    }
}

/// The writer of the end marker. Dropping it waits for the last sync.
#[derive(Debug)]
pub(crate) struct EndMarker {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// `None` if the file must be created, or replaced after an I/O error.
    file: Option<Arc<dyn DiskFile>>,
    recorded: Option<LogEnd>,
    sync: BackgroundSync,
}

impl EndMarker {
    /// Records the end of a log that has just been recovered. The file then exists before the disk
    /// can fill up.
    pub(crate) fn open(disk: Arc<dyn Disk>, dir: &Path, end: LogEnd) -> Result<Self, LogError> {
        let mut recorded = LogEnd::read(&*disk, dir, end.store);
        if recorded.take_if(|recorded| recorded.is_beyond(&end)).is_some() {
            Self::remove(&*disk, dir)?;
        }
        let file = recorded.and_then(|_| disk.open(&dir.join(NAME)).ok());
        let sync = BackgroundSync::default();
        let mut marker = Self { disk, dir: dir.to_owned(), file, recorded, sync };
        // The second attempt replaces a file that cannot be written.
        ignore_full_disk(marker.record(end).or_else(|_| marker.record(end)))?;
        Ok(marker)
    }

    /// Durably removes the marker. This must precede any step that shortens or replaces the log.
    pub(crate) fn remove(disk: &dyn Disk, dir: &Path) -> Result<(), LogError> {
        let path = dir.join(NAME);
        match disk.remove(&path) {
            Ok(()) => disk.sync_dir(dir).map_err(LogError::io("sync", dir)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(DiskError::making("remove", &path)(error).into()),
        }
    }

    /// Records `end`, which must be durable, unless it is already recorded. The sync continues in the
    /// background.
    pub(crate) fn record(&mut self, end: LogEnd) -> Result<(), LogError> {
        if self.recorded == Some(end) {
            return Ok(());
        }
        let result = self.write(&end);
        self.recorded = result.is_ok().then_some(end);
        // A full disk may have left the previous marker intact, and has no space for another file.
        if !matches!(result, Ok(()) | Err(LogError::NoSpace { .. })) {
            self.file = None;
        }
        result
    }

    fn write(&mut self, end: &LogEnd) -> Result<(), LogError> {
        let path = self.dir.join(NAME);
        let file = match &self.file {
            Some(file) => file,
            None => {
                Self::remove(&*self.disk, &self.dir)?;
                let file = self.disk.create(&path).map_err(DiskError::making("create", &path))?;
                self.disk.sync_dir(&self.dir).map_err(LogError::io("sync", &self.dir))?;
                self.file.insert(file)
            }
        };
        file.write_at(0, &end.encode()).map_err(DiskError::making("write", &path))?;
        self.sync = file.start_sync().map_err(DiskError::making("sync", &path))?;
        Ok(())
    }
}

/// A log works without its marker, so a full disk must not keep it from opening or closing.
pub(crate) fn ignore_full_disk(recorded: Result<(), LogError>) -> Result<(), LogError> {
    match recorded {
        Err(LogError::NoSpace { .. }) => Ok(()),
        recorded => recorded,
    }
}

impl Drop for EndMarker {
    fn drop(&mut self) {
        drop(self.sync.wait()); // a failure leaves an earlier marker, or none
    }
}
