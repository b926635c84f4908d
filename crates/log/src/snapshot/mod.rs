//! Snapshot files, created locally or received. They are verified before use and on every read.
//!
//! Layout: `docs/internals/log-format.md`, "Snapshots". This module only manages the
//! files. Callers interpret their contents and decide whether the log continues from a snapshot.
//!
//! # Invariants
//!
//! - A file gets its final name only after it is durable and verified. A local snapshot may be the
//!   only copy of the state, so it is read back. A received one is verified as it arrives.
//! - The previous snapshot is kept as a fallback, in case the latest one suffers bit rot.
//! - Snapshot errors do not affect the log, which uses other files, and are never fatal.

mod format;
mod reader;
mod receive;
mod view;
mod writer;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use kontiki_disk::{BackgroundSync, Disk, DiskError, DiskFile, FileRemoval};
use kontiki_raft::{EntryId, Index, SnapshotMeta, Term};

use crate::LogError;

pub use reader::{SnapshotReader, SnapshotSource};
pub use receive::{Receiving, SnapshotReceiver};
pub use view::SnapshotView;
pub use writer::SnapshotFileWriter;

/// A new file is synced after this many chunks (8 MiB). A larger sync would delay the log's syncs.
const SYNC_CHUNKS: u64 = 8;

/// The number of snapshots to retain among those that the log has reached: the latest two.
const KEPT: usize = 2;

const COMPLETE: &str = "snap";
const PARTIAL: &str = "part";
const TEMPORARY: &str = "tmp";
const DAMAGED: &str = "damaged";

/// The metadata, size and checksum of a snapshot. Equal values identify the same snapshot contents.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_structs, reason = "transports construct it from a sender's offer")]
pub struct SnapshotInfo {
    /// The last entry that the snapshot covers, and the membership at that entry.
    pub meta: SnapshotMeta,
    /// The total size of all chunks, including the 8-byte header of each.
    pub bytes: u64,
    /// The number of chunks, at least one. Chunks are numbered from 0.
    pub chunk_count: u64,
    /// The checksum of the entire snapshot.
    pub checksum: u32,
}

/// Opens a snapshot file.
type OpenFn = fn(&dyn Disk, PathBuf) -> Result<SnapshotSource, LogError>;

/// The origin of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    /// Created locally, so the log already covers it.
    Own,
    /// Received from a peer, so it may be ahead of the log.
    Received,
}

/// A corrupt snapshot file that was quarantined.
#[doc(alias = "CorruptSnapshot")]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DamagedSnapshot {
    /// The original path of the file.
    pub path: PathBuf,
    /// A description of the corruption.
    pub what: String,
}

/// Manages the snapshot files of a data directory. Clones share the same state.
#[derive(Clone, Debug)]
pub struct Snapshots {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// Whether `dir` is known to exist durably.
    has_dir: AtomicBool,
    chunk_bytes: usize,
    next_temporary: AtomicU64,
    state: Mutex<State>,
    /// The sync of the partial file. It outlives its receiver, so that the next one sees its error.
    partial_sync: Mutex<BackgroundSync>,
}

#[derive(Debug, Default)]
struct State {
    files: BTreeMap<(Index, Term), SnapshotInfo>,
    /// The entries of `files` that have a [view](SnapshotView) instead of a file.
    views: BTreeMap<(Index, Term), SnapshotSource>,
    damaged: Vec<DamagedSnapshot>,
    /// Received snapshots that the log may not have been durably reset to yet.
    unsettled: BTreeSet<(Index, Term)>,
    /// The snapshot that the node has last installed, or a later one that it has written since. A node
    /// that has lost entries can have newer snapshots, which must not displace it.
    base: Option<(Index, Term)>,
    /// The generation number of the latest receiver.
    generation: u64,
}

impl Snapshots {
    /// Opens the snapshots in `dir/snapshot`, reading only their headers and trailers. Removes
    /// temporary files left by a crash, but keeps partially received snapshots.
    ///
    /// Call this once, while holding the lock on `dir`.
    ///
    /// # Errors
    ///
    /// Returns [`LogError::Version`] for an unsupported format, or an I/O error. Corrupt files do
    /// not cause an error; they are listed by [`damaged`](Self::damaged).
    pub fn open(disk: Arc<dyn Disk>, dir: &Path) -> Result<Self, LogError> {
        Self::open_with_chunks(disk, dir, format::CHUNK_BYTES)
    }

