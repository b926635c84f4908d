//! The layout and ownership of `--data-dir`. Keep `docs/operations/` in sync with it.

use std::{
    fs,
    io::{self, ErrorKind},
    os::unix::fs::{DirBuilderExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
};

use kontiki::{
    Disk, Identity, RealDisk,
    storage::{DiskLock, SmallFile},
};

use super::{etcd::files::EtcdFiles, links};
use crate::{ServerConfig, StartError, config::ConfigError, error::EtcdDataError, platform};

/// The directory that holds this member's state.
pub(crate) fn member_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("member")
}

/// The directory of the Raft log, votes and snapshots.
pub(crate) fn log_dir(data_dir: &Path) -> PathBuf {
    member_dir(data_dir).join("raft")
}

/// The directory of the key-value store.
pub(crate) fn store_dir(data_dir: &Path) -> PathBuf {
    member_dir(data_dir).join("store")
}

/// The quarantine directory next to a corrupt store. `number` starts at 1.
pub(crate) fn damaged_store_dir(store_dir: &Path, number: u32) -> PathBuf {
    let mut name = store_dir.as_os_str().to_owned();
    name.push(format!(".damaged-{number}"));
    name.into()
}

/// The quarantine directory inside a store that is a mount point.
pub(crate) fn damaged_within(store_dir: &Path, number: u32) -> PathBuf {
    store_dir.join(format!("damaged-{number}"))
}

/// Reads the identity in a data directory, or `None` if it is unused. Rejects another program's
/// directory and an unfinished restore, where the server would start empty and appear healthy.
pub(crate) fn identity(data_dir: &Path) -> Result<Option<Identity>, StartError> {
    let of_dir = |dir: &Path| {
        Identity::of_dir(&RealDisk, dir)
            .map_err(|source| StartError::DataDir { path: dir.to_owned(), source: source.into() })
    };
    // The checks below would take a directory of another user for an empty one.
    let is_restoring = restore_marker(data_dir)
        .try_exists()
        .map_err(|source| StartError::DataDir { path: data_dir.to_owned(), source })?;
    let etcd = EtcdFiles::of(data_dir);
    if !is_restoring && let Some(identity) = of_dir(&log_dir(data_dir))? {
        // Someone has removed the guard after an adoption, so etcd's data may be the newer one.
        if etcd.is_superseded() || (etcd.is_live() && etcd.is_sealed()) {
            let source = EtcdDataError::BothFormats;
            return Err(StartError::Adoption { dir: data_dir.to_owned(), source });
        }
        return Ok(Some(identity));
    }
    let whose = if etcd.is_live() || (etcd.is_sealed() && is_restoring) {
        "an etcd data directory. To convert the data of a single member, set \
         KONTIKI_ADOPT_ETCD=true or --adopt-etcd. For several members, see \
         docs/operations/migrating-from-etcd.md"
    } else if is_restoring {
        "an incomplete restore; rerun `kontiki snapshot restore` with the same file and directory"
    } else if etcd.is_sealed() {
        "an adopted directory that has lost member/raft. etcd's files in it are outdated, and are \
         not adopted again; check that all disks are mounted, or restore a backup"
    } else if etcd.exist() {
        "an etcd data directory without its database; check that all disks are mounted, or restore \
         a backup"
    } else if of_dir(&data_dir.join("raft"))?.is_some() {
        "inside a Kontiki data directory; specify its parent directory"
    } else if of_dir(data_dir)?.is_some() {
        "the data directory of an application that embeds the kontiki library; use another \
         directory"
    } else {
        return Ok(None);
    };
    Err(StartError::Foreign { dir: data_dir.to_owned(), whose })
}

fn restore_marker(data_dir: &Path) -> PathBuf {
    member_dir(data_dir).join("restoring")
}

/// A restore in progress. Its marker file prevents a server from starting on incomplete data.
pub(crate) struct Restoring {
    data_dir: PathBuf,
    /// Excludes concurrent restores.
    _lock: Box<dyn DiskLock>,
}

