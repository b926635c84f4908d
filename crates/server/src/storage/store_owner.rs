//! The `OWNER` file, which ties a store to the Raft log that it was written with.

use std::{
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    sync::Arc,
};

use kontiki::{
    Disk, StoreId,
    storage::{DiskError, SmallFile},
};

/// The file is inside the store's directory, so that it is copied and quarantined with the store.
#[derive(Clone, Debug)]
pub(crate) struct StoreOwner {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    file: SmallFile,
}

impl StoreOwner {
    pub(crate) fn new(disk: Arc<dyn Disk>, store_dir: &Path) -> Self {
        let file = SmallFile::new(store_dir.join("OWNER"), *b"KTKOWNER");
        Self { disk, dir: store_dir.to_owned(), file }
    }

    /// A corrupt file is no evidence against the store, which has checksums of its own.
    pub(crate) fn load(&self) -> io::Result<Option<StoreId>> {
        match self.file.read(&*self.disk) {
            Ok(content) => {
                Ok(content.and_then(|it| it.try_into().ok()).map(u64::from_le_bytes).map(StoreId))
            }
            Err(error @ DiskError::Damaged { .. }) => {
                tracing::warn!(%error, "cannot verify the owner of the store");
                Ok(None)
            }
            Err(error) => Err(io::Error::other(error)),
        }
    }

    pub(crate) fn store(&self, owner: StoreId) -> io::Result<()> {
        self.file.replace(&*self.disk, &owner.get().to_le_bytes()).map_err(|error| match error {
            DiskError::NoSpace { .. } => io::Error::new(ErrorKind::StorageFull, error),
            error => io::Error::other(error),
        })
    }

    /// Lets the next start adopt the store.
    pub(crate) fn clear(&self) -> io::Result<()> {
        match self.disk.remove(self.file.path()) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed.and_then(|()| self.disk.sync_dir(&self.dir)),
        }
    }
}
