//! The purged segments that wait for their reuse.
//!
//! A file is first modified when its purge is durable, and only if it then has no reader and no other
//! name. Until it is a segment again, it is named `recycled-N`, and a restart deletes it.

use std::{
    io, mem,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use super::RecycledFile;
use crate::{
    Disk, DiskError, DiskFile, FileRemoval, SegmentHeader, SparePool, frame::SECTOR,
    spare::rename_to_segment,
};

/// This must not start with `spare-`, because version 0.1.5 expects zeros in such files.
const PREFIX: &str = "recycled-";

/// A segment below this fraction of the largest size is deleted, so that a busy log rotates rarely.
const SMALLEST_DIVISOR: u64 = 4;

/// The pool holds at most the bytes of this many segments of the largest size.
const KEPT_SEGMENTS_MAX: u64 = 4;

/// It is emptied when the free space falls below this many, which is well above the log's reserve.
const FREE_SEGMENTS_MIN: u64 = 16;

/// The purged segments of one directory. Clones share the same pool.
///
/// They do not count as spares, which remain the reserve for a full disk.
#[derive(Clone, Debug)]
pub struct RecyclingPool {
    spares: SparePool,
    /// Oldest first. The lock is not held during I/O.
    files: Arc<Mutex<Vec<Purged>>>,
}

#[derive(Debug)]
struct Purged {
    path: PathBuf,
    bytes: u64,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    /// A power failure could still restore the file's name as a segment.
    Renamed(Arc<dyn DiskFile>),
    /// The new name is durable.
    Unprepared(Arc<dyn DiskFile>),
    /// Another thread writes the table.
    Preparing,
    Ready(RecycledFile),
}

/// A purged segment whose table is durable.
#[derive(Debug)]
pub struct Recycled {
    path: PathBuf,
    file: RecycledFile,
}

impl RecyclingPool {
    /// Opens an empty pool in the directory of `spares`, and deletes the files of an earlier run.
    ///
    /// # Errors
    ///
    /// Returns any I/O error from the file system.
    pub fn open(spares: SparePool) -> Result<Self, DiskError> {
        let disk = spares.disk();
        let dir = spares.dir();
        for name in disk.list(dir).map_err(DiskError::io("list", dir))? {
            let number = name.to_str().and_then(|name| name.strip_prefix(PREFIX));
            if number.is_some_and(|number| number.parse::<u32>().is_ok()) {
                let path = dir.join(name);
                disk.remove(&path).map_err(DiskError::io("remove", &path))?;
            }
        }
        Ok(Self { spares, files: Arc::default() })
    }

    /// Renames a purged segment of `bytes` into the pool. Returns `false` if it should be deleted
    /// instead. Sync the directory afterwards, and then call [`confirm`](Self::confirm).
    ///
    /// Reads of `file` must return what is on the disk, so none of its syncs may have failed. Each
    /// reader must hold a clone of it.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be renamed for another reason than a full disk.
    pub fn keep(
        &self,
        number: u32,
        path: &Path,
        file: &Arc<dyn DiskFile>,
        bytes: u64,
    ) -> Result<bool, DiskError> {
        let largest = self.spares.largest_bytes();
        let is_wanted = (largest / SMALLEST_DIVISOR..=largest).contains(&bytes)
            && self.bytes() + bytes <= KEPT_SEGMENTS_MAX * largest
            && has_one_name(&**file)
            && self.has_ample_space();
        if !is_wanted {
            return Ok(false);
        }
        let kept = self.spares.dir().join(format!("{PREFIX}{number}"));
        match self.spares.disk().rename(path, &kept).map_err(DiskError::making("rename", path)) {
            Err(DiskError::NoSpace { .. }) => return Ok(false),
            result => result?,
        }
        let stage = Stage::Renamed(Arc::clone(file));
        self.files().push(Purged { path: kept, bytes: bytes - bytes % SECTOR, stage });
        Ok(true)
    }

    /// Records that the renames of all kept files are durable.
    pub fn confirm(&self) {
        for purged in &mut *self.files() {
            if let Stage::Renamed(file) = &purged.stage {
                purged.stage = Stage::Unprepared(Arc::clone(file));
            }
        }
    }

    /// Makes one file ready for reuse, or deletes it if it is in use or has an I/O error. Returns
    /// `false` if no file needs that.
    #[must_use]
    pub fn prepare(&self) -> bool {
        let Some((path, bytes, mut file)) = self.begin_preparing() else { return false };
        // The log no longer knows the file, so it gets no new readers.
        let is_unused = Arc::get_mut(&mut file).is_some() && has_one_name(&*file);
        let prepared = is_unused
            .then_some(file)
            .and_then(|file| RecycledFile::prepare(file, &path, bytes).ok());
        let mut files = self.files();
        // The pool may have been emptied in the meantime.
        let Some(at) = files.iter().position(|purged| purged.path == path) else { return true };
        if let Some(prepared) = prepared {
            files[at].stage = Stage::Ready(prepared);
        } else {
            files.remove(at);
            drop(files);
            drop(self.spares.disk().remove(&path)); // if this fails, the next start removes the file
        }
        true
    }

    fn begin_preparing(&self) -> Option<(PathBuf, u64, Arc<dyn DiskFile>)> {
        self.files().iter_mut().find_map(|purged| {
            let Stage::Unprepared(file) = &purged.stage else { return None };
            let file = Arc::clone(file);
            purged.stage = Stage::Preparing;
            Some((purged.path.clone(), purged.bytes, file))
        })
    }

    /// Takes the oldest ready file of at least `bytes`. It skips and deletes those that another program
    /// has linked or removed since their preparation.
    #[must_use]
    pub fn take(&self, bytes: u64) -> Option<Recycled> {
        let fits = |purged: &mut Purged| {
            matches!(purged.stage, Stage::Ready(_))
                && bytes <= purged.bytes
                && !self.spares.is_oversized(purged.bytes)
        };
        loop {
            let Purged { path, stage, .. } = self.files().extract_if(.., fits).next()?;
            if let Stage::Ready(file) = stage
                && has_one_name(&**file.raw())
            {
                return Some(Recycled { path, file });
            }
            drop(self.spares.disk().remove(&path)); // if this fails, the next start removes the file
        }
    }

    /// Returns the total size of the files.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.files().iter().map(|purged| purged.bytes).sum()
    }

    /// Deletes all files if the disk is nearly full.
    pub fn release_if_short(&self) {
        if 0 < self.bytes() && !self.has_ample_space() {
            self.release();
        }
    }

    /// Deletes all files, and frees their space at once.
    pub fn release(&self) {
        for path in self.close_all() {
            drop(self.spares.disk().remove(&path)); // if this fails, the next start removes the file
        }
    }

    /// Durably deletes all files.
    ///
    /// # Errors
    ///
    /// Returns the first I/O error. The next start removes a file that remains.
    pub fn erase(&self) -> Result<(), DiskError> {
        let paths = self.close_all();
        if paths.is_empty() {
            return Ok(());
        }
        let dir = self.spares.dir();
        let mut removal = FileRemoval::new(self.spares.disk(), dir);
        let mut result = Ok(());
        for path in &paths {
            match removal.remove(path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => result = result.and(removed.map_err(DiskError::making("remove", path))),
            }
        }
        result.and(removal.sync().map_err(DiskError::io("sync", dir)))
    }

    /// Empties the pool, and returns the paths. An open file would keep its blocks allocated.
    fn close_all(&self) -> Vec<PathBuf> {
        let files = mem::take(&mut *self.files());
        files.into_iter().map(|purged| purged.path).collect()
    }

    fn has_ample_space(&self) -> bool {
        let needed = FREE_SEGMENTS_MIN * self.spares.largest_bytes();
        self.spares.disk().space(self.spares.dir()).is_ok_and(|space| needed <= space.free)
    }

    fn files(&self) -> MutexGuard<'_, Vec<Purged>> {
        self.files.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Recycled {
    /// Returns the length for the segment header.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.file.bytes()
    }

    /// Turns the file into the segment at `path`, like
    /// [`Spare::become_segment`](crate::Spare::become_segment).
    ///
    /// # Errors
    ///
    /// After [`DiskError::NoSpace`], the file is deleted and the segment does not exist. After any
    /// other error, the segment may or may not exist.
    ///
    /// # Panics
    ///
    /// Panics if `header.bytes` differs from [`bytes`](Self::bytes), or if the path has no parent
    /// directory.
    pub fn become_segment(
        self,
        disk: &dyn Disk,
        path: &Path,
        header: &SegmentHeader,
    ) -> Result<RecycledFile, DiskError> {
        assert_eq!(header.bytes, self.bytes(), "the header must match the file length");
        let header = header.encode_recycled(self.file.table_crc);
        if let Err(error) = rename_to_segment(disk, &*self.file.file, &self.path, path, &header) {
            drop(disk.remove(&self.path)); // if this fails, the next start removes the file
            return Err(error);
        }
        let dir = path.parent().expect("the path has a parent directory");
        disk.sync_dir(dir).map_err(DiskError::io("sync", dir))?;
        Ok(self.file)
    }
}

/// Another name may belong to a copy of the data directory, such as `cp -al` makes.
fn has_one_name(file: &dyn DiskFile) -> bool {
    file.link_count().is_ok_and(|count| count == 1)
}
