//! Chooses the data directory of a member that has no absolute one. etcd, its images and Kontiki have
//! different defaults. The wrong one would start an empty cluster, or write outside the volume.

use std::{
    fs,
    io::ErrorKind,
    path::{self, Path, PathBuf},
};

use kontiki_server::{EtcdDirectory, ServerConfig};
use rustix::fs::{Access, access};

use super::image::{self, Container, ETCD_WORKING_DIR};
use crate::program::Program;

const OF_BITNAMI: &str = "/bitnami/etcd/data";

/// The directories that the settings of a member may mean.
#[derive(Debug, Default)]
pub(super) struct DefaultDirs {
    /// Why there is a choice.
    cause: &'static str,
    /// What the settings mean to this program.
    own: PathBuf,
    /// Where another program would have put the data.
    others: Vec<PathBuf>,
    /// Those that a new member prefers to `own`, because they are on volumes.
    mounted: Vec<PathBuf>,
    /// Replaces `own` if that has no data, and would not outlive the container.
    fallback: Option<PathBuf>,
    /// Whether it is worth a warning that none of them has data.
    expects_data: bool,
}

impl DefaultDirs {
    /// For a member without `--data-dir`, whose default is `own`.
    pub(super) fn of_default(own: PathBuf, name: &str, container: Option<&Container>) -> Self {
        let of_etcd = Program::Etcd.data_dir(name);
        let others = vec![of_etcd.clone(), Program::Kontiki.data_dir(name), OF_BITNAMI.into()];
        let mut dirs = Self { cause: "--data-dir is not set", own, others, ..Self::default() };
        let Some(container) = container else { return dirs };
        let of_images = [
            Path::new("/").join(&of_etcd),
            Path::new(ETCD_WORKING_DIR).join(&of_etcd),
            "/default.etcd".into(),
            OF_BITNAMI.into(),
        ];
        dirs.others.extend(of_images.clone());
        // A configuration file replaces the image's variable.
        let is_of_image = dirs.own == Path::new(image::DATA_DIR.1);
        if is_of_image || !container.is_on_volume(&dirs.own) {
            dirs.mounted
                .extend(of_images.into_iter().filter(|dir| container.is_on_other_volume(dir)));
            dirs.fallback = (!is_of_image).then(|| image::DATA_DIR.1.into());
        }
        dirs
    }

    /// For a relative `--data-dir`, which etcd's image resolves in another working directory.
    pub(super) fn of_relative(own: PathBuf, container: &Container) -> Self {
        let of_etcd = Path::new(ETCD_WORKING_DIR).join(&own);
        let is_preferred = container.is_on_volume(&of_etcd) && !container.is_on_volume(&own);
        Self {
            cause: "--data-dir is relative",
            own,
            mounted: Vec::from_iter(is_preferred.then(|| of_etcd.clone())),
            others: vec![of_etcd],
            fallback: None,
            expects_data: true,
        }
    }

    /// Returns the directory to use instead of `own`, if any, and explains it in `warnings`.
    pub(super) fn choose(
        &self,
        adopts: bool,
        warnings: &mut Vec<String>,
    ) -> Result<Option<PathBuf>, String> {
        let cause = self.cause;
        let own = resolve(&self.own);
        let mut warn_of_fallback = |used: &Path| {
            let ignored = self.fallback.iter().filter(|dir| resolve(dir) != used && has_data(dir));
            warnings.extend(ignored.map(|dir| ignoring(&dir.to_string_lossy(), used)));
        };
        let mut found = distinct(&self.others);
        found.retain(|dir| *dir != own && has_member(dir) && has_data(dir));
        let list = list(&found);
        if has_data(&own) {
            warn_of_fallback(&own);
            if adopts && found.iter().any(|dir| EtcdDirectory::new(dir, None).awaits_adoption()) {
                return Err(format!(
                    "--adopt-etcd: both {} and {list} have data; set --data-dir to one",
                    own.display()
                ));
            }
            if !found.is_empty() {
                warnings.push(ignoring(&list, &own));
            }
            Ok(None)
        } else if found.is_empty() {
            self.place_new_member(warnings)
        } else if found.len() == 1 {
            warn_of_fallback(&found[0]);
            warnings.push(format!("{cause}; using the existing data in {list}"));
            Ok(found.pop())
        } else {
            Err(format!("{cause}, and {list} have data; set it to one of them"))
        }
    }

