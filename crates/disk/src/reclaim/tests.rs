//! Removed files are shortened only once nothing can read them.

use std::path::PathBuf;

use super::*;
use crate::sim::{Fault, SimDisk};

const FILE_BYTES: u64 = 3 * STEP_BYTES + 5;

fn contents() -> Vec<u8> {
    vec![7; usize::try_from(FILE_BYTES).unwrap()]
}

fn write_file(disk: &dyn Disk, path: &Path) {
    let file = disk.create(path).unwrap();
    file.write_at(0, &contents()).unwrap();
    file.sync_data().unwrap();
    disk.sync_dir(path.parent().unwrap()).unwrap();
}

fn disk_with_file() -> (SimDisk, PathBuf) {
    let (disk, path) = (SimDisk::new(), PathBuf::from("/dir/file"));
    disk.create_dir_all(Path::new("/dir")).unwrap();
    write_file(&disk, &path);
    (disk, path)
}

/// Removes a file durably, and leaves its steps to the caller.
fn removed(disk: &dyn Disk, path: &Path) -> Backlog {
    let mut backlog = Backlog::default();
    backlog.push(disk.hold(path).unwrap().0);
    disk.remove(path).unwrap();
    disk.sync_dir(path.parent().unwrap()).unwrap();
    backlog
}

#[test]
fn a_file_is_freed_in_steps() {
    let (disk, path) = disk_with_file();
    let mut backlog = removed(&disk, &path);
    let mut used = vec![disk.used()];
    while backlog.step() == Next::Step {
        used.push(disk.used());
    }
    assert_eq!(used, [FILE_BYTES, 2 * STEP_BYTES + 5, STEP_BYTES + 5, 5, 0]);
}

#[test]
fn a_file_that_is_being_read_waits_without_delaying_later_files() {
    let (disk, path) = disk_with_file();
    let reader = disk.open(&path).unwrap();
    let mut backlog = removed(&disk, &path);
    write_file(&disk, &path);
    backlog.0.append(&mut removed(&disk, &path).0);
    while backlog.step() == Next::Step {}
    assert_eq!((backlog.step(), disk.used()), (Next::Wait, FILE_BYTES));
    let mut read = vec![0; contents().len()];
    reader.read_at(0, &mut read).unwrap();
    assert!(read == contents());

    drop(reader);
    assert_eq!((backlog.step(), disk.used()), (Next::Step, FILE_BYTES - STEP_BYTES));
}

#[test]
fn a_disk_that_becomes_nearly_full_gets_the_rest_at_once() {
    let (disk, path) = disk_with_file();
    let mut backlog = removed(&disk, &path);
    assert_eq!(backlog.step(), Next::Step);
    disk.set_capacity(FREE_BYTES_MIN);
    assert_eq!((backlog.step(), disk.used()), (Next::Idle, 0));
}

#[test]
fn a_power_loss_at_any_step_leaves_the_whole_file_or_none() {
    let (mut kept, mut lost) = (0, 0);
    for (ops, seed) in (0..=2).flat_map(|ops| (0..8).map(move |seed| (ops, seed))) {
        let (disk, path) = disk_with_file();
        disk.halt_after(disk.ops() + ops);
        let mut removal = FileRemoval::new(&disk, Path::new("/dir"));
        let is_durable = removal.remove(&path).and_then(|()| removal.sync()).is_ok();
        disk.crash(seed);
        if disk.files().is_empty() {
            lost += 1;
        } else {
            assert!(!is_durable && disk.content(&path) == contents(), "{ops} {seed}");
            kept += 1;
        }
    }
    assert!(8 < kept && 8 < lost, "{kept} {lost}");
    for steps in 0..4 {
        let (disk, path) = disk_with_file();
        let mut backlog = removed(&disk, &path);
        (0..steps).for_each(|_| assert_eq!(backlog.step(), Next::Step));
        disk.crash(steps);
        assert_eq!((disk.files(), disk.used(), backlog.step()), (vec![], 0, Next::Idle));
    }
}

#[test]
fn a_failed_sync_shortens_nothing() {
    let mut kept = 0;
    for seed in 0..16 {
        let (disk, path) = (SimDisk::with_seed(seed), Path::new("/dir/file"));
        disk.create_dir_all(Path::new("/dir")).unwrap();
        write_file(&disk, path);
        let mut removal = FileRemoval::new(&disk, Path::new("/dir"));
        removal.remove(path).unwrap();
        disk.fail_at(disk.ops() + 1, Fault::Io);
        removal.sync().unwrap_err();
        disk.crash(seed);
        if !disk.files().is_empty() {
            assert!(disk.content(path) == contents(), "{seed}");
            kept += 1;
        }
    }
    assert!(0 < kept);
}

#[cfg(target_os = "linux")]
mod real {
    use super::*;
    use crate::RealDisk;

    /// The tests' disk may be too small for steps, so this reports more space.
    #[derive(Debug)]
    struct Spacious(Box<dyn Held>);

    impl Held for Spacious {
        fn usage(&self) -> io::Result<Usage> {
            Ok(Usage { free_bytes: u64::MAX, ..self.0.usage()? })
        }

        fn truncate(&self, len: u64) -> io::Result<()> {
            self.0.truncate(len)
        }

        fn start_freeing(self: Box<Self>) {
            unreachable!("the test takes the steps");
        }
    }

    fn removed(path: &Path) -> Backlog {
        let mut backlog = Backlog::default();
        backlog.push(Box::new(Spacious(Box::new(background::RealHeld::open(path).unwrap()))));
        RealDisk.remove(path).unwrap();
        backlog
    }

    #[test]
    fn another_link_keeps_the_contents() {
        let dir = tempfile::tempdir().unwrap();
        let [path, link] = ["file", "link"].map(|name| dir.path().join(name));
        write_file(&RealDisk, &path);
        std::fs::hard_link(&path, &link).unwrap();
        assert_eq!(removed(&path).step(), Next::Idle);
        assert!(std::fs::read(link).unwrap() == contents());
    }

    #[test]
    fn a_file_is_shortened_only_after_its_last_handle_is_closed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        write_file(&RealDisk, &path);
        let mut readers = vec![RealDisk.open(&path).unwrap(), RealDisk.open(&path).unwrap()];
        let observer = std::fs::File::open(&path).unwrap();
        let mut backlog = removed(&path);
        while let Some(reader) = readers.pop() {
            assert_eq!((backlog.step(), reader.len().unwrap()), (Next::Wait, FILE_BYTES));
        }
        // It also waits while another test opens a file.
        while backlog.step() == Next::Wait {}
        assert_eq!(observer.metadata().unwrap().len(), FILE_BYTES - STEP_BYTES);
    }
}
