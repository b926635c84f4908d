//! Recognizes the container image and its volumes. The values are those of `packaging/Containerfile`.

use std::{
    ffi::OsString,
    fs,
    path::{self, Path, PathBuf},
};

use super::{root_password, settings::Variables};

/// The variables that the image sets, with their values.
pub(super) const DATA_DIR: (&str, &str) = ("ETCD_DATA_DIR", "/var/lib/kontiki/data");
const HEALTH_SOCKET: (&str, &str) = ("KONTIKI_HEALTH_SOCKET", "/dev/shm/kontiki-health.sock");

/// The working directory of etcd's image. Ours is `/`.
pub(super) const ETCD_WORKING_DIR: &str = "/var/lib/etcd";

/// Who may use the client port of a container that sets no `--listen-client-urls`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Exposure {
    /// It listens only on localhost, as in etcd's image.
    #[default]
    Localhost,
    /// It listens on all addresses because of a root password. That password has no effect on an
    /// existing cluster, so remote clients are served only while authentication is enabled.
    Authenticated,
    /// It listens on all addresses, and the operator has accepted anonymous access.
    Open,
}

impl Exposure {
    /// Bitnami's image listens on all addresses, and does not start without one of these variables.
    pub(super) fn of(variables: &Variables) -> Self {
        let is_yes = |value: &OsString| {
            ["yes", "true", "1"].iter().any(|yes| value.eq_ignore_ascii_case(yes))
        };
        let is_set = |name: &&str| variables.get(*name).is_some_and(|value| !value.is_empty());
        if variables.get("ALLOW_NONE_AUTHENTICATION").is_some_and(is_yes) {
            Self::Open
        } else if root_password::VARIABLES.iter().any(is_set) {
            Self::Authenticated
        } else {
            Self::Localhost
        }
    }
}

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
        for (name, value) in [DATA_DIR, HEALTH_SOCKET] {
            assert!(
                file.split_whitespace().any(|word| word == format!("{name}={value}")),
                "{name}"
            );
        }
        let mut instructions = file.lines().filter(|line| !line.starts_with('#'));
        assert!(
            !instructions.any(|line| line.contains("_URLS=")),
            "the image must not open a port"
        );
    }
}
