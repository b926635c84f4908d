//! Reads the memory and disk use of the servers, in megabytes.

use std::{fs, os::unix::fs::MetadataExt as _, path::Path};

use kontiki_test_support::procfs;

/// The memory use of a process.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Memory {
    pub(crate) now: u64,
    /// The peak since the process started, or since the last reset.
    pub(crate) peak: u64,
}

impl Memory {
    pub(crate) fn of(process: u32) -> Self {
        Self { now: resident(process).unwrap(), peak: procfs::peak_bytes(process).unwrap() >> 20 }
    }
}

/// Resets the recorded peak.
pub(crate) fn reset_peak(process: u32) {
    if let Err(error) = procfs::reset_peak(process) {
        eprintln!("cannot reset the peak memory counter, so it includes startup: {error}");
    }
}

/// The resident megabytes of a process, or `None` if it has ended.
pub(crate) fn resident(process: u32) -> Option<u64> {
    Some(procfs::resident_bytes(process)? >> 20)
}

/// The disk space of a directory tree. Files that are deleted meanwhile are skipped.
pub(crate) fn allocated_bytes(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(data) if data.is_dir() => allocated_bytes(&entry.path()),
        Ok(data) => data.blocks() * 512,
        Err(_) => 0,
    });
    sizes.sum()
}
