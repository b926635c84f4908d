//! Small files that are replaced atomically.
//!
//! `docs/internals/log-format.md`, "Small files", specifies the layout. A replacement writes a
//! temporary file, syncs it, renames it and syncs the directory. A crash at any point leaves either
//! the old or the new contents.

use std::{
    io,
    path::{Path, PathBuf},
};

use crate::{ByteReader, Disk, DiskError};

const VERSION: u32 = 1;
const HEADER_BYTES: usize = 16;

/// A file is read into memory at once, so its size is limited. The largest file in use holds a few
/// bytes per peer.
const BYTES_MAX: usize = 16 << 20;

/// A checksummed file that is replaced atomically.
#[doc(alias = "atomic_file")]
#[derive(Clone, Debug)]
pub struct SmallFile {
    path: PathBuf,
    magic: [u8; 8],
}

impl SmallFile {
    /// Creates a handle for the file at `path` with the given magic number. Performs no I/O.
    #[must_use]
    pub fn new(path: PathBuf, magic: [u8; 8]) -> Self {
        Self { path, magic }
    }

    /// Returns the path of the file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads and verifies the contents. Returns `None` if the file does not exist.
    ///
    /// # Errors
    ///
    /// Returns [`DiskError::Damaged`] if the file is corrupt.
    pub fn read(&self, disk: &dyn Disk) -> Result<Option<Vec<u8>>, DiskError> {
        let file = match disk.open(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            result => result.map_err(DiskError::io("open", &self.path))?,
        };
        let len = file.len().map_err(DiskError::io("stat", &self.path))?;
        let len = usize::try_from(len).ok().filter(|&len| len <= BYTES_MAX);
        let len = len.ok_or_else(|| self.damaged("file is too large"))?;
        let mut bytes = vec![0; len];
        file.read_at(0, &mut bytes).map_err(DiskError::io("read", &self.path))?;
        self.decode(&bytes).map(Some)
    }

    fn decode(&self, bytes: &[u8]) -> Result<Vec<u8>, DiskError> {
        let Some((covered, crc)) = bytes.split_last_chunk::<4>() else {
            return Err(self.damaged("file is truncated"));
        };
        if u32::from_le_bytes(*crc) != crc32c::crc32c(covered) {
            return Err(self.damaged("checksum mismatch"));
        }
        let mut reader = ByteReader::new(covered);
        if reader.array() != Some(self.magic) {
            return Err(self.damaged("wrong magic number"));
        }
        let (Some(version), Some(len)) = (reader.u32(), reader.u32()) else {
            return Err(self.damaged("file is truncated"));
        };
        if version != VERSION {
            let path = self.path.clone();
            return Err(DiskError::Version { path, found: version, supported: VERSION });
        }
        if usize::try_from(len).ok() != Some(reader.rest().len()) {
            return Err(self.damaged("content length mismatch"));
        }
        Ok(reader.rest().to_vec())
    }

    /// Replaces the contents atomically and durably.
    ///
    /// # Errors
    ///
    /// Returns [`DiskError::NoSpace`] if the disk is full. The old contents are then intact, and
    /// the call can be retried. After any other error, the file has either the old or the new
    /// contents; use [`read`](Self::read) to find out which.
    ///
    /// # Panics
    ///
    /// Panics if the file would exceed 16 MiB including its header and checksum, or if the path has
    /// no parent directory.
    pub fn replace(&self, disk: &dyn Disk, content: &[u8]) -> Result<(), DiskError> {
        let len = HEADER_BYTES + content.len() + 4;
        assert!(len <= BYTES_MAX, "small file of {len} bytes exceeds the 16 MiB limit");
        let mut bytes = Vec::with_capacity(len);
        bytes.extend_from_slice(&self.magic);
        bytes.extend_from_slice(&VERSION.to_le_bytes());
        let len = u32::try_from(content.len()).expect("the length was checked above");
        bytes.extend_from_slice(&len.to_le_bytes());
        bytes.extend_from_slice(content);
        let crc = crc32c::crc32c(&bytes);
        bytes.extend_from_slice(&crc.to_le_bytes());

        let temporary = self.path.with_extension("tmp");
        match disk.remove(&temporary) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => result.map_err(DiskError::making("remove", &temporary))?,
        }
        let file = disk.create(&temporary).map_err(DiskError::making("create", &temporary))?;
        file.write_at(0, &bytes).map_err(DiskError::making("write", &temporary))?;
        file.sync_data().map_err(DiskError::making("sync", &temporary))?;
        disk.rename(&temporary, &self.path).map_err(DiskError::making("rename", &temporary))?;
        let dir = self.path.parent().expect("the path has a parent directory");
        disk.sync_dir(dir).map_err(DiskError::io("sync", dir))
    }

    fn damaged(&self, what: &str) -> DiskError {
        DiskError::damaged(&self.path, 0, what)
    }
}
