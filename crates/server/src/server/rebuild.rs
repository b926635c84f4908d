//! Rebuilds a single-member cluster from one server's data after a permanent loss of quorum.
//!
//! This is an offline operation and a last resort. The server keeps its ID, name and data. All
//! other members are removed, and must rejoin as new members with empty data directories.

use std::{
    fmt,
    hash::{BuildHasher as _, RandomState},
    io,
    ops::RangeInclusive,
    path::PathBuf,
    sync::Arc,
};

use kontiki::{
    Bytes, Disk, EntryId, ForceReport, ForceRequest, Identity, LogError, LogOptions, RealDisk,
    storage::force_single_member_with, unstable::last_entry,
};

use kontiki_store::{OpenError, Store, StoreOptions};

use super::recovery_record;
use crate::{
    StartError,
    archive::{
        DEFAULT_BUMP,
        origin::{Kind, Origin},
    },
    config::{Url, raft_address},
    state::{machine::command, members},
    storage::{
        data_dir::{Marker, log_dir, member_dir, store_dir},
        links,
        ownership::Owner,
        store_owner::StoreOwner,
    },
};

/// The store needs headroom above its revision.
const BUMP_MAX: i64 = 1 << 58;

/// Forces a new single-member cluster from one member's data after permanent quorum loss.
///
/// This is an offline operation and a last resort. The member keeps its ID, name and data. All
/// other members are removed, and must rejoin with empty data directories.
#[doc(alias("force_new_cluster", "disaster_recovery"))]
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Rebuild {
    /// The server's `--data-dir`.
    pub data_dir: PathBuf,
    /// The new peer URLs, separated by commas. `None` keeps the current ones.
    pub peer_url: Option<String>,
    /// Whether to continue if log entries were lost to corruption.
    pub accept_damage: bool,
    /// The amount to add to the revision, by default [`DEFAULT_BUMP`]. This prevents the reuse of
    /// revisions that this member has not received. Unless it is 0, all history is compacted.
    pub bump_revision: i64,
}

/// The reason that a rebuild failed. The data is unchanged unless the log error states otherwise.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RebuildError {
    /// The directory is not a Kontiki data directory.
    #[error("{dir} is not a Kontiki data directory", dir = dir.display())]
    NoServer {
        /// The directory.
        dir: PathBuf,
    },
    /// The member has never received an entry, for example because its disk was replaced.
    #[error(
        "{} has no data, because this member has never been part of a running cluster; choose a \
         member that has data, or delete the directory to create an empty cluster",
        dir.display()
    )]
    Empty {
        /// The directory.
        dir: PathBuf,
    },
    /// The peer URL is invalid.
    #[error("{url:?} {why}")]
    Url {
        /// The URL.
        url: String,
        /// The reason that it is invalid.
        why: &'static str,
    },
    /// The log is corrupt, and [`Rebuild::accept_damage`] is not set.
    #[doc(alias = "corrupt")]
    #[error(
        "the Raft log is corrupt; if no other member has the missing entries, pass \
         --accept-damaged-log to discard them and keep the store's data"
    )]
    Damaged(#[source] LogError),
    /// The store cannot be opened, usually because the server is still running.
    #[error("cannot open the store")]
    Store(#[source] OpenError),
    /// The log cannot be rewritten, usually because the server is still running.
    #[error("cannot rebuild the log")]
    Log(#[source] LogError),
    /// The rebuild succeeded, but some files still belong to root.
    #[error(
        "the cluster was rebuilt, but the files in {} cannot be returned to their owner; run chown \
         before starting the server",
        dir.display()
    )]
    Ownership {
        /// The directory.
        dir: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The log was rewritten, but the file that records the rebuild cannot be written.
    #[error("cannot record the rebuild in the data directory; rerun the command")]
    Unrecorded(#[source] io::Error),
    /// [`Rebuild::bump_revision`] is negative or too large.
    #[error("the revision bump must be between 0 and {BUMP_MAX}")]
    Bump,
    /// The log or the store is behind a broken link, or belongs to another data directory.
    #[error(transparent)]
    Link(Box<StartError>),
}

/// The identity of the member that owns a data directory.
#[derive(Clone, Debug)]
pub struct Survivor(Identity);

impl fmt::Display for Survivor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Identity { node, cluster, genesis, .. } = &self.0;
        let members = genesis.members.len();
        write!(f, "node {node} of cluster {cluster:016x} (initial size: {members} members)")
    }
}

/// A human-readable report of a completed rebuild.
#[derive(Clone, Debug)]
pub struct Rebuilt(ForceReport);

impl fmt::Display for Rebuilt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Rebuild {
    /// Creates a rebuild request for `data_dir`.
    #[must_use]
    pub fn new(data_dir: PathBuf) -> Self {
        Self { data_dir, peer_url: None, accept_damage: false, bump_revision: DEFAULT_BUMP }
    }

    /// Reads the identity of the member without modifying the directory.
    ///
    /// # Errors
    ///
    /// Fails if the directory contains no readable identity, or belongs to a witness.
    pub fn survivor(&self) -> Result<Survivor, RebuildError> {
        self.check_links()?;
        let dir = self.log_dir();
        let found = Identity::of_dir(&RealDisk, &dir).map_err(RebuildError::Log)?;
        if found.as_ref().is_some_and(|it| it.genesis.is_witness(it.node)) {
            return Err(RebuildError::Log(LogError::Witness { path: self.data_dir.clone() }));
        }
        found.map(Survivor).ok_or_else(|| RebuildError::NoServer { dir: self.data_dir.clone() })
    }

