//! Frees the space of removed files in steps.
//!
//! A file system that discards freed blocks makes every sync wait for that, which takes tens of
//! milliseconds for a segment. A removed file therefore stays open, and is shortened a little at a
//! time. Its contents must first have become unreachable: for readers, under other names, and after
//! a power failure.

#[cfg(target_os = "linux")]
pub(crate) mod background;
#[cfg(target_os = "linux")]
pub(crate) mod handles;
#[cfg(test)]
mod tests;

use std::{collections::VecDeque, fmt, io, path::Path};

use crate::Disk;

/// A sync waits for the discard of about this much.
const STEP_BYTES: u64 = 1 << 20;

/// Steps grow to this fraction of the backlog, so that they keep up with any rate of writes.
const BACKLOG_DIVISOR: u64 = 256;

/// With less free space, files are freed at once, because a write may be waiting for their space.
const FREE_BYTES_MIN: u64 = 4 << 30;

/// The same if the free space is less than this multiple of the backlog.
const FREE_BACKLOGS_MIN: u64 = 4;

/// Removes files of one directory, and frees their space without delaying other syncs.
///
/// Open handles can still read the files. If the removal is dropped before [`sync`](Self::sync), the
/// space is freed at once.
///
/// Do not use it for a file that was never synced, because XFS writes such a file before shortening it.
#[derive(Debug)]
pub struct FileRemoval<'a> {
    disk: &'a dyn Disk,
    dir: &'a Path,
    held: Vec<HeldFile>,
}

impl<'a> FileRemoval<'a> {
    /// Begins to remove files from `dir`.
    #[must_use]
    pub fn new(disk: &'a dyn Disk, dir: &'a Path) -> Self {
        Self { disk, dir, held: Vec::new() }
    }

    /// Removes a file of the directory.
    ///
    /// # Errors
    ///
    /// See [`Disk::remove`].
    pub fn remove(&mut self, path: &Path) -> io::Result<()> {
        self.unlink(path, |disk| disk.remove(path))
    }

    /// Renames a file of the directory, which removes any file at `to`.
    ///
    /// # Errors
    ///
    /// See [`Disk::rename`].
    pub fn replace(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        self.unlink(to, |disk| disk.rename(from, to))
    }

    fn unlink(
        &mut self,
        path: &Path,
        unlink: impl FnOnce(&dyn Disk) -> io::Result<()>,
    ) -> io::Result<()> {
        // The sync would not cover another directory.
        let held = (path.parent() == Some(self.dir)).then(|| self.disk.hold(path)).flatten();
        unlink(self.disk)?;
        self.held.extend(held);
        Ok(())
    }

    /// Makes the removals durable, and then starts to free the files.
    ///
    /// # Errors
    ///
    /// See [`Disk::sync_dir`].
    pub fn sync(self) -> io::Result<()> {
        self.disk.sync_dir(self.dir)?;
        self.held.into_iter().for_each(|file| file.0.start_freeing());
        Ok(())
    }
}

/// Keeps the space of a file allocated while a [`FileRemoval`] removes it. See [`Disk::hold`].
#[derive(Debug)]
pub struct HeldFile(pub(crate) Box<dyn Held>);

/// A handle of a file that is being removed. Dropping the last handle frees the rest of the file.
pub(crate) trait Held: fmt::Debug + Send + Sync {
    fn usage(&self) -> io::Result<Usage>;
    fn truncate(&self, len: u64) -> io::Result<()>;
    /// Passes the file to a [`Backlog`]. Its removal is durable.
    fn start_freeing(self: Box<Self>);
}

/// The state of a held file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Usage {
    pub(crate) len: u64,
    pub(crate) is_linked: bool,
    /// Whether this process may have another handle.
    pub(crate) is_open: bool,
    /// The free space of the file system.
    pub(crate) free_bytes: u64,
}

/// What a [`Backlog`] needs next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    Step,
    /// All remaining files are being read.
    Wait,
    Idle,
}

/// The durably removed files that still occupy space, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Backlog(VecDeque<Box<dyn Held>>);

impl Backlog {
    pub(crate) fn push(&mut self, file: Box<dyn Held>) {
        self.0.push_back(file);
    }

    /// Shortens the oldest file that nobody reads. After an error, a file is only closed.
    pub(crate) fn step(&mut self) -> Next {
        let with_usage = |file: Box<dyn Held>| Some((file.usage().ok()?, file));
        let mut files: Vec<_> = self.0.drain(..).filter_map(with_usage).collect();
        files.retain(|(usage, _)| !usage.is_linked);
        let backlog: u64 = files.iter().map(|(usage, _)| usage.len).sum();
        let free_min = FREE_BYTES_MIN.max(backlog.saturating_mul(FREE_BACKLOGS_MIN));
        files.retain(|(usage, _)| free_min <= usage.free_bytes);
        let unread = files.iter().position(|(usage, _)| !usage.is_open);
        if let Some(at) = unread {
            let (usage, file) = &files[at];
            let len = usage.len.saturating_sub(STEP_BYTES.max(backlog / BACKLOG_DIVISOR));
            if file.truncate(len).is_err() || len == 0 {
                files.remove(at);
            }
        }
        self.0.extend(files.into_iter().map(|(_, file)| file));
        match unread {
            Some(_) => Next::Step,
            None if self.0.is_empty() => Next::Idle,
            None => Next::Wait,
        }
    }
}