    fn place_new_member(&self, warnings: &mut Vec<String>) -> Result<Option<PathBuf>, String> {
        let cause = self.cause;
        if self.fallback.as_deref().is_some_and(has_data) {
            return Ok(self.fallback.clone());
        }
        if self.expects_data {
            let searched = list(&distinct(self.others.iter().chain([&self.own])));
            warnings.push(format!(
                "{cause}, and there is no data in {searched}; unless this member is new, stop it and \
                 set an absolute path"
            ));
        }
        let mut mounted = distinct(&self.mounted);
        let list = list(&mounted);
        match &mounted[..] {
            [] => Ok(self.fallback.clone()),
            [dir] if dir.parent().is_some_and(has_data) => Err(format!(
                "{cause}, and the parent of {list} has data; set --data-dir to that parent"
            )),
            [dir] if is_writable(dir) => {
                // Several members can share a volume, so this is no proof of a mistake.
                let beside = dir.parent().into_iter().flat_map(subdirectories);
                warnings.extend(beside.filter(|it| has_member(it) && has_data(it)).map(|it| {
                    format!(
                        "starting empty beside the data in {}; set --data-dir to use it",
                        it.display()
                    )
                }));
                warnings.push(format!("{cause}; storing the data in {list}, on etcd's volume"));
                Ok(mounted.pop())
            }
            [_] => Err(format!(
                "{cause}, and this user cannot write to {list} on etcd's volume; run the container \
                 as the volume's owner, or set --data-dir to another absolute path"
            )),
            _ => Err(format!("{cause}, and {list} are on volumes; set --data-dir to one of them")),
        }
    }
}

/// Returns the directory that a relative `--wal-dir` means in etcd's image, unless ours has a log or
/// is as durable.
pub(super) fn wal_dir_of_etcd(own: &Path, container: &Container) -> Option<PathBuf> {
    let of_etcd = Path::new(ETCD_WORKING_DIR).join(own);
    let is_more_durable = container.is_on_volume(&of_etcd) && !container.is_on_volume(own);
    (!has_files(own) && (has_files(&of_etcd) || is_more_durable)).then_some(of_etcd)
}

fn ignoring(ignored: &str, used: &Path) -> String {
    let used = used.display();
    format!("ignoring the data in {ignored}, because {used} has data too; set --data-dir to choose")
}

/// As in [`has_member`], a directory that cannot be read counts.
fn has_files(dir: &Path) -> bool {
    match fs::read_dir(dir) {
        Ok(entries) => entries.flatten().any(|entry| entry.file_name() != "lost+found"),
        Err(error) => error.kind() == ErrorKind::PermissionDenied,
    }
}

fn subdirectories(dir: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    entries.filter(|path| fs::read_dir(path).is_ok())
}

fn resolve(dir: &Path) -> PathBuf {
    dir.canonicalize().or_else(|_| path::absolute(dir)).unwrap_or_else(|_| dir.to_owned())
}

fn distinct<'a>(dirs: impl IntoIterator<Item = &'a PathBuf>) -> Vec<PathBuf> {
    let mut dirs: Vec<PathBuf> = dirs.into_iter().map(|dir| resolve(dir)).collect();
    dirs.sort();
    dirs.dedup();
    dirs
}

fn list(dirs: &[PathBuf]) -> String {
    Vec::from_iter(dirs.iter().map(|dir| dir.to_string_lossy())).join(" and ")
}

/// Whether this user can create `dir`, or files in it.
fn is_writable(dir: &Path) -> bool {
    let existing = dir.ancestors().find(|dir| dir.exists());
    existing.is_some_and(|dir| access(dir, Access::WRITE_OK | Access::EXEC_OK).is_ok())
}

/// etcd's directory is private to its user, so one that cannot be read counts.
fn has_member(dir: &Path) -> bool {
    dir.join("member")
        .try_exists()
        .unwrap_or_else(|error| error.kind() == ErrorKind::PermissionDenied)
}