fn is_empty(dir: &Path) -> io::Result<bool> {
    match fs::read_dir(dir) {
        Ok(mut entries) => Ok(entries.next().is_none()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(true),
        Err(error) => Err(error),
    }
}

impl Restoring {
    /// Whether a restore or an adoption is in progress, or was interrupted.
    pub(crate) fn is_marked(data_dir: &Path) -> bool {
        restore_marker(data_dir).exists()
    }

    /// Whether the directory has data other than that of an interrupted restore.
    pub(crate) fn is_occupied(data_dir: &Path) -> io::Result<bool> {
        let etcd = EtcdFiles::of(data_dir);
        let is_interrupted = Self::is_marked(data_dir) && !etcd.is_live() && !etcd.is_sealed();
        Ok(!is_interrupted && !is_empty(data_dir)?)
    }

    /// Starts a restore or restarts an interrupted one. Returns `None` if the directory has other
    /// data.
    pub(crate) fn begin(data_dir: &Path) -> io::Result<Option<Self>> {
        if Self::is_occupied(data_dir)? {
            return Ok(None);
        }
        links::check(data_dir).map_err(io::Error::other)?;
        let restoring = Self::claim(data_dir)?;
        EtcdFiles::of(data_dir).create_guard()?;
        Ok(Some(restoring))
    }

    /// Sets the marker, and deletes the log and the store. They must have no valid data.
    pub(crate) fn claim(data_dir: &Path) -> io::Result<Self> {
        create_private(data_dir)?;
        create_private(&member_dir(data_dir))?;
        let lock = RealDisk.lock(&restore_marker(data_dir))?;
        let restoring = Self { data_dir: data_dir.to_owned(), _lock: lock };
        restoring.clear()?;
        RealDisk.sync_dir(&member_dir(data_dir))?;
        Ok(restoring)
    }

    /// Deletes the log and the store, and keeps the marker.
    pub(crate) fn clear(&self) -> io::Result<()> {
        for dir in [log_dir(&self.data_dir), store_dir(&self.data_dir)] {
            if is_empty(&dir)? {
                continue;
            }
            for entry in fs::read_dir(&dir)? {
                let path = entry?.path();
                if !path.ends_with("lost+found") {
                    if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }?;
                }
            }
            RealDisk.sync_dir(&dir)?;
        }
        Ok(())
    }

    /// Deletes the incomplete data and the marker.
    pub(crate) fn abandon(self) -> io::Result<()> {
        self.clear()?;
        for dir in [log_dir(&self.data_dir), store_dir(&self.data_dir)] {
            drop(fs::remove_dir(dir)); // a link or a mount point stays
        }
        self.finish()
    }

    /// Removes the marker. The restored data must already be durable.
    pub(crate) fn finish(self) -> io::Result<()> {
        fs::remove_file(restore_marker(&self.data_dir))?;
        RealDisk.sync_dir(&member_dir(&self.data_dir))
    }
}

/// A file whose presence records a fact across restarts.
pub(crate) struct Marker(PathBuf);

impl Marker {
    /// Disables `--force-new-cluster` until the next start without the flag.
    pub(crate) fn force_disabled(data_dir: &Path) -> Self {
        Self(member_dir(data_dir).join("force-disabled"))
    }

    /// The founders' IDs were derived from `https` URLs.
    pub(crate) fn https_ids(data_dir: &Path) -> Self {
        Self(member_dir(data_dir).join("https-ids"))
    }

    /// The [`PublishedIdentity`] predates a rebuild, so the member has left the peers that knew it.
    pub(crate) fn rebuilt(data_dir: &Path) -> Self {
        Self(member_dir(data_dir).join("rebuilt"))
    }

    /// No server has started since a restore or a rebuild, so the audit log lacks it.
    pub(crate) fn unaudited(data_dir: &Path) -> Self {
        Self(member_dir(data_dir).join("unaudited"))
    }

    /// This member has bootstrapped its cluster with a root password, and has not served yet.
    pub(crate) fn root_pending(data_dir: &Path) -> Self {
        Self(member_dir(data_dir).join("root-pending"))
    }

    /// The cluster does not depend on unverified connections to `https://` peers.
    pub(crate) fn verifies_peers(data_dir: &Path) -> Self {
        Self(member_dir(data_dir).join("verifies-peers"))
    }

