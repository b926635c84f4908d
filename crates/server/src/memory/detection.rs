//! Memory budgets derived from physical memory and cgroup limits.

use std::fs;

const CGROUPS: &str = "/sys/fs/cgroup";

/// The value cache defaults to a quarter of the memory limit.
const CACHE_DIVISOR: u64 = 4;

/// The cap on the default cache size. Further memory is better used elsewhere.
const CACHE_BYTES_MAX: u64 = 1 << 30;

/// Client requests and responses may use an eighth of the memory limit.
const CLIENT_DIVISOR: u64 = 8;

/// The minimum client budget, which fits a few large requests.
const CLIENT_BYTES_MIN: u64 = 64 << 20;
const CLIENT_BYTES_MAX: u64 = 512 << 20;

/// The cache size when the memory limit is unknown.
const CACHE_BYTES_UNKNOWN: u64 = 256 << 20;

/// The memory that this process can use without being throttled or swapped, or `None` if that is
/// unknown. It sizes caches.
pub(crate) fn detected_limit() -> Option<u64> {
    memory(read_file)
}

/// The memory above which this process is killed, or `None` if that is unknown.
#[must_use]
pub fn detected_hard_limit() -> Option<u64> {
    hard_limit(read_file)
}

fn read_file(path: &str) -> Option<String> {
    fs::read_to_string(path).ok()
}

/// The default size of the value cache, for a member with the memory `limit`.
pub(crate) fn default_cache_bytes(limit: Option<u64>) -> usize {
    cache_bytes(limit.into_iter().chain(detected_limit()).min())
}

/// The memory budget for in-flight requests and responses.
pub(crate) fn client_bytes_max(limit: Option<u64>) -> usize {
    let bytes =
        limit.or_else(detected_limit).map_or(CLIENT_BYTES_MIN, |bytes| bytes / CLIENT_DIVISOR);
    usize::try_from(bytes.clamp(CLIENT_BYTES_MIN, CLIENT_BYTES_MAX)).unwrap_or(usize::MAX)
}

fn cache_bytes(memory: Option<u64>) -> usize {
    let bytes = memory.map_or(CACHE_BYTES_UNKNOWN, |bytes| bytes / CACHE_DIVISOR);
    usize::try_from(bytes.min(CACHE_BYTES_MAX)).unwrap_or(usize::MAX)
}

/// The minimum of physical memory and this process's cgroup limits, or `None` if all are unknown.
/// Includes `memory.high`, above which the process is throttled.
fn memory(read: impl Fn(&str) -> Option<String>) -> Option<u64> {
    let limits = cgroup_values(&read, &["memory.max", "memory.high", "memory.limit_in_bytes"]);
    meminfo(&read, "MemTotal:").into_iter().chain(limits).min()
}

/// The minimum of physical memory and the hard cgroup limits, plus the swap that the process may use.
fn hard_limit(read: impl Fn(&str) -> Option<String>) -> Option<u64> {
    let limits = cgroup_values(&read, &["memory.max", "memory.limit_in_bytes"]);
    let resident = meminfo(&read, "MemTotal:").into_iter().chain(limits).min()?;
    let swap = match cgroup_values(&read, &["memory.swappiness"]).first() {
        // In version 1, the process is then killed instead of being swapped out.
        Some(0) => 0,
        _ => meminfo(&read, "SwapTotal:").unwrap_or(0),
    };
    let swap = cgroup_values(&read, &["memory.swap.max"]).into_iter().fold(swap, u64::min);
    let totals = cgroup_values(&read, &["memory.memsw.limit_in_bytes"]);
    Some(totals.into_iter().fold(resident.saturating_add(swap), u64::min))
}

fn meminfo(read: impl Fn(&str) -> Option<String>, name: &str) -> Option<u64> {
    let text = read("/proc/meminfo")?;
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib * 1024)
}

/// The numbers in the files `names` of this process's cgroup, and then of its ancestors.
fn cgroup_values(read: impl Fn(&str) -> Option<String>, names: &[&str]) -> Vec<u64> {
    let mut dirs = Vec::new();
    for line in read("/proc/self/cgroup").unwrap_or_default().lines() {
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
    let paths = dirs.iter().flat_map(|dir| names.iter().map(move |name| format!("{dir}/{name}")));
    // An unlimited cgroup reports `max` or a very large number.
    paths.filter_map(|path| read(&path)?.trim().parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMINFO: &str = "MemTotal:       16000000 kB\nMemFree:  1 kB\n";

    fn reader(files: &[(&str, &str)]) -> impl Fn(&str) -> Option<String> {
        |path| files.iter().find(|(name, _)| *name == path).map(|(_, text)| (*text).to_owned())
    }

    fn with(files: &[(&str, &str)]) -> Option<u64> {
        memory(reader(files))
    }

    #[test]
    fn the_hard_limit_ignores_throttling_and_includes_usable_swap() {
        let limit = |files: &[(&str, &str)]| hard_limit(reader(files));
        let machine = ("/proc/meminfo", "MemTotal: 1000 kB\nSwapTotal: 100 kB\n");
        assert_eq!(limit(&[]), None);
        assert_eq!(limit(&[machine, ("/sys/fs/cgroup/memory.high", "5\n")]), Some(1_126_400));
        let max = ("/sys/fs/cgroup/memory.max", "500\n");
        assert_eq!(limit(&[machine, max]), Some(102_900));
        assert_eq!(limit(&[machine, max, ("/sys/fs/cgroup/memory.swap.max", "0\n")]), Some(500));
        let max = ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "500\n");
        let total = ("/sys/fs/cgroup/memory/memory.memsw.limit_in_bytes", "700\n");
        assert_eq!(limit(&[machine, max, total]), Some(700));
        let no_swap = ("/sys/fs/cgroup/memory/memory.swappiness", "0\n");
        assert_eq!(limit(&[machine, max, total, no_swap]), Some(500));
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

    #[test]
    fn the_cache_uses_a_quarter_of_memory_up_to_a_gibibyte() {
        assert_eq!(cache_bytes(Some(1 << 30)), 256 << 20);
        assert_eq!(cache_bytes(Some(64 << 30)), 1 << 30);
        assert_eq!(cache_bytes(None), 256 << 20);
    }
}
