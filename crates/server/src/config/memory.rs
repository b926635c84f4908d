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

/// The memory that this process may use, or `None` if that is unknown.
pub(crate) fn detected_limit() -> Option<u64> {
    memory(|path| fs::read_to_string(path).ok())
}

/// The default size of the value cache.
pub(crate) fn default_cache_bytes() -> usize {
    cache_bytes(detected_limit())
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
fn memory(read: impl Fn(&str) -> Option<String>) -> Option<u64> {
    let machine = read("/proc/meminfo").and_then(|text| {
        let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
        let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
        Some(kib * 1024)
    });
    // In a container, the process's cgroup is mounted as the root, regardless of its host path.
    let mut limits = limit_paths("", "");
    limits.extend(limit_paths("memory", ""));
    for line in read("/proc/self/cgroup").unwrap_or_default().lines() {
        // `0::/path` in version 2, `9:cpu,memory:/path` in version 1.
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(group)) = (fields.next(), fields.next()) else { continue };
        let hierarchy = match controllers {
            "" => "",
            controllers if controllers.split(',').any(|name| name == "memory") => "memory",
            _ => continue,
        };
        // The limits of all ancestor cgroups apply too.
        let mut path = group.trim_matches('/');
        while !path.is_empty() {
            limits.extend(limit_paths(hierarchy, path));
            path = path.rsplit_once('/').map_or("", |(parent, _)| parent);
        }
    }
    // An unlimited cgroup reports `max` or a very large number.
    let limits = limits.iter().filter_map(|path| read(path)?.trim().parse().ok());
    machine.into_iter().chain(limits).min()
}

/// The paths of a cgroup's memory limit files. Includes `memory.high`, above which it is throttled.
fn limit_paths(hierarchy: &str, group: &str) -> Vec<String> {
    let names: &[&str] = match hierarchy {
        "" => &["memory.max", "memory.high"],
        _ => &["memory.limit_in_bytes"],
    };
    let parts = [CGROUPS, hierarchy, group].into_iter().filter(|part| !part.is_empty());
    let dir = parts.collect::<Vec<_>>().join("/");
    names.iter().map(|name| format!("{dir}/{name}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMINFO: &str = "MemTotal:       16000000 kB\nMemFree:  1 kB\n";

    fn with(files: &[(&str, &str)]) -> Option<u64> {
        memory(|path| {
            files.iter().find(|(name, _)| *name == path).map(|(_, text)| (*text).to_owned())
        })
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
