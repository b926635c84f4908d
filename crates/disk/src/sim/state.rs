//! The durable and cached state of the simulated disk.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    ops::Range,
    path::{Path, PathBuf},
};

use super::{Fault, Habits, SECTOR_BYTES, splitmix};

pub(super) type InodeId = u64;

/// Sectors are torn at multiples of this.
const WORD_BYTES: usize = 8;

/// The percentage of surviving sectors that a crash tears.
const TORN_PERCENT: u64 = 5;

#[derive(Clone, Debug)]
pub(super) struct State {
    seed: u64,
    pub(super) ops: u64,
    /// The number of reads and their total size.
    pub(super) reads: (u64, u64),
    pub(super) faults: BTreeMap<u64, Fault>,
    pub(super) halt_after: u64,
    /// Whether the current process has seen an I/O error.
    pub(super) has_failed: bool,
    pub(super) capacity: u64,
    pub(super) habits: Habits,
    /// Identifies the current process. Files and locks of earlier epochs are invalid.
    pub(super) epoch: u64,
    pub(super) locks: BTreeSet<PathBuf>,
    /// The visible directories, including unsynced ones.
    dirs: BTreeSet<PathBuf>,
    /// Equal to `dirs` unless unsynced directories can be lost.
    durable_dirs: BTreeSet<PathBuf>,
    /// The visible directory entries, including unsynced ones.
    pub(super) names: BTreeMap<PathBuf, InodeId>,
    durable_names: BTreeMap<PathBuf, InodeId>,
    /// Unsynced directory operations.
    pending: Vec<DirOp>,
    inodes: BTreeMap<InodeId, Inode>,
    next_inode: InodeId,
}

/// A directory operation.
#[derive(Clone, Debug)]
pub(super) enum DirOp {
    Created { path: PathBuf, inode: InodeId },
    Renamed { from: PathBuf, to: PathBuf },
    Removed { path: PathBuf },
    Dir { path: PathBuf },
}

impl DirOp {
    fn dir(&self) -> Option<&Path> {
        match self {
            Self::Created { path, .. }
            | Self::Removed { path }
            | Self::Dir { path }
            | Self::Renamed { to: path, .. } => path.parent(),
        }
    }

    fn apply(&self, names: &mut BTreeMap<PathBuf, InodeId>) {
        match self {
            Self::Created { path, inode } => {
                names.insert(path.clone(), *inode);
            }
            Self::Renamed { from, to } => {
                if let Some(inode) = names.remove(from) {
                    names.insert(to.clone(), inode);
                }
            }
            Self::Removed { path } => {
                names.remove(path);
            }
            Self::Dir { .. } => {}
        }
    }
}

/// A file.
#[derive(Clone, Debug, Default)]
pub(super) struct Inode {
    /// Derived from the file's original name, as a stable RNG key.
    key: u64,
    pub(super) durable: Vec<u8>,
    /// The contents that a read returns, including unsynced writes.
    pub(super) volatile: Vec<u8>,
    /// The sectors of `volatile` that the next sync writes back.
    dirty: BTreeSet<usize>,
    pub(super) unreadable: Vec<Range<u64>>,
    /// Sectors that cannot be read until they are fully rewritten.
    torn: BTreeSet<usize>,
    /// Sectors at either end of a dirty range that the last crash tore. They may also hold synced
    /// data.
    torn_edges: BTreeSet<usize>,
    /// The number of open handles.
    pub(super) handles: u32,
}

