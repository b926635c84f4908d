//! Counts this process's handles of each file on the real disk.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    os::unix::fs::MetadataExt as _,
    sync::{Mutex, MutexGuard, PoisonError},
};

static HANDLES: Mutex<Handles> = Mutex::new(Handles { counts: BTreeMap::new(), opening: 0 });

struct Handles {
    /// By device and inode.
    counts: BTreeMap<(u64, u64), usize>,
    /// The calls that may have found a name before its removal, and are not counted yet.
    opening: usize,
}

fn handles() -> MutexGuard<'static, Handles> {
    HANDLES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Counts one handle until it is dropped.
#[derive(Debug)]
pub(crate) struct Counted((u64, u64));

impl Counted {
    /// Opens and counts a file.
    pub(crate) fn open(open: impl FnOnce() -> io::Result<File>) -> io::Result<(File, Self)> {
        handles().opening += 1;
        let opened = open().and_then(|file| Ok((file.metadata()?, file)));
        let mut handles = handles();
        handles.opening -= 1;
        let (metadata, file) = opened?;
        let key = (metadata.dev(), metadata.ino());
        *handles.counts.entry(key).or_default() += 1;
        Ok((file, Self(key)))
    }

    /// Whether there may be another handle of the same file.
    pub(crate) fn may_be_shared(&self) -> bool {
        let handles = handles();
        0 < handles.opening || handles.counts.get(&self.0) != Some(&1)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        let counts = &mut handles().counts;
        if let Some(count @ 2..) = counts.remove(&self.0) {
            counts.insert(self.0, count - 1);
        }
    }
}
