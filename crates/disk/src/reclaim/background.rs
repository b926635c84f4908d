//! Frees the real disk's files on one thread for the whole process.

use std::{
    fs::{File, OpenOptions},
    io,
    os::unix::fs::MetadataExt as _,
    path::Path,
    sync::{
        Arc, LazyLock, Mutex, MutexGuard, PoisonError, Weak,
        mpsc::{self, Receiver, Sender},
    },
    thread,
    time::Duration,
};

use super::{Backlog, FREE_BYTES_MIN, Held, HeldFile, Next, STEP_BYTES, Usage, handles::Counted};

/// Each held file takes a descriptor. Further files are freed at once.
const HELD_MAX: usize = 64;

/// Lets the disk serve other requests between two steps.
const PAUSE: Duration = Duration::from_millis(2);

/// The interval for checking files that are being read.
const READER_PAUSE: Duration = Duration::from_millis(20);

/// The handle of a held file, until [`close_held_files`] takes it.
type Slot = Mutex<Option<(File, Counted)>>;

static HELD: Mutex<Vec<Weak<Slot>>> = Mutex::new(Vec::new());

fn held_files() -> MutexGuard<'static, Vec<Weak<Slot>>> {
    let mut held = HELD.lock().unwrap_or_else(PoisonError::into_inner);
    held.retain(|slot| 0 < slot.strong_count());
    held
}

/// Frees the held files at once, because the process is short of descriptors. It skips a file that
/// is in the middle of a step.
pub(crate) fn close_held_files() {
    let slots: Vec<Arc<Slot>> = held_files().iter().filter_map(Weak::upgrade).collect();
    for slot in slots {
        drop(slot.try_lock().map(|mut handle| handle.take()));
    }
}

static QUEUE: LazyLock<Sender<Box<dyn Held>>> = LazyLock::new(|| {
    let (sender, files) = mpsc::channel();
    // Without the thread, the channel is closed and callers close their files.
    drop(thread::Builder::new().name("kontiki-reclaim".into()).spawn(move || run(&files)));
    sender
});

fn run(files: &Receiver<Box<dyn Held>>) {
    let mut backlog = Backlog::default();
    loop {
        files.try_iter().for_each(|file| backlog.push(file));
        match backlog.step() {
            Next::Step => thread::sleep(PAUSE),
            Next::Wait => thread::sleep(READER_PAUSE),
            Next::Idle => match files.recv() {
                Ok(file) => backlog.push(file),
                Err(_) => return,
            },
        }
    }
}

/// Returns `None` if the file is small, its space is needed at once, or it cannot be opened.
pub(crate) fn hold(path: &Path) -> Option<HeldFile> {
    // Removing a symbolic link does not remove its target.
    path.symlink_metadata().ok().filter(|it| it.is_file() && STEP_BYTES < it.len())?;
    let held = RealHeld::open(path).ok()?;
    let has_space = held.usage().is_ok_and(|usage| FREE_BYTES_MIN <= usage.free_bytes);
    (has_space && held_files().len() <= HELD_MAX).then(|| HeldFile(Box::new(held)))
}

#[derive(Debug)]
pub(super) struct RealHeld(Arc<Slot>);

impl RealHeld {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let handle = Counted::open(|| OpenOptions::new().write(true).open(path))?;
        let slot = Arc::new(Mutex::new(Some(handle)));
        held_files().push(Arc::downgrade(&slot));
        Ok(Self(slot))
    }

    fn with_file<T>(&self, run: impl FnOnce(&File, &Counted) -> io::Result<T>) -> io::Result<T> {
        let handle = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (file, counted) = handle.as_ref().ok_or(io::ErrorKind::NotFound)?;
        run(file, counted)
    }
}

impl Held for RealHeld {
    fn usage(&self) -> io::Result<Usage> {
        self.with_file(|file, counted| {
            let (metadata, space) = (file.metadata()?, rustix::fs::fstatvfs(file)?);
            Ok(Usage {
                len: metadata.len(),
                is_linked: metadata.nlink() != 0,
                // Once the file has no name, it gets no new handles, so this comes last.
                is_open: counted.may_be_shared(),
                free_bytes: space.f_bavail.saturating_mul(space.f_frsize),
            })
        })
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.with_file(|file, _| file.set_len(len))
    }

    fn start_freeing(self: Box<Self>) {
        drop(QUEUE.send(self));
    }
}
