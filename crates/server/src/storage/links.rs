//! The symbolic links through which a log or a store lives outside `member`, as with `--wal-dir`.
//!
//! A copy of a data directory must not write to the original's files. A link within the data
//! directory is therefore relative, and any other target records the data directory that uses it.

use std::{
    ffi::OsString,
    fs, io,
    os::unix::{
        ffi::{OsStrExt as _, OsStringExt as _},
        fs::{MetadataExt as _, symlink},
    },
    path::{Path, PathBuf},
    sync::Arc,
};

use kontiki::{Disk as _, Identity, RealDisk, storage::SmallFile};

use super::{
    data_dir::{create_private, log_dir, member_dir, store_dir},
    store_owner::StoreOwner,
};
use crate::{StartError, config::ConfigError};

/// After an adoption, the log is in this subdirectory of `--wal-dir`, beside etcd's files.
pub(crate) const ADOPTED_LOG: &str = "kontiki";

/// The file in which a target records its data directory.
pub(crate) const RECORD: &str = "DATA_DIR";

/// The place of the log or the store in a data directory, which may be a link.
struct Link<'a> {
    data_dir: &'a Path,
    locate: fn(&Path) -> PathBuf,
}

impl<'a> Link<'a> {
    fn to_log(data_dir: &'a Path) -> Self {
        Self { data_dir, locate: log_dir }
    }

    fn existing(data_dir: &'a Path) -> impl Iterator<Item = Self> {
        let both = [Self::to_log(data_dir), Self { data_dir, locate: store_dir }];
        both.into_iter().filter(|link| link.path().is_symlink())
    }

    fn path(&self) -> PathBuf {
        (self.locate)(self.data_dir)
    }

    /// Returns another data directory that `target` records or lies in, and that still uses it.
    fn other_owner(&self, target: &Path) -> Option<PathBuf> {
        let enclosing = target.ancestors().map(Path::to_owned);
        let mut candidates = enclosing.chain(recorded_owner(target));
        let owner = candidates.find(|dir| is_same(&(self.locate)(dir), target))?;
        (!is_same(&member_dir(&owner), &member_dir(self.data_dir))).then_some(owner)
    }

    fn check(&self) -> Result<(), StartError> {
        let link = self.path();
        let target = fs::canonicalize(&link).map_err(|source| StartError::BrokenLink {
            target: fs::read_link(&link).unwrap_or_default(),
            link: link.clone(),
            source,
        })?;
        match self.other_owner(&target) {
            Some(owner) => Err(StartError::SharedFiles { link, target, owner }),
            None => Ok(()),
        }
    }

    /// The relative path to a canonical `target`, if that is inside the data directory.
    fn relative(&self, target: &Path) -> Option<PathBuf> {
        let data_dir = fs::canonicalize(self.data_dir).ok()?;
        let member_dir = member_dir(&data_dir);
        if let Ok(rest) = target.strip_prefix(&member_dir) {
            return Some(Path::new(".").join(rest));
        }
        // If `member` is a link too, `..` leads elsewhere.
        let rest = target.strip_prefix(&data_dir).ok().filter(|_| !member_dir.is_symlink())?;
        Some(Path::new("..").join(rest))
    }

    /// Creates or atomically replaces the link to a canonical `target`.
    fn point_to(&self, target: &Path) -> io::Result<()> {
        let temporary = self.path().with_extension("link");
        drop(fs::remove_file(&temporary)); // a crash may have left one
        symlink(self.relative(target).as_deref().unwrap_or(target), &temporary)?;
        fs::rename(&temporary, self.path())?;
        RealDisk.sync_dir(&member_dir(self.data_dir))
    }

    fn claim(&self) -> io::Result<()> {
        let target = fs::canonicalize(self.path())?;
        if self.relative(&target).is_some() {
            let is_absolute = fs::read_link(self.path())?.is_absolute();
            return if is_absolute { self.point_to(&target) } else { Ok(()) };
        }
        let data_dir = fs::canonicalize(self.data_dir)?;
        if recorded_owner(&target).as_ref() == Some(&data_dir) {
            return Ok(());
        }
        record(&target)
            .replace(&RealDisk, data_dir.as_os_str().as_bytes())
            .map_err(io::Error::other)
    }
}

