//! The state machine that runs a [`Transactional`] application.

use std::{fmt, io, marker::PhantomData};

use kontiki_raft::{Bytes, EntryId, Index, Membership, StoreId};
use tokio::sync::watch;

use super::{
    Database, DatabaseError, DatabaseSnapshot, Transactional, TypedMachine,
    apply::PlainBatch,
    rows::{State, Stored, owner_row},
    snapshot,
    syncer::Syncer,
};
use crate::{
    Batch, Builder, Command, SessionBatch, SessionRows, StateHash, StateMachine, TypedResponse,
    typed::{
        FIRST_VERSION,
        initial::InitialState,
        protocol,
        tracker::{self, VersionTracker},
    },
};

/// Identifies the hash of the commands' outcomes.
const HASH_SCHEME: u32 = u32::from_le_bytes(*b"KDB1");

/// The disk counts as full with less free space than this, or than an eighth of its size.
const RESERVE_BYTES: u64 = 64 << 20;

/// Adapts a [`Transactional`] application on the database `D` to [`StateMachine`].
///
/// The data, the client sessions and the applied index are committed together. Commits become
/// durable within about a second, and a restart replays only the entries that the database lacks.
pub struct Persistent<A, D> {
    /// Dropped first, because it uses the database.
    pub(super) syncer: Syncer,
    pub(super) database: D,
    /// The last committed state.
    pub(super) state: State,
    owner: Option<StoreId>,
    pub(super) versions: VersionTracker,
    /// The running sum for [`StateHash::changes`].
    pub(super) outcomes: u64,
    /// Wakes waiting queries.
    pub(super) changed: watch::Sender<()>,
    application: PhantomData<fn() -> A>,
}

impl<A: Transactional<D>, D: Database> Persistent<A, D> {
    /// Wraps a database that is new, or that this node has used before. The first argument only
    /// selects the application. Performs blocking I/O.
    ///
    /// Keep the database together with the node's data directory. A node does not start with the
    /// database of another node or cluster.
    ///
    /// # Errors
    ///
    /// Fails if the database is unreadable, has contents that were not replicated, or was migrated
    /// by a newer release.
    pub fn new(application: A, database: D) -> Result<Self, DatabaseError> {
        drop(application);
        let Stored { state, owner, .. } = Stored::decode(database.rows()?)?;
        if state.is_none() && database.has_data()? {
            return Err(DatabaseError::Unreplicated);
        }
        let state = state.unwrap_or_default();
        Self::check_version(state.version)?;
        let syncer = Syncer::new(database.syncer());
        // A killed process leaves commits that are visible, but not durable.
        syncer.sync(state.applied)?;
        let mut machine = Self {
            syncer,
            database,
            state,
            owner,
            versions: VersionTracker::new(A::VERSION),
            outcomes: 0,
            changed: watch::Sender::new(()),
            application: PhantomData,
        };
        machine.resume_negotiation();
        Ok(machine)
    }

    /// Takes over a database that a custom [`StateMachine`] has maintained, as version 1 of the
    /// application. `applied` is its durable index, and `sessions` are its session rows. A database
    /// that was already taken over is opened like in [`new`](Self::new).
    ///
    /// Stop all nodes first, because the earlier release cannot apply typed commands. Delete each
    /// node's `snapshot` directory, whose files have the earlier format. Implement
    /// [`Transactional::convert_command`] for the commands that remain in the log.
    ///
    /// # Errors
    ///
    /// See [`new`](Self::new).
    pub fn adopt(
        application: A,
        database: D,
        applied: Index,
        sessions: SessionRows,
    ) -> Result<Self, DatabaseError> {
        if Stored::decode(database.rows()?)?.state.is_none() {
            let state = State { applied, version: FIRST_VERSION, is_decided: true };
            let sessions = sessions.into_iter().map(|(key, value)| (key, Some(value)));
            database.write(|_| Ok(Some(sessions.chain([state.row()]).collect())))?;
        }
        Self::new(application, database)
    }

    /// Keeps the cluster from moving beyond `version` while this node is a member. The later
    /// migrations do not run, so a rollback to a release of that version remains possible. See
    /// [`Typed::hold_version`](crate::Typed::hold_version).
    #[doc(alias("max_version", "rollback", "downgrade"))]
    #[must_use]
    pub fn hold_version(self, version: u32) -> Self {
        self.versions.hold(version.min(A::VERSION));
        self
    }

    /// Returns the cluster's version as of the last applied entry.
    #[must_use]
    pub fn cluster_version(&self) -> u32 {
        self.versions.version
    }

    /// Returns a view of the applied state, which any thread can read. `raft.read(Persistent::view)`
    /// returns a linearizable one. The database cannot reuse space while a view exists.
    ///
    /// # Errors
    ///
    /// Fails if the database is unreadable.
    pub fn view(&self) -> io::Result<D::View> {
        self.database.view()
    }

