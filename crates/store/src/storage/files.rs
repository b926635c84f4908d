//! The files in a store's directory.
//!
//! ```text
//!   LOCK                      locked while the store is open
//!   STATE                     the current epoch and a lower bound on its durable position
//!   <epoch>-<seq>-<gen>.seg   a segment of events, see `segment`
//!   <epoch>-<frame seq>.ck    an index checkpoint, see `checkpoint`
//!   *.tmp                     incomplete; removed at startup
//! ```
//!
//! Numbers are hexadecimal. An *epoch* identifies one complete set of files. A restored snapshot is
//! written as a new epoch alongside the old one, and renaming `STATE` switches between them
//! atomically. Files of other epochs are removed at the next start.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use kontiki_disk::{ByteReader, Disk, DiskError, DiskLock, FileRemoval, SmallFile};

use crate::{
    error::{Fatal, OpenError},
    storage::segment::{SEGMENT_HEADER_BYTES, SegmentHeader},
};

const LOCK: &str = "LOCK";
const STATE: &str = "STATE";
const STATE_MAGIC: [u8; 8] = *b"KTKSTORE";
/// The size of `STATE`: 44 bytes of content, plus the header and checksum of a small file.
pub(crate) const STATE_BYTES: u64 = 64;
/// The format version in `STATE`. It rises before the first frame that needs it is written, so that
/// earlier releases reject the store instead of reporting corruption. Version 1 was a single
/// database file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Format {
    Events = 2,
    /// Trailers may hold metadata.
    Metadata = 3,
    /// Values may also be compressed.
    Compression = 4,
}

impl Format {
    pub(crate) fn needed_for(has_metadata: bool, has_compressed: bool) -> Self {
        match (has_compressed, has_metadata) {
            (true, _) => Self::Compression,
            (false, true) => Self::Metadata,
            (false, false) => Self::Events,
        }
    }
}

/// The file name of version 1.
const V1_FILE: &str = "events.redb";
const SEGMENT: &str = "seg";
const CHECKPOINT: &str = "ck";
const TEMPORARY: &str = "tmp";

/// A position that is known to be durable. The frames are authoritative. Recovery uses this lower
/// bound to distinguish corruption from a torn write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DurableMark {
    /// The last segment written, and its length.
    pub(crate) segment_seq: u64,
    pub(crate) offset: u64,
    /// The last frame in it.
    pub(crate) frame_seq: u64,
}

impl DurableMark {
    /// The last segment that contains a frame. After a crash, the last segment may have only a
    /// header.
    pub(crate) fn last_frame_segment(&self) -> u64 {
        let is_empty = self.offset <= SEGMENT_HEADER_BYTES as u64;
        self.segment_seq.saturating_sub(u64::from(is_empty))
    }
}

/// The files of one epoch. Clones refer to the same files.
#[derive(Clone, Debug)]
pub(crate) struct Files {
    pub(crate) disk: Arc<dyn Disk>,
    dir: PathBuf,
    pub(crate) epoch: u64,
    secret: u64,
    /// Held while any epoch of the directory is in use.
    _lock: Arc<dyn DiskLock>,
}

/// The contents of a store directory.
#[derive(Debug)]
pub(crate) struct Found {
    pub(crate) files: Files,
    pub(crate) mark: DurableMark,
    pub(crate) format: Format,
    /// The segments, by sequence number and generation.
    pub(crate) segments: BTreeMap<(u64, u32), PathBuf>,
    /// The checkpoints, by the last frame that they cover.
    pub(crate) checkpoints: BTreeMap<u64, PathBuf>,
}

