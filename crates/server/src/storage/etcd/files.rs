//! Where etcd's files are, and the guard that keeps etcd out of a Kontiki directory.
//!
//! etcd needs a directory named `member/snap`. The guard is a regular file of that name, so etcd
//! exits instead of creating an empty cluster.

use std::{
    fs::{self, File, TryLockError},
    io::{self, ErrorKind, Write as _},
    path::{Path, PathBuf},
};

use kontiki::{Disk as _, RealDisk};

use crate::{platform, storage::data_dir::member_dir};

const GUARD_TEXT: &str = "This directory holds Kontiki's data. Without this file, etcd would start \
                          here with an empty cluster.\nTo return to etcd, restore a backup with \
                          etcdutl. See docs/operations/migrating-from-etcd.md.\n";

const WAL_NOTE: &str = "README";
const WAL_TEXT: &str = "Scripts for etcd take this directory as proof that the member has data.\n\
                        Kontiki's log is in ../raft.\n";

/// It is stored beside etcd's database, so that it is moved and copied with it.
const SUPERSEDED: &str = "SUPERSEDED";
const SUPERSEDED_TEXT: &str = "Kontiki has adopted this database, which lacks all later writes.\n";

/// The paths of etcd's files in one data directory.
#[derive(Clone, Debug)]
pub(crate) struct EtcdFiles {
    member_dir: PathBuf,
    /// Either the directory that etcd opens, or the guard.
    live: PathBuf,
    /// That directory after an adoption.
    sealed: PathBuf,
}

impl EtcdFiles {
    pub(crate) fn of(data_dir: &Path) -> Self {
        let member_dir = member_dir(data_dir);
        Self { live: member_dir.join("snap"), sealed: member_dir.join("snap.etcd"), member_dir }
    }

    /// Whether etcd has run here, and can do so again.
    pub(crate) fn is_live(&self) -> bool {
        has_files(&self.live)
    }

    pub(crate) fn is_sealed(&self) -> bool {
        self.sealed.is_dir()
    }

    pub(crate) fn exist(&self) -> bool {
        let wal_dir = self.default_wal_dir();
        // `--wal-dir` can put Kontiki's log there, which has a lock file.
        let is_own = ["LOCK", WAL_NOTE].iter().any(|name| wal_dir.join(name).exists());
        self.is_live() || self.is_sealed() || (has_files(&wal_dir) && !is_own)
    }

    /// Whether someone has moved the files of a finished adoption back to where etcd opens them.
    pub(crate) fn is_superseded(&self) -> bool {
        self.live.join(SUPERSEDED).exists()
    }

    pub(crate) fn database(&self) -> PathBuf {
        if self.is_sealed() { &self.sealed } else { &self.live }.join("db")
    }

    pub(crate) fn default_wal_dir(&self) -> PathBuf {
        self.member_dir.join("wal")
    }

    /// Replaces etcd's directory with the guard, and records that it is outdated. Idempotent.
    pub(crate) fn seal(&self) -> io::Result<()> {
        if self.is_live() {
            create_note(&self.sealed, GUARD_TEXT)?;
            // Without the exchange, etcd can start in between. It then replays its log or exits.
            if platform::exchange(&self.live, &self.sealed).is_err() {
                fs::remove_file(&self.sealed)?;
                fs::rename(&self.live, &self.sealed)?;
            }
        }
        self.create_guard()?;
        RealDisk.sync_dir(&self.member_dir)?;
        create_note(&self.sealed.join(SUPERSEDED), SUPERSEDED_TEXT)?;
        RealDisk.sync_dir(&self.sealed)
    }

    pub(crate) fn create_guard(&self) -> io::Result<()> {
        if self.live.is_file() {
            return Ok(());
        }
        if self.live.is_dir() {
            fs::remove_dir(&self.live)?; // only if it is empty
        }
        create_note(&self.live, GUARD_TEXT)?;
        RealDisk.sync_dir(&self.member_dir)
    }

    /// Some deployments delete or replace a member that has no `member/wal`.
    pub(crate) fn create_wal_placeholder(&self) -> io::Result<()> {
        let wal_dir = self.default_wal_dir();
        if fs::symlink_metadata(&wal_dir).is_ok() {
            return Ok(());
        }
        // Without its note, the directory would count as etcd's.
        let staging = wal_dir.with_extension("new");
        fs::create_dir_all(&staging)?;
        create_note(&staging.join(WAL_NOTE), WAL_TEXT)?;
        RealDisk.sync_dir(&staging)?;
        fs::rename(staging, wal_dir)
    }

    /// Guards a directory that has Kontiki's data, and reports it if etcd has run there. Neither is
    /// a reason to stop the member.
    pub(crate) fn guard_and_report(&self) {
        let ignored = self.member_dir.join("snap.ignored");
        let moved = if self.is_live() { self.move_live_to(&ignored) } else { Ok(()) };
        if let Err(error) = moved.and_then(|()| self.create_guard()) {
            let file = self.live.display();
            tracing::warn!(%file, %error, "cannot create the file that keeps etcd from starting here");
        }
        drop(self.create_wal_placeholder()); // the next start tries again
        for dir in [&ignored, &self.live].into_iter().filter(|dir| has_files(dir)) {
            tracing::error!(
                dir = %dir.display(),
                "etcd has run in this data directory, and this member lacks any writes that etcd \
                 accepted. To inspect them, restore the file `db` elsewhere with `kontiki snapshot \
                 restore --skip-hash-check`. Then delete `dir` and member/wal/*.wal",
            );
        }
    }

    fn move_live_to(&self, target: &Path) -> io::Result<()> {
        let database = File::open(self.live.join("db")).ok();
        if let Some(Err(TryLockError::WouldBlock)) = database.as_ref().map(File::try_lock) {
            return Err(io::Error::new(ErrorKind::WouldBlock, "etcd is still running"));
        }
        fs::rename(&self.live, target)
    }
}

/// Whether `dir` is a directory that is not known to be empty. Some deployments create empty ones.
fn has_files(dir: &Path) -> bool {
    dir.is_dir() && fs::read_dir(dir).map_or(true, |mut entries| entries.next().is_some())
}

/// Creates a file whose presence matters. Its text is for people, and may not fit on a full disk.
fn create_note(path: &Path, text: &str) -> io::Result<()> {
    drop(File::create(path)?.write_all(text.as_bytes()));
    Ok(())
}
