//! Spare segments: preallocated files that read as zeros.
//!
//! Their space is reserved without writing it. If the file system cannot do that, they are filled
//! with zeros (`docs/internals/log-format.md`, "Preallocation").
//!
//! On most file systems, a full disk is also detected during preallocation, before any write has
//! been accepted. A copy-on-write file system can still run out of space on the overwrite. The
//! spare then returns to the pool.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use crate::{
    Disk, DiskError, DiskFile, SEGMENT_HEADER_BYTES, SegmentHeader, growth::Sizes,
    zero_fill::write_zeros,
};

/// Zero-filling syncs after each step of this size, which bounds its effect on log latency. A log
/// sync then waits for one step instead of the whole file. A step takes about as long as five small
/// `fdatasync` calls.
const STEP_BYTES: u64 = 1 << 20;

const PREFIX: &str = "spare-";

/// A pool of preallocated segment files in one directory. Clones share the same pool.
///
/// Spares start at [`first_segment_bytes`](crate::first_segment_bytes), and
/// [grow](Self::set_current) to the configured segment size.
#[doc(alias = "preallocate")]
#[derive(Clone, Debug)]
pub struct SparePool {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    sizes: Sizes,
    growth: Mutex<Growth>,
    wanted: usize,
    next_name: AtomicU64,
    /// Whether the last preallocation failed because the disk was full.
    is_full: AtomicBool,
    /// The regular size that new spares do not exceed, unless a record needs more.
    size_limit: AtomicU64,
    /// Whether spares are only created on demand.
    is_paused: AtomicBool,
    /// The available spares, smallest first. Each has a regular size, reads as zeros and is synced.
    /// The lock is not held during I/O.
    ready: Mutex<Vec<SpareFile>>,
}

/// The current and next segment sizes. Both fields are regular sizes.
#[derive(Clone, Copy, Debug)]
struct Growth {
    /// The size of the segment that is being written.
    current: u64,
    /// The size of new spares, if the disk has enough space.
    next: u64,
}

/// A preallocated segment file that reads as zeros and is synced.
#[doc(alias = "preallocated")]
#[derive(Debug)]
pub struct Spare {
    spare: SpareFile,
    pool: SparePool,
}

/// The file of a spare. It may contain a header from a failed attempt to turn it into a segment.
/// The next attempt overwrites that header completely.
#[derive(Debug)]
struct SpareFile {
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    bytes: u64,
}

impl Spare {
    /// Returns the file length in bytes.
    #[must_use]
    pub const fn bytes(&self) -> u64 {
        self.spare.bytes
    }

    /// Turns the spare into the segment at `path`. Writes and syncs the header, renames the file,
    /// and then syncs the directory.
    ///
    /// # Errors
    ///
    /// Returns [`DiskError::NoSpace`] if the disk is full. The spare is then released and the
    /// segment does not exist. After any other error, the segment may or may not exist.
    ///
    /// # Panics
    ///
    /// Panics if `header.bytes` differs from the file length, or if the path has no parent
    /// directory.
    pub fn become_segment(
        self,
        disk: &dyn Disk,
        path: &Path,
        header: &SegmentHeader,
    ) -> Result<Arc<dyn DiskFile>, DiskError> {
        assert_eq!(header.bytes, self.bytes(), "the header must match the file length");
        let SpareFile { file, path: from, .. } = &self.spare;
        if let Err(error) = rename_to_segment(disk, &**file, from, path, &header.encode()) {
            if matches!(error, DiskError::NoSpace { .. }) {
                self.pool.put_back(self.spare);
            }
            return Err(error);
        }
        let dir = path.parent().expect("the path has a parent directory");
        disk.sync_dir(dir).map_err(DiskError::io("sync", dir))?;
        Ok(self.spare.file)
    }
}

