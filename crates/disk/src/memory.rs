//! An in-memory disk for tests, which injects errors and loses unsynced data in a crash.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, io, mem,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use crate::{Disk, DiskFile, DiskLock};

/// The unit in which written data survives a crash or is lost.
const SECTOR_BYTES: usize = 512;

/// An in-memory disk with fault injection. Clones share the same files.
///
/// Use [`fail_when`](Self::fail_when) to inject I/O errors and [`crash`](Self::crash) to simulate a
/// power failure. Injected errors have worst-case effects. A failed write applies half of its
/// bytes. A failed sync persists every second dirty sector, and the rest never become durable
/// unless they are rewritten.
///
/// ```
/// use std::{io, path::Path};
///
/// use kontiki_disk::{Call, Disk, MemoryDisk, SmallFile};
///
/// let disk = MemoryDisk::default();
/// let file = SmallFile::new("/d/name".into(), *b"AN EXAMP");
/// disk.fail_when(|_, call| matches!(call, Call::Sync).then(|| io::Error::other("broken")));
/// assert!(file.replace(&disk, b"Kon-Tiki").is_err());
/// assert_eq!(file.read(&disk.crash(|_, _| true)).ok(), Some(None));
/// ```
#[derive(Clone, Debug, Default)]
pub struct MemoryDisk {
    shared: Arc<Shared>,
}

/// An operation on a [`MemoryDisk`], as passed to the fault injection callback.
#[doc(alias = "operation")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Call {
    /// Creating a directory.
    CreateDir,
    /// Creating a file.
    Create,
    /// Renaming a file. The callback receives the old path.
    Rename,
    /// Removing a file.
    Remove,
    /// Syncing a directory.
    SyncDir,
    /// Reading from a file.
    Read {
        /// The starting byte offset.
        offset: u64,
        /// The number of bytes.
        len: usize,
    },
    /// Writing to a file.
    Write {
        /// The starting byte offset.
        offset: u64,
        /// The number of bytes.
        len: usize,
        /// Whether the write extends the file.
        grows: bool,
    },
    /// Changing the length of a file.
    SetLen,
    /// Syncing a file.
    Sync,
}

type Fault = Arc<dyn Fn(&Path, Call) -> Option<io::Error> + Send + Sync>;

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    fault: Mutex<Option<Fault>>,
    calls: Mutex<CallCount>,
    /// If set, no data becomes durable, so each file is stored only once.
    is_volatile: bool,
}

/// Counts writes and syncs.
#[derive(Default)]
struct CallCount {
    done: u64,
    limit: Option<u64>,
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryDisk").finish_non_exhaustive()
    }
}

type Names = BTreeMap<PathBuf, Arc<Mutex<Content>>>;

#[derive(Debug, Default)]
struct State {
    names: Names,
    durable_names: Names,
    locks: BTreeSet<PathBuf>,
}

#[derive(Clone, Debug, Default)]
struct Content {
    /// The file's current path, or its last one if it was removed.
    path: PathBuf,
    /// The contents that a read returns, including unsynced writes.
    live: Vec<u8>,
    durable: Vec<u8>,
    /// The sectors of `live` that the next sync writes back.
    dirty: BTreeSet<usize>,
}

impl MemoryDisk {
    /// Creates a disk that keeps no durable copy of its files, which halves its memory use.
    /// Nothing survives a [`crash`](Self::crash).
    #[must_use]
    pub fn volatile() -> Self {
        Self { shared: Arc::new(Shared { is_volatile: true, ..Shared::default() }) }
    }

    /// Allows `calls` more writes, length changes and syncs. Later ones fail without any effect,
    /// as after a power failure. `u64::MAX` removes the limit.
    pub fn fail_after(&self, calls: u64) {
        let mut count = lock(&self.shared.calls);
        count.limit = count.done.checked_add(calls);
    }

    /// Returns how many writes, length changes and syncs have reached the disk.
    #[must_use]
    pub fn calls(&self) -> u64 {
        lock(&self.shared.calls).done
    }

