//! Reads the memory of the machine and the limits of the cgroup.

use std::{cell::Cell, fs, io::ErrorKind};

const CGROUPS: &str = "/sys/fs/cgroup";

/// The memory that this process can use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Available {
    /// Above this, it is throttled or swapped.
    pub(crate) soft_bytes: u64,
    /// Above this, it is killed.
    pub(crate) hard_bytes: u64,
}

impl Available {
    /// Returns `None` if it is unknown. Blocks.
    pub(crate) fn detect() -> Option<Self> {
        Self::from_files(|path| fs::read_to_string(path).ok())
    }

    /// Like [`detect`](Self::detect), but also returns `None` if a limit may have been missed, as for lack
    /// of file descriptors.
    pub(crate) fn detect_again() -> Option<Self> {
        let has_failed = Cell::new(false);
        let available = Self::from_files(|path| {
            let text = fs::read_to_string(path).map_err(|error| error.kind());
            let is_final =
                matches!(text, Ok(_) | Err(ErrorKind::NotFound | ErrorKind::PermissionDenied));
            has_failed.set(has_failed.get() || !is_final);
            text.ok()
        });
        available.filter(|_| !has_failed.get())
    }

    fn from_files(read: impl Fn(&str) -> Option<String>) -> Option<Self> {
        let dirs = cgroup_dirs(&read("/proc/self/cgroup").unwrap_or_default());
        let files = |name: &str| {
            Vec::from_iter(dirs.iter().filter_map(|dir| read(&format!("{dir}/{name}"))))
        };
        let smallest = |texts: &[String], field: &str| {
            texts.iter().filter_map(|text| number(text, field)).min()
        };
        let meminfo = read("/proc/meminfo").unwrap_or_default();
        let machine = |field| number(&meminfo, field).map(|kib| kib.saturating_mul(1024));
        let version_1 = files("memory.limit_in_bytes");
        // A container cannot see its ancestors, but version 1 reports their limits here.
        let stat = |dir| read(&format!("{dir}/memory.stat"));
        let stats = Vec::from_iter(dirs.iter().filter(|_| !version_1.is_empty()).find_map(stat));
        let resident = [
            machine("MemTotal:"),
            smallest(&files("memory.max"), ""),
            smallest(&version_1, ""),
            smallest(&stats, "hierarchical_memory_limit "),
        ];
        let resident = resident.into_iter().flatten().min()?;
        let soft_bytes =
            smallest(&files("memory.high"), "").map_or(resident, |high| high.min(resident));

        let swap = machine("SwapTotal:").unwrap_or(0);
        // A cgroup with a swappiness of 0 kills the process instead of swapping it out. Version 2
        // uses the setting of the machine.
        let swappiness = || {
            let own = files("memory.swappiness").into_iter().next();
            number(&own.or_else(|| read("/proc/sys/vm/swappiness"))?, "")
        };
        if swap == 0 || (Some(resident) != machine("MemTotal:") && swappiness() == Some(0)) {
            return Some(Self { soft_bytes, hard_bytes: resident });
        }
        let totals = [
            smallest(&files("memory.swap.max"), "").map(|swap| resident.saturating_add(swap)),
            smallest(&files("memory.memsw.limit_in_bytes"), ""),
            smallest(&stats, "hierarchical_memsw_limit "),
        ];
        let hard_bytes = totals.into_iter().flatten().fold(resident.saturating_add(swap), u64::min);
        Some(Self { soft_bytes, hard_bytes })
    }
}

/// The memory above which this process is killed, or `None` if that is unknown.
#[must_use]
pub fn detected_hard_limit() -> Option<u64> {
    Available::detect().map(|available| available.hard_bytes)
}

/// Warns if the cgroup throttles the process before the budget of `limit_bytes` rejects anything. Blocks.
pub(crate) fn warn_if_throttled(limit_bytes: Option<u64>) {
    if let Some(memory_high_bytes) =
        throttled_below(limit_bytes, |path| fs::read_to_string(path).ok())
    {
        tracing::warn!(
            memory_limit_bytes = limit_bytes,
            memory_high_bytes,
            "the cgroup's memory.high is below the memory limit, so this member can stall before \
             it rejects writes; set --memory-limit-bytes to memory.high",
        );
    }
}

fn throttled_below(limit_bytes: Option<u64>, read: impl Fn(&str) -> Option<String>) -> Option<u64> {
    let dirs = cgroup_dirs(&read("/proc/self/cgroup").unwrap_or_default());
    let high =
        dirs.iter().filter_map(|dir| number(&read(&format!("{dir}/memory.high"))?, "")).min();
    high.filter(|high| Some(*high) < limit_bytes)
}

/// The number in the first line that starts with `field`. An unlimited cgroup reports `max`, or a very
/// large number.
fn number(text: &str, field: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(field))?.split_whitespace().next()?.parse().ok()
}

