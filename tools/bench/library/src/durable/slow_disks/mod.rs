//! Journaled ext4 for each node, on a disk with the latency of network block storage.
//!
//! ```text
//!   node ─► ext4 ─► loop device ─► FUSE file in memory, which delays each write
//! ```
//!
//! Unlike a delay that `strace` adds to a sync, this also delays the journal, and leaves the kernel to
//! decide which writes overlap.
//!
//! The mounts are in private namespaces, and a loop device is detached with its mount. The kernel
//! therefore removes them even if the benchmark is killed.

mod storage;

use std::{
    env, fs, io,
    path::{Path, PathBuf},
    process::Command,
};

use nix::{
    mount::{MntFlags, umount2},
    sched::{CloneFlags, unshare},
};
use tempfile::TempDir;

use self::storage::{IMAGES, Storage};
use crate::{
    Outcome,
    process::{self, Process},
};

const STORAGE_DIR: &str = "storage";

/// The fields are dropped in this order.
pub struct SlowDisks {
    _file_systems: Vec<Mount>,
    _images: Mount,
    _server: Process,
    root: TempDir,
}

impl SlowDisks {
    /// Only the calling thread and its later children see the file systems.
    pub fn mount(parent: &Path) -> Outcome<Self> {
        Self::try_mount(parent).map_err(|error| {
            let message = format!(
                "cannot emulate slow disks: {error}; they need root, FUSE, loop devices and \
                 e2fsprogs 1.47 or later; to omit them, pass --environments injected,loopback"
            );
            message.into()
        })
    }

    fn try_mount(parent: &Path) -> Outcome<Self> {
        unshare(CloneFlags::CLONE_NEWNS)?;
        run(Command::new("mount").args(["--make-rprivate", "/"]))?;
        let root = tempfile::tempdir_in(parent)?;
        let storage_dir = root.path().join(STORAGE_DIR);
        fs::create_dir(&storage_dir)?;
        // Another process serves the storage. If one did both, killing it could end the serving
        // threads while another thread waits for them in the kernel, and it would never exit.
        let mut server = Process::start(
            Command::new(env::current_exe()?).arg("--disk-storage").arg(&storage_dir),
        )?;
        server.receive::<()>().map_err(|_| "the FUSE server has stopped")?;
        let images = Mount(storage_dir);
        // The last process of a namespace unmounts its file systems, so the server must not share it.
        unshare(CloneFlags::CLONE_NEWNS)?;
        let mount = |name| mount_ext4(&images.0.join(name), root.path().join(name));
        let file_systems = IMAGES.into_iter().map(mount).collect::<Outcome<_>>()?;
        Ok(Self { _file_systems: file_systems, _images: images, _server: server, root })
    }

    pub fn dirs(&self) -> [PathBuf; 3] {
        IMAGES.map(|name| self.root.path().join(name))
    }
}

/// Serves the images until the parent process ends.
pub fn serve_storage(dir: &Path) -> Outcome {
    let _session = fuser::spawn_mount(Storage::start(), dir, &fuser::Config::default())?;
    process::send(io::stdout(), &())?;
    io::copy(&mut io::stdin(), &mut io::sink())?;
    Ok(())
}

fn mount_ext4(image: &Path, dir: PathBuf) -> Outcome<Mount> {
    // With a zeroed image, ext4 initializes nothing in the background during a run.
    run(Command::new("mkfs.ext4")
        .args(["-q", "-b", "4096", "-N", "1024", "-O", "has_journal"])
        .args(["-E", "nodiscard,assume_storage_prezeroed=1"])
        .arg(image))?;
    fs::create_dir(&dir)?;
    // The disk has no volatile cache, so there is nothing for a barrier to flush.
    run(Command::new("mount").args(["-t", "ext4", "-o", "loop,nobarrier"]).arg(image).arg(&dir))?;
    let mount = Mount(dir);
    let device = run(Command::new("findmnt")
        .args(["--noheadings", "--output=SOURCE", "--mountpoint"])
        .arg(&mount.0))?;
    // Otherwise, the device would wait for each write before it starts the next.
    run(Command::new("losetup").args(["--direct-io=on", device.trim()]))?;
    Ok(mount)
}

/// Returns the standard output of a command that must succeed.
fn run(command: &mut Command) -> Outcome<String> {
    let program = command.get_program().display().to_string();
    let output = command.output().map_err(|error| format!("cannot run {program}: {error}"))?;
    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr);
        return Err(format!("{program} failed: {}", reason.trim()).into());
    }
    Ok(String::from_utf8(output.stdout)?)
}

/// A mount point, which is unmounted when this is dropped.
struct Mount(PathBuf);

impl Drop for Mount {
    fn drop(&mut self) {
        umount2(&self.0, MntFlags::MNT_DETACH).ok(); // the namespace ends with this process
    }
}
