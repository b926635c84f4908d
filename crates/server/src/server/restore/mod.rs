//! Restores a new cluster from a backup. Each initial member is restored from the same file, and
//! starts with the same state.

pub(crate) mod adoption;
mod contents;

use std::{
    collections::HashSet,
    fs::File,
    hash::{BuildHasher as _, RandomState},
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
};

use kontiki::{
    Disk, EntryId, Identity, IdentityRequest, LogError, LogOptions, Membership, NodeId, RealDisk,
    StoreId, storage::begin_after,
};
use kontiki_store::{Loaded, OpenError, RestoreError, Store, StoreLoader, StoreOptions};
use prost::Message as _;

use crate::{
    ConfigError, ServerConfig, StartError,
    archive::{
        DEFAULT_BUMP, RestorePoint, Timeline, bump_above,
        format::node_bit,
        lineage::awaited_bump,
        origin::{Kind, Origin},
    },
    config::BootstrapMode,
    proto::mvccpb,
    state::{
        backup::{CHECKSUM_BYTES, checksum_of},
        machine::is_no_space,
        members::{MemberRegistry, hash_of},
    },
    storage::{
        bolt::BoltReader,
        data_dir::{self, Marker, Restoring, log_dir, store_dir},
        etcd::files::EtcdFiles,
        links,
        ownership::Owner,
        sizing::Sizing,
    },
};
use contents::{Contents, Extent};

use super::recovery_record;