impl Files {
    /// Opens or creates the directory. `secret` is used only for a new store.
    pub(crate) fn open(disk: Arc<dyn Disk>, dir: &Path, secret: u64) -> Result<Found, OpenError> {
        let io = |error: io::Error| OpenError::Io { path: dir.to_owned(), source: Arc::new(error) };
        disk.create_dir_all(dir).map_err(io)?;
        let lock = disk.lock(&dir.join(LOCK)).map_err(|error| {
            if error.kind() == io::ErrorKind::WouldBlock {
                OpenError::Locked { path: dir.to_owned() }
            } else {
                io(error)
            }
        })?;
        let names = disk.list(dir).map_err(io)?;
        if names.iter().any(|name| name == Path::new(V1_FILE)) {
            let path = dir.join(V1_FILE);
            return Err(OpenError::Version { path, found: 1, known: Format::Events as u32 });
        }
        let mut files = Self { disk, dir: dir.to_owned(), epoch: 1, secret, _lock: lock.into() };
        let state = files.state().read(&*files.disk).map_err(|error| state_error(dir, error))?;
        let (mark, format) = match state {
            Some(state) => {
                let state = State::decode(&state, dir)?;
                (files.epoch, files.secret) = (state.epoch, state.secret);
                (state.mark, state.format)
            }
            None if names.iter().any(|name| has_extension(name, SEGMENT)) => {
                let what = "the STATE file is missing, but segments exist";
                return Err(OpenError::damaged(&dir.join(STATE), 0, what));
            }
            None => {
                let written = files.write_state(DurableMark::default(), Format::Events);
                let written = written.map_err(|fatal| OpenError::from_fatal(dir, fatal))?;
                if !written {
                    return Err(io(io::ErrorKind::StorageFull.into()));
                }
                (DurableMark::default(), Format::Events)
            }
        };
        // A rename before a crash may not be durable yet. It must be before the files that it
        // supersedes are removed.
        files.sync_dir().map_err(io)?;
        let mut found =
            Found { files, mark, format, segments: BTreeMap::new(), checkpoints: BTreeMap::new() };
        for name in names {
            found.classify(&name).map_err(io)?;
        }
        Ok(found)
    }

    /// The files of the next epoch, which becomes current with [`write_state`](Self::write_state).
    pub(crate) fn next_epoch(&self) -> Self {
        Self { epoch: self.epoch + 1, ..self.clone() }
    }

    /// The header of the segment `seq`, which comes after frame `prev_frame_seq`.
    pub(crate) fn header(&self, seq: u64, prev_frame_seq: u64) -> SegmentHeader {
        self.header_of((seq, seq), 0, prev_frame_seq)
    }

    /// The header of a segment that covers the sequence numbers `seqs`.
    pub(crate) fn header_of(
        &self,
        (seq, last_seq): (u64, u64),
        generation: u32,
        prev_frame_seq: u64,
    ) -> SegmentHeader {
        let epoch = self.epoch;
        let name = [self.secret, epoch, seq, u64::from(generation)];
        let salt = name.iter().fold(0, |crc, n| crc32c::crc32c_append(crc, &n.to_le_bytes()));
        SegmentHeader { salt, epoch, seq, last_seq, generation, prev_frame_seq }
    }

    /// The path of a segment.
    pub(crate) fn segment_path(&self, header: &SegmentHeader) -> PathBuf {
        let SegmentHeader { epoch, seq, generation, .. } = header;
        self.dir.join(format!("{epoch:08x}-{seq:016x}-{generation:08x}.{SEGMENT}"))
    }

    /// The path of the checkpoint that covers the frames up to `frame_seq`.
    pub(crate) fn checkpoint_path(&self, frame_seq: u64) -> PathBuf {
        self.dir.join(format!("{:08x}-{frame_seq:016x}.{CHECKPOINT}", self.epoch))
    }

    /// Lists the completed checkpoints of this epoch.
    pub(crate) fn checkpoints(&self) -> io::Result<Vec<PathBuf>> {
        let prefix = format!("{:08x}-", self.epoch);
        let names = self.disk.list(&self.dir)?.into_iter().filter(|name| {
            let is_ours = name.to_str().is_some_and(|name| name.starts_with(&prefix));
            is_ours && has_extension(name, CHECKPOINT)
        });
        Ok(names.map(|name| self.dir.join(name)).collect())
    }

    /// The temporary path of a file that is being written.
    pub(crate) fn temporary(path: &Path) -> PathBuf {
        path.with_added_extension(TEMPORARY)
    }

    /// Makes the directory entries durable.
    pub(crate) fn sync_dir(&self) -> io::Result<()> {
        self.disk.sync_dir(&self.dir)
    }

    /// Removes a file if it exists.
    pub(crate) fn remove(&self, path: &Path) -> io::Result<()> {
        ignore_missing(self.disk.remove(path))
    }

    /// Durably removes those of `paths` that exist, and frees their space in steps.
    pub(crate) fn retire(&self, paths: impl IntoIterator<Item = PathBuf>) -> io::Result<()> {
        let mut removal = FileRemoval::new(&*self.disk, &self.dir);
        paths.into_iter().try_for_each(|path| ignore_missing(removal.remove(&path)))?;
        match removal.sync() {
            // If the files return after a crash, the next start removes them.
            Err(error) if crate::maintenance::writer::is_no_space(&error) => Ok(()),
            result => result,
        }
    }

