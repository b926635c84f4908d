//! A simulated disk with seeded lost writes, torn writes, full disks, I/O errors and bit rot.
//!
//! `docs/internals/log-format.md` describes the full fault model. In summary:
//!
//! - A crash keeps an arbitrary subset of the unsynced 512-byte sectors. A torn sector keeps only a
//!   prefix, whose length is a multiple of 8 bytes.
//! - A crash keeps a prefix of the creates, renames and deletes performed since the directory was
//!   last synced. Syncing a file does not make its directory entry durable.
//! - After a failed `sync_data`, some of the data is durable and the rest never will be. The rest
//!   either disappears immediately or stays readable until the machine restarts. The next
//!   `sync_data` still succeeds, as on Linux.
//! - A crash invalidates all open files.
//! - [`Habits`] enables behaviors that are specific to some file systems and drives.
//!
//! Each random decision is a hash of the seed and a stable key, so adding a fault does not affect
//! other decisions.

mod state;
#[cfg(test)]
mod tests;

use std::{
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use self::state::{DirOp, InodeId, State};
use crate::{
    Disk, DiskFile, DiskLock, DiskSpace, HeldFile,
    reclaim::{Backlog, Held, Next, Usage},
};

/// The sector size.
pub const SECTOR_BYTES: usize = 512;

/// An error to inject into a disk operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "fault sweeps must handle every variant")]
pub enum Fault {
    /// The operation fails with `EIO` and may have partially completed.
    Io,
    /// The operation fails with `ENOSPC`. For `sync_data`, the effect is the same as with `EIO`.
    NoSpace,
}

/// Behaviors that only some file systems and drives have.
#[doc(alias = "Quirks")]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(clippy::exhaustive_structs, reason = "a disk's setup must specify every behavior")]
pub struct Habits {
    /// Overwrites allocate new space and fail on a full disk, as on btrfs or with XFS reflinks.
    pub copies_on_write: bool,
    /// Space is allocated at sync time, so `ENOSPC` is reported there, as with network file systems
    /// and quotas.
    pub allocates_late: bool,
    /// A torn sector returns `EIO` until it is fully rewritten. Sectors that may hold synced data
    /// do so only after [`SimDisk::lose_torn`].
    pub hides_torn_sectors: bool,
    /// A new directory survives a crash only if its parent has been synced, as
    /// [`Disk::create_dir_all`] does.
    pub forgets_directories: bool,
}

/// A simulated disk. Clones share the same storage, and its contents persist across simulated
/// restarts.
#[derive(Clone, Debug)]
pub struct SimDisk {
    state: Arc<Mutex<State>>,
}

impl Default for SimDisk {
    fn default() -> Self {
        Self::new()
    }
}

impl SimDisk {
    /// Creates an empty disk with unlimited capacity.
    #[must_use]
    pub fn new() -> Self {
        Self::with_seed(0)
    }

    /// Creates an empty disk. The seed determines the effects of failed operations.
    #[must_use]
    pub fn with_seed(seed: u64) -> Self {
        Self { state: Arc::new(Mutex::new(State::new(seed))) }
    }

    /// Returns an independent copy, including unsynced data and scheduled faults.
    #[must_use]
    pub fn fork(&self) -> Self {
        Self { state: Arc::new(Mutex::new(self.state().clone())) }
    }

    /// Simulates a power loss. `seed` decides which unsynced data survives. Releases locks,
    /// invalidates open files and cancels scheduled faults.
    pub fn crash(&self, seed: u64) {
        self.state().crash(seed);
    }

    /// Makes every sector torn by the last crash unreadable, including sectors that contain synced
    /// data. Returns the files that may have lost synced data as a result.
    #[must_use]
    pub fn lose_torn(&self) -> Vec<PathBuf> {
        self.state().lose_torn()
    }

    /// Leaves at most one range of `path` unreadable after a crash. The other torn sectors become
    /// unreadable only through [`lose_torn`](Self::lose_torn).
    pub fn limit_torn(&self, path: &Path) {
        self.state().limit_torn(path);
    }

    /// Simulates a process exit, which loses no data. Releases locks and invalidates open files.
    pub fn kill(&self) {
        self.state().exit_process();
    }

    /// Creates a directory and its parents without syncing them, as another program might.
    pub fn make_dirs(&self, dir: &Path) {
        self.state().create_dirs(dir);
    }

    /// Returns the number of mutating operations so far, including syncs.
    #[must_use]
    pub fn ops(&self) -> u64 {
        self.state().ops
    }

    /// Injects `fault` into operation number `op`. Operations are numbered from 1, as counted by
    /// [`ops`](Self::ops).
    pub fn fail_at(&self, op: u64, fault: Fault) {
        self.state().faults.insert(op, fault);
    }

    /// Fails every operation after number `op`, as if power had been lost. Call
    /// [`crash`](Self::crash) afterwards.
    pub fn halt_after(&self, op: u64) {
        self.state().halt_after = op;
    }

    /// Returns `true` if an operation of the current process has failed for a reason other than a
    /// full disk.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.state().has_failed
    }

    /// Returns whether the operation set with [`halt_after`](Self::halt_after) has been reached.
    #[must_use]
    pub fn is_halted(&self) -> bool {
        let state = self.state();
        state.halt_after <= state.ops
    }

    /// Sets the optional behaviors.
    pub fn set_habits(&self, habits: Habits) {
        self.state().habits = habits;
    }

    /// Sets the capacity in bytes.
    pub fn set_capacity(&self, bytes: u64) {
        self.state().capacity = bytes;
    }

    /// Returns the capacity in bytes.
    #[must_use]
    pub fn capacity(&self) -> u64 {
        self.state().capacity
    }

    /// Returns the number of reads so far, and their total size in bytes.
    #[must_use]
    pub fn reads(&self) -> (u64, u64) {
        self.state().reads
    }

    /// Returns the total size of all files, in bytes.
    #[must_use]
    pub fn used(&self) -> u64 {
        self.state().used()
    }

    /// Returns the paths of all files, sorted.
    #[must_use]
    pub fn files(&self) -> Vec<PathBuf> {
        self.state().names.keys().cloned().collect()
    }

    /// Returns the contents of a file, including unsynced data.
    ///
    /// # Panics
    ///
    /// Panics if the file does not exist.
    #[must_use]
    pub fn content(&self, path: &Path) -> Vec<u8> {
        let mut state = self.state();
        state.inode_at(path).volatile.clone()
    }

    /// Like [`content`](Self::content), but without the old contents and the table of a recycled
    /// segment. Its last nonzero byte is then the last one that was written.
    ///
    /// # Panics
    ///
    /// Panics if the file does not exist.
    #[must_use]
    pub fn written_content(&self, path: &Path) -> Vec<u8> {
        let mut content = self.content(path);
        crate::recycled::hide_old_contents(&mut content);
        content
    }

    /// Flips one bit of a file, both on disk and in the page cache.
    ///
    /// # Panics
    ///
    /// Panics if the file does not exist or `bit` is out of range.
    pub fn flip_bit(&self, path: &Path, bit: u64) {
        let at = usize::try_from(bit / 8).expect("the position must be within the file");
        let mut state = self.state();
        let inode = state.inode_at(path);
        inode.volatile[at] ^= 1 << (bit % 8);
        if let Some(byte) = inode.durable.get_mut(at) {
            *byte ^= 1 << (bit % 8);
        }
    }

    /// Overwrites part of a file, both on disk and in the page cache.
    ///
    /// # Panics
    ///
    /// Panics if the file does not exist or the range extends past its end.
    pub fn overwrite(&self, path: &Path, offset: u64, bytes: &[u8]) {
        let at = usize::try_from(offset).expect("the position must be within the file");
        let mut state = self.state();
        let inode = state.inode_at(path);
        inode.volatile[at..at + bytes.len()].copy_from_slice(bytes);
        if at + bytes.len() <= inode.durable.len() {
            inode.durable[at..at + bytes.len()].copy_from_slice(bytes);
        }
    }

    /// Durably truncates a file.
    ///
    /// # Panics
    ///
    /// Panics if the file does not exist.
    #[doc(alias = "truncate")]
    pub fn cut(&self, path: &Path, len: u64) {
        let len = usize::try_from(len).expect("the position must be within the file");
        let mut state = self.state();
        let inode = state.inode_at(path);
        inode.volatile.truncate(len);
        inode.durable.truncate(len);
    }

    /// Durably deletes a file.
    #[doc(alias = "delete")]
    pub fn lose(&self, path: &Path) {
        self.state().lose(path);
    }

    /// Makes every read that overlaps `bytes` fail with `EIO` until the file is deleted.
    ///
    /// # Panics
    ///
    /// Panics if the file does not exist.
    pub fn make_unreadable(&self, path: &Path, bytes: Range<u64>) {
        self.state().inode_at(path).unreadable.push(bytes);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Disk for SimDisk {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.begin_op()?.map_or(Ok(()), Err)?;
        state.create_dirs(dir);
        state.sync_ancestors(dir);
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let state = self.state();
        if !state.has_dir(dir) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let here = state.names.keys().filter(|path| path.parent() == Some(dir));
        Ok(here.filter_map(|path| path.file_name().map(PathBuf::from)).collect())
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.state();
        let inode = *state.names.get(path).ok_or(io::ErrorKind::NotFound)?;
        Ok(Arc::new(self.file(&mut state, inode)))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.state();
        state.begin_op()?.map_or(Ok(()), Err)?;
        let inode = state.create(path)?;
        Ok(Arc::new(self.file(&mut state, inode)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.begin_op()?.map_or(Ok(()), Err)?;
        if from.parent() != to.parent() {
            return Err(io::ErrorKind::CrossesDevices.into());
        }
        if !state.names.contains_key(from) {
            return Err(io::ErrorKind::NotFound.into());
        }
        state.name(DirOp::Renamed { from: from.to_owned(), to: to.to_owned() });
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.begin_op()?.map_or(Ok(()), Err)?;
        if !state.names.contains_key(path) {
            return Err(io::ErrorKind::NotFound.into());
        }
        state.name(DirOp::Removed { path: path.to_owned() });
        Ok(())
    }

    fn hold(&self, path: &Path) -> Option<HeldFile> {
        let mut state = self.state();
        let inode = *state.names.get(path)?;
        Some(HeldFile(Box::new(self.file(&mut state, inode))))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state();
        let fault = state.begin_op()?;
        state.sync_dir(dir, fault.is_some());
        fault.map_or(Ok(()), Err)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        let mut state = self.state();
        if !state.locks.insert(path.to_owned()) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let (disk, epoch) = (self.clone(), state.epoch);
        Ok(Box::new(SimLock { disk, path: path.to_owned(), epoch }))
    }

    fn space(&self, _: &Path) -> io::Result<DiskSpace> {
        let state = self.state();
        let capacity = state.capacity;
        Ok(DiskSpace { capacity, free: capacity.saturating_sub(state.used()) })
    }
}

impl SimDisk {
    fn file(&self, state: &mut State, inode: InodeId) -> SimFile {
        state.inode(inode).handles += 1;
        SimFile { disk: self.clone(), inode, epoch: state.epoch }
    }
}

#[derive(Debug)]
struct SimFile {
    disk: SimDisk,
    inode: InodeId,
    /// The epoch of the process that opened it.
    epoch: u64,
}

impl SimFile {
    fn state(&self) -> io::Result<MutexGuard<'_, State>> {
        let state = self.disk.state();
        if state.epoch != self.epoch {
            return Err(io::Error::other("the process that opened this file has exited"));
        }
        Ok(state)
    }
}

impl Drop for SimFile {
    fn drop(&mut self) {
        if let Ok(mut state) = self.state() {
            state.close(self.inode);
        }
    }
}

impl DiskFile for SimFile {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let mut state = self.state()?;
        state.reads = (state.reads.0 + 1, state.reads.1 + buf.len() as u64);
        state.inode(self.inode).read(offset, buf)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut state = self.state()?;
        let fault = state.begin_op()?;
        state.write(self.inode, offset, bytes, fault)
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.state()?;
        let fault = state.begin_op()?;
        state.sync_data(self.inode, fault)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.state()?.inode(self.inode).volatile.len() as u64)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut state = self.state()?;
        state.begin_op()?.map_or(Ok(()), Err)?;
        state.set_len(self.inode, len)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.state()?.allocate(self.inode, len)
    }

    fn link_count(&self) -> io::Result<u64> {
        Ok(self.state()?.names.values().filter(|inode| **inode == self.inode).count() as u64)
    }

    /// Reads always see injected corruption, so there is nothing to evict.
    fn try_uncache(&self, _offset: u64, _len: u64) -> io::Result<()> {
        Ok(())
    }
}

