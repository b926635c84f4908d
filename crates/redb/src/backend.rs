//! Runs redb on a [`Disk`](kontiki::Disk).

use std::sync::Arc;

use kontiki::storage::DiskFile;
use redb::{BackendError, StorageBackend};

#[derive(Debug)]
pub(crate) struct DiskBackend(pub(crate) Arc<dyn DiskFile>);

impl StorageBackend for DiskBackend {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.len()?)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.0.read_at(offset, out)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        Ok(self.0.set_len(len)?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.0.sync_data()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.0.write_at(offset, data)?)
    }
}