fn record(target: &Path) -> SmallFile {
    SmallFile::new(target.join(RECORD), *b"KTKDATAD")
}

fn recorded_owner(target: &Path) -> Option<PathBuf> {
    Some(OsString::from_vec(record(target).read(&RealDisk).ok()??).into())
}

/// Compares inodes, because a bind mount gives one directory two canonical paths.
fn is_same(one: &Path, other: &Path) -> bool {
    let inode = |path| fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
    inode(one).is_some_and(|found| Some(found) == inode(other))
}

/// Fails if the log or the store is behind a broken link, or provably another data directory's.
pub(crate) fn check(data_dir: &Path) -> Result<(), StartError> {
    Link::existing(data_dir).try_for_each(|link| link.check())
}

/// Prepares the links for a later copy. Call it only while the targets are locked, so that a copy
/// which fails to start does not claim them.
pub(crate) fn claim(data_dir: &Path) {
    for link in Link::existing(data_dir) {
        if let Err(error) = link.claim() {
            tracing::warn!(
                link = %link.path().display(),
                %error,
                "cannot record the owner of a linked directory, so a copy of the data directory \
                 would write to it",
            );
        }
    }
}

/// Follows a log that was moved or copied together with its data directory. Does nothing unless the
/// link is unusable and `wal_dir` has this member's log.
pub(crate) fn relink_log(data_dir: &Path, wal_dir: &Path) -> Result<(), StartError> {
    let link = Link::to_log(data_dir);
    if !link.path().is_symlink() || link.check().is_ok() {
        return Ok(());
    }
    // A witness has no store, and the stores of early releases name no log.
    let expected = StoreOwner::new(Arc::new(RealDisk), &store_dir(data_dir)).load().ok().flatten();
    let is_own_log = |dir: &PathBuf| {
        let found = Identity::of_dir(&RealDisk, dir).ok().flatten();
        found.is_some_and(|found| expected.is_none_or(|store| store == found.store))
            && link.other_owner(dir).is_none()
    };
    let candidates = [wal_dir.to_owned(), wal_dir.join(ADOPTED_LOG)].map(fs::canonicalize);
    let Some(target) = candidates.into_iter().flatten().find(is_own_log) else { return Ok(()) };
    tracing::warn!(
        dir = %target.display(),
        previous = %fs::read_link(link.path()).unwrap_or_default().display(),
        "switching to the Raft log in --wal-dir; it lacks any writes that this member made to the \
         previous one after the move or the copy",
    );
    link.point_to(&target).map_err(|source| StartError::DataDir { path: link.path(), source })
}

/// Links the log to `wal_dir`. Never moves an existing log, which may be large or in use.
pub(crate) fn link_log(data_dir: &Path, wal_dir: &Path) -> Result<(), StartError> {
    let log_dir = log_dir(data_dir);
    let refused = |why: String| ConfigError::new("wal-dir", why).into();
    let failed = |source: io::Error| refused(format!("cannot use {}: {source}", wal_dir.display()));
    create_private(wal_dir).map_err(failed)?;
    let wanted = fs::canonicalize(wal_dir).map_err(failed)?;
    if fs::symlink_metadata(&log_dir).is_err() {
        let mut entries = fs::read_dir(&wanted).map_err(failed)?;
        if entries.any(|entry| !entry.is_ok_and(|entry| entry.file_name() == "lost+found")) {
            let why = "is not empty, but this server has no data yet; check --data-dir, or use an \
                       empty directory";
            return Err(refused(format!("{} {why}", wal_dir.display())));
        }
        RealDisk.sync_dir(wanted.parent().unwrap_or(&wanted)).unwrap_or_default(); // may be unreadable
        return Link::to_log(data_dir).point_to(&wanted).map_err(failed);
    }
    match fs::canonicalize(&log_dir) {
        Ok(there) if there == wanted || there == wanted.join(ADOPTED_LOG) => Ok(()),
        Ok(there) => Err(refused(format!(
            "the Raft log is already in {}; if this data directory is a copy, that is the \
             original's log and must not be used. To use a current copy of the log in {}, stop the \
             server and point the symlink {} at it",
            there.display(),
            wal_dir.display(),
            log_dir.display(),
        ))),
        Err(error) => Err(refused(format!("cannot resolve {}: {error}", log_dir.display()))),
    }
}