    /// Sets the markers of a new cluster that starts with existing data.
    pub(crate) fn reset_for_restored(data_dir: &Path) -> io::Result<()> {
        // A leftover flag must not split the cluster.
        Self::force_disabled(data_dir).set()?;
        Self::verifies_peers(data_dir).set()?;
        Self::root_pending(data_dir).clear()
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    pub(crate) fn is_set(&self) -> io::Result<bool> {
        self.0.try_exists()
    }

    pub(crate) fn set(&self) -> io::Result<()> {
        SmallFile::new(self.0.clone(), *b"KTKMARKR")
            .replace(&RealDisk, &[])
            .map_err(io::Error::other)
    }

    pub(crate) fn clear(&self) -> io::Result<()> {
        if !self.is_set()? {
            return Ok(());
        }
        fs::remove_file(&self.0)?;
        RealDisk.sync_dir(self.0.parent().unwrap_or(&self.0))
    }
}

/// The name and peer address that this server last published. Stored outside the log, so that
/// unchanged flags do not revert an operator's member update.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PublishedIdentity {
    pub(crate) name: String,
    /// `host:port`.
    pub(crate) peer_address: String,
}

impl PublishedIdentity {
    /// Returns `None` if the file is missing, unreadable or corrupt.
    pub(crate) fn read(data_dir: &Path) -> Option<Self> {
        let content = Self::file(data_dir).read(&RealDisk).ok()??;
        let text = String::from_utf8(content).ok()?;
        let (peer_address, name) = text.split_once('\n')?;
        Some(Self { name: name.to_owned(), peer_address: peer_address.to_owned() })
    }

    pub(crate) fn write(&self, data_dir: &Path) -> io::Result<()> {
        let content = format!("{}\n{}", self.peer_address, self.name);
        Self::file(data_dir).replace(&RealDisk, content.as_bytes()).map_err(io::Error::other)?;
        Marker::rebuilt(data_dir).clear()
    }

    fn file(data_dir: &Path) -> SmallFile {
        SmallFile::new(member_dir(data_dir).join("announced"), *b"KTKANNOU")
    }
}

/// Creates the data directory and checks its file system. With `wal_dir`, the log directory is a
/// symlink to it.
pub(crate) fn prepare(data_dir: &Path, wal_dir: Option<&Path>) -> Result<(), StartError> {
    prepare_dirs(data_dir, wal_dir, [log_dir(data_dir), store_dir(data_dir)])
}

/// Like [`prepare`], without a store.
pub(crate) fn prepare_witness(data_dir: &Path, wal_dir: Option<&Path>) -> Result<(), StartError> {
    prepare_dirs(data_dir, wal_dir, [log_dir(data_dir)])
}

fn prepare_dirs(
    data_dir: &Path,
    wal_dir: Option<&Path>,
    dirs: impl IntoIterator<Item = PathBuf>,
) -> Result<(), StartError> {
    let path = member_dir(data_dir);
    let failed = |source| StartError::DataDir { path: path.clone(), source };
    create_private(data_dir).and_then(|()| create_private(&path)).map_err(failed)?;
    if is_world_accessible(data_dir) && is_world_accessible(&path) {
        tracing::warn!(
            dir = %path.display(),
            "the data directory is readable by all users; restrict it with chmod 700 unless this \
             is intended",
        );
    }
    if let Some(wal_dir) = wal_dir {
        links::link_log(data_dir, wal_dir)?;
    }
    for dir in dirs {
        fs::create_dir_all(&dir).map_err(failed)?; // each may be a separate volume
        check_locks(&RealDisk, &dir)?;
        if let Some(kind) = network_file_system(&dir) {
            tracing::warn!(
                dir = %dir.display(),
                kind,
                "the data directory is on a network file system, which may grant its lock to two \
                 servers at once and corrupt the data; use a local disk, or ensure that only one \
                 server can run",
            );
        }
    }
    Ok(())
}

/// Creates a directory with mode 0700. An existing directory keeps its mode.
pub(super) fn create_private(dir: &Path) -> io::Result<()> {
    if let Some(parent) = dir.parent() {
        fs::create_dir_all(parent)?;
    }
    match fs::DirBuilder::new().mode(0o700).create(dir) {
        Err(_) if dir.is_dir() => Ok(()),
        created => created,
    }
}

/// Whether users other than the owner and the group can access a directory.
fn is_world_accessible(dir: &Path) -> bool {
    fs::metadata(dir).is_ok_and(|found| found.permissions().mode() & 0o007 != 0)
}

