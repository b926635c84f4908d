//! Converts the data directory of a single etcd member in place.
//!
//! The conversion is a restore from etcd's database, whose marker stays until the server is about to
//! serve. Until then, etcd's files are the only valid data, and every start repeats the conversion.

use std::{
    fs::{self, File, TryLockError},
    hash::{BuildHasher as _, RandomState},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use kontiki::{Disk as _, Identity, Membership, NodeId, RealDisk};
use kontiki_store::Loaded;
use rustix::fs::{Access, access};

use super::{
    BackupError, Contents, Extent, Meter, Restore, contents::KEY_OVERHEAD_BYTES, open, open_with,
};
use crate::{
    ServerConfig, ServerOptions, StartError,
    archive::origin::{Kind, Origin},
    config::{Checked, raft_address, settings::Settings},
    error::EtcdDataError,
    server::recovery_record,
    state::members,
    storage::{
        data_dir::{self, Marker, PublishedIdentity, Restoring, log_dir, member_dir, store_dir},
        etcd::{
            database::{Metadata, last_revision},
            files::EtcdFiles,
            stopped::EtcdMember,
            wal::{Summary, Wal},
        },
        links,
        sizing::default_reserve,
    },
};

/// A store with etcd's history may take this fraction of the memory budget, the quota and the disk.
const HISTORY_DIVISOR: u64 = 2;

/// The data directory of an etcd member. All methods perform blocking I/O, and change nothing.
#[derive(Clone, Debug)]
pub struct EtcdDirectory {
    data_dir: PathBuf,
    wal_dir: Option<PathBuf>,
    files: EtcdFiles,
}

impl EtcdDirectory {
    /// Refers to the member with this `--data-dir` and `--wal-dir`.
    #[must_use]
    pub fn new(data_dir: &Path, wal_dir: Option<&Path>) -> Self {
        let wal_dir = wal_dir.map(Path::to_owned);
        Self { data_dir: data_dir.to_owned(), wal_dir, files: EtcdFiles::of(data_dir) }
    }

    /// Returns whether the directory has data of etcd that no adoption has superseded.
    #[must_use]
    pub fn awaits_adoption(&self) -> bool {
        self.files.is_live() || (self.files.is_sealed() && Restoring::is_marked(&self.data_dir))
    }

    /// Checks whether a server of this user would adopt the directory, with
    /// [`ServerOptions::adopts_etcd`] and these other `options`. It does not check the memory.
    ///
    /// # Errors
    ///
    /// Returns the reason for a refusal. [`EtcdDataError::Running`] means that the permissions, the
    /// version, the members and the alarms allow an adoption.
    pub fn check_adoption(&self, options: &ServerOptions) -> Result<(), EtcdDataError> {
        let member = self.open()?;
        member.check_adoptable()?;
        let mut meter = Meter { done: 0, all: 0, on_progress: &mut |_, _| {} };
        let mut bytes = 0;
        let counted =
            self.scan(&mut meter)?.for_each(Extent::Latest, &mut meter, &mut |event, _, _| {
                bytes += (event.key.len() + event.value.len()) as u64 + KEY_OVERHEAD_BYTES;
                Ok(())
            });
        counted.map_err(EtcdDataError::access(&self.files.database()))?;
        self.check_space(bytes, options)
    }

    /// Checks that the log of this stopped member has no write after `backup`. If that holds for all
    /// members, the backup has every acknowledged write.
    ///
    /// Returns the number of leases that expired or were revoked after the backup.
    ///
    /// # Errors
    ///
    /// Fails if a write may have followed the backup, or if it is corrupt or of another cluster.
    pub fn verify_backup(&self, backup: &Path) -> Result<usize, EtcdDataError> {
        // A directory of another user is reported when it is opened.
        if !self.files.is_live() && log_dir(&self.data_dir).try_exists().is_ok() {
            return Err(EtcdDataError::NotEtcd(self.data_dir.clone()));
        }
        let member = EtcdMember::open(&self.files, self.wal_dir.as_deref())?;
        let (reader, _) = open(backup, true).map_err(failed)?;
        let metadata = Metadata::read(&reader).map_err(EtcdDataError::access(backup))?;
        let revision = last_revision(&reader).map_err(EtcdDataError::access(backup))?;
        member.check_covered_by(&metadata, &revision)
    }

    /// Opens etcd's files, if nothing else in the directory rules out an adoption.
    fn open(&self) -> Result<EtcdMember, EtcdDataError> {
        let member = EtcdMember::open(&self.files, self.wal_dir.as_deref())?;
        let snap_dir = self.files.database().with_file_name("");
        for dir in [&member_dir(&self.data_dir), &snap_dir].into_iter().chain(&self.wal_dir) {
            access(dir, Access::WRITE_OK)
                .map_err(|errno| EtcdDataError::access(dir)(errno.into()))?;
        }
        let device = |dir: &Path| fs::metadata(dir).ok().map(|found| found.dev());
        if device(&snap_dir) != device(&snap_dir.join("..")) {
            return Err(EtcdDataError::MountPoint);
        }
        if !Restoring::is_marked(&self.data_dir) && self.has_own_data() {
            return Err(EtcdDataError::BothFormats);
        }
        if self.files.is_superseded() {
            return Err(EtcdDataError::Superseded);
        }
        if self.files.is_live() && self.files.is_sealed() {
            return Err(EtcdDataError::TwoDatabases);
        }
        Ok(member)
    }

    /// A member that has only waited for its peers leaves directories without data.
    fn has_own_data(&self) -> bool {
        let is_data = |entry: fs::DirEntry| {
            !["LOCK", "lost+found", links::RECORD].iter().any(|name| entry.file_name() == *name)
        };
        let store = fs::read_dir(store_dir(&self.data_dir));
        store.into_iter().flatten().flatten().any(is_data)
            || !matches!(Identity::of_dir(&RealDisk, &log_dir(&self.data_dir)), Ok(None))
    }

    fn scan(&self, meter: &mut Meter<'_>) -> Result<Contents<'static>, EtcdDataError> {
        let scanned = open_with(&self.files.database(), false, |reader, length| {
            meter.all = 2 * length;
            Contents::scan(reader, length, None, meter)
        });
        scanned.map_err(failed)
    }

    /// Below the disk reserve, the member would reject writes that etcd accepts.
    fn check_space(&self, more_bytes: u64, options: &ServerOptions) -> Result<(), EtcdDataError> {
        let dirs = [store_dir(&self.data_dir), member_dir(&self.data_dir)];
        let Some(space) = dirs.iter().find_map(|dir| RealDisk.space(dir).ok()) else {
            return Ok(());
        };
        let reserve = options.disk_reserve_bytes.unwrap_or_else(|| default_reserve(space.capacity));
        match more_bytes.saturating_add(reserve).saturating_sub(space.free) {
            0 => Ok(()),
            missing_bytes => Err(EtcdDataError::Space { missing_bytes }),
        }
    }

    /// Excludes a second server, which could finish an adoption after this one's inspection.
    fn lock(&self) -> Result<File, EtcdDataError> {
        let path = member_dir(&self.data_dir);
        let dir = File::open(&path).map_err(EtcdDataError::access(&path))?;
        match dir.try_lock() {
            Ok(()) => Ok(dir),
            Err(TryLockError::WouldBlock) => Err(failed(BackupError::Busy { dir: path })),
            Err(TryLockError::Error(error)) => Err(EtcdDataError::access(&path)(error)),
        }
    }

    /// Claims the directory, and removes the result of an earlier attempt.
    fn begin(&self) -> io::Result<Restoring> {
        let log_dir = log_dir(&self.data_dir);
        // Kontiki has linked `--wal-dir` without using it, and etcd has then put its log there.
        if Wal::find(&log_dir)?.is_some() {
            fs::remove_file(&log_dir)?;
        }
        Restoring::claim(&self.data_dir)
    }
}

fn failed(error: impl Into<BackupError>) -> EtcdDataError {
    EtcdDataError::Other(Box::new(error.into()))
}

/// A converted directory in which etcd could still resume. etcd is locked out while this exists.
pub(in crate::server) struct Adoption {
    directory: EtcdDirectory,
    restoring: Restoring,
    _member: EtcdMember,
    _lock: File,
}

impl Adoption {
    /// Writes a store and a log with etcd's data, and returns their identity. Blocks.
    pub(in crate::server) fn prepare(
        directory: EtcdDirectory,
        config: &ServerConfig,
        options: &ServerOptions,
    ) -> Result<(Self, Identity), StartError> {
        let checked = config.check(true)?;
        let refused = |source| StartError::Adoption { dir: config.data_dir.clone(), source };
        let lock = directory.lock().map_err(refused)?;
        let member = directory.open().map_err(refused)?;
        let (metadata, log) = member.check_adoptable().map_err(refused)?;
        let restoring = directory.begin().map_err(EtcdDataError::access(&config.data_dir));
        let restoring = restoring.map_err(refused)?;
        let adoption = Self { directory, restoring, _member: member, _lock: lock };
        let genesis = genesis(&metadata, &log, (config, &checked));
        match adoption.convert((config, &checked), options, genesis, log.term) {
            Ok(identity) => Ok((adoption, identity)),
            Err(error) => {
                adoption.abandon();
                Err(refused(error))
            }
        }
    }

    fn convert(
        &self,
        (config, checked): (&ServerConfig, &Checked),
        options: &ServerOptions,
        genesis: Membership,
        term: u64,
    ) -> Result<Identity, EtcdDataError> {
        let EtcdDirectory { data_dir, files, .. } = &self.directory;
        let restore =
            Restore { bump_revision: 0, ..Restore::new(files.database(), config.clone()) };
        let mut meter = Meter { done: 0, all: 0, on_progress: &mut log_progress() };
        meter.reach(0);
        let contents = self.directory.scan(&mut meter)?;
        meter.reach(contents.length);
        let (loaded, keys) = self.load(&restore, &contents, options, term, &mut meter)?;
        // Two adoptions of one directory diverge, so they must never be taken for one cluster.
        let cluster = RandomState::new().hash_one(loaded.digest);
        let identity = restore.begin_log(cluster, NodeId(1), genesis, &loaded).map_err(failed)?;
        self.directory.check_space(0, options)?;
        let origin = Origin { cluster, ..Origin::new(Kind::File, contents.revision) };
        // Unchanged flags must not revert an update of etcd's member.
        let published = PublishedIdentity {
            name: config.name.clone(),
            peer_address: checked.advertised.clone(),
        };
        recovery_record::write(data_dir, &origin)
            .and_then(|()| published.write(data_dir))
            .and_then(|()| Marker::reset_for_restored(data_dir))
            .map_err(EtcdDataError::access(data_dir))?;
        let leases = contents.leases.len();
        tracing::info!(keys, leases, revision = contents.revision, "converted etcd's database");
        Ok(identity)
    }

    /// Writes the store. It keeps the history if that is safe, so that connected watchers can resume.
    fn load(
        &self,
        restore: &Restore,
        contents: &Contents<'_>,
        options: &ServerOptions,
        term: u64,
        meter: &mut Meter<'_>,
    ) -> Result<(Loaded, u64), EtcdDataError> {
        let EtcdDirectory { data_dir, wal_dir, .. } = &self.directory;
        let mut fill = |extent| {
            let wal_dir = wal_dir.as_ref().map(|dir| dir.join(links::ADOPTED_LOG));
            data_dir::prepare(data_dir, wal_dir.as_deref())?;
            links::claim(data_dir);
            restore.fill_store(contents, extent, term, meter)
        };
        if contents.compact_revision == contents.revision {
            return fill(Extent::Latest).map_err(failed);
        }
        let needed_bytes = contents.history_bytes.saturating_mul(HISTORY_DIVISOR);
        let limit = if options.quota_bytes.is_some_and(|quota| quota < needed_bytes) {
            "--quota-backend-bytes"
        } else if self.directory.check_space(needed_bytes, options).is_err() {
            "the free disk space"
        } else {
            let memory = Settings::new(&restore.config, options).memory.capacity();
            match fill(Extent::History { memory_bytes_max: memory.bytes / HISTORY_DIVISOR }) {
                Err(BackupError::Read { source, .. })
                    if source.kind() == io::ErrorKind::OutOfMemory =>
                {
                    self.restoring.clear().map_err(EtcdDataError::access(data_dir))?;
                    "the memory budget"
                }
                result => return result.map_err(failed),
            }
        };
        tracing::warn!(
            revision = contents.revision,
            "compacting etcd's history, because it would take more than half of {limit}; watchers \
             from before this revision must list their keys again",
        );
        fill(Extent::Latest).map_err(failed)
    }

    /// Gives the disk space back to etcd.
    fn abandon(self) {
        // Without the marker, sealed files would count as superseded.
        if !self.directory.files.is_sealed()
            && let Err(error) = self.restoring.abandon()
        {
            tracing::warn!(%error, "cannot remove the files of the failed adoption");
        }
    }

    /// Makes the converted data the valid one. Call it before any request is served. Blocks.
    pub(in crate::server) fn commit(self) -> Result<(), StartError> {
        let committed = self.directory.files.seal().and_then(|()| self.restoring.finish());
        committed
            .map_err(|source| StartError::DataDir { path: self.directory.data_dir, source })?;
        tracing::info!(
            "adopted etcd's data; etcd's own files are kept in member/snap.etcd and its WAL \
             directory, but are outdated from now on. To return to etcd, restore a new backup"
        );
        Ok(())
    }
}

/// A membership whose record has etcd's IDs. Those of an added member cannot be recomputed.
fn genesis(
    metadata: &Metadata,
    log: &Summary,
    (config, checked): (&ServerConfig, &Checked),
) -> Membership {
    let peer_urls: Vec<String> =
        metadata.members.iter().flat_map(|member| members::canonical(&member.peer_urls)).collect();
    // etcd also accepts Unix sockets, which have no Raft address.
    let address = Some(raft_address(&peer_urls)).filter(|address| !address.is_empty());
    let address = address.unwrap_or_else(|| checked.advertised.clone());
    let record = members::adopted(log.ids.cluster, log.ids.member, &config.name, peer_urls);
    let mut genesis = Membership::of_voters([(NodeId(1), address)]);
    genesis.members[0].context = record;
    genesis
}

/// Logs every tenth of the work.
fn log_progress() -> impl FnMut(u64, u64) {
    let mut logged = None;
    move |done, all| {
        let percent = (done * 10).checked_div(all).unwrap_or(0) * 10;
        if logged < Some(percent) {
            logged = Some(percent);
            tracing::info!(percent, "adopting etcd's data");
        }
    }
}
