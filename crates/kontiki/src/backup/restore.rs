//! Initializes a node's storage from a backup, and reopens storage that was initialized that way.
//!
//! A restore verifies the whole backup before it writes anything. It then writes the marker, the
//! state, and a log that starts after the backup's last entry, and finally completes the marker.
//! Each step can be repeated after a crash, and no node starts in between.

use std::{
    fmt,
    io::{self, Read, Seek, SeekFrom},
    path::{Path, PathBuf},
    sync::Arc,
};

use kontiki_disk::Disk;
use kontiki_log::{IdentityRequest, Snapshots, is_unused_dir, lock_dir};
use kontiki_raft::{EntryId, HardState, Index, SnapshotMeta, WriteBatch};

use super::{
    BackupError, BackupInfo, StateKind,
    format::BackupReader,
    marker::{Marker, Stage},
    origin::{Origin, Recorded},
};
use crate::{
    LogStore, OpenedLog, StartError, StateMachine,
    machine::snapshots::{self, Sessions, is_no_space},
    storage::RecoveredBuilder,
};

const DIR_NOT_EMPTY: BackupError = BackupError::NotEmpty { what: "the data directory" };
const LOG_NOT_EMPTY: BackupError = BackupError::NotEmpty { what: "the log" };

/// The input of a restore, which is read several times.
pub(crate) trait ReadSeek: Read + Seek + Send {}

impl<T: Read + Seek + Send> ReadSeek for T {}

/// Where a builder gets its backup.
pub(crate) enum Source {
    Open(Box<dyn ReadSeek>),
    File {
        path: PathBuf,
        /// Whether a write-ahead log next to the file is part of its contents.
        has_wal: bool,
        /// Called only on the node that restores it.
        open: Opener,
    },
    /// A backup whose checksum is known, so that only the node that restores it needs the file.
    Pinned {
        path: PathBuf,
        checksum: Origin,
    },
}

/// Returns a backup, given the file's path, the data directory and the application's name.
type Opener = Box<dyn FnOnce(&Path, &Path, &str) -> io::Result<std::fs::File> + Send>;

/// Whether a restore into `dir` has started and not ended.
pub(crate) fn is_interrupted(disk: &dyn Disk, dir: &Path) -> Result<bool, StartError> {
    Ok(marker(disk, dir)?.is_some_and(|marker| marker.stage == Stage::Started))
}

/// Whether a restore has created the node in `dir`.
pub(crate) fn is_complete(disk: &dyn Disk, dir: &Path) -> Result<bool, StartError> {
    Ok(marker(disk, dir)?.is_some_and(|marker| marker.stage == Stage::Complete))
}

/// Whether a log with the ID `cluster` is only what a failed restore into `dir` has left.
pub(crate) fn has_failed(disk: &dyn Disk, dir: &Path, cluster: u64) -> Result<bool, StartError> {
    let marker = marker(disk, dir)?;
    Ok(marker.is_some_and(|marker| marker.stage == Stage::Failed && marker.cluster == cluster))
}

fn marker(disk: &dyn Disk, dir: &Path) -> Result<Option<Marker>, StartError> {
    Marker::read(disk, dir).map_err(|error| StartError::Log(error.into()))
}

/// A backup to restore.
pub struct Restore {
    pub(crate) backup: Box<dyn ReadSeek>,
    /// A random ID for the new cluster.
    pub(crate) new_cluster: u64,
    pub(crate) kind: StateKind,
    pub(crate) application: Arc<str>,
    /// What to record as the directory's origin.
    pub(crate) origin: Option<Recorded>,
}

/// The storage of a node that is starting.
#[derive(Debug)]
#[expect(clippy::exhaustive_structs, reason = "the simulator constructs it")]
pub struct Target<'a> {
    /// The disk of the data directory.
    pub disk: &'a Arc<dyn Disk>,
    /// The data directory.
    pub dir: &'a Path,
    /// The node's log.
    pub store: Box<dyn LogStore>,
    /// Whether the log may be stored outside the data directory.
    pub is_custom_log: bool,
    /// The identity that follows from the node's settings.
    pub request: &'a IdentityRequest,
}