/// Requires `flock` support, which prevents two servers from writing to one directory.
fn check_locks(disk: &dyn Disk, dir: &Path) -> Result<(), StartError> {
    match disk.lock(&dir.join("LOCK")) {
        Err(source) if platform::lacks_locks(&source) => {
            Err(StartError::FileSystem { call: "flock", path: dir.to_owned(), source })
        }
        // Other lock errors are reported when the log or the store is opened.
        _ => Ok(()),
    }
}

/// Returns the file system type if `dir` is on a network file system. Linux only.
fn network_file_system(dir: &Path) -> Option<String> {
    let mounts = fs::read_to_string("/proc/self/mountinfo").ok()?;
    network_mount(&mounts, &fs::canonicalize(dir).ok()?)
}

/// Parses `mountinfo` (see proc(5)): field 5 is the mount point, and the type follows ` - `.
fn network_mount(mounts: &str, dir: &Path) -> Option<String> {
    const NETWORK_TYPES: [&str; 13] = [
        "9p",
        "afs",
        "beegfs",
        "ceph",
        "cifs",
        "gfs2",
        "glusterfs",
        "gpfs",
        "lustre",
        "nfs",
        "nfs4",
        "ocfs2",
        "smb3",
    ];
    let mounts = mounts.lines().filter_map(|line| {
        let (mount_point, kind) = line.split_once(" - ")?;
        let mount_point = mount_point.split(' ').nth(4)?.replace("\\040", " ");
        dir.starts_with(&mount_point)
            .then(|| (mount_point.len(), kind.split(' ').next().unwrap_or_default()))
    });
    // The last mount at a mount point shadows earlier ones.
    let (_, kind) = mounts.max_by_key(|(depth, _)| *depth)?;
    let is_network = NETWORK_TYPES.contains(&kind) || kind.starts_with("fuse.");
    is_network.then(|| kind.to_owned())
}

impl ServerConfig {
    /// Validates the configuration.
    ///
    /// # Errors
    ///
    /// Returns the first invalid setting.
    pub fn validate(&self) -> Result<(), ConfigError> {
        self.check(self.has_data()).map(drop)
    }

    /// Returns whether the data directory is in use, so that the bootstrap settings do not apply.
    /// etcd's data and a directory that cannot be read count. Performs blocking I/O.
    #[must_use]
    pub fn has_data(&self) -> bool {
        links::check(&self.data_dir).is_err() || !matches!(identity(&self.data_dir), Ok(None))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kontiki_test_support::{DiskHooks, HookedDisk};

    use rustix::io::Errno;

    use super::*;

    #[test]
    fn an_interrupted_restore_blocks_startup_and_can_be_rerun() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = dir.path().join("data");
        let begun = Restoring::begin(&data_dir).unwrap().unwrap();
        prepare(&data_dir, None).unwrap();
        fs::write(store_dir(&data_dir).join("half"), "").unwrap();
        let busy = Restoring::begin(&data_dir).map(|_| ()).unwrap_err();
        assert_eq!(busy.kind(), ErrorKind::WouldBlock);
        drop(begun);
        let refused = identity(&data_dir).unwrap_err().to_string();
        assert!(refused.contains("rerun `kontiki snapshot restore`"), "{refused}");

        let again = Restoring::begin(&data_dir).unwrap().unwrap();
        assert!(!store_dir(&data_dir).join("half").exists());
        again.finish().unwrap();
        assert_eq!(identity(&data_dir).unwrap(), None);
        assert!(
            Restoring::begin(&data_dir).unwrap().is_none(),
            "a finished restore must not be overwritten"
        );
    }

    #[test]
    fn a_wal_dir_can_be_chosen_only_at_the_first_start() {
        let dir = tempfile::tempdir().unwrap();
        let (data, fast) = (dir.path().join("data"), dir.path().join("fast/wal"));
        prepare(&data, Some(&fast)).unwrap();
        fs::write(log_dir(&data).join("file"), "").unwrap();
        assert!(fast.join("file").exists());
        prepare(&data, Some(&fast)).unwrap();
        prepare(&data, None).unwrap();
        let other = dir.path().join("other");
        let refused = prepare(&data, Some(&other)).unwrap_err().to_string();
        assert!(refused.contains("--wal-dir: the Raft log is already in"), "{refused}");
        let refused = prepare(&other, Some(&fast)).unwrap_err().to_string();
        assert!(refused.contains("is not empty"), "{refused}");
    }

