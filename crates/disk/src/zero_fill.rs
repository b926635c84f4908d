//! Writes zeros ahead of small records, which shortens their syncs.
//!
//! The first write to a reserved block also updates file system metadata, which doubles the duration
//! of a small `fdatasync`. Zeroing several blocks at once amortizes that. Large records amortize it
//! themselves, and zeros would only double the bytes written.

use std::{ops::Range, path::Path};

use crate::{DiskError, DiskFile};

/// The size of each write of zeros. A page cache with large folios stores one large write as one
/// folio, and every small log write would then dirty all of it.
const WRITE_BYTES: usize = 16 << 10;

/// Zeros are written up to the next multiple of this size.
const AHEAD_BYTES: u64 = 64 << 10;

/// The largest sector size.
const BLOCK_BYTES: u64 = 4096;

/// No zeros are written while the average record exceeds this size.
const SMALL_RECORD_BYTES: u64 = 6 << 10;

/// The number of records in the moving average.
const AVERAGED_RECORDS: u64 = 8;

/// Decides when to zero the blocks that follow the end of one segment's records.
#[derive(Debug, Default)]
pub struct ZeroFill {
    /// The offset up to which blocks have been written.
    end: u64,
    /// The moving average of the record sizes.
    record_bytes: u64,
    /// Whether the file may have blocks that are only reserved. Determined on first use.
    is_needed: Option<bool>,
}

impl ZeroFill {
    /// Writes zeros after `record` if that is worthwhile. Call it before writing the last record of
    /// a segment of `file_bytes`. The record's sync also covers the zeros.
    ///
    /// # Errors
    ///
    /// Returns any I/O error except a full disk, because the zeros are optional.
    pub fn before_write(
        &mut self,
        file: &dyn DiskFile,
        path: &Path,
        record: Range<u64>,
        file_bytes: u64,
    ) -> Result<(), DiskError> {
        let total = self.record_bytes * (AVERAGED_RECORDS - 1) + (record.end - record.start);
        self.record_bytes = total / AVERAGED_RECORDS;
        if record.end <= self.end
            || SMALL_RECORD_BYTES < self.record_bytes
            || !*self.is_needed.get_or_insert_with(|| file.allocate(1).is_ok())
        {
            return Ok(());
        }
        // A power failure can leave a written sector unreadable, and recovery must be able to read
        // the position of the next header.
        let start = (record.end + 1).next_multiple_of(BLOCK_BYTES);
        self.end = record.end.next_multiple_of(AHEAD_BYTES).min(file_bytes);
        match write_zeros(file, path, start..self.end) {
            Err(DiskError::NoSpace { .. }) => Ok(()),
            result => result,
        }
    }
}

pub(crate) fn write_zeros(
    file: &dyn DiskFile,
    path: &Path,
    range: Range<u64>,
) -> Result<(), DiskError> {
    let zeros = [0; WRITE_BYTES];
    for at in range.clone().step_by(WRITE_BYTES) {
        let length = WRITE_BYTES.min(usize::try_from(range.end - at).unwrap_or(WRITE_BYTES));
        file.write_at(at, &zeros[..length]).map_err(DiskError::making("write", path))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Disk, MemoryDisk, sim::SimDisk};

    const FILE_BYTES: usize = 1 << 20;

    /// Appends records to a file of ones. Returns how many bytes were zeroed before their record.
    fn zeroed(disk: &dyn Disk, sizes: &[usize]) -> usize {
        let path = Path::new("/wal/segment");
        disk.create_dir_all(Path::new("/wal")).unwrap();
        let (file, mut fill) = (disk.create(path).unwrap(), ZeroFill::default());
        file.write_at(0, &vec![1; FILE_BYTES]).unwrap();
        let (mut at, mut zeroed) = (0, 0);
        for &size in sizes {
            let mut record = vec![0; size];
            fill.before_write(&*file, path, at..at + size as u64, FILE_BYTES as u64).unwrap();
            file.read_at(at, &mut record).unwrap();
            zeroed += record.iter().filter(|&&byte| byte == 0).count();
            file.write_at(at, &vec![2; size]).unwrap();
            at += size as u64;
        }
        let mut records = vec![0; sizes.iter().sum()];
        file.read_at(0, &mut records).unwrap();
        assert!(records.iter().all(|&byte| byte == 2), "a record was overwritten");
        assert_eq!(file.len().unwrap(), FILE_BYTES as u64);
        zeroed
    }

    #[test]
    fn only_small_records_get_zeroed_blocks() {
        assert_eq!(zeroed(&SimDisk::new(), &[512; 2048]), FILE_BYTES - 16 * 4096);
        assert_eq!(zeroed(&SimDisk::new(), &[100_000, 512].repeat(10)), 0);
    }

    #[test]
    fn a_file_that_was_filled_with_zeros_is_not_filled_again() {
        assert_eq!(zeroed(&MemoryDisk::volatile(), &[512; 100]), 0);
    }
}