/// An error from reading or restoring a backup.
///
/// A server does not start from a partially restored directory. Rerun the restore to complete it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The file cannot be read, or is not a backup.
    #[error("{}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The file is corrupt or truncated.
    #[doc(alias = "checksum")]
    #[error("{} is corrupt or truncated: checksum mismatch; use another backup, or restore with \
         --skip-hash-check if `etcdutl hashkv` has modified it", path.display())]
    Sum {
        /// The file.
        path: PathBuf,
    },
    /// No backup has the length of the file.
    #[error("{} is corrupt or truncated: invalid length; use another backup", path.display())]
    Length {
        /// The file.
        path: PathBuf,
    },
    /// The file has no trailing checksum.
    #[error(
        "{} has no checksum; if it was copied from an etcd data directory, restore with --skip-hash-check",
        path.display()
    )]
    NoSum {
        /// The file.
        path: PathBuf,
    },
    /// The backup does not contain the requested revision.
    #[error(
        "the backup holds only revisions {first} to {last}; `kontiki snapshot save --history` includes earlier ones"
    )]
    Revision {
        /// The first restorable revision.
        first: i64,
        /// The last restorable revision.
        last: i64,
    },
    /// The data directory already contains data.
    #[error("{} already contains data; restore into a new directory", dir.display())]
    Occupied {
        /// The directory.
        dir: PathBuf,
    },
    /// Another restore is writing to the data directory.
    #[error("another restore is in progress in {}", dir.display())]
    Busy {
        /// The directory.
        dir: PathBuf,
    },
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The data directory cannot be created.
    #[error(transparent)]
    DataDir(#[from] StartError),
    /// The store cannot be created.
    #[error("cannot create the store")]
    Open(#[source] OpenError),
    /// The backup cannot be loaded into the store.
    #[error("cannot load the backup into the store")]
    Store(#[source] RestoreError),
    /// The Raft log cannot be created.
    #[error("cannot create the Raft log")]
    Log(#[source] LogError),
}

/// A summary of a backup file.
#[doc(alias = "snapshot_status")]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupSummary {
    /// The hash of the contents, computed as in `etcdutl`.
    pub hash: u32,
    /// The latest revision.
    pub revision: i64,
    /// The number of live keys.
    pub total_keys: u64,
    /// The size in bytes, excluding the checksum.
    pub total_size: u64,
    /// The storage version, or an empty string if the backup records none.
    pub version: String,
}

impl BackupSummary {
    /// Reads the entire backup at `path` and summarizes it.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read, or its checksum is missing or wrong.
    pub fn of(path: &Path) -> Result<Self, BackupError> {
        Self::read(path, true)
    }

    /// Like [`of`](Self::of), but also accepts a file without a checksum, such as one copied from
    /// an etcd data directory.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read, or has a wrong checksum.
    pub fn allowing_no_checksum(path: &Path) -> Result<Self, BackupError> {
        Self::read(path, false)
    }

    fn read(path: &Path, needs_checksum: bool) -> Result<Self, BackupError> {
        let (reader, total_size) = open(path, needs_checksum)?;
        let failed = |source| BackupError::Read { path: path.to_owned(), source };
        let mut buckets = Vec::new();
        let listed = reader.buckets(&mut |name, place| {
            buckets.push((name.to_vec(), place.to_vec()));
            Ok(())
        });
        listed.map_err(failed)?;
        let mut summary =
            Self { hash: 0, revision: 0, total_keys: 0, total_size, version: String::new() };
        let mut keys = HashSet::new();
        for (name, place) in buckets {
            summary.hash = crc32c::crc32c_append(summary.hash, &name);
            let read = reader.pairs(&place, &mut |key, value| {
                summary.hash = crc32c::crc32c_append(summary.hash, key);
                summary.hash = crc32c::crc32c_append(summary.hash, value);
                if name == b"key" {
                    let (main, _, is_deletion) = revision(key)?;
                    summary.revision = main;
                    let kv = mvccpb::KeyValue::decode(value)?;
                    if is_deletion {
                        keys.remove(&kv.key)
                    } else {
                        keys.insert(kv.key)
                    };
                }
                if name == b"meta" && key == b"storageVersion" {
                    summary.version = String::from_utf8_lossy(value).into_owned();
                }
                Ok(())
            });
            read.map_err(failed)?;
        }
        summary.total_keys = keys.len() as u64;
        Ok(summary)
    }
}

/// Opens a backup, and verifies its checksum if `needs_checksum` is set. Also returns the length
/// without the checksum.
pub(super) fn open(path: &Path, needs_checksum: bool) -> Result<(BoltReader, u64), BackupError> {
    open_with(path, needs_checksum, |reader, length| Ok((reader, length)))
}

/// Like [`open`], but runs `read` while another thread verifies the checksum.
fn open_with<T>(
    path: &Path,
    needs_checksum: bool,
    read: impl FnOnce(BoltReader, u64) -> io::Result<T>,
) -> Result<T, BackupError> {
    let failed = |source| BackupError::Read { path: path.to_owned(), source };
    let file = File::open(path).map_err(failed)?;
    let metadata = file.metadata().map_err(failed)?;
    if metadata.is_dir() {
        return Err(failed(io::ErrorKind::IsADirectory.into()));
    }
    let length = metadata.len();
    let length = match length % 512 {
        CHECKSUM_BYTES => length - CHECKSUM_BYTES,
        0 if 0 < length && !needs_checksum => length,
        0 if 0 < length => return Err(BackupError::NoSum { path: path.to_owned() }),
        _ => return Err(BackupError::Length { path: path.to_owned() }),
    };
    thread::scope(|scope| {
        let verify = || if needs_checksum { has_valid_checksum(&file, length) } else { Ok(true) };
        let verifier = thread::Builder::new().spawn_scoped(scope, verify).map_err(failed)?;
        let result = file.try_clone().and_then(|file| read(BoltReader::new(file, length)?, length));
        if !verifier.join().expect("hashing does not panic").map_err(failed)? {
            return Err(BackupError::Sum { path: path.to_owned() });
        }
        result.map_err(failed)
    })
}

fn has_valid_checksum(file: &File, length: u64) -> io::Result<bool> {
    let computed = checksum_of(file, length)?;
    let mut stored = vec![0; computed.len()];
    file.read_exact_at(&mut stored, length)?;
    Ok(computed == stored)
}

/// Decodes a key of etcd's `key` bucket: the main revision, the sub revision, and whether it is a
/// tombstone.
pub(super) fn revision(key: &[u8]) -> io::Result<(i64, u32, bool)> {
    let wrong = || io::Error::new(io::ErrorKind::InvalidData, "invalid revision in backup");
    let (main, rest) = key.split_first_chunk().ok_or_else(wrong)?;
    let (place, rest) = rest.get(1..).and_then(<[u8]>::split_first_chunk).ok_or_else(wrong)?;
    let main = i64::from_be_bytes(*main);
    let place = u32::try_from(i64::from_be_bytes(*place)).map_err(|_| wrong())?;
    let is_sound = (1..i64::MAX / 4).contains(&main) && matches!(rest, [] | b"t");
    if is_sound { Ok((main, place, !rest.is_empty())) } else { Err(wrong()) }
}

/// Restores a backup into the data directory of an initial member of a new cluster.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Restore {
    /// The backup.
    pub path: PathBuf,
    /// The configuration of the new member. Its token and peer URLs determine the member and cluster
    /// IDs, even if the server is started with another token.
    pub config: ServerConfig,
    /// The amount to add to the backup's revision. This prevents the reuse of revisions that
    /// clients observed after the backup was taken.
    pub bump_revision: i64,
    /// Whether to accept a file without a checksum, such as one copied from an etcd data directory.
    pub skip_hash_check: bool,
    /// A separate directory for the Raft log, as in [`ServerOptions`](crate::ServerOptions).
    pub wal_dir: Option<PathBuf>,
    /// Whether to compress large values. Members form a cluster only if they store the same bytes, so
    /// restore all of them with the same setting and version.
    pub compresses_values: bool,
    /// An earlier revision to restore from a backup with history. Leases, users and roles have no
    /// history, and are restored as they were at the time of the backup.
    pub revision: Option<i64>,
}

/// The restore of one member, its node ID, and the IDs and addresses of all members.
type Founder = (Restore, u64, Vec<(u64, String)>);

/// The result of a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Restored {
    /// The initial revision of the new cluster.
    pub revision: i64,
    /// The number of restored keys.
    pub keys: u64,
    /// The size that counts toward `--quota-backend-bytes`.
    pub bytes: u64,
}

