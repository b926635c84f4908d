//! Makes writes wait for space. After a failed one, redb would lose the commits since its last sync.

use std::{
    fmt, io,
    ops::Bound,
    sync::{Arc, OnceLock},
};

use redb::{BackendError, StorageBackend};

/// Returns whether to repeat a write that has found the disk full.
pub(crate) type Wait = Arc<dyn Fn() -> bool + Send + Sync>;

pub(crate) struct Waiting<B> {
    pub(crate) backend: B,
    /// Empty while the file is not the node's database, so that an import can fail.
    pub(crate) wait: Arc<OnceLock<Wait>>,
}

impl<B> Waiting<B> {
    fn retry(&self, write: impl Fn() -> Result<(), BackendError>) -> Result<(), BackendError> {
        use io::ErrorKind::{QuotaExceeded, StorageFull};
        loop {
            match write() {
                Err(BackendError::Io(error))
                    if matches!(error.kind(), StorageFull | QuotaExceeded)
                        && self.wait.get().is_some_and(|wait| wait()) => {}
                result => return result,
            }
        }
    }
}

impl<B: StorageBackend> StorageBackend for Waiting<B> {
    fn len(&self) -> Result<u64, BackendError> {
        self.backend.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.backend.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.retry(|| self.backend.set_len(len))
    }

    /// A failed sync may have lost writes, so it is not repeated.
    fn sync_data(&self) -> Result<(), BackendError> {
        self.backend.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.retry(|| self.backend.write(offset, data))
    }

    fn close(&self) -> Result<(), BackendError> {
        self.backend.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.backend.try_lock_range(start, end)
    }

    fn try_lock_shared_range(
        &self,
        start: Bound<u64>,
        end: Bound<u64>,
    ) -> Result<bool, BackendError> {
        self.backend.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.backend.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.backend.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.backend.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.backend.query_lock_range(start, end)
    }
}

impl<B: fmt::Debug> fmt::Debug for Waiting<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.backend.fmt(f)
    }
}