/// Writes and syncs the header of the file at `from`, and then renames it. The rename is not yet
/// durable.
pub(crate) fn rename_to_segment(
    disk: &dyn Disk,
    file: &dyn DiskFile,
    from: &Path,
    to: &Path,
    header: &[u8],
) -> Result<(), DiskError> {
    file.write_at(0, header).map_err(DiskError::making("write", from))?;
    file.sync_data().map_err(DiskError::making("sync", from))?;
    disk.rename(from, to).map_err(DiskError::making("rename", from))
}

impl SparePool {
    /// Opens the pool in `dir`. Reuses up to `wanted` valid spares from an earlier run and removes
    /// the other spare files.
    ///
    /// # Errors
    ///
    /// Returns any I/O error from the file system.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        segment_bytes: u64,
        wanted: usize,
    ) -> Result<Self, DiskError> {
        let sizes = Sizes::up_to(segment_bytes);
        let mut ready = Vec::new();
        let mut next_name = 0;
        for name in disk.list(dir).map_err(DiskError::io("list", dir))? {
            // Other files share the prefix, such as the end marker of a log.
            let number = name.to_str().and_then(|name| name.strip_prefix(PREFIX)?.parse().ok());
            let Some(number) = number else { continue };
            next_name = next_name.max(u64::saturating_add(number, 1));
            let path = dir.join(&name);
            let file = disk.open(&path).map_err(DiskError::io("open", &path))?;
            let bytes = file.len().map_err(DiskError::io("stat", &path))?;
            let is_spare = ready.len() < wanted
                && sizes.contains(bytes)
                && is_unused(&*file, &path, bytes)?
                && is_durable(&*file, &path)?;
            if is_spare {
                ready.push(SpareFile { path, file, bytes });
            } else {
                disk.remove(&path).map_err(DiskError::io("remove", &path))?;
            }
        }
        ready.sort_by_key(|spare| spare.bytes);
        let shared = Shared {
            disk,
            dir: dir.to_owned(),
            sizes,
            growth: Mutex::new(Growth { current: sizes.first(), next: sizes.first() }),
            wanted,
            next_name: AtomicU64::new(next_name),
            is_full: AtomicBool::new(false),
            size_limit: AtomicU64::new(u64::MAX),
            is_paused: AtomicBool::new(false),
            ready: Mutex::new(ready),
        };
        Ok(Self { shared: Arc::new(shared) })
    }

    /// Records the active segment, which determines the size of new spares.
    ///
    /// They are one size larger than that segment. They have the same size while it is segment 1,
    /// so that a log that is hardly used stays small.
    pub fn set_current(&self, number: u64, bytes: u64) {
        let sizes = self.shared.sizes;
        let current = sizes.round_down(bytes);
        let next = if number == 1 { current } else { sizes.after(current) };
        *lock(&self.shared.growth) = Growth { current, next };
    }

    /// Limits new spares to the largest regular size up to `bytes`, or to the first size. Returns
    /// that size, and deletes the spares that are now [oversized](Self::is_oversized).
    #[must_use]
    pub fn limit_size(&self, bytes: u64) -> u64 {
        let limit = self.shared.sizes.round_down(bytes);
        self.shared.size_limit.store(limit, Ordering::Relaxed);
        let oversized: Vec<_> =
            self.ready().extract_if(.., |spare| self.is_oversized(spare.bytes)).collect();
        for SpareFile { path, file, .. } in oversized {
            drop(file); // an open file keeps its blocks allocated
            // If this fails, the next start finds the file again.
            drop(self.shared.disk.remove(&path));
        }
        limit
    }

    /// Returns whether a file is more than twice as large as the [limit](Self::limit_size). The
    /// margin keeps a limit that varies by one size from discarding files.
    #[must_use]
    pub fn is_oversized(&self, bytes: u64) -> bool {
        self.shared.size_limit.load(Ordering::Relaxed).saturating_mul(2) < bytes
    }

    /// While `is_paused`, [`fill`](Self::fill) does nothing, which leaves the rest of a nearly full
    /// disk to other files. [`take`](Self::take) still creates a spare if it needs one.
    pub fn set_paused(&self, is_paused: bool) {
        self.shared.is_paused.store(is_paused, Ordering::Relaxed);
    }

    pub(crate) fn disk(&self) -> &dyn Disk {
        &*self.shared.disk
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.shared.dir
    }

    /// Returns the size that segments grow to on this disk.
    pub(crate) fn largest_bytes(&self) -> u64 {
        self.shared.sizes.round_down(self.shared.size_limit.load(Ordering::Relaxed))
    }

    fn growth(&self) -> Growth {
        let Growth { current, next } = *lock(&self.shared.growth);
        let limit = self.shared.size_limit.load(Ordering::Relaxed);
        Growth { current: current.min(limit), next: next.min(limit) }
    }

    /// Preallocates one spare if the pool has fewer than the configured number. Returns `true` if
    /// it created one.
    ///
    /// A spare that is smaller than the current segment does not count, because the records may no
    /// longer fit into it. It is deleted once its replacement exists.
    ///
    /// # Errors
    ///
    /// Returns [`DiskError::NoSpace`] if the disk is full. Existing files are unaffected.
    pub fn fill(&self) -> Result<bool, DiskError> {
        let Growth { current, .. } = self.growth();
        let usable = self.ready().iter().filter(|spare| current <= spare.bytes).count();
        if self.shared.wanted <= usable || self.shared.is_paused.load(Ordering::Relaxed) {
            return Ok(false);
        }
        self.add(self.make_next(0)?);
        // The smallest spare is outgrown, or another thread has filled the pool in the meantime.
        let surplus = {
            let mut ready = self.ready();
            (self.shared.wanted < ready.len()).then(|| ready.remove(0))
        };
        if let Some(SpareFile { path, .. }) = surplus {
            // If this fails, the next start removes the file.
            drop(self.shared.disk.remove(&path));
        }
        Ok(true)
    }

    /// Takes a spare of at least `bytes` bytes from the pool, or creates one if none is suitable.
    ///
    /// While the disk is full, the last spare is reserved for callers that set `may_take_reserve`.
    ///
    /// # Errors
    ///
    /// Returns [`DiskError::NoSpace`] if no spare is available and the disk is full.
    pub fn take(&self, bytes: u64, may_take_reserve: bool) -> Result<Spare, DiskError> {
        let found = self.take_ready(bytes, may_take_reserve);
        // Even if the disk was full, space may have been freed since.
        let spare = found.map_or_else(|| self.make_next(bytes), Ok)?;
        Ok(Spare { spare, pool: self.clone() })
    }

    /// Like [`take`](Self::take), but a spare that must be created has exactly `bytes` bytes. The
    /// next regular size can be twice as large.
    ///
    /// # Errors
    ///
    /// See [`take`](Self::take).
    pub fn take_unrounded(&self, bytes: u64, may_take_reserve: bool) -> Result<Spare, DiskError> {
        let found = self.take_ready(bytes, may_take_reserve);
        let spare = found.map_or_else(|| self.make(bytes), Ok)?;
        Ok(Spare { spare, pool: self.clone() })
    }

    fn take_ready(&self, bytes: u64, may_take_reserve: bool) -> Option<SpareFile> {
        let is_full = self.shared.is_full.load(Ordering::Relaxed);
        let mut ready = self.ready();
        let is_reserved = is_full && !may_take_reserve && ready.len() <= 1;
        let smallest = ready.iter().position(|spare| bytes <= spare.bytes);
        smallest.filter(|_| !is_reserved).map(|at| ready.remove(at))
    }

    fn add(&self, spare: SpareFile) {
        let mut ready = self.ready();
        ready.push(spare);
        ready.sort_by_key(|spare| spare.bytes);
    }

    fn put_back(&self, spare: SpareFile) {
        if self.shared.sizes.contains(spare.bytes) {
            self.add(spare);
        } else {
            // It was sized for one oversized record. If removal fails, the next start removes it.
            drop(self.shared.disk.remove(&spare.path));
        }
    }

    /// Deletes one spare to free disk space. Returns `false` if none was deleted.
    ///
    /// This helps on copy-on-write file systems, where overwriting a spare needs new space and
    /// therefore fails on a full disk.
    #[doc(alias = "release")]
    #[must_use]
    pub fn give_up(&self) -> bool {
        let Some(SpareFile { path, file, .. }) = self.ready().pop() else { return false };
        drop(file); // an open file keeps its blocks allocated
        self.shared.disk.remove(&path).is_ok()
    }

    /// Returns the number of available spares.
    #[must_use]
    pub fn count(&self) -> usize {
        self.ready().len()
    }

    /// Returns the total size of the available spares.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.ready().iter().map(|spare| spare.bytes).sum()
    }

    /// Creates a spare of the next size, and of at least `bytes`. If that does not fit, it falls
    /// back to the current size, so that growth alone never makes the disk count as full.
    fn make_next(&self, bytes: u64) -> Result<SpareFile, DiskError> {
        let Growth { current, next } = self.growth();
        let least = self.shared.sizes.round_up(bytes).max(current);
        match self.make(least.max(next)) {
            Err(DiskError::NoSpace { .. }) if least < next => self.make(least),
            result => result,
        }
    }

    fn make(&self, bytes: u64) -> Result<SpareFile, DiskError> {
        let number = self.shared.next_name.fetch_add(1, Ordering::Relaxed);
        let path = self.shared.dir.join(format!("{PREFIX}{number}"));
        let made = self.preallocate(&path, bytes);
        let is_full = matches!(made, Err(DiskError::NoSpace { .. }));
        self.shared.is_full.store(is_full, Ordering::Relaxed);
        if made.is_err() {
            // Free the space of the partial file. If that fails too, the next start removes it, and
            // the original error is returned.
            drop(self.shared.disk.remove(&path));
        }
        Ok(SpareFile { file: made?, path, bytes })
    }

    fn preallocate(&self, path: &Path, bytes: u64) -> Result<Arc<dyn DiskFile>, DiskError> {
        let file = self.shared.disk.create(path).map_err(DiskError::making("create", path))?;
        let sync = || file.sync_data().map_err(DiskError::making("sync", path));
        match file.allocate(bytes) {
            Ok(()) => sync()?,
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                for step in 0..bytes.div_ceil(STEP_BYTES) {
                    write_zeros(
                        &*file,
                        path,
                        step * STEP_BYTES..bytes.min((step + 1) * STEP_BYTES),
                    )?;
                    sync()?;
                }
            }
            Err(error) => return Err(DiskError::making("allocate", path)(error)),
        }
        Ok(file)
    }

    fn ready(&self) -> MutexGuard<'_, Vec<SpareFile>> {
        lock(&self.shared.ready)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns whether the file contains only zeros. Checking the first word is enough, because turning
/// a spare into a segment starts by writing the header.
fn is_unused(file: &dyn DiskFile, path: &Path, bytes: u64) -> Result<bool, DiskError> {
    let mut head = [0; 8];
    let header_fits = SEGMENT_HEADER_BYTES <= bytes;
    if header_fits {
        file.read_at(0, &mut head).map_err(DiskError::io("read", path))?;
    }
    Ok(header_fits && head == [0; 8])
}

/// Syncs the file, which may exist only in the page cache. Returns `false` if the disk is full.
fn is_durable(file: &dyn DiskFile, path: &Path) -> Result<bool, DiskError> {
    match file.sync_data().map_err(DiskError::making("sync", path)) {
        Err(DiskError::NoSpace { .. }) => Ok(false),
        result => result.map(|()| true),
    }
}
