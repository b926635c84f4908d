//! Removed files give up their descriptors when the process has none left. That affects all of them,
//! so this test has its own process.
#![cfg(target_os = "linux")]

use std::{fs, io};

use kontiki_disk::{Disk as _, FileRemoval, RealDisk, wait_out};

#[test]
fn a_call_that_lacks_a_descriptor_gets_that_of_a_removed_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("removed-segment");
    RealDisk.create(&path).unwrap().set_len(8 << 20).unwrap();
    let is_open = || {
        let links = fs::read_dir("/proc/self/fd").unwrap().map(|it| it.unwrap().path().read_link());
        links.flatten().any(|target| target.to_string_lossy().contains("removed-segment"))
    };
    let mut removal = FileRemoval::new(&RealDisk, dir.path());
    removal.remove(&path).unwrap();
    // A nearly full disk holds no files.
    assert!(is_open() || RealDisk.space(dir.path()).unwrap().free < 5 << 30);

    let mut results = [Err(io::Error::from(rustix::io::Errno::MFILE)), Ok(())].into_iter();
    wait_out("open a file", || results.next().unwrap()).unwrap();
    assert!(!is_open());
    removal.sync().unwrap();
}