impl State {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            seed,
            ops: 0,
            reads: (0, 0),
            faults: BTreeMap::new(),
            has_failed: false,
            halt_after: u64::MAX,
            capacity: u64::MAX,
            habits: Habits::default(),
            epoch: 0,
            locks: BTreeSet::new(),
            dirs: BTreeSet::new(),
            durable_dirs: BTreeSet::new(),
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            pending: Vec::new(),
            inodes: BTreeMap::new(),
            next_inode: 1,
        }
    }

    /// Counts an operation. Returns `Ok(Some(_))` for an injected fault, after which the operation
    /// may partially complete.
    pub(super) fn begin_op(&mut self) -> io::Result<Option<io::Error>> {
        if self.halt_after <= self.ops {
            return Err(io::Error::other("simulated power loss"));
        }
        self.ops += 1;
        let fault = self.faults.remove(&self.ops);
        self.has_failed |= fault == Some(Fault::Io);
        Ok(fault.map(|fault| match fault {
            Fault::Io => io::Error::other("simulated I/O error"),
            Fault::NoSpace => io::ErrorKind::StorageFull.into(),
        }))
    }

    /// An unlinked file occupies space while it is open.
    pub(super) fn used(&self) -> u64 {
        let named: BTreeSet<InodeId> = self.names.values().copied().collect();
        let counts = |(id, inode): &(&InodeId, &Inode)| named.contains(id) || 0 < inode.handles;
        self.inodes.iter().filter(counts).map(|(_, inode)| inode.volatile.len() as u64).sum()
    }

    pub(super) fn close(&mut self, id: InodeId) {
        self.inode(id).handles -= 1;
        self.remove_unreachable();
    }

    /// Removes the inodes that are neither open nor linked, and that no crash can restore.
    fn remove_unreachable(&mut self) {
        let made = self.pending.iter().filter_map(|name| match name {
            DirOp::Created { inode, .. } => Some(*inode),
            DirOp::Renamed { .. } | DirOp::Removed { .. } | DirOp::Dir { .. } => None,
        });
        let named = self.names.values().chain(self.durable_names.values()).copied();
        let used: BTreeSet<InodeId> = named.chain(made).collect();
        self.inodes.retain(|id, inode| used.contains(id) || 0 < inode.handles);
    }

    pub(super) fn inode(&mut self, id: InodeId) -> &mut Inode {
        self.inodes.get_mut(&id).expect("an open file must exist")
    }

    pub(super) fn inode_at(&mut self, path: &Path) -> &mut Inode {
        let id =
            *self.names.get(path).unwrap_or_else(|| panic!("file not found: {}", path.display()));
        self.inode(id)
    }

    pub(super) fn create(&mut self, path: &Path) -> io::Result<InodeId> {
        if self.names.contains_key(path) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        if path.parent().is_none_or(|dir| !self.dirs.contains(dir)) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let inode = self.next_inode;
        self.next_inode += 1;
        let bytes = path.as_os_str().as_encoded_bytes();
        let key = bytes.iter().fold(0, |key, &byte| mix(key, byte.into()));
        self.inodes.insert(inode, Inode { key, ..Inode::default() });
        self.name(DirOp::Created { path: path.to_owned(), inode });
        Ok(inode)
    }

    pub(super) fn name(&mut self, name: DirOp) {
        name.apply(&mut self.names);
        self.pending.push(name);
    }

    /// Makes a directory's pending operations durable. A failed sync persists only a prefix.
    pub(super) fn sync_dir(&mut self, dir: &Path, is_faulty: bool) {
        let pending = std::mem::take(&mut self.pending);
        let (here, elsewhere): (Vec<_>, Vec<_>) =
            pending.into_iter().partition(|name| name.dir() == Some(dir));
        let kept = if is_faulty {
            random_below(here.len() + 1, mix(self.seed, self.ops))
        } else {
            here.len()
        };
        for name in &here[..kept] {
            self.make_durable(name);
        }
        self.pending = elsewhere;
        self.pending.extend(here.into_iter().skip(kept));
        self.remove_unreachable();
    }

    fn make_durable(&mut self, name: &DirOp) {
        name.apply(&mut self.durable_names);
        if let DirOp::Dir { path } = name {
            self.durable_dirs.insert(path.clone());
        }
    }

    pub(super) fn has_dir(&self, dir: &Path) -> bool {
        self.dirs.contains(dir)
    }

    /// Creates a directory and its missing ancestors.
    pub(super) fn create_dirs(&mut self, dir: &Path) {
        let mut missing: Vec<&Path> =
            dir.ancestors().take_while(|dir| !self.dirs.contains(*dir)).collect();
        missing.reverse(); // outermost first
        for dir in missing {
            self.dirs.insert(dir.to_owned());
            // The root directory is always durable.
            if self.habits.forgets_directories && dir.parent().is_some() {
                self.pending.push(DirOp::Dir { path: dir.to_owned() });
            } else {
                self.durable_dirs.insert(dir.to_owned());
            }
        }
    }

    /// Makes a directory and its ancestors durable, even if another process created them.
    pub(super) fn sync_ancestors(&mut self, dir: &Path) {
        let is_ancestor =
            |name: &DirOp| matches!(name, DirOp::Dir { path } if dir.starts_with(path));
        for name in self.pending.extract_if(.., |name| is_ancestor(name)).collect::<Vec<_>>() {
            self.make_durable(&name);
        }
    }

    pub(super) fn lose(&mut self, path: &Path) {
        self.names.remove(path);
        self.durable_names.remove(path);
    }

    pub(super) fn write(
        &mut self,
        id: InodeId,
        offset: u64,
        bytes: &[u8],
        fault: Option<io::Error>,
    ) -> io::Result<()> {
        let end = offset + bytes.len() as u64;
        let grown = end.saturating_sub(self.inode(id).volatile.len() as u64);
        let taken = if self.habits.copies_on_write { bytes.len() as u64 } else { grown };
        let is_full = self.capacity - self.capacity.min(self.used()) < taken;
        if is_full && !self.habits.allocates_late {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let random = mix(self.seed, self.ops);
        let start = to_usize(offset);
        let inode = self.inode(id);
        inode.rewrite_torn(start, bytes)?;
        match fault {
            None => {
                inode.write(start, bytes, random);
                Ok(())
            }
            Some(error) => {
                // Some of the sectors reached the cache before it failed.
                for (sector, part) in sectors(start, bytes) {
                    if mix(random, sector as u64).is_multiple_of(2) {
                        inode.write(
                            part.start,
                            &bytes[part.start - start..part.end - start],
                            random,
                        );
                    }
                }
                Err(error)
            }
        }
    }

    pub(super) fn set_len(&mut self, id: InodeId, len: u64) -> io::Result<()> {
        let inode = self.inode(id);
        let grown = len.saturating_sub(inode.volatile.len() as u64);
        inode.volatile.resize(to_usize(len), 0);
        let end = inode.volatile.len().div_ceil(SECTOR_BYTES);
        inode.dirty.retain(|&sector| sector < end);
        inode.torn.retain(|&sector| sector < end);
        if 0 < grown && self.capacity < self.used() && !self.habits.allocates_late {
            let len = len - grown;
            self.inode(id).volatile.truncate(to_usize(len));
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    /// Disks that allocate late cannot reserve space, like most network file systems.
    pub(super) fn allocate(&mut self, id: InodeId, len: u64) -> io::Result<()> {
        if self.habits.allocates_late {
            return Err(io::ErrorKind::Unsupported.into());
        }
        if len <= self.inode(id).volatile.len() as u64 {
            return Ok(());
        }
        self.begin_op()?.map_or(Ok(()), Err)?;
        self.set_len(id, len)
    }

    pub(super) fn sync_data(&mut self, id: InodeId, fault: Option<io::Error>) -> io::Result<()> {
        let random = mix(self.seed, self.ops);
        let is_full = self.habits.allocates_late && self.capacity < self.used();
        let copies_on_write = self.habits.copies_on_write;
        let inode = self.inode(id);
        // Allocated sectors can be synced, except on a copy-on-write disk.
        let takes_space = copies_on_write || inode.durable.len() < inode.volatile.len();
        let is_rejected = is_full && takes_space && !inode.dirty.is_empty();
        let fault = fault.or_else(|| is_rejected.then(|| io::ErrorKind::StorageFull.into()));
        match fault {
            None => {
                inode.flush();
                Ok(())
            }
            Some(error) => {
                inode.fail_to_flush(mix(random, inode.key));
                Err(error)
            }
        }
    }

    pub(super) fn exit_process(&mut self) {
        self.epoch += 1;
        self.has_failed = false;
        for inode in self.inodes.values_mut() {
            inode.handles = 0;
        }
        self.locks.clear();
        self.faults.clear();
        self.halt_after = u64::MAX;
    }

    pub(super) fn crash(&mut self, seed: u64) {
        self.exit_process();
        self.crash_names(seed);
        self.remove_unreachable();
        let hides_torn = self.habits.hides_torn_sectors;
        for inode in self.inodes.values_mut() {
            inode.crash(mix(seed, inode.key), hides_torn);
        }
    }

    pub(super) fn limit_torn(&mut self, path: &Path) {
        let inode = self.names.get(path).and_then(|id| self.inodes.get_mut(id));
        if let Some(inode) = inode
            && let Some(&first) = inode.torn.first()
        {
            let end = first + (first..).zip(&inode.torn).take_while(|(at, it)| at == *it).count();
            inode.torn_edges.append(&mut inode.torn.split_off(&end));
        }
    }

    /// Makes the sectors in `torn_edges` unreadable too. Returns the files that may have lost
    /// synced data.
    pub(super) fn lose_torn(&mut self) -> Vec<PathBuf> {
        let mut lost = Vec::new();
        for (path, id) in &self.names {
            let Some(inode) = self.inodes.get_mut(id) else { continue };
            if !inode.torn_edges.is_empty() {
                inode.torn.append(&mut inode.torn_edges);
                lost.push(path.clone());
            }
        }
        lost
    }

    /// A prefix of each directory's operations survives.
    fn crash_names(&mut self, seed: u64) {
        let pending = std::mem::take(&mut self.pending);
        let dirs: BTreeSet<Option<PathBuf>> =
            pending.iter().map(|name| name.dir().map(Path::to_owned)).collect();
        for (number, dir) in (0..).zip(dirs) {
            let here = || pending.iter().filter(|name| name.dir() == dir.as_deref());
            let kept = random_below(here().count() + 1, mix(mix(seed, 0xD1), number));
            for name in here().take(kept) {
                self.make_durable(name);
            }
        }
        // Losing a directory loses its contents.
        let known = std::mem::take(&mut self.durable_dirs);
        let exists = |dir: &Path| dir.ancestors().all(|above| known.contains(above));
        self.durable_names.retain(|path, _| path.parent().is_none_or(exists));
        self.durable_dirs = known.iter().filter(|dir| exists(dir)).cloned().collect();
        self.dirs = self.durable_dirs.clone();
        self.names = self.durable_names.clone();
    }
}

impl Inode {
    pub(super) fn read(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let end = offset + buf.len() as u64;
        if (self.volatile.len() as u64) < end {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if self.unreadable.iter().any(|bad| bad.start < end && offset < bad.end) {
            return Err(io::Error::other("simulated unreadable sector"));
        }
        let start = to_usize(offset);
        if sectors(start, buf).any(|(sector, _)| self.torn.contains(&sector)) {
            return Err(io::Error::other("simulated torn sector"));
        }
        buf.copy_from_slice(&self.volatile[start..start + buf.len()]);
        Ok(())
    }

    /// A full overwrite makes a torn sector readable again. A partial one fails, because the kernel
    /// would have to read the rest of the sector.
    fn rewrite_torn(&mut self, start: usize, bytes: &[u8]) -> io::Result<()> {
        if self.torn.is_empty() {
            return Ok(());
        }
        for (sector, part) in sectors(start, bytes) {
            let end = ((sector + 1) * SECTOR_BYTES).min(self.volatile.len().max(part.end));
            if part.start == sector * SECTOR_BYTES && part.end == end {
                self.torn.remove(&sector);
            } else if self.torn.contains(&sector) {
                return Err(io::Error::other("simulated torn sector"));
            }
        }
        Ok(())
    }

    fn write(&mut self, start: usize, bytes: &[u8], random: u64) {
        let end = start + bytes.len();
        if self.volatile.len() < end {
            self.volatile.resize(end, 0);
        }
        for (sector, _) in sectors(start, bytes) {
            // The cache may already have written back the previous contents.
            if !self.dirty.insert(sector) && mix(random, sector as u64).is_multiple_of(2) {
                self.write_back(sector, SECTOR_BYTES);
            }
        }
        self.volatile[start..end].copy_from_slice(bytes);
    }

    /// Makes the first `bytes` of a sector durable.
    fn write_back(&mut self, sector: usize, bytes: usize) {
        let start = sector * SECTOR_BYTES;
        let end = (start + bytes).min(self.volatile.len());
        if self.durable.len() < end {
            self.durable.resize(end, 0);
        }
        if start < end {
            self.durable[start..end].copy_from_slice(&self.volatile[start..end]);
        }
    }

    fn flush(&mut self) {
        self.durable.resize(self.volatile.len(), 0);
        let (Some(&first), Some(&last)) = (self.dirty.first(), self.dirty.last()) else { return };
        if last - first + 1 == self.dirty.len() {
            let end = ((last + 1) * SECTOR_BYTES).min(self.volatile.len());
            let start = first * SECTOR_BYTES;
            self.durable[start..end].copy_from_slice(&self.volatile[start..end]);
        } else {
            for sector in std::mem::take(&mut self.dirty) {
                self.write_back(sector, SECTOR_BYTES);
            }
        }
        self.dirty.clear();
    }

    /// Simulates a failed sync. Some sectors become durable. The kernel marks the others clean and
    /// never writes them: their data is either dropped immediately or stays readable until the next
    /// crash.
    fn fail_to_flush(&mut self, random: u64) {
        let are_dropped = random.is_multiple_of(2);
        for sector in std::mem::take(&mut self.dirty) {
            if mix(random, sector as u64).is_multiple_of(2) {
                self.write_back(sector, SECTOR_BYTES);
            } else if are_dropped {
                let start = sector * SECTOR_BYTES;
                let end = (start + SECTOR_BYTES).min(self.volatile.len());
                let old = self.durable.get(start..end.min(self.durable.len())).unwrap_or(&[]);
                let (kept, lost) = self.volatile[start..end].split_at_mut(old.len());
                kept.copy_from_slice(old);
                lost.fill(0);
            }
        }
    }

    fn crash(&mut self, random: u64, hides_torn: bool) {
        self.torn_edges.clear();
        // Some crashes lose everything or nothing, which independent choices per sector rarely
        // would.
        let mode = mix(random, 1) % 4;
        let dirty = std::mem::take(&mut self.dirty);
        for &sector in &dirty {
            let random = mix(random, sector as u64 + 2);
            let survives = match mode {
                0 => false,
                1 => true,
                _ => random.is_multiple_of(2),
            };
            if survives {
                let is_torn = mix(random, 3) % 100 < TORN_PERCENT;
                let cut = random_below(SECTOR_BYTES / WORD_BYTES, mix(random, 4)) * WORD_BYTES;
                self.write_back(sector, if is_torn { cut } else { SECTOR_BYTES });
                if is_torn && hides_torn && sector * SECTOR_BYTES < self.durable.len() {
                    let is_inside = dirty.contains(&(sector + 1))
                        && sector.checked_sub(1).is_some_and(|before| dirty.contains(&before));
                    let torn = if is_inside { &mut self.torn } else { &mut self.torn_edges };
                    torn.insert(sector);
                }
            }
        }
        // The length may become durable before the data.
        if self.durable.len() != self.volatile.len() && mix(random, 5).is_multiple_of(2) {
            self.durable.resize(self.volatile.len(), 0);
        }
        self.volatile.clone_from(&self.durable);
    }
}

/// Returns each sector that a write of `bytes` at `start` touches, with the byte range written in
/// it.
fn sectors(start: usize, bytes: &[u8]) -> impl Iterator<Item = (usize, Range<usize>)> {
    let end = start + bytes.len();
    (start / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES)).map(move |sector| {
        let from = (sector * SECTOR_BYTES).max(start);
        (sector, from..((sector + 1) * SECTOR_BYTES).min(end))
    })
}

fn to_usize(offset: u64) -> usize {
    usize::try_from(offset).expect("a simulated file must fit in memory")
}

fn random_below(bound: usize, random: u64) -> usize {
    to_usize(random % (bound as u64))
}

/// Every bit of the output depends on every bit of both inputs.
const fn mix(seed: u64, key: u64) -> u64 {
    splitmix(seed ^ key.rotate_left(32))
}