impl Restore {
    /// Creates a request to restore the backup at `path` for a server with `config`.
    #[must_use]
    pub fn new(path: PathBuf, config: ServerConfig) -> Self {
        Self {
            path,
            config,
            bump_revision: DEFAULT_BUMP,
            skip_hash_check: false,
            wal_dir: None,
            compresses_values: false,
            revision: None,
        }
    }

    /// Verifies the backup, then creates the data directory. Performs blocking I/O.
    ///
    /// # Errors
    ///
    /// See [`BackupError`].
    pub fn run(&self) -> Result<Restored, BackupError> {
        self.run_for(std::slice::from_ref(&self.config), &mut |_, _| {})
    }

    /// Like [`run`](Self::run), but restores one directory for each of `servers` and ignores
    /// [`config`](Self::config). No directory is marked complete until all have been written.
    ///
    /// `on_progress` receives the completed and the total amount of work.
    ///
    /// # Errors
    ///
    /// See [`BackupError`].
    pub fn run_for(
        &self,
        servers: &[ServerConfig],
        on_progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Restored, BackupError> {
        let founders = self.founders(servers)?;
        let mut meter = Meter { done: 0, all: 0, on_progress };
        let contents = open_with(&self.path, !self.skip_hash_check, |reader, length| {
            // One pass finds the keys, and each server needs another.
            meter.all = length * (1 + founders.len() as u64);
            Contents::scan(reader, length, self.revision, &mut meter)
        })?;
        if !contents.history.contains(&contents.revision) {
            let (first, last) = contents.history.into_inner();
            return Err(BackupError::Revision { first, last });
        }
        self.install(&contents, &founders, meter)
    }

    /// Like [`run_for`](Self::run_for), but restores a point of an archive. [`path`](Self::path) is used
    /// only in error messages.
    ///
    /// # Errors
    ///
    /// See [`BackupError`].
    pub fn run_from(
        &self,
        point: &RestorePoint,
        servers: &[ServerConfig],
        on_progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Restored, BackupError> {
        let contents = Contents::of_point(point)
            .map_err(|source| BackupError::Read { path: self.path.clone(), source })?;
        let meter = Meter { done: 0, all: contents.length * servers.len() as u64, on_progress };
        self.install(&contents, &self.founders(servers)?, meter)
    }

    /// Returns a [`bump_revision`](Self::bump_revision) with which a restore of `point` continues above
    /// every revision of `timelines`, which should be all timelines of the archive.
    ///
    /// If the other members were restored with the same arguments and already run, it is their amount.
    ///
    /// # Errors
    ///
    /// Fails if the configuration of one of `servers` is invalid.
    pub fn bump_for(
        &self,
        point: &RestorePoint,
        timelines: &[Timeline],
        servers: &[ServerConfig],
    ) -> Result<i64, BackupError> {
        let founders = self.founders(servers)?;
        let nodes = founders.iter().fold(0, |nodes, (_, me, _)| nodes | node_bit(*me));
        let awaited = founders.first().and_then(|(one, _, voters)| {
            awaited_bump(timelines, one.restore_id(point, voters), nodes)
        });
        Ok(awaited.unwrap_or_else(|| bump_above(timelines, point.point().revision)))
    }

    fn restore_id(&self, point: &RestorePoint, voters: &[(u64, String)]) -> u64 {
        let token = &self.config.initial_cluster_token;
        hash_of(
            format!("{token:?} {} {} {voters:?}", point.timeline(), point.point().revision)
                .as_bytes(),
        )
    }

    fn origin(&self, contents: &Contents<'_>, voters: &[(u64, String)], cluster: u64) -> Origin {
        let origin = Origin {
            bump: self.bump_revision,
            cluster,
            ..Origin::new(Kind::File, contents.revision)
        };
        let Some(point) = contents.point() else { return origin };
        let (parent, restore_id) = (point.timeline().to_owned(), self.restore_id(point, voters));
        Origin { kind: Kind::Archive.into(), parent, restore_id, ..origin }
    }

    /// Checks the configurations and that the directories hold no data, without writing anything.
    ///
    /// # Errors
    ///
    /// Returns the error that a restore for `servers` would return for that reason.
    pub fn check(&self, servers: &[ServerConfig]) -> Result<(), BackupError> {
        for (one, ..) in self.founders(servers)? {
            if Restoring::is_occupied(&one.config.data_dir)
                .map_err(|source| one.in_data_dir(source))?
            {
                return Err(BackupError::Occupied { dir: one.config.data_dir });
            }
        }
        Ok(())
    }

    fn founders(&self, servers: &[ServerConfig]) -> Result<Vec<Founder>, BackupError> {
        if self.wal_dir.is_some() && 1 < servers.len() {
            return Err(ConfigError::new("wal-dir", "cannot be shared by several members").into());
        }
        let mut founders = Vec::new();
        for config in servers {
            let BootstrapMode::Founder { me, voters } = config.check(false)?.bootstrap_mode else {
                let why = "must be new, because a restore bootstraps a new cluster";
                return Err(ConfigError::new("initial-cluster-state", why).into());
            };
            founders.push((Self { config: config.clone(), ..self.clone() }, me, voters));
        }
        Ok(founders)
    }

    fn install(
        &self,
        contents: &Contents<'_>,
        founders: &[Founder],
        mut meter: Meter<'_>,
    ) -> Result<Restored, BackupError> {
        let mut restored = Restored { revision: contents.revision, keys: 0, bytes: 0 };
        let begun = founders.iter().map(|(one, ..)| one.begin());
        let begun: Vec<Restoring> = begun.collect::<Result<_, _>>()?;
        for (at, (one, me, voters)) in founders.iter().enumerate() {
            meter.reach(meter.all - contents.length * (founders.len() - at) as u64);
            restored = one.make(contents, (*me, voters), &mut meter)?;
        }
        for (restoring, (one, ..)) in begun.into_iter().zip(founders) {
            Marker::reset_for_restored(&one.config.data_dir)
                .and_then(|()| EtcdFiles::of(&one.config.data_dir).create_wal_placeholder())
                .map_err(|source| one.in_data_dir(source))?;
            one.preserve_ownership().map_err(|source| one.in_data_dir(source))?;
            restoring.finish().map_err(|source| one.in_data_dir(source))?;
        }
        meter.reach(meter.all);
        Ok(restored)
    }

    /// Gives the new files to the owner of the data directory, if it existed before the restore.
    fn preserve_ownership(&self) -> io::Result<()> {
        let data_dir = &self.config.data_dir;
        for dir in self.wal_dir.iter().chain([data_dir]) {
            if let Some(owner) = Owner::of(data_dir).or_else(|| Owner::of(dir)) {
                owner.adopt(dir)?;
            }
        }
        Ok(())
    }

    fn in_data_dir(&self, source: io::Error) -> BackupError {
        StartError::DataDir { path: self.config.data_dir.clone(), source }.into()
    }

    /// Claims the data directory, which must not contain data.
    fn begin(&self) -> Result<Restoring, BackupError> {
        let dir = &self.config.data_dir;
        let begun = Restoring::begin(dir).map_err(|source| match source.kind() {
            io::ErrorKind::WouldBlock => BackupError::Busy { dir: dir.clone() },
            _ => self.in_data_dir(source),
        });
        begun?.ok_or_else(|| BackupError::Occupied { dir: dir.clone() })
    }

    /// Creates the store and the log of one server.
    fn make(
        &self,
        contents: &Contents<'_>,
        (me, voters): (u64, &[(u64, String)]),
        meter: &mut Meter<'_>,
    ) -> Result<Restored, BackupError> {
        let data_dir = &self.config.data_dir;
        data_dir::prepare(data_dir, self.wal_dir.as_deref())?;
        links::claim(data_dir);
        let (loaded, keys) = self.fill_store(contents, Extent::Latest, 1, meter)?;
        let Loaded { digest, quota_usage_bytes: bytes, .. } = loaded;
        let mut genesis =
            Membership::of_voters(voters.iter().map(|(id, at)| (NodeId(*id), at.as_str())));
        // The cluster ID is the same for all members restored from this file, and differs from the
        // original cluster's.
        let known = (
            &self.config.initial_cluster_token,
            contents.fingerprint(digest),
            contents.revision,
            &genesis,
        );
        let stored = if self.compresses_values { digest } else { 0 };
        // Members that continue at different revisions must not form a cluster.
        let raised = match self.bump_revision {
            DEFAULT_BUMP => 0,
            0 => u64::MAX,
            bump => bump.unsigned_abs(),
        };
        let cluster = hash_of(format!("{known:?}").as_bytes()) ^ stored ^ raised;
        let ServerConfig { name, initial_cluster_token: token, .. } = &self.config;
        MemberRegistry::new(&self.config.members()?, token, name, true).pin_ids(&mut genesis);
        self.begin_log(cluster, NodeId(me), genesis, &loaded)?;
        recovery_record::write(data_dir, &self.origin(contents, voters, cluster))
            .map_err(|source| self.in_data_dir(source))?;
        Ok(Restored { revision: contents.revision + self.bump_revision, keys, bytes })
    }

    /// Creates a log that starts after the `loaded` state.
    fn begin_log(
        &self,
        cluster: u64,
        node: NodeId,
        genesis: Membership,
        loaded: &Loaded,
    ) -> Result<Identity, BackupError> {
        let data_dir = &self.config.data_dir;
        let store = StoreId(RandomState::new().hash_one(data_dir));
        let request = IdentityRequest { cluster, node, genesis, new_store: store };
        let disk: Arc<dyn Disk> = Arc::new(RealDisk);
        let segment_bytes = Sizing::of_log(&*disk, &self.config).log_segment_bytes;
        let options = LogOptions { segment_bytes, ..LogOptions::default() };
        let begin = EntryId::new(loaded.applied.0, loaded.applied.1);
        begin_after(&disk, &log_dir(data_dir), &request, begin, options)
            .map_err(BackupError::Log)?;
        Ok(Identity { cluster, node, store, genesis: request.genesis })
    }

    fn fill_store(
        &self,
        contents: &Contents<'_>,
        extent: Extent,
        term: u64,
        meter: &mut Meter<'_>,
    ) -> Result<(Loaded, u64), BackupError> {
        let options = Sizing::of_store(&RealDisk, &self.config).store_options();
        // Only the final index checkpoint is useful.
        let options = StoreOptions { checkpoint_bytes: u64::MAX, flush_bytes: 1 << 20, ..options };
        let store =
            Store::open(&store_dir(&self.config.data_dir), options).map_err(BackupError::Open)?;
        let revision = contents.revision.saturating_add(self.bump_revision);
        let loaded =
            StoreLoader::new(store, revision, contents.leases.clone()).and_then(|loader| {
                let mut loader = loader.with_compression(self.compresses_values).with_term(term);
                if extent != Extent::Latest {
                    loader = loader.with_history(contents.compact_revision);
                }
                let keys = contents.load(&mut loader, extent, revision, meter)?;
                Ok((loader.finish()?, keys))
            });
        loaded.map_err(|error| match error {
            RestoreError::Read(source) => BackupError::Read { path: self.path.clone(), source },
            RestoreError::Fatal(fatal) => match RestoreError::Fatal(fatal.clone()).into() {
                error if is_no_space(&error) => self.in_data_dir(error),
                _ => BackupError::Store(fatal.into()),
            },
            error => BackupError::Store(error),
        })
    }
}

/// The progress of a restore, in bytes.
struct Meter<'a> {
    done: u64,
    all: u64,
    on_progress: &'a mut dyn FnMut(u64, u64),
}

impl Meter<'_> {
    fn add(&mut self, bytes: usize) {
        let done = self.done + bytes as u64;
        // A report can cost more than a key.
        if done >> 20 == self.done >> 20 { self.done = done } else { self.reach(done) }
    }

    fn reach(&mut self, done: u64) {
        self.done = done.min(self.all);
        (self.on_progress)(self.done, self.all);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::bolt::BoltWriter;

    #[test]
    fn a_snapshot_that_was_compacted_at_revision_zero_is_restored() {
        let mut writer = BoltWriter::default();
        let zero = [&[0; 8][..], b"_", &[0; 8]].concat();
        writer.put(b"finishedCompactRev", zero.clone()).unwrap();
        writer.put(b"scheduledCompactRev", zero).unwrap();
        writer.end_bucket("meta").unwrap();
        let mut pages = Vec::new();
        let layout = writer.finish(&mut pages).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("db");
        std::fs::write(&path, [layout.first_pages(), pages].concat()).unwrap();

        let data_dir = dir.path().join("data");
        let config = ServerConfig { data_dir, log_segment_bytes: 1 << 20, ..Default::default() };
        let restore = Restore { skip_hash_check: true, ..Restore::new(path, config) };
        let restored = restore.run().unwrap();
        assert_eq!((restored.revision, restored.keys), (1_000_000_001, 0));
    }
}
