//! Closes large deleted files on a background thread.
//!
//! The last `close` of a deleted file frees its cached pages and its blocks, and may wait for the
//! drive to discard them. That takes tens of milliseconds per segment, and a purge deletes several
//! segments on the thread that syncs the log.

use std::{
    fs::File,
    os::unix::fs::MetadataExt as _,
    sync::{
        LazyLock,
        mpsc::{self, Receiver, SyncSender},
    },
    thread,
    time::Duration,
};

/// Smaller files are freed quickly.
const FILE_BYTES_MIN: u64 = 4 << 20;

/// With less free space, files are freed at once, because a write may be waiting for their space.
const FREE_BYTES_MIN: u64 = 4 << 30;

/// The caller closes a file itself if this many are queued.
const QUEUE_MAX: u8 = 16;

/// Lets the disk serve other requests between two files.
const PAUSE: Duration = Duration::from_millis(100);

static QUEUE: LazyLock<SyncSender<File>> = LazyLock::new(|| {
    let (sender, files) = mpsc::sync_channel(QUEUE_MAX.into());
    // Without the thread, the channel is closed and callers close their files.
    drop(thread::Builder::new().name("kontiki-closer".into()).spawn(|| close_all(files)));
    sender
});

/// Keeps a file open for a moment if closing it now would be slow.
pub(crate) fn defer_close(file: &File) {
    let free_bytes =
        || rustix::fs::fstatvfs(file).map_or(0, |it| it.f_bavail.saturating_mul(it.f_frsize));
    if should_defer(file, free_bytes)
        && let Ok(duplicate) = file.try_clone()
    {
        drop(QUEUE.try_send(duplicate));
    }
}

fn should_defer(file: &File, free_bytes: impl FnOnce() -> u64) -> bool {
    file.metadata().is_ok_and(|it| {
        let needed = FREE_BYTES_MIN.max(it.len().saturating_mul(QUEUE_MAX.into()));
        it.nlink() == 0 && FILE_BYTES_MIN <= it.len() && needed <= free_bytes()
    })
}

fn close_all(files: Receiver<File>) {
    for file in files {
        thread::sleep(PAUSE);
        drop(file);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_deleted_file_on_a_disk_with_space_is_deferred() {
        let (file, path) = tempfile::NamedTempFile::new().unwrap().into_parts();
        file.set_len(FILE_BYTES_MIN).unwrap();
        assert!(!should_defer(&file, || FREE_BYTES_MIN));
        path.close().unwrap();
        assert!(should_defer(&file, || FREE_BYTES_MIN));
        assert!(!should_defer(&file, || FREE_BYTES_MIN - 1));
        file.set_len(FILE_BYTES_MIN - 1).unwrap();
        assert!(!should_defer(&file, || FREE_BYTES_MIN));
    }
}