    /// Disables the background thread. Only [`sync`](Self::sync) then makes commits durable.
    #[doc(hidden)] // public for the simulator
    #[must_use]
    pub fn with_manual_sync(mut self) -> Self {
        self.syncer.is_manual = true;
        self
    }

    /// Makes all applied entries durable.
    #[doc(hidden)] // public for the simulator
    pub fn sync(&self) -> io::Result<()> {
        self.syncer.sync(self.state.applied)
    }

    pub(super) fn check_version(found: u32) -> Result<(), DatabaseError> {
        let supported = A::VERSION.max(FIRST_VERSION);
        if found <= supported { Ok(()) } else { Err(DatabaseError::Version { found, supported }) }
    }

    fn resume_negotiation(&mut self) {
        let State { applied, version, is_decided } = self.state;
        if is_decided {
            return self.versions.on_restore(applied, version);
        }
        self.versions.begin(|| Some(InitialState::empty(A::VERSION)));
        if applied != Index::ZERO {
            self.versions.on_skipped_founding();
        }
    }

    fn import(&mut self, at: EntryId, from: &mut dyn io::Read) -> Result<(), DatabaseError> {
        let state = State { applied: at.index, ..snapshot::read_header::<D>(from)? };
        Self::check_version(state.version)?;
        self.syncer.replace(None);
        let imported = self.database.import(from, vec![state.row(), owner_row(self.owner)]);
        self.syncer.replace(Some(self.database.syncer()));
        imported?;
        self.state = state;
        // The old state is gone, so the node must not retry as it does for a full disk.
        self.sync().map_err(|error| DatabaseError::Io(io::Error::other(error)))?;
        self.resume_negotiation();
        self.changed.send_replace(());
        Ok(())
    }
}

impl<A: Transactional<D>, D: Database> StateMachine for Persistent<A, D> {
    type Response = TypedResponse<A::Response>;
    type Snapshot = DatabaseSnapshot<D>;

    /// The node calls [`apply_with_sessions`](Self::apply_with_sessions) instead, which can fail.
    fn apply(&mut self, command: Command<'_>) -> Self::Response {
        let mut response = TypedResponse::new(None);
        let batch = Batch { commands: &[command], upto: command.id };
        self.apply_batch(batch, &mut |it| response = it).expect("the command cannot be applied");
        response
    }

    fn apply_batch(
        &mut self,
        batch: Batch<'_>,
        respond: &mut dyn FnMut(Self::Response),
    ) -> io::Result<()> {
        Ok(self.apply_all(&mut PlainBatch { commands: batch.commands, respond }, batch.upto)?)
    }

    fn apply_with_sessions(
        &mut self,
        mut batch: SessionBatch<'_, Self::Response>,
    ) -> io::Result<()> {
        let upto = batch.upto();
        Ok(self.apply_all(&mut batch, upto)?)
    }

    fn load_sessions(&mut self) -> io::Result<Option<SessionRows>> {
        Ok(Some(Stored::decode(self.database.rows()?)?.sessions))
    }

    fn durable_applied(&self) -> Option<Index> {
        Some(self.syncer.durable())
    }

    fn load_owner(&mut self) -> io::Result<Option<StoreId>> {
        Ok(self.owner)
    }

    fn store_owner(&mut self, owner: StoreId) -> io::Result<()> {
        self.database.write(|_| Ok(Some(vec![owner_row(Some(owner))])))?;
        self.owner = Some(owner);
        self.sync()
    }

    fn validate(command: &Bytes) -> io::Result<()> {
        protocol::validate::<A>(command)
    }

    fn needs_no_space(command: &Bytes) -> bool {
        protocol::needs_no_space::<A>(command, A::needs_no_space)
    }

    fn is_storage_full(&self) -> bool {
        self.database.space().is_some_and(|it| it.free < RESERVE_BYTES.min(it.capacity / 8))
    }

    fn snapshot(&mut self) -> io::Result<DatabaseSnapshot<D>> {
        Ok(DatabaseSnapshot { state: self.state, view: self.database.view()? })
    }

    fn restore(&mut self, at: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        Ok(self.import(at, from)?)
    }

    /// Files differ between nodes, and responses between releases, so neither can be hashed.
    fn state_hash(&self) -> Option<StateHash> {
        Some(StateHash::new(HASH_SCHEME, self.versions.version.into()).with_changes(self.outcomes))
    }

    fn membership_changed(&mut self, at: EntryId, membership: &Membership) {
        self.versions.on_members(at, membership);
    }

    fn configure(builder: Builder<Self>) -> Builder<Self> {
        tracker::configure(builder)
    }
}

impl<A: Transactional<D>, D: Database> TypedMachine for Persistent<A, D> {
    type Protocol = A;

    fn versions(&self) -> &VersionTracker {
        &self.versions
    }
}

impl<A, D> fmt::Debug for Persistent<A, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Persistent").field("state", &self.state).finish_non_exhaustive()
    }
}
