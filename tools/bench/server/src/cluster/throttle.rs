//! Limits the write bandwidth of processes with cgroup v1 or v2.

use std::{
    fs,
    path::{Path, PathBuf},
};

use crate::{Result, machine::Mount};

/// A write limit on one disk.
pub(crate) struct Throttle {
    root: PathBuf,
    file: &'static str,
    rule: String,
}

impl Throttle {
    /// Returns a limit for the disk of `mount`, or the reason why this machine cannot enforce one.
    pub(crate) fn new(mount: &Mount, bytes_per_second: u64) -> Result<Self> {
        if !rustix::process::geteuid().is_root() {
            return Err("limiting the disk's bandwidth requires root".into());
        }
        let disk = mount.disk_number().ok_or("--data-dir is not on a block device")?;
        let root = Path::new("/sys/fs/cgroup");
        let controllers =
            fs::read_to_string(root.join("cgroup.subtree_control")).unwrap_or_default();
        let (root, file, prefix) = if controllers.split_whitespace().any(|it| it == "io") {
            (root.into(), "io.max", "wbps=")
        } else {
            (root.join("blkio"), "blkio.throttle.write_bps_device", "")
        };
        // Containers usually mount the hierarchy read-only.
        fs::File::options().write(true).open(root.join("cgroup.procs")).map_err(|error| {
            format!("no writable blkio or io controller is enabled in /sys/fs/cgroup: {error}")
        })?;
        Ok(Self { root, file, rule: format!("{disk} {prefix}{bytes_per_second}") })
    }

    pub(super) fn cgroup(&self, pid: u32) -> PathBuf {
        self.root.join(format!("kontiki-bench-{pid}"))
    }

    /// Moves a process into its own limited cgroup, which the caller must remove.
    pub(super) fn apply(&self, pid: u32) -> Result {
        let cgroup = self.cgroup(pid);
        fs::create_dir(&cgroup)
            .and_then(|()| fs::write(cgroup.join(self.file), &self.rule))
            .and_then(|()| fs::write(cgroup.join("cgroup.procs"), pid.to_string()))
            .map_err(|error| format!("cannot set up {}: {error}", cgroup.display()))
    }
}