    /// Like [`open`](Self::open), but sets the chunk size for new snapshots. Existing snapshots
    /// keep their chunk size.
    ///
    /// # Errors
    ///
    /// Same as [`open`](Self::open).
    ///
    /// # Panics
    ///
    /// Panics if `chunk_bytes` is zero or greater than 1 MiB.
    pub fn open_with_chunks(
        disk: Arc<dyn Disk>,
        dir: &Path,
        chunk_bytes: usize,
    ) -> Result<Self, LogError> {
        assert!(
            (1..=format::CHUNK_BYTES).contains(&chunk_bytes),
            "invalid chunk size {chunk_bytes}"
        );
        let dir = dir.join("snapshot");
        disk.create_dir_all(&dir).map_err(LogError::io("create", &dir))?;
        let names = disk.list(&dir).map_err(LogError::io("list", &dir))?;
        Self::load(disk, dir, chunk_bytes, Some(names))
    }

    /// Opens the snapshots in `dir` itself, which is created only when the first one is written.
    pub(crate) fn open_lazily(disk: Arc<dyn Disk>, dir: PathBuf) -> Result<Self, LogError> {
        let names = match disk.list(&dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            names => Some(names.map_err(LogError::io("list", &dir))?),
        };
        let snapshots = Self::load(disk, dir, format::CHUNK_BYTES, names)?;
        // An existing directory may not be durable yet.
        snapshots.shared.has_dir.store(false, Ordering::Relaxed);
        Ok(snapshots)
    }

    /// Creates the directory if necessary.
    fn prepare_dir(&self) -> Result<(), LogError> {
        let Shared { disk, dir, has_dir, .. } = &*self.shared;
        if !has_dir.load(Ordering::Acquire) {
            disk.create_dir_all(dir).map_err(DiskError::making("create", dir))?;
            has_dir.store(true, Ordering::Release);
        }
        Ok(())
    }

    /// `names` lists the directory, if it exists.
    fn load(
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        chunk_bytes: usize,
        names: Option<Vec<PathBuf>>,
    ) -> Result<Self, LogError> {
        let (next_temporary, state) = (AtomicU64::new(0), Mutex::default());
        let has_dir = AtomicBool::new(true);
        let partial_sync = Mutex::default();
        let shared = Arc::new(Shared {
            disk,
            dir,
            has_dir,
            chunk_bytes,
            next_temporary,
            state,
            partial_sync,
        });
        let snapshots = Self { shared };
        let Some(names) = names else { return Ok(snapshots) };
        for name in names {
            snapshots.load_file(&snapshots.shared.dir.join(name))?;
        }
        // The previous process may have crashed before it synced the directory.
        let dir = &snapshots.shared.dir;
        snapshots.disk().sync_dir(dir).map_err(LogError::io("sync", dir))?;
        Ok(snapshots)
    }

    fn load_file(&self, path: &Path) -> Result<(), LogError> {
        let extension = path.extension().and_then(|extension| extension.to_str());
        if extension == Some(TEMPORARY) {
            return self.disk().remove(path).map_err(LogError::io("remove", path));
        }
        if extension != Some(COMPLETE) {
            return Ok(());
        }
        match SnapshotSource::open(self.disk(), path.to_owned()) {
            Ok(source) if self.path(source.info().meta.last) == path => {
                let info = source.info().clone();
                self.state().files.insert(key(info.meta.last), info);
                Ok(())
            }
            Ok(_) => {
                self.quarantine(path, "snapshot header does not match the file name".to_owned())
            }
            Err(error) if error.is_damage() => self.quarantine(path, error.to_string()),
            Err(error) => Err(error),
        }
    }

    /// Returns the snapshot with the highest last entry.
    #[must_use]
    pub fn newest(&self) -> Option<SnapshotInfo> {
        self.state().files.values().next_back().cloned()
    }

    /// Returns whether the snapshot that ends at `last` exists and is not quarantined.
    #[must_use]
    pub fn contains(&self, last: EntryId) -> bool {
        self.state().files.contains_key(&key(last))
    }

    /// Returns whether the snapshot that ends at `last` is a [view](Self::begin_view).
    #[must_use]
    pub fn is_view(&self, last: EntryId) -> bool {
        self.state().views.contains_key(&key(last))
    }

    /// Returns all snapshots, oldest first.
    #[must_use]
    pub fn list(&self) -> Vec<SnapshotInfo> {
        self.state().files.values().cloned().collect()
    }

