//! Describes the hardware, the kernel and the file system, from `/proc` and `/sys`.

use std::{
    fs,
    path::{Path, PathBuf},
    thread,
};

use crate::Result;

/// A mounted file system.
pub(crate) struct Mount {
    point: PathBuf,
    /// `MAJOR:MINOR`.
    device: String,
    pub(crate) file_system: String,
}

impl Mount {
    /// Returns the mount that contains `path`.
    pub(crate) fn of(path: &Path) -> Result<Self> {
        let error = |cause| format!("cannot find the file system of {}: {cause}", path.display());
        let table =
            fs::read_to_string("/proc/self/mountinfo").map_err(|it| error(it.to_string()))?;
        let absolute = path.canonicalize().map_err(|it| error(it.to_string()))?;
        Self::find(&table, &absolute).ok_or_else(|| error("no mount contains it".into()))
    }

    fn find(table: &str, path: &Path) -> Option<Self> {
        let parse = |line: &str| {
            let fields: Vec<_> = line.split(' ').collect();
            Some(Self {
                point: fields.get(4)?.replace("\\040", " ").into(),
                device: fields[2].into(),
                file_system: line.split_once(" - ")?.1.split(' ').next()?.into(),
            })
        };
        // Of several mounts at one point, the last one is visible.
        let mounts = table.lines().filter_map(parse).filter(|it| path.starts_with(&it.point));
        mounts.max_by_key(|it| it.point.as_os_str().len())
    }

    /// Returns `MAJOR:MINOR` of the entire disk, because cgroups cannot limit a partition.
    pub(crate) fn disk_number(&self) -> Option<String> {
        let device = Path::new("/sys/dev/block").join(&self.device);
        let file = if device.join("partition").exists() { "../dev" } else { "dev" };
        Some(fs::read_to_string(device.join(file)).ok()?.trim().into())
    }

    pub(crate) fn block_device(&self) -> Option<String> {
        let target = fs::read_link(format!("/sys/dev/block/{}", self.device)).ok()?;
        Some(target.file_name()?.to_str()?.into())
    }
}

fn field(path: &str, name: &str) -> Option<String> {
    let text = fs::read_to_string(path).ok()?;
    let line = text.lines().find(|line| line.starts_with(name))?;
    Some(line.split_once(':')?.1.trim().into())
}

/// Returns a Markdown list that describes this machine.
pub(crate) fn describe(data: &Mount) -> String {
    let cpu = field("/proc/cpuinfo", "model name").unwrap_or_else(|| std::env::consts::ARCH.into());
    let cores = thread::available_parallelism().map_or(0, usize::from);
    let kib =
        field("/proc/meminfo", "MemTotal").and_then(|it| it.strip_suffix(" kB")?.parse().ok());
    let gib = kib.unwrap_or(f64::NAN) / f64::from(1 << 20);
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    [
        format!("- CPU: {cpu}, {cores} logical cores\n"),
        format!("- Memory: {gib:.1} GiB\n"),
        format!("- File system: {}\n", data.file_system),
        format!("- Kernel: Linux {}\n", kernel.trim()),
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_innermost_and_latest_mount_is_found() {
        let table = "1 0 254:0 / / rw - ext4 /dev/vda rw\n\
                     2 1 254:1 / /my\\040data rw shared:1 - xfs /dev/vdb rw\n\
                     3 1 0:20 / /my\\040data rw - tmpfs none rw\n";
        let file_system = |path| Mount::find(table, Path::new(path)).unwrap().file_system;
        assert_eq!(file_system("/my data/bench"), "tmpfs");
        assert_eq!(file_system("/my database"), "ext4");
    }
}