    /// Returns the revision of the store, and the one that it reaches if each unapplied log entry adds
    /// one. Performs blocking I/O.
    ///
    /// # Errors
    ///
    /// Fails if the store cannot be opened, usually because the server is running.
    pub fn revisions(&self) -> Result<RangeInclusive<i64>, RebuildError> {
        self.check_links()?;
        let stored = self.stored();
        let last = last_entry(&(Arc::new(RealDisk) as Arc<dyn Disk>), &self.log_dir());
        // Opening may create files.
        self.preserve_ownership()?;
        let (applied, revision) = stored?.unwrap_or((EntryId::default(), 1));
        let unapplied = last.map_or(0, |it| it.index.get().saturating_sub(applied.index.get()));
        Ok(revision..=revision.saturating_add_unsigned(unapplied))
    }

    /// Makes this member the only member of a new cluster. Performs blocking I/O.
    ///
    /// # Errors
    ///
    /// Fails if the directory is not a data directory, the server is running, or the log is corrupt
    /// and [`accept_damage`](Self::accept_damage) is not set.
    pub fn run(&self) -> Result<Rebuilt, RebuildError> {
        self.survivor()?;
        if !(0..=BUMP_MAX).contains(&self.bump_revision) {
            return Err(RebuildError::Bump);
        }
        let rebuilt = self.force_single_member().and_then(|rebuilt| {
            Marker::rebuilt(&self.data_dir).set().map_err(RebuildError::Unrecorded)?;
            Ok(rebuilt)
        });
        // Even a failed rebuild may have created files.
        let adopted = self.preserve_ownership();
        rebuilt.and_then(|rebuilt| adopted.map(|()| rebuilt))
    }

    fn check_links(&self) -> Result<(), RebuildError> {
        links::check(&self.data_dir).map_err(|error| RebuildError::Link(Box::new(error)))
    }

    fn preserve_ownership(&self) -> Result<(), RebuildError> {
        // The log and the store may be behind links.
        let dirs = [self.log_dir(), store_dir(&self.data_dir), member_dir(&self.data_dir)];
        let adopted = dirs.map(|dir| {
            let adopted = Owner::of(&dir).map_or(Ok(()), |owner| owner.adopt(&dir));
            adopted.map_err(|source| RebuildError::Ownership { dir, source })
        });
        adopted.into_iter().collect()
    }

    fn force_single_member(&self) -> Result<Rebuilt, RebuildError> {
        let address = match &self.peer_url {
            None => None,
            Some(urls) => {
                let urls: Vec<String> = urls.split(',').map(str::to_owned).collect();
                for url in &urls {
                    Url::parse(url)
                        .tcp_address()
                        .map_err(|why| RebuildError::Url { url: url.clone(), why })?;
                }
                Some(raft_address(&urls).into())
            }
        };
        // `RandomState` is randomly seeded, so this is a random ID.
        let cluster = RandomState::new().hash_one(&self.data_dir);
        let stored = self.stored()?;
        let disk: Arc<dyn Disk> = Arc::new(RealDisk);
        // Wiped members wait beside the survivor with such directories.
        if stored.is_none_or(|(applied, _)| applied == EntryId::ZERO)
            && last_entry(&disk, &self.log_dir()).is_ok_and(|last| last == EntryId::ZERO)
        {
            return Err(RebuildError::Empty { dir: self.data_dir.clone() });
        }
        let request = ForceRequest {
            cluster,
            address,
            accept_loss: self.accept_damage,
            applied: stored.map(|(applied, _)| applied),
            log: LogOptions::default(),
        };
        let context = |context: &Bytes| members::of_cluster(context, cluster);
        // As a command, the bump follows the unapplied entries, and reaches members that join later.
        let bump = (self.bump_revision != 0).then(|| command::bump(self.bump_revision).into());
        let report = force_single_member_with(&disk, &self.log_dir(), &request, &context, bump);
        let report = report.map_err(|error| match error {
            LogError::Damaged { .. } if !self.accept_damage => RebuildError::Damaged(error),
            error => RebuildError::Log(error),
        })?;
        // If the log was lost, the one that has just adopted the store's position is a new one.
        let path = store_dir(&self.data_dir);
        let cleared = StoreOwner::new(disk, &path).clear();
        cleared.map_err(|error| {
            RebuildError::Store(OpenError::Io { path, source: Arc::new(error) })
        })?;
        let origin = Origin::new(Kind::Rebuild, stored.map_or(1, |(_, revision)| revision));
        recovery_record::write(
            &self.data_dir,
            &Origin { bump: self.bump_revision, cluster, ..origin },
        )
        .map_err(RebuildError::Unrecorded)?;
        Ok(Rebuilt(report))
    }

    /// The store's last applied entry and its revision. Returns `None` for a corrupt or missing store,
    /// which is rebuilt from the log.
    fn stored(&self) -> Result<Option<(EntryId, i64)>, RebuildError> {
        let dir = store_dir(&self.data_dir);
        if !dir.is_dir() {
            return Ok(None);
        }
        let options = StoreOptions { value_cache_bytes: 0, ..StoreOptions::default() };
        match Store::open(&dir, options) {
            Ok(store) => {
                let (index, term) = store.applied();
                Ok(Some((EntryId::new(index, term), store.revision())))
            }
            Err(OpenError::Damaged { .. }) => Ok(None),
            Err(error) => Err(RebuildError::Store(error)),
        }
    }

    fn log_dir(&self) -> PathBuf {
        log_dir(&self.data_dir)
    }
}

impl From<RebuildError> for io::Error {
    fn from(error: RebuildError) -> Self {
        Self::other(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_without_an_identity_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let refused = Rebuild::new(dir.path().to_owned()).run().unwrap_err();
        assert!(refused.to_string().ends_with("is not a Kontiki data directory"));
    }
}