    /// Returns the snapshots that were quarantined since [`open`](Self::open).
    #[doc(alias = "quarantined")]
    #[must_use]
    pub fn damaged(&self) -> Vec<DamagedSnapshot> {
        self.state().damaged.clone()
    }

    /// Returns the newest snapshot that `usable` accepts and that passes full verification.
    /// Quarantines any corrupt snapshots that it encounters.
    ///
    /// # Errors
    ///
    /// Returns any I/O error that does not indicate corruption.
    pub fn newest_intact(
        &self,
        mut usable: impl FnMut(&SnapshotMeta) -> bool,
    ) -> Result<Option<SnapshotInfo>, LogError> {
        for info in self.list().into_iter().rev().filter(|info| usable(&info.meta)) {
            match self.verify(info.meta.last) {
                Ok(()) => return Ok(Some(info)),
                Err(error) if error.is_damage() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Reads and verifies an entire snapshot. A corrupt snapshot is quarantined and no longer
    /// listed.
    ///
    /// # Errors
    ///
    /// Returns [`LogError::Damaged`], [`LogError::NoSnapshot`] or an I/O error.
    pub fn verify(&self, last: EntryId) -> Result<(), LogError> {
        self.verify_with(last, SnapshotSource::open, LogError::is_damage)
    }

    /// Like [`verify`](Self::verify), but first [evicts the file](DiskFile::try_uncache) from the
    /// page cache, which could hide corruption on the disk. A failed read may be transient, and does
    /// not quarantine the snapshot.
    ///
    /// # Errors
    ///
    /// Same as [`verify`](Self::verify). Also returns an I/O error if the file cannot be evicted.
    pub fn verify_uncached(&self, last: EntryId) -> Result<(), LogError> {
        let is_corrupt = |error: &LogError| matches!(error, LogError::Damaged { .. });
        self.verify_with(last, SnapshotSource::open_uncached, is_corrupt)
    }

    fn verify_with(
        &self,
        last: EntryId,
        open: OpenFn,
        needs_quarantine: fn(&LogError) -> bool,
    ) -> Result<(), LogError> {
        let result = self.source_with(last, open).and_then(SnapshotSource::verify);
        // A view cannot be repaired, whatever the cause, and another one is cheap to create.
        if result.is_err() && self.remove_view(last) {
            return result;
        }
        if let Err(error) = &result
            && needs_quarantine(error)
        {
            self.quarantine(&self.path(last), error.to_string())?;
        }
        result
    }

    /// Starts writing a new snapshot.
    ///
    /// # Errors
    ///
    /// Returns [`LogError::NoSpace`] or another I/O error. Existing snapshots are unaffected.
    pub fn begin(&self, meta: &SnapshotMeta) -> Result<SnapshotFileWriter, LogError> {
        self.prepare_dir()?;
        let number = self.shared.next_temporary.fetch_add(1, Ordering::Relaxed);
        let path = self.shared.dir.join(format!("making-{number}.{TEMPORARY}"));
        SnapshotFileWriter::new(self, path, meta)
    }

    /// Like [`begin`](Self::begin), but creates no file. The writer only computes checksums, and
    /// readers get the same data from `view`. The snapshot does not survive a restart, so the state
    /// that it describes must already be durable.
    #[must_use]
    pub fn begin_view(
        &self,
        meta: &SnapshotMeta,
        view: Arc<dyn SnapshotView>,
    ) -> SnapshotFileWriter {
        SnapshotFileWriter::of_view(self, meta, view)
    }

    /// Opens a reader for the data of the snapshot that ends at `last`.
    ///
    /// # Errors
    ///
    /// Returns [`LogError::NoSnapshot`] if it does not exist, and [`LogError::Damaged`] if its
    /// header or trailer is corrupt.
    pub fn reader(&self, last: EntryId) -> Result<SnapshotReader, LogError> {
        Ok(SnapshotReader::new(self.source(last)?))
    }

    /// Opens the snapshot that ends at `last` for sending. If a chunk turns out to be corrupt, call
    /// [`verify`](Self::verify) to quarantine the file.
    ///
    /// # Errors
    ///
    /// Same as [`reader`](Self::reader).
    pub fn source(&self, last: EntryId) -> Result<SnapshotSource, LogError> {
        self.source_with(last, SnapshotSource::open)
    }

    fn source_with(&self, last: EntryId, open: OpenFn) -> Result<SnapshotSource, LogError> {
        let state = self.state();
        if !state.files.contains_key(&key(last)) {
            return Err(LogError::NoSnapshot { last });
        }
        if let Some(source) = state.views.get(&key(last)) {
            return Ok(source.clone());
        }
        drop(state);
        open(self.disk(), self.path(last))
    }

    /// Starts receiving the offered snapshot, or resumes an earlier transfer of the same snapshot,
    /// even after a restart.
    ///
    /// Deletes the partial file of any other snapshot and invalidates earlier receivers.
    ///
    /// # Errors
    ///
    /// Returns [`LogError::NoSpace`] or another I/O error.
    pub fn receive(&self, offer: &SnapshotInfo) -> Result<Receiving, LogError> {
        let last = offer.meta.last;
        // A view is not a durable copy.
        self.remove_view(last);
        if self.contains(last) {
            match self.verify(last) {
                Ok(()) => return Ok(Receiving::Here),
                Err(error) if error.is_damage() => {}
                Err(error) => return Err(error),
            }
        }
        self.prepare_dir()?;
        let generation = {
            let mut state = self.state();
            state.generation += 1;
            state.generation
        };
        let (dir, disk) = (&self.shared.dir, self.disk());
        let SnapshotInfo { bytes, checksum, .. } = offer;
        let path = dir.join(format!("{}-{bytes:x}-{checksum:08x}.{PARTIAL}", name(last)));
        let names = disk.list(dir).map_err(LogError::io("list", dir))?;
        // After a failed sync, the page cache may hold chunks that the disk lacks.
        let may_resume = self.partial_sync().wait().is_ok();
        for name in names {
            let other = dir.join(name);
            let is_partial = other.extension().is_some_and(|extension| extension == PARTIAL);
            if is_partial && (other != path || !may_resume) {
                disk.remove(&other).map_err(LogError::io("remove", &other))?;
            }
        }
        SnapshotReceiver::open(self, generation, path, offer.clone()).map(Receiving::Wanted)
    }

    /// Removes a snapshot. Succeeds if it does not exist.
    ///
    /// # Errors
    ///
    /// Returns any I/O error from the file system.
    pub fn remove(&self, last: EntryId) -> Result<(), LogError> {
        if self.remove_view(last) {
            return Ok(());
        }
        let mut state = self.state();
        state.unsettled.remove(&key(last));
        if state.files.remove(&key(last)).is_none() {
            return Ok(());
        }
        drop(state);
        let path = self.path(last);
        let mut removal = FileRemoval::new(self.disk(), &self.shared.dir);
        removal.remove(&path).map_err(LogError::io("remove", &path))?;
        removal.sync().map_err(LogError::io("sync", &self.shared.dir))
    }

    /// Stops listing a snapshot whose contents are in doubt. Like a corrupt file, it is kept under
    /// another name until the next snapshot is durable.
    ///
    /// # Errors
    ///
    /// Returns any I/O error from the file system.
    #[doc(alias = "quarantine")]
    pub fn withdraw(&self, last: EntryId, reason: &str) -> Result<(), LogError> {
        if self.remove_view(last) || !self.contains(last) {
            return Ok(());
        }
        self.quarantine(&self.path(last), reason.to_owned())?;
        self.disk().sync_dir(&self.shared.dir).map_err(LogError::io("sync", &self.shared.dir))
    }

    /// Removes the snapshot that ends at `last` if it is a view. Returns whether it was.
    fn remove_view(&self, last: EntryId) -> bool {
        let mut state = self.state();
        let Some(view) = state.views.remove(&key(last)) else { return false };
        state.files.remove(&key(last));
        drop(state);
        drop(view); // closing its files may be slow
        true
    }

    /// Reports that the log is durable up to `durable`, which allows old snapshots to be removed.
    ///
    /// Until the log durably reaches a received snapshot, a crash can leave either the old log or a
    /// log that was reset to that snapshot. The received snapshot and those that the old log needs
    /// are therefore retained until this call.
    pub fn settle(&self, durable: Index) {
        let mut state = self.state();
        let settled = state.unsettled.iter().copied().rfind(|(last, _)| *last <= durable);
        state.unsettled.retain(|(last, _)| durable < *last);
        state.base = settled.or(state.base);
        drop(state);
        if settled.is_some() {
            self.remove_old();
        }
    }

    /// Lists a view, unless the snapshot already exists, and removes obsolete snapshots.
    fn publish_view(&self, source: SnapshotSource) -> SnapshotInfo {
        let key = key(source.info().meta.last);
        let mut state = self.state();
        if let Some(existing) = state.files.get(&key) {
            return existing.clone();
        }
        let info = source.info().clone();
        state.files.insert(key, info.clone());
        state.views.insert(key, source);
        state.base = state.base.max(Some(key));
        drop(state);
        self.remove_old();
        info
    }

    /// Verifies a durable file, renames it into place, and removes obsolete snapshots.
    fn publish(
        &self,
        file: &Arc<dyn DiskFile>,
        path: &Path,
        info: &SnapshotInfo,
        origin: Origin,
    ) -> Result<(), LogError> {
        let source = SnapshotSource::of_file(Arc::clone(file), path.to_owned())?;
        if source.info() != info {
            return Err(LogError::damaged(
                path,
                0,
                "snapshot read back from disk differs from the one written",
            ));
        }
        if origin == Origin::Own {
            source.verify()?;
        }
        let dir = &self.shared.dir;
        let named = self.path(info.meta.last);
        self.disk().rename(path, &named).map_err(DiskError::making("rename", path))?;
        self.disk().sync_dir(dir).map_err(LogError::io("sync", dir))?;
        let mut state = self.state();
        state.files.insert(key(info.meta.last), info.clone());
        state.views.remove(&key(info.meta.last));
        if origin == Origin::Received {
            state.unsettled.insert(key(info.meta.last));
        } else {
            state.base = state.base.max(Some(key(info.meta.last)));
        }
        drop(state);
        self.remove_old();
        Ok(())
    }

    /// Removes obsolete and quarantined snapshots. Failures are ignored, and retried after the next
    /// snapshot.
    fn remove_old(&self) {
        let mut settled = self.list();
        let unsettled = self.state().unsettled.clone();
        settled.retain(|info| !unsettled.contains(&key(info.meta.last)));
        let old = settled.len().saturating_sub(KEPT);
        let base = self.state().base;
        for info in settled[..old].iter().filter(|info| base != Some(key(info.meta.last))) {
            drop(self.remove(info.meta.last));
        }
        for name in self.disk().list(&self.shared.dir).unwrap_or_default() {
            if name.extension().is_some_and(|extension| extension == DAMAGED) {
                drop(self.disk().remove(&self.shared.dir.join(name)));
            }
        }
    }

    /// Quarantines a corrupt file by renaming it. It is kept for diagnosis until the next snapshot
    /// is durable.
    fn quarantine(&self, path: &Path, what: String) -> Result<(), LogError> {
        let mut state = self.state();
        state.files.retain(|_, info| self.path(info.meta.last) != path);
        state.damaged.push(DamagedSnapshot { path: path.to_owned(), what });
        drop(state);
        let quarantined = path.with_extension(DAMAGED);
        self.disk().rename(path, &quarantined).map_err(LogError::io("rename", path))
    }

    fn check_generation(&self, generation: u64) -> Result<(), LogError> {
        if self.state().generation == generation { Ok(()) } else { Err(LogError::Replaced) }
    }

    fn disk(&self) -> &dyn Disk {
        &*self.shared.disk
    }

    fn chunk_bytes(&self) -> usize {
        self.shared.chunk_bytes
    }

    fn path(&self, last: EntryId) -> PathBuf {
        self.shared.dir.join(format!("{}.{COMPLETE}", name(last)))
    }

    fn partial_sync(&self) -> MutexGuard<'_, BackgroundSync> {
        self.shared.partial_sync.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.shared.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

const fn key(last: EntryId) -> (Index, Term) {
    (last.index, last.term)
}

fn name(last: EntryId) -> String {
    format!("{:016x}-{:016x}", last.index.get(), last.term.get())
}

impl From<LogError> for io::Error {
    /// Converts the error for use with `std::io` traits. Corruption maps to `InvalidData`, and a
    /// full disk maps to `StorageFull`.
    fn from(error: LogError) -> Self {
        let kind = match &error {
            LogError::Io { source, .. } => source.kind(),
            LogError::NoSpace { .. } => io::ErrorKind::StorageFull,
            LogError::Damaged { .. } | LogError::BadChunk { .. } => io::ErrorKind::InvalidData,
            LogError::NoSnapshot { .. } => io::ErrorKind::NotFound,
            _ => io::ErrorKind::Other,
        };
        Self::new(kind, error)
    }
}
