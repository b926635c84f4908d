//! Syncs a large file while it is being written, so that neither the disk nor the writer is idle.

use std::{io, thread::JoinHandle};

use crate::DiskFile;

/// At most one sync that may still be running. See [`DiskFile::start_sync`].
///
/// Dropping it discards the result of that sync, so nothing may rely on the file afterwards.
#[derive(Debug, Default)]
#[must_use = "the data is durable only after `wait` succeeds"]
pub struct BackgroundSync {
    thread: Option<JoinHandle<io::Result<()>>>,
    /// Whether a call of `pace` has found this sync running.
    is_overdue: bool,
}

impl BackgroundSync {
    pub(crate) const fn running_on(thread: JoinHandle<io::Result<()>>) -> Self {
        Self { thread: Some(thread), is_overdue: false }
    }

    /// Call this after each fixed amount of written data. No sync then covers more than twice that
    /// amount, which bounds the delay for other syncs on the same disk.
    ///
    /// # Errors
    ///
    /// Same as [`restart`](Self::restart).
    pub fn pace(&mut self, file: &dyn DiskFile) -> io::Result<()> {
        let is_running = self.thread.as_ref().is_some_and(|thread| !thread.is_finished());
        if is_running && !self.is_overdue {
            self.is_overdue = true;
            return Ok(());
        }
        self.restart(file)
    }

    /// Waits for the previous sync, which may be of another file, and starts one of `file`.
    ///
    /// # Errors
    ///
    /// Returns the error of either sync. See [`DiskFile::sync_data`].
    pub fn restart(&mut self, file: &dyn DiskFile) -> io::Result<()> {
        self.wait()?;
        *self = file.start_sync()?;
        Ok(())
    }

    /// Waits for the sync, if there is one.
    ///
    /// # Errors
    ///
    /// Returns its error, once. See [`DiskFile::sync_data`].
    pub fn wait(&mut self) -> io::Result<()> {
        let Some(thread) = self.thread.take() else { return Ok(()) };
        thread.join().map_err(|_| io::Error::other("the sync thread has panicked"))?
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, thread};

    use super::*;
    use crate::{Disk, RealDisk};

    #[test]
    fn a_slow_sync_is_passed_once_and_its_error_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let file = RealDisk.create(&dir.path().join("file")).unwrap();
        let (finish, result) = mpsc::channel();
        let mut sync = BackgroundSync::running_on(thread::spawn(move || result.recv().unwrap()));
        sync.pace(&*file).unwrap();
        finish.send(Err(io::ErrorKind::StorageFull.into())).unwrap();
        assert_eq!(sync.pace(&*file).unwrap_err().kind(), io::ErrorKind::StorageFull);
        sync.pace(&*file).unwrap();
        assert!(sync.thread.is_some());
        sync.wait().unwrap();
    }
}