impl Held for SimFile {
    fn usage(&self) -> io::Result<Usage> {
        let mut state = self.state()?;
        let is_linked = state.names.values().any(|inode| *inode == self.inode);
        let free_bytes = state.capacity.saturating_sub(state.used());
        let inode = state.inode(self.inode);
        let len = inode.volatile.len() as u64;
        Ok(Usage { len, is_linked, is_open: 1 < inode.handles, free_bytes })
    }

    /// This is not counted as an operation, because its caller ignores a failure.
    fn truncate(&self, len: u64) -> io::Result<()> {
        self.state()?.set_len(self.inode, len)
    }

    /// Takes the steps at once, which keeps the disk deterministic.
    fn start_freeing(self: Box<Self>) {
        let mut backlog = Backlog::default();
        backlog.push(self);
        while backlog.step() == Next::Step {}
    }
}

#[derive(Debug)]
struct SimLock {
    disk: SimDisk,
    path: PathBuf,
    epoch: u64,
}

impl DiskLock for SimLock {}

impl Drop for SimLock {
    fn drop(&mut self) {
        let mut state = self.disk.state();
        if state.epoch == self.epoch {
            state.locks.remove(&self.path);
        }
    }
}

/// The finalizer of splitmix64: every bit of the output depends on every bit of the input.
#[must_use]
#[doc(hidden)] // shared with the simulator's RNG
pub const fn splitmix(value: u64) -> u64 {
    let mut z = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