/// The directories of this process's cgroup, and then of its ancestors.
fn cgroup_dirs(groups: &str) -> Vec<String> {
    let mut dirs = Vec::new();
    for line in groups.lines() {
        // `0::/path` in version 2, `9:cpu,memory:/path` in version 1.
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(group)) = (fields.next(), fields.next()) else { continue };
        let hierarchy = match controllers {
            "" => "",
            controllers if controllers.split(',').any(|name| name == "memory") => "/memory",
            _ => continue,
        };
        let mut path = group.trim_matches('/');
        while !path.is_empty() {
            dirs.push(format!("{CGROUPS}{hierarchy}/{path}"));
            path = path.rsplit_once('/').map_or("", |(parent, _)| parent);
        }
    }
    // In a container, the process's cgroup is mounted as the root, regardless of its host path.
    dirs.extend([CGROUPS.to_owned(), format!("{CGROUPS}/memory")]);
    dirs
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMINFO: &str = "MemTotal:       16000000 kB\nMemFree:  1 kB\n";

    fn reader(files: &[(&str, &str)]) -> impl Fn(&str) -> Option<String> {
        |path| files.iter().find(|(name, _)| *name == path).map(|(_, text)| (*text).to_owned())
    }

    fn with(files: &[(&str, &str)]) -> Option<u64> {
        Available::from_files(reader(files)).map(|available| available.soft_bytes)
    }

    #[test]
    fn the_hard_limit_ignores_throttling_and_includes_usable_swap() {
        let limit = |files: &[(&str, &str)]| {
            Available::from_files(reader(files)).map(|available| available.hard_bytes)
        };
        let machine = ("/proc/meminfo", "MemTotal: 1000 kB\nSwapTotal: 100 kB\n");
        assert_eq!(limit(&[]), None);
        assert_eq!(limit(&[machine, ("/sys/fs/cgroup/memory.high", "5\n")]), Some(1_126_400));
        let max = ("/sys/fs/cgroup/memory.max", "500\n");
        assert_eq!(limit(&[machine, max]), Some(102_900));
        assert_eq!(limit(&[machine, max, ("/sys/fs/cgroup/memory.swap.max", "0\n")]), Some(500));
        let reluctant = ("/proc/sys/vm/swappiness", "0\n");
        assert_eq!(limit(&[machine, max, reluctant]), Some(500));
        assert_eq!(limit(&[machine, reluctant]), Some(1_126_400), "a full machine still swaps");
        let unlimited = ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n");
        let parent = "rss 1\nhierarchical_memory_limit 500\nhierarchical_memsw_limit 600\n";
        let nested = [machine, unlimited, ("/sys/fs/cgroup/memory/memory.stat", parent)];
        assert_eq!((with(&nested), limit(&nested)), (Some(500), Some(600)));
        let max = ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "500\n");
        let total = ("/sys/fs/cgroup/memory/memory.memsw.limit_in_bytes", "700\n");
        assert_eq!(limit(&[machine, max, total]), Some(700));
        let no_swap = ("/sys/fs/cgroup/memory/memory.swappiness", "0\n");
        assert_eq!(limit(&[machine, max, total, no_swap]), Some(500));
    }

    #[test]
    fn throttling_is_reported_only_below_the_limit() {
        let files = [
            ("/proc/self/cgroup", "0::/a/b\n"),
            ("/sys/fs/cgroup/a/b/memory.high", "max\n"),
            ("/sys/fs/cgroup/a/memory.high", "500\n"),
        ];
        let found =
            [None, Some(500), Some(501)].map(|limit| throttled_below(limit, reader(&files)));
        assert_eq!(found, [None, None, Some(500)]);
        assert_eq!(throttled_below(Some(501), reader(&files[..2])), None);
    }

    #[test]
    fn the_smallest_memory_limit_applies() {
        let machine = ("/proc/meminfo", MEMINFO);
        assert_eq!(with(&[]), None);
        assert_eq!(with(&[machine]), Some(16_384_000_000));
        let unlimited = ("/sys/fs/cgroup/memory.max", "max\n");
        assert_eq!(with(&[machine, unlimited]), Some(16_384_000_000));
        let container = ("/sys/fs/cgroup/memory.max", "536870912\n");
        assert_eq!(with(&[machine, container]), Some(512 << 20));
        let cgroup_v1 = ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n");
        assert_eq!(with(&[machine, cgroup_v1]), Some(16_384_000_000));
        let group = ("/proc/self/cgroup", "0::/system.slice/kontiki.service\n");
        let parent = ("/sys/fs/cgroup/system.slice/memory.max", "1073741824\n");
        assert_eq!(with(&[machine, group, parent]), Some(1 << 30));
        let throttled = ("/sys/fs/cgroup/system.slice/kontiki.service/memory.high", "268435456\n");
        assert_eq!(with(&[machine, group, parent, throttled]), Some(256 << 20));
        let group = ("/proc/self/cgroup", "8:cpu:/x\n9:hugetlb,memory:/docker/a\n0::/y\n");
        let limit = ("/sys/fs/cgroup/memory/docker/a/memory.limit_in_bytes", "536870912\n");
        assert_eq!(with(&[machine, group, limit]), Some(512 << 20));
    }
}