fn has_data(dir: &Path) -> bool {
    ServerConfig { data_dir: dir.to_owned(), ..ServerConfig::default() }.has_data()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(dir: &Path) {
        fs::create_dir_all(dir.join("member/snap")).unwrap();
        fs::write(dir.join("member/snap/db"), "").unwrap();
    }

    fn container(mount_points: &[&str]) -> Container {
        let line = |at| format!("1 2 0:3 / {at} rw - ext4 /dev/a rw\n");
        Container::with_mounts(&["/"].iter().chain(mount_points).map(line).collect::<String>())
    }

    #[test]
    fn another_default_is_used_only_if_no_other_has_data() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().canonicalize().unwrap().join(name);
        let choose = |adopts| {
            let others = ["a", "./a", "b", "own"].map(path).to_vec();
            let dirs = DefaultDirs { own: path("own"), others, ..DefaultDirs::default() };
            dirs.choose(adopts, &mut Vec::new())
        };
        fs::create_dir_all(path("b/member")).unwrap();
        assert_eq!(choose(false), Ok(None));
        fill(&path("a"));
        assert_eq!(choose(false), Ok(Some(path("a"))));
        fill(&path("b"));
        assert!(choose(false).unwrap_err().contains("set it to one of them"));
        fill(&path("own"));
        assert!(choose(true).unwrap_err().contains("both"));
        assert_eq!(choose(false), Ok(None));
    }

    #[test]
    fn only_a_member_without_data_moves_to_a_volume() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().canonicalize().unwrap().join(name);
        let choose = |mounted: &[&str]| {
            let mounted = mounted.iter().map(|name| path(name)).collect();
            let fallback = Some(path("fallback"));
            let dirs =
                DefaultDirs { own: path("own"), mounted, fallback, ..DefaultDirs::default() };
            dirs.choose(false, &mut Vec::new())
        };
        assert_eq!(choose(&[]), Ok(Some(path("fallback"))));
        assert_eq!(choose(&["a", "a"]), Ok(Some(path("a"))));
        assert!(choose(&["a", "b"]).unwrap_err().contains("--data-dir"));
        fill(&path("fallback"));
        assert_eq!(choose(&["a", "b"]), Ok(Some(path("fallback"))));
        fill(&path("own"));
        assert_eq!(choose(&["a", "b"]), Ok(None));
    }

    #[test]
    fn other_data_is_not_ignored_silently() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().canonicalize().unwrap().join(name);
        let choose = || {
            let (mounted, fallback) = (vec![path("volume/a")], Some(path("fallback")));
            let dirs =
                DefaultDirs { own: path("own"), mounted, fallback, ..DefaultDirs::default() };
            let mut warnings = Vec::new();
            dirs.choose(false, &mut warnings).map(|_| warnings.concat())
        };
        fill(&path("volume/b"));
        assert!(choose().unwrap().contains("beside the data in"));
        fill(&path("volume"));
        assert!(choose().unwrap_err().contains("that parent"));
        fill(&path("own"));
        assert_eq!(choose().unwrap(), "");
        fill(&path("fallback"));
        assert!(choose().unwrap().contains("ignoring the data in"));
    }

    #[test]
    fn a_relative_log_directory_is_on_a_volume() {
        let working_dir = std::env::current_dir().unwrap();
        let own = working_dir.join("no-log");
        let choose =
            |name: &str, mounts: &[&str]| wal_dir_of_etcd(name.as_ref(), &container(mounts));
        assert_eq!(choose("no-log", &[]), None);
        assert_eq!(choose("no-log", &[ETCD_WORKING_DIR]), Some("/var/lib/etcd/no-log".into()));
        assert_eq!(choose("no-log", &[ETCD_WORKING_DIR, own.to_str().unwrap()]), None);
        assert_eq!(choose("src", &[ETCD_WORKING_DIR]), None, "existing files win");
    }

    #[test]
    fn each_volume_of_etcd_has_one_directory() {
        for (mount_point, expected) in [
            ("/var/lib/etcd", Some("/var/lib/etcd/n1.etcd")),
            ("/bitnami", Some(OF_BITNAMI)),
            ("/bitnami/etcd/data", Some(OF_BITNAMI)),
            ("/default.etcd", Some("/default.etcd")),
            ("/n1.etcd", Some("/n1.etcd")),
            ("/bitnami/etcd/conf", None),
            ("/var/lib", Some("/var/lib/etcd/n1.etcd")),
        ] {
            let container = container(&["/var/lib/kontiki", mount_point]);
            let dirs = DefaultDirs::of_default(image::DATA_DIR.1.into(), "n1", Some(&container));
            assert_eq!(dirs.mounted, Vec::from_iter(expected.map(PathBuf::from)), "{mount_point}");
        }
    }

    #[test]
    fn a_working_directory_on_a_volume_is_kept() {
        let working_dir = std::env::current_dir().unwrap();
        let container = container(&[ETCD_WORKING_DIR, working_dir.to_str().unwrap()]);
        let dirs = DefaultDirs::of_default("n1.etcd".into(), "n1", Some(&container));
        assert_eq!((dirs.mounted, dirs.fallback), (Vec::new(), None));
        assert!(DefaultDirs::of_relative("data".into(), &container).mounted.is_empty());
    }
}