impl Target<'_> {
    /// Opens the log. If a restore has created it, the cluster ID of that restore replaces the one
    /// that follows from the bootstrap settings.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be opened, or if a restore was interrupted.
    pub fn open(self) -> Result<OpenedLog, StartError> {
        let marker = match self.marker()? {
            Some(marker @ Marker { stage: Stage::Complete, .. }) => marker,
            Some(marker @ Marker { stage: Stage::Started, .. }) => {
                return Err(marker.unfinished().into());
            }
            _ => return self.store.open(self.request).map_err(StartError::Log),
        };
        let log = self.store.open(&identity(self.request, marker)).map_err(StartError::Log)?;
        let OpenedLog { identity, recovered, .. } = &log;
        let is_lost = recovered.last.index < marker.last.index && recovered.damaged.is_none();
        if is_lost && identity.cluster == marker.cluster {
            let what = "this node was restored from a backup, but its log is missing; start it \
                        with its original log, or restore to an empty data directory";
            return Err(StartError::Log(what.into()));
        }
        Ok(log)
    }

    fn marker(&self) -> Result<Option<Marker>, StartError> {
        marker(&**self.disk, self.dir)
    }

    /// Checks that the directory and the log hold nothing but the remains of the restore that wrote
    /// `marker`.
    fn check_empty(&self, marker: Option<Marker>) -> Result<(), BackupError> {
        let is_unused = is_unused_dir(&**self.disk, self.dir).map_err(BackupError::storage)?;
        let is_started = marker.is_some_and(|marker| marker.stage == Stage::Started);
        if marker.is_none() && !is_unused {
            return Err(DIR_NOT_EMPTY);
        }
        match self.store.identity().map_err(BackupError::storage)? {
            Some(found) if marker.is_some_and(|marker| marker.cluster == found.cluster) => Ok(()),
            Some(_) => Err(LOG_NOT_EMPTY),
            None if is_unused || is_started => Ok(()),
            None => Err(DIR_NOT_EMPTY),
        }
    }
}

impl Restore {
    /// Creates a restore for a state machine of `kind` that has no application name.
    pub fn new(
        backup: impl Read + Seek + Send + 'static,
        new_cluster: u64,
        kind: StateKind,
    ) -> Self {
        Self {
            backup: Box::new(backup),
            new_cluster,
            kind,
            application: Arc::default(),
            origin: None,
        }
    }

    /// Restores the backup into `target` and `machine`, and returns the log. If that was done
    /// before, only opens the log.
    ///
    /// # Errors
    ///
    /// Fails if the backup is unusable, the target contains other data, or storage fails.
    pub fn run<S: StateMachine>(
        mut self,
        target: Target<'_>,
        machine: &mut S,
        mut sessions: Option<&mut Sessions<S::Response>>,
    ) -> Result<OpenedLog, StartError> {
        let applied = machine.durable_applied();
        if let Some(sessions) = sessions.as_deref_mut().filter(|_| applied.is_some()) {
            sessions.load_required(machine)?;
        }
        self.run_with(target, applied, &mut |payload, meta| {
            snapshots::restore(machine, sessions.as_deref_mut(), payload, meta)?;
            if machine.durable_applied().is_some_and(|durable| durable != meta.last.index) {
                return Err(io::Error::other("`restore` did not update `durable_applied`"));
            }
            Ok(())
        })
    }