    /// Installs a callback that runs before each operation. If it returns an error, the operation
    /// fails with that error.
    pub fn fail_when(
        &self,
        fault: impl Fn(&Path, Call) -> Option<io::Error> + Send + Sync + 'static,
    ) {
        *lock(&self.shared.fault) = Some(Arc::new(fault));
    }

    /// Returns a copy of the disk as it would be after a power failure. The original is unchanged,
    /// and the copy has no injected faults.
    ///
    /// The copy contains the synced directory entries and the synced file data. An unsynced sector
    /// is included if `survives` returns `true` for its path and sector number.
    #[must_use]
    pub fn crash(&self, survives: impl FnMut(&Path, usize) -> bool) -> Self {
        Self::recover(&lock(&self.shared.state).durable_names, survives)
    }

    /// Like [`crash`](Self::crash), but directory changes survive even if they were not synced.
    #[must_use]
    pub fn crash_keeping_names(&self, survives: impl FnMut(&Path, usize) -> bool) -> Self {
        Self::recover(&lock(&self.shared.state).names, survives)
    }

    fn recover(files: &Names, mut survives: impl FnMut(&Path, usize) -> bool) -> Self {
        let mut names = Names::new();
        for (path, content) in files {
            let mut content = lock(content).clone();
            for sector in mem::take(&mut content.dirty) {
                if survives(path, sector) {
                    content.write_back(sector);
                }
            }
            content.live.clone_from(&content.durable);
            content.path.clone_from(path);
            names.insert(path.clone(), Arc::new(Mutex::new(content)));
        }
        let state = State { durable_names: names.clone(), names, locks: BTreeSet::new() };
        Self { shared: Arc::new(Shared { state: Mutex::new(state), ..Shared::default() }) }
    }

    /// Returns the current contents of a file, including unsynced writes, or `None` if it does not
    /// exist.
    #[must_use]
    pub fn content(&self, path: &Path) -> Option<Vec<u8>> {
        let content = lock(&self.shared.state).names.get(path).cloned()?;
        let live = lock(&content).live.clone();
        Some(live)
    }

    /// Corrupts a file by applying `change` to both its cached and its durable contents.
    #[doc(alias = "corrupt")]
    pub fn damage(&self, path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
        let content = lock(&self.shared.state).names.get(path).cloned();
        if let Some(content) = content {
            let mut content = lock(&content);
            change(&mut content.live);
            let Content { live, durable, .. } = &mut *content;
            durable.clone_from(live);
        }
    }

    fn count_call(&self) -> io::Result<()> {
        let mut count = lock(&self.shared.calls);
        if count.limit == Some(count.done) {
            return Err(io::Error::other("injected disk failure"));
        }
        count.done += 1;
        Ok(())
    }

    fn inject_fault(&self, path: &Path, call: Call) -> io::Result<()> {
        let fault = lock(&self.shared.fault).clone(); // unlocked, as it may access the disk
        fault.and_then(|fault| fault(path, call)).map_or(Ok(()), Err)
    }

    fn file(&self, content: &Arc<Mutex<Content>>) -> Arc<dyn DiskFile> {
        Arc::new(MemoryFile { disk: self.clone(), content: Arc::clone(content) })
    }
}

impl Disk for MemoryDisk {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.inject_fault(dir, Call::CreateDir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let state = lock(&self.shared.state);
        let here = state.names.keys().filter(|path| path.parent() == Some(dir));
        Ok(here.filter_map(|path| path.file_name()).map(PathBuf::from).collect())
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let state = lock(&self.shared.state);
        let content = state.names.get(path).ok_or(io::ErrorKind::NotFound)?;
        Ok(self.file(content))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.inject_fault(path, Call::Create)?;
        let mut state = lock(&self.shared.state);
        if state.names.contains_key(path) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let content = Content { path: path.to_owned(), ..Content::default() };
        let content = Arc::new(Mutex::new(content));
        state.names.insert(path.to_owned(), Arc::clone(&content));
        Ok(self.file(&content))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.inject_fault(from, Call::Rename)?;
        let names = &mut lock(&self.shared.state).names;
        let content = names.remove(from).ok_or(io::ErrorKind::NotFound)?;
        to.clone_into(&mut lock(&content).path);
        names.insert(to.to_owned(), content);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.inject_fault(path, Call::Remove)?;
        let removed = lock(&self.shared.state).names.remove(path);
        removed.map_or(Err(io::ErrorKind::NotFound.into()), |_| Ok(()))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.count_call()?;
        self.inject_fault(dir, Call::SyncDir)?;
        if self.shared.is_volatile {
            return Ok(());
        }
        let State { names, durable_names, .. } = &mut *lock(&self.shared.state);
        durable_names.retain(|path, _| path.parent() != Some(dir));
        let here = names.iter().filter(|(path, _)| path.parent() == Some(dir));
        durable_names.extend(here.map(|(path, content)| (path.clone(), Arc::clone(content))));
        Ok(())
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        let mut state = lock(&self.shared.state);
        if !state.locks.insert(path.to_owned()) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(Box::new(MemoryLock { disk: self.clone(), path: path.to_owned() }))
    }
}