    #[test]
    fn the_published_identity_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(PublishedIdentity::read(dir.path()), None);
        prepare(dir.path(), None).unwrap();
        for name in ["n1", "a name = with, signs"] {
            let published =
                PublishedIdentity { name: name.to_owned(), peer_address: "[::1]:2380".to_owned() };
            published.write(dir.path()).unwrap();
            assert_eq!(PublishedIdentity::read(dir.path()), Some(published));
        }
        fs::write(PublishedIdentity::file(dir.path()).path(), "x").unwrap();
        assert_eq!(PublishedIdentity::read(dir.path()), None);
    }

    #[test]
    fn only_new_directories_get_private_permissions() {
        let dir = tempfile::tempdir().unwrap();
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        let new = dir.path().join("srv/data");
        prepare(&new, None).unwrap();
        assert_eq!((mode(&new), mode(&member_dir(&new))), (0o700, 0o700));
        assert!(!is_world_accessible(&new));
        // Created by a package or an earlier version.
        let old = dir.path().join("old");
        fs::create_dir_all(member_dir(&old)).unwrap();
        for dir in [&old, &member_dir(&old)] {
            fs::set_permissions(dir, fs::Permissions::from_mode(0o755)).unwrap();
        }
        prepare(&old, None).unwrap();
        assert_eq!((mode(&old), mode(&member_dir(&old))), (0o755, 0o755));
        assert!(is_world_accessible(&old) && is_world_accessible(&member_dir(&old)));
    }

    #[test]
    fn another_programs_directory_is_rejected_and_identified() {
        for (made, expected) in [
            ("member/snap/db", "an etcd data"),
            ("member/wal/0.wal", "an etcd data"),
            ("member/snap", ""),
            ("member/wal", ""),
            ("other", ""),
        ] {
            let dir = tempfile::tempdir().unwrap();
            fs::create_dir_all(dir.path().join(made)).unwrap();
            match identity(dir.path()) {
                Ok(None) => assert_eq!(expected, "", "{made}"),
                Err(error) => assert!(
                    !expected.is_empty() && error.to_string().contains(expected),
                    "{made}: {error}"
                ),
                Ok(found) => panic!("{found:?}"),
            }
        }
    }

    #[test]
    fn a_network_file_system_is_distinguished_from_a_local_one() {
        let mounts = "22 1 8:1 / / rw - ext4 /dev/sda1 rw\n\
                      30 22 0:40 / /srv/a\\040b rw shared:1 - nfs4 host:/x rw\n\
                      31 30 8:2 / /srv/a\\040b/raft rw - xfs /dev/sdb rw\n\
                      32 22 0:41 / /mnt rw - fuse.sshfs host: rw\n";
        let kind = |dir| network_mount(mounts, Path::new(dir));
        assert_eq!(kind("/srv/a b/store").as_deref(), Some("nfs4"));
        assert_eq!(kind("/srv/a b/raft"), None);
        assert_eq!(kind("/srv/a"), None);
        assert_eq!(kind("/mnt/x").as_deref(), Some("fuse.sshfs"));
    }

    /// A file system on which locking fails with the given errno.
    #[derive(Debug)]
    struct Lockless(Errno);

    impl DiskHooks for Lockless {
        fn before_lock(&self, _: &Path) -> io::Result<()> {
            Err(self.0.into())
        }
    }

    #[test]
    fn the_error_for_unsupported_locks_names_the_path_and_syscall() {
        let disk = |errno| HookedDisk::new(RealDisk, Arc::new(Lockless(errno)));
        for errno in [Errno::INVAL, Errno::NOTSUP, Errno::NOSYS, Errno::NOLCK] {
            let error = check_locks(&*disk(errno), Path::new("/srv/kv")).unwrap_err().to_string();
            assert!(error.contains("/srv/kv") && error.contains("flock"), "{errno}: {error}");
        }
        check_locks(&*disk(Errno::ACCESS), Path::new("/srv/kv")).unwrap(); // reported on open
    }
}