    /// `applied` is the durable index of a persistent state machine.
    fn run_with(
        &mut self,
        target: Target<'_>,
        applied: Option<Index>,
        install: Install<'_>,
    ) -> Result<OpenedLog, StartError> {
        let mut input = Input::open(&mut *self.backup)?;
        let found = target.marker()?;
        let same = found.filter(|marker| marker.is_of(&input.info));
        if same.is_some_and(|marker| marker.stage == Stage::Complete) {
            return target.open();
        }
        input.info.check_owner(self.kind, &self.application)?;
        let BackupInfo { cluster: source, last, .. } = input.info;
        // No node has run under the ID of an earlier attempt, and its log may have stored that ID.
        let cluster = found.map_or(self.new_cluster, |marker| marker.cluster);
        let configured = target.request.cluster;
        let marker = Marker { cluster, configured, source, last, stage: Stage::Started };
        match found {
            Some(Marker { stage: Stage::Complete, .. }) => return Err(DIR_NOT_EMPTY.into()),
            Some(other @ Marker { stage: Stage::Started, .. }) if other != marker => {
                return Err(other.unfinished().into());
            }
            // The log of a failed attempt would keep its initial membership.
            Some(failed) if failed.configured != configured => target.check_empty(None)?,
            _ => target.check_empty(found)?,
        }
        if applied.is_some_and(|it| it != Index::ZERO && (same.is_none() || it != last.index)) {
            return Err(BackupError::NotEmpty { what: "the state machine" }.into());
        }
        let meta = SnapshotMeta { last, membership: Arc::new(target.request.genesis.clone()) };
        match applied {
            // Only decoding shows whether the state machine accepts the state.
            None => input.install(install, &meta)?,
            Some(_) => input.pass(|_| Ok(()))?,
        }
        let install = applied.is_some().then_some(install);
        let origin = self.origin.take();
        let log = Attempt { input, marker, meta, found, origin }.run(target, install)?;
        tracing::info!(
            %last, source = format!("{source:016x}"), cluster = format!("{cluster:016x}"),
            "restored a backup into a new cluster",
        );
        Ok(log)
    }
}

impl fmt::Debug for Restore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Restore").field("kind", &self.kind).finish_non_exhaustive()
    }
}

/// Replaces the state machine's state and its sessions with a payload.
type Install<'a> = &'a mut dyn FnMut(&mut dyn Read, &SnapshotMeta) -> io::Result<()>;

/// The steps of a restore that modify storage.
struct Attempt<'a> {
    input: Input<'a>,
    marker: Marker,
    /// The backup's last entry, and the membership of the new cluster.
    meta: SnapshotMeta,
    /// The marker of an earlier attempt.
    found: Option<Marker>,
    origin: Option<Recorded>,
}

impl Attempt<'_> {
    /// `install` is set for a persistent state machine, which needs no snapshot file.
    fn run(
        mut self,
        target: Target<'_>,
        mut install: Option<Install<'_>>,
    ) -> Result<OpenedLog, BackupError> {
        let Target { disk, dir, is_custom_log, .. } = target;
        let is_in_memory = install.is_none();
        let lock = lock_dir(&**disk, dir).map_err(BackupError::storage)?;
        // Another process may have used the directory since the first check.
        if Marker::read(&**disk, dir).map_err(BackupError::storage)? != self.found {
            return Err(DIR_NOT_EMPTY);
        }
        target.check_empty(self.found)?;
        if let Some(origin) = &self.origin {
            origin.write(&**disk, dir).map_err(BackupError::storage)?;
        }
        self.marker.write(Stage::Started, &**disk, dir)?;
        // The default log is created only once the state machine has accepted the state. A custom
        // log is opened first, because that may be the only way to learn that it is in use.
        if let Some(install) = install.take_if(|_| !is_custom_log) {
            self.input.install(install, &self.meta).map_err(|error| self.fail(disk, dir, error))?;
        }
        drop(lock); // the log acquires it
        let mut log = match target.store.open(&identity(target.request, self.marker)) {
            Ok(log) if log.identity.cluster == self.marker.cluster => log,
            Ok(_) => return Err(self.fail(disk, dir, LOG_NOT_EMPTY)),
            Err(error) if is_custom_log => {
                return Err(self.fail(disk, dir, BackupError::storage(error)));
            }
            Err(error) => return Err(BackupError::storage(error)),
        };
        if let Some(install) = install {
            self.input.install(install, &self.meta).map_err(|error| self.fail(disk, dir, error))?;
        }
        if is_in_memory {
            let files = Snapshots::open(Arc::clone(disk), dir).map_err(BackupError::storage)?;
            let mut file = files.begin(&self.meta).map_err(BackupError::storage)?;
            self.input.pass(|payload| {
                io::copy(payload, &mut file).map(drop).map_err(BackupError::storage)
            })?;
            file.finish().map_err(BackupError::storage)?;
        }
        begin_log(&mut log, self.meta)?;
        self.marker.write(Stage::Complete, &**disk, dir)?;
        Ok(log)
    }

    /// Frees the storage for other uses, unless an interrupted attempt may have initialized more of
    /// it. Returns the error to report.
    fn fail(&self, disk: &Arc<dyn Disk>, dir: &Path, error: BackupError) -> BackupError {
        if self.found == Some(self.marker) {
            return error;
        }
        self.marker.write(Stage::Failed, &**disk, dir).err().unwrap_or(error)
    }
}