    /// Removes all files of this epoch.
    pub(crate) fn remove_all(&self) -> io::Result<()> {
        let prefix = format!("{:08x}-", self.epoch);
        let mut names = self.disk.list(&self.dir)?;
        names.retain(|name| name.to_str().is_some_and(|name| name.starts_with(&prefix)));
        self.retire(names.iter().map(|name| self.dir.join(name)))
    }

    /// Durably makes this the current epoch, and records its durable position. Returns `false` if
    /// the disk is full.
    pub(crate) fn write_state(&self, mark: DurableMark, format: Format) -> Result<bool, Fatal> {
        let state = State { epoch: self.epoch, secret: self.secret, mark, format };
        match self.state().replace(&*self.disk, &state.encode()) {
            Ok(()) => Ok(true),
            Err(DiskError::NoSpace { .. }) => Ok(false),
            Err(error) => Err(Fatal::io("write the STATE file of", error)),
        }
    }

    fn state(&self) -> SmallFile {
        SmallFile::new(self.dir.join(STATE), STATE_MAGIC)
    }
}

impl Found {
    /// Records a file of the current epoch, or removes an obsolete or temporary one.
    fn classify(&mut self, name: &Path) -> io::Result<()> {
        let path = self.files.dir.join(name);
        let kind = name.extension().and_then(|kind| kind.to_str()).unwrap_or_default();
        let numbers = numbers(name);
        match (kind, numbers.as_deref()) {
            (SEGMENT, Some(&[epoch, seq, generation])) if epoch == self.files.epoch => {
                let generation = u32::try_from(generation).unwrap_or(u32::MAX);
                self.segments.insert((seq, generation), path);
            }
            (CHECKPOINT, Some(&[epoch, frame_seq])) if epoch == self.files.epoch => {
                self.checkpoints.insert(frame_seq, path);
            }
            (SEGMENT | CHECKPOINT, Some(_)) | (TEMPORARY, _) => self.files.remove(&path)?,
            _ => {} // not a store file
        }
        Ok(())
    }
}

fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Parses the hexadecimal numbers in a file name.
fn numbers(name: &Path) -> Option<Vec<u64>> {
    let stem = name.file_stem()?.to_str()?;
    stem.split('-').map(|part| u64::from_str_radix(part, 16).ok()).collect()
}

fn has_extension(name: &Path, extension: &str) -> bool {
    name.extension().is_some_and(|found| found == extension)
}

fn state_error(dir: &Path, error: DiskError) -> OpenError {
    match error {
        DiskError::Damaged { path, offset, what } => OpenError::damaged(&path, offset, what),
        DiskError::Version { path, found, supported } => {
            OpenError::Version { path, found, known: supported }
        }
        DiskError::Io { op: "read", path, source } => OpenError::unreadable(&path, 0, &source),
        other => OpenError::Io { path: dir.join(STATE), source: Arc::new(other) },
    }
}

/// The contents of `STATE`.
struct State {
    epoch: u64,
    secret: u64,
    mark: DurableMark,
    format: Format,
}

impl State {
    fn encode(&self) -> Vec<u8> {
        let DurableMark { segment_seq, offset, frame_seq } = self.mark;
        let version = self.format as u32;
        let mut bytes = version.to_le_bytes().to_vec();
        for number in [self.epoch, self.secret, segment_seq, offset, frame_seq] {
            bytes.extend_from_slice(&number.to_le_bytes());
        }
        bytes
    }

    fn decode(bytes: &[u8], dir: &Path) -> Result<Self, OpenError> {
        let mut reader = ByteReader::new(bytes);
        let version = reader.u32().unwrap_or_default();
        let formats = [Format::Events, Format::Metadata, Format::Compression];
        let Some(format) = formats.into_iter().find(|&format| format as u32 == version) else {
            let (path, known) = (dir.join(STATE), Format::Compression as u32);
            return Err(OpenError::Version { path, found: version, known });
        };
        let mut parse = || {
            Some(Self {
                format,
                epoch: reader.u64()?,
                secret: reader.u64()?,
                mark: DurableMark {
                    segment_seq: reader.u64()?,
                    offset: reader.u64()?,
                    frame_seq: reader.u64()?,
                },
            })
        };
        parse().ok_or_else(|| OpenError::damaged(&dir.join(STATE), 0, "file is truncated"))
    }
}
