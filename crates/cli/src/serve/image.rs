//! Recognizes the container image and its volumes. The values are those of `packaging/Containerfile`.

use std::{
    fs,
    path::{self, Path, PathBuf},
};

use super::settings::Variables;

/// The variables that the image sets, with their values.
pub(super) const DATA_DIR: (&str, &str) = ("ETCD_DATA_DIR", "/var/lib/kontiki/data");
pub(super) const CLIENT_URLS: (&str, &str) = ("ETCD_LISTEN_CLIENT_URLS", "http://0.0.0.0:2379");
const HEALTH_SOCKET: (&str, &str) = ("KONTIKI_HEALTH_SOCKET", "/dev/shm/kontiki-health.sock");

/// The working directory of etcd's image. Ours is `/`.
pub(super) const ETCD_WORKING_DIR: &str = "/var/lib/etcd";

/// How to close the port that [`CLIENT_URLS`] opens.
pub(super) const OPEN_PORT_ADVICE: &str = "enable authentication, or set \
                                           ETCD_LISTEN_CLIENT_URLS=http://localhost:2379 as in etcd";

/// The container that this process runs in.
#[derive(Debug)]
pub(super) struct Container {
    mount_points: Vec<PathBuf>,
}

impl Container {
    /// Returns `None` outside the image. A deployment may have overridden one of its variables.
    pub(super) fn detect(variables: &Variables) -> Option<Self> {
        let is_set =
            |(name, value): (&str, &str)| variables.get(name).is_some_and(|set| set == value);
        [DATA_DIR, HEALTH_SOCKET].into_iter().any(is_set).then(|| {
            let mounts = fs::read("/proc/self/mountinfo").unwrap_or_default();
            Self::with_mounts(&String::from_utf8_lossy(&mounts))
        })
    }

    /// Parses `mountinfo`, whose fifth field is the mount point.
    pub(super) fn with_mounts(mounts: &str) -> Self {
        let mount_point = |line: &str| Some(line.split(' ').nth(4)?.replace("\\040", " ").into());
        Self { mount_points: mounts.lines().filter_map(mount_point).collect() }
    }

    /// Whether `dir` outlives the container. A derived image can also contain a plain directory.
    pub(super) fn is_on_volume(&self, dir: &Path) -> bool {
        self.volume_of(dir).is_some()
    }

    /// Whether `dir` is on a volume other than that of the image's own data directory.
    pub(super) fn is_on_other_volume(&self, dir: &Path) -> bool {
        let own = self.volume_of(Path::new(DATA_DIR.1));
        self.volume_of(dir).is_some_and(|volume| Some(volume) != own)
    }

    fn volume_of(&self, dir: &Path) -> Option<&PathBuf> {
        let dir = path::absolute(dir).unwrap_or_default();
        let volumes = self.mount_points.iter().filter(|at| at.parent().is_some());
        volumes.filter(|at| dir.starts_with(at)).max_by_key(|at| at.as_os_str().len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_image_sets_these_variables() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/Containerfile");
        let file = fs::read_to_string(path).unwrap();
        for (name, value) in [DATA_DIR, CLIENT_URLS, HEALTH_SOCKET] {
            assert!(file.contains(&format!(" {name}={value} ")), "{name}");
        }
    }
}