/// Makes a new log start after the backup's last entry, unless an earlier attempt has done so.
fn begin_log(log: &mut OpenedLog, meta: SnapshotMeta) -> Result<(), BackupError> {
    let (last, found) = (meta.last, log.recovered.last);
    if log.recovered.damaged.is_some() || (found != EntryId::ZERO && found != last) {
        return Err(LOG_NOT_EMPTY);
    }
    let hard_state = HardState { term: last.term, voted_for: None, commit: last.index };
    if found == EntryId::ZERO {
        let (hard_state, reset_to) = (Some(hard_state), Some(meta.clone()));
        let batch = WriteBatch { hard_state, reset_to, ..WriteBatch::default() };
        log.writer.write(&[batch]).map_err(BackupError::storage)?;
    }
    log.writer.sync().map_err(BackupError::storage)?;
    log.recovered = RecoveredBuilder::after(meta).finish(hard_state, true);
    Ok(())
}

/// Returns the identity under which a restored log is opened.
fn identity(request: &IdentityRequest, marker: Marker) -> IdentityRequest {
    let is_configured = request.cluster == marker.configured;
    let cluster = if is_configured { marker.cluster } else { request.cluster };
    IdentityRequest { cluster, ..request.clone() }
}

/// A backup whose header was verified.
struct Input<'a> {
    backup: &'a mut dyn ReadSeek,
    /// The position of the header.
    start: u64,
    info: BackupInfo,
}

impl<'a> Input<'a> {
    fn open(backup: &'a mut dyn ReadSeek) -> Result<Self, BackupError> {
        let start = backup.stream_position().map_err(BackupError::read)?;
        let info = BackupReader::open(&mut *backup)?.info().clone();
        Ok(Self { backup, start, info })
    }

    /// Passes the payload to `consume`, and verifies the rest. A defect of the backup takes
    /// precedence over the error that it causes in `consume`.
    fn pass(
        &mut self,
        consume: impl FnOnce(&mut dyn Read) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        self.backup.seek(SeekFrom::Start(self.start)).map_err(BackupError::read)?;
        let mut reader = BackupReader::open(&mut *self.backup)?;
        if *reader.info() != self.info {
            return Err(BackupError::read(io::Error::other("it was modified during the restore")));
        }
        let consumed = consume(&mut reader);
        reader.finish().and(consumed)
    }

    fn install(&mut self, install: Install<'_>, meta: &SnapshotMeta) -> Result<(), BackupError> {
        self.pass(|payload| {
            install(payload, meta).map_err(|error| match is_no_space(&error) {
                true => BackupError::storage(error),
                false => BackupError::Rejected(Arc::new(error)),
            })
        })
    }
}
