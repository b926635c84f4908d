//! Reads the memory and disk use of the servers, in megabytes.

use std::{fmt, fs, os::unix::fs::MetadataExt as _, path::Path};

use kontiki_test_support::{procfs, servers::Servers};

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

impl fmt::Display for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} MB, peak {} MB", self.now, self.peak)
    }
}

/// Resets the recorded peak.
pub(crate) fn reset_peak(process: u32) {
    if let Err(error) = procfs::reset_peak(process) {
        eprintln!("cannot reset the peak memory counter, so it includes startup: {error}");
    }
}

/// Lists the subdirectories of the servers' data directories, with their sizes in megabytes.
pub(crate) fn files(servers: &Servers) -> String {
    fn bytes(dir: &Path) -> u64 {
        let entries = fs::read_dir(dir).unwrap().map(Result::unwrap);
        let sizes = entries.map(|entry| {
            let path = entry.path();
            if path.is_dir() { bytes(&path) } else { entry.metadata().map_or(0, |data| data.len()) }
        });
        sizes.sum()
    }
    fn walk(dir: &Path, root: &Path, lines: &mut Vec<String>) {
        for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
            let path = entry.path();
            if path.is_dir() {
                let name = path.strip_prefix(root).unwrap().display();
                lines.push(format!("{name} {} MB", bytes(&path) >> 20));
                walk(&path, root, lines);
            }
        }
    }
    let mut lines = Vec::new();
    walk(servers.dir.path(), servers.dir.path(), &mut lines);
    lines.sort();
    lines.join(", ")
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
