//! Opens, creates and syncs a redb file.

use std::{
    fs::File,
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::{Arc, OnceLock, PoisonError, RwLock},
};

use kontiki::{
    Disk,
    db::{DatabaseError, Interrupt, SpaceProbe, space_to_keep},
};
use redb::{Database, ReadOnlyDatabase, StorageBackend, WriteTransaction, backends::FileBackend};

use crate::{
    Options,
    backend::DiskBackend,
    errors::to_io,
    overlay::Overlay,
    verify,
    waiting::{Wait, Waiting},
};

/// A file that is open for writing.
pub(crate) struct Store {
    /// `None` only while it is dropped.
    database: Option<Database>,
    file: Arc<dyn StorageBackend>,
    /// A durable commit excludes verifications.
    durable_commit: RwLock<()>,
    wait: Arc<OnceLock<Wait>>,
}

impl Store {
    pub(crate) fn open(path: &Path, options: &Options) -> io::Result<Self> {
        let mut builder = redb::Builder::new();
        builder.set_cache_size(options.cache_bytes);
        let wait = Arc::default();
        let (file, database): (Arc<dyn StorageBackend>, _) = if let Some(disk) = &options.disk {
            let file = disk.open(path)?;
            (
                Arc::new(DiskBackend(Arc::clone(&file))),
                builder.create_with_backend(Waiting {
                    backend: DiskBackend(file),
                    wait: Arc::clone(&wait),
                }),
            )
        } else {
            // On Windows, only a duplicate of the handle can read the locked file.
            let file = File::options().read(true).write(true).open(path)?;
            (
                Arc::new(FileBackend::new(file.try_clone()?)),
                builder.create_with_backend(Waiting {
                    backend: FileBackend::new(file),
                    wait: Arc::clone(&wait),
                }),
            )
        };
        Ok(Self {
            database: Some(database.map_err(to_io)?),
            file,
            durable_commit: RwLock::default(),
            wait,
        })
    }

    pub(crate) fn set_wait(&self, wait: Option<&Wait>) {
        if let Some(wait) = wait {
            self.wait.get_or_init(|| Arc::clone(wait));
        }
    }

    /// Fills a new file, and then gives it the name `path`. The old file is kept as `old_name`, if that
    /// is set. The caller must sync the directory.
    pub(crate) fn create(
        path: &Path,
        options: &Options,
        old_name: Option<PathBuf>,
        fill: impl FnOnce(&WriteTransaction) -> io::Result<()>,
    ) -> io::Result<Self> {
        let disk = options.disk();
        let staging = staging_path(path);
        remove_if_present(disk, &staging)?;
        let create = || {
            disk.create(&staging)?;
            let store = Self::open(&staging, options)?;
            let tx = store.database().begin_write().map_err(to_io)?;
            fill(&tx)?;
            commit_durably(tx)?;
            old_name.map_or(Ok(()), |old_name| disk.rename(path, &old_name))?;
            disk.rename(&staging, path)?;
            Ok(store)
        };
        create().inspect_err(|_| drop(disk.remove(&staging)))
    }

    pub(crate) fn database(&self) -> &Database {
        self.database.as_ref().expect("the store is not dropped")
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        let _exclusive = self.durable_commit.write().unwrap_or_else(PoisonError::into_inner);
        commit_durably(self.database().begin_write().map_err(to_io)?)
    }

    /// Runs `work` on a copy of the latest commit. redb cannot continue after a failed write, so a trial
    /// on the database itself would stop the node if it did not fit.
    pub(crate) fn rehearse(
        &self,
        path: &Path,
        options: &Options,
        space: SpaceProbe,
        work: impl FnOnce(&Database) -> io::Result<()>,
    ) -> io::Result<()> {
        let _exclusive = self.durable_commit.write().unwrap_or_else(PoisonError::into_inner);
        commit_durably(self.database().begin_write().map_err(to_io)?)?;
        let free_min = space().map_or(0, space_to_keep);
        let check = move || match space() {
            Some(space) if space.free < free_min => Err(io::ErrorKind::StorageFull.into()),
            _ => Ok(()),
        };
        let staging = staging_path(path);
        remove_if_present(options.disk(), &staging)?;
        let scratch = DiskBackend(options.disk().create(&staging)?);
        let result =
            Overlay::new(&self.file, scratch, Box::new(check)).map_err(to_io).and_then(|overlay| {
                let copy = redb::Builder::new()
                    .set_cache_size(options.cache_bytes)
                    .create_with_backend(overlay);
                work(&copy.map_err(to_io)?)
            });
        result.and(options.disk().remove(&staging))
    }

    pub(crate) fn file_bytes(&self) -> u64 {
        self.file.len().unwrap_or(0)
    }

    /// Verifies the last durable commit. Other commits continue meanwhile.
    pub(crate) fn verify(&self, interrupt: &Interrupt) -> io::Result<()> {
        let _shared = self.durable_commit.read().unwrap_or_else(PoisonError::into_inner);
        verify::verify(&self.file, interrupt)
    }
}

/// Closing a database commits to it, which can panic if it is corrupt.
impl Drop for Store {
    fn drop(&mut self) {
        drop(catch_unwind(AssertUnwindSafe(|| drop(self.database.take()))));
    }
}

/// Opens a file without changing it. Fails unless it was closed cleanly.
pub(crate) fn open_read_only(path: &Path, options: &Options) -> io::Result<ReadOnlyDatabase> {
    let mut builder = redb::Builder::new();
    builder.set_cache_size(options.cache_bytes);
    match &options.disk {
        Some(disk) => builder.open_read_only_with_backend(DiskBackend(disk.open(path)?)),
        None => builder.open_read_only(path),
    }
    .map_err(to_io)
}

/// Returns the evidence if a file that nothing has open is a corrupt database.
pub(crate) fn find_corruption(path: &Path, options: &Options) -> Option<String> {
    let file: Arc<dyn StorageBackend> = Arc::new(DiskBackend(options.disk().open(path).ok()?));
    let verified =
        verify::was_database(&*file).then(|| verify::verify(&file, &Interrupt::default()))?;
    match verified.err()?.into() {
        DatabaseError::CorruptFile(evidence) => Some(evidence),
        _ => None,
    }
}

/// Quick repair saves the allocator's state, so that a restart does not read the whole file.
fn commit_durably(mut tx: WriteTransaction) -> io::Result<()> {
    tx.set_quick_repair(true);
    tx.commit().map_err(to_io)
}

pub(crate) fn staging_path(path: &Path) -> PathBuf {
    with_suffix(path, ".kontiki-import")
}

/// `Path::with_added_extension` needs Rust 1.91.
pub(crate) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(suffix);
    path.with_file_name(name)
}

/// Returns `path` with `suffix`, unless that file exists or may exist.
pub(crate) fn unused_name(disk: &dyn Disk, path: &Path, suffix: &str) -> Option<PathBuf> {
    let name = with_suffix(path, suffix);
    disk.open(&name).is_err_and(|error| error.kind() == io::ErrorKind::NotFound).then_some(name)
}

pub(crate) fn remove_if_present(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    match disk.remove(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