#[derive(Debug)]
struct MemoryFile {
    disk: MemoryDisk,
    content: Arc<Mutex<Content>>,
}

impl MemoryFile {
    fn inject_fault(&self, call: Call) -> io::Result<()> {
        let path = lock(&self.content).path.clone();
        self.disk.inject_fault(&path, call)
    }
}

impl DiskFile for MemoryFile {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.inject_fault(Call::Read { offset, len: buf.len() })?;
        let start = to_usize(offset)?;
        let content = lock(&self.content);
        let found = content.live.get(start..).and_then(|rest| rest.get(..buf.len()));
        buf.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.disk.count_call()?;
        let (start, len) = (to_usize(offset)?, bytes.len());
        let grows = lock(&self.content).live.len() < start + len;
        let outcome = self.inject_fault(Call::Write { offset, len, grows });
        let done = if outcome.is_ok() { bytes } else { &bytes[..len / 2] };
        lock(&self.content).write(start, done);
        outcome
    }

    fn sync_data(&self) -> io::Result<()> {
        self.disk.count_call()?;
        let outcome = self.inject_fault(Call::Sync);
        let mut content = lock(&self.content);
        if self.disk.shared.is_volatile {
            content.dirty.clear();
            return outcome;
        }
        let len = content.live.len();
        content.durable.resize(len, 0);
        for sector in mem::take(&mut content.dirty) {
            // After a failed sync, the kernel marks all pages clean, even those it did not write.
            if outcome.is_ok() || sector.is_multiple_of(2) {
                content.write_back(sector);
            }
        }
        outcome
    }

    fn len(&self) -> io::Result<u64> {
        u64::try_from(lock(&self.content).live.len()).map_err(io::Error::other)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.disk.count_call()?;
        self.inject_fault(Call::SetLen)?;
        let len = to_usize(len)?;
        let mut content = lock(&self.content);
        content.live.resize(len, 0);
        content.dirty.retain(|&sector| sector * SECTOR_BYTES < len);
        Ok(())
    }

    /// Reads always see injected corruption, so there is nothing to evict.
    fn try_uncache(&self, _offset: u64, _len: u64) -> io::Result<()> {
        Ok(())
    }
}

impl Content {
    fn write(&mut self, start: usize, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        let end = start + bytes.len();
        if self.live.len() < end {
            self.live.resize(end, 0);
        }
        self.live[start..end].copy_from_slice(bytes);
        self.dirty.extend(start / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES));
    }

    fn write_back(&mut self, sector: usize) {
        let start = sector * SECTOR_BYTES;
        let end = (start + SECTOR_BYTES).min(self.live.len());
        if self.durable.len() < end {
            self.durable.resize(end, 0);
        }
        self.durable[start..end].copy_from_slice(&self.live[start..end]);
    }
}

#[derive(Debug)]
struct MemoryLock {
    disk: MemoryDisk,
    path: PathBuf,
}

impl DiskLock for MemoryLock {}

impl Drop for MemoryLock {
    fn drop(&mut self) {
        lock(&self.disk.shared.state).locks.remove(&self.path);
    }
}

fn to_usize(offset: u64) -> io::Result<usize> {
    usize::try_from(offset).map_err(io::Error::other)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
