//! The state machine that runs a [`Transactional`] application.

use std::{fmt, io, marker::PhantomData, panic::AssertUnwindSafe, sync::Arc, time::Duration};

use kontiki_raft::{Bytes, EntryId, Index, Membership, StoreId};

use super::{
    Database, DatabaseError, DatabaseSnapshot, DatabaseStatus, ErrorClass, Interrupt, Rules, Step,
    Transactional, TypedMachine,
    apply::PlainBatch,
    control::{Coordinator, Shared, record::Control, task, verdict::Verdict},
    digest::Scope,
    error::{catch_engine_panic, corruption},
    export::{Export, Exporter},
    inspector::{Inspector, diagnose},
    migrations::{Migrations, Steps},
    rehearsal::AnyRehearser,
    rows::{State, Stored, outvoted_row, owner_row},
    snapshot,
    syncer::Syncer,
};
use crate::{
    Batch, Builder, Command, StateMachine,
    backup::space::reserve_bytes,
    machine::{StateHash, session_batch::SessionBatch, sessions::SessionRows},
    typed::{
        FIRST_VERSION, TypedResponse,
        encoding::{Record, invalid},
        execute::Client,
        protocol,
        tracker::VersionTracker,
    },
};

/// Identifies the hash of the commands' outcomes.
const HASH_SCHEME: u32 = u32::from_le_bytes(*b"KDB1");

const MIGRATION_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// Adapts a [`Transactional`] application on the database `D` to [`StateMachine`].
///
/// The data, the client sessions and the applied index are committed together. Commits become
/// durable within about a second, and a restart replays only the entries that the database lacks.
pub struct Persistent<A, D> {
    /// The first two fields are dropped first, because they use the database.
    pub(super) inspector: Inspector,
    pub(super) syncer: Syncer,
    pub(super) database: D,
    /// The last committed state.
    pub(super) state: State,
    /// The last control entry that was applied. It may follow `state`, because it needs no commit.
    pub(super) last_control: Index,
    owner: Option<StoreId>,
    /// The corruption that has hidden the state since the start. Only a snapshot ends that.
    unreadable: Option<String>,
    pub(super) versions: VersionTracker,
    pub(super) shared: Arc<Shared>,
    /// The running sum for [`StateHash::changes`].
    pub(super) outcomes: u64,
    /// The number of batches, including the current one, whose commands get savepoints.
    pub(super) savepoint_batches: u8,
    pub(super) membership: Membership,
    /// Set when the node stops.
    pub(super) interrupt: Interrupt,
    pub(super) migration_timeout: Duration,
    /// Whether this process has applied the log from its start, and found no founder's entry yet.
    pub(super) awaits_founder: bool,
    /// The highest version that this program supports.
    pub(super) release: u32,
    pub(super) steps: Steps,
    pub(super) rehearser: AnyRehearser,
    application: PhantomData<fn() -> A>,
}

impl<A: Transactional<D>, D: Database> Persistent<A, D> {
    /// Wraps a database that is new, or that this node has used before. The first argument only
    /// selects the application. Performs blocking I/O.
    ///
    /// Keep the database together with the node's data directory. A node does not start with the
    /// database of another node or cluster. It does start with a corrupt one, and then fetches a copy
    /// from its peers.
    ///
    /// # Errors
    ///
    /// Fails if the database is unreadable, has contents that were not replicated, or was migrated
    /// by a newer release.
    pub fn new(application: A, database: D) -> Result<Self, DatabaseError> {
        drop(application);
        Self::open(database, A::VERSION, Migrations::default())
    }

    /// Like [`new`](Self::new), with `migrations` in place of [`Transactional::migrate`]. Their number
    /// is the version of this program, up to [`Protocol::VERSION`](super::Protocol::VERSION). If there
    /// are none, `migrate` leads to version 1.
    ///
    /// # Errors
    ///
    /// See [`new`](Self::new).
    pub fn with_migrations(
        application: A,
        database: D,
        migrations: Migrations<D>,
    ) -> Result<Self, DatabaseError> {
        drop(application);
        Self::open(database, migrations.version().min(A::VERSION), migrations)
    }

    fn open(
        mut database: D,
        release: u32,
        migrations: Migrations<D>,
    ) -> Result<Self, DatabaseError> {
        let release = release.max(FIRST_VERSION);
        let (steps, fingerprints) = migrations.into_parts();
        let syncer = Syncer::new(database.syncer());
        let loaded = catch_engine_panic(|| Ok(Self::load(&database, &syncer, release)?));
        let loaded = loaded.map_err(|error| match DatabaseError::within(&error) {
            None | Some(DatabaseError::Io(_) | DatabaseError::Corrupt) => {
                diagnose(error, database.verifier(), &Interrupt::default())
            }
            Some(_) => error,
        });
        let unreadable = loaded.as_ref().err().and_then(corruption).map(str::to_owned);
        let stored = if unreadable.is_some() { Stored::default() } else { loaded? };
        let state = stored.state.unwrap_or_default();
        database.set_rules(state.rules);
        let mut versions = VersionTracker::new(release);
        versions.on_restore(state.applied, state.version.max(FIRST_VERSION));
        let negotiation = versions.negotiation.clone();
        let shared = Arc::new(Shared::new(release, state, negotiation, database.space_probe()));
        shared.update(|coordinator| {
            coordinator.upgrade.describe_migrations(A::TIME_AND_RANDOMNESS_SINCE, fingerprints);
            coordinator.comparisons.set_engine(D::engine_version());
            if let Some(majority) = stored.outvoted_by {
                coordinator.repair.on_verdict(Verdict::Outvoted(majority), true);
            }
        });
        let waiting = Arc::clone(&shared);
        database.set_space_wait(Arc::new(move || waiting.space_wait.wait()));
        if let Some(evidence) = &unreadable {
            tracing::error!(
                evidence,
                "the database is corrupt; this node needs a peer or a backup"
            );
            shared.update(|coordinator| coordinator.repair.on_corruption(evidence));
        }
        Ok(Self {
            inspector: Inspector::new(Arc::clone(&shared)),
            syncer,
            database,
            state,
            last_control: Index::ZERO,
            owner: stored.owner,
            unreadable,
            versions,
            shared,
            outcomes: 0,
            savepoint_batches: 0,
            membership: Membership::default(),
            interrupt: Interrupt::default(),
            migration_timeout: MIGRATION_TIMEOUT,
            awaits_founder: state.applied == Index::ZERO,
            release,
            steps,
            rehearser: AnyRehearser::new::<A, D>(Arc::new(())),
            application: PhantomData,
        })
    }

    fn load(database: &D, syncer: &Syncer, release: u32) -> Result<Stored, DatabaseError> {
        let stored = Stored::decode(database.rows()?)?;
        if stored.state.is_none() && database.has_data()? {
            return Err(DatabaseError::Unreplicated);
        }
        let state = stored.state.unwrap_or_default();
        check_supported(state, release)?;
        // A killed process leaves commits that are visible, but not durable.
        syncer.sync(state.applied)?;
        Ok(stored)
    }

    /// Takes over a database that a custom [`StateMachine`] has maintained, as version 1 of the
    /// application. `applied` is its durable index, and `sessions` are its session rows. A database
    /// that was already taken over is opened like in [`new`](Self::new).
    ///
    /// Stop all nodes first, because the earlier release cannot apply typed commands. Delete each
    /// node's `snapshot` directory, whose files have the earlier format. Implement
    /// [`Transactional::convert_command`] for the commands that remain in the log.
    ///
    /// To found a cluster on an existing database, use [`Builder::import`]. If the adapter lacks imports,
    /// pass the same file and `Index::ZERO` on every founder. A node with a new file receives a copy.
    ///
    /// # Errors
    ///
    /// See [`new`](Self::new). Also fails if the schema cannot be replicated.
    pub fn adopt(
        application: A,
        database: D,
        applied: Index,
        sessions: SessionRows,
    ) -> Result<Self, DatabaseError> {
        let is_new = match catch_engine_panic(|| database.rows()) {
            // A node that joins or has lost its file has nothing to adopt.
            Ok(rows) => {
                Stored::decode(rows)?.state.is_none()
                    && (applied != Index::ZERO || database.has_data()?)
            }
            Err(_) => false, // `new` reports the failure, or starts a repair
        };
        if is_new {
            let state =
                State { applied, version: FIRST_VERSION, is_decided: true, rules: Rules::FIRST };
            let sessions = sessions.into_iter().map(|(key, value)| (key, Some(value)));
            database.write(|tx| {
                database.begin_step(tx, Step::Adoption, &Interrupt::default())?;
                match database.check(tx, None).map_err(D::classify) {
                    Ok(()) => Ok(Some(sessions.chain([state.row()]).collect())),
                    Err(ErrorClass::Command(reason)) => Err(DatabaseError::Adoption(reason).into()),
                    Err(ErrorClass::Node(error)) => Err(error),
                }
            })?;
        }
        let machine = Self::new(application, database)?;
        if is_new {
            // The other members may have adopted different files.
            machine.shared.update(|coordinator| coordinator.comparisons.request(Scope::Contents));
        }
        Ok(machine)
    }

    /// Keeps the cluster from moving beyond `version` while this node is a member. The later
    /// migrations do not run, so a rollback to a release of that version remains possible. See
    /// [`Typed::hold_version`](crate::Typed::hold_version).
    ///
    /// That release may use an earlier library, so an existing cluster also keeps its [`Rules`] meanwhile.
    #[doc(alias("max_version", "rollback", "downgrade"))]
    #[must_use]
    pub fn hold_version(self, version: u32) -> Self {
        self.shared.update(|coordinator| coordinator.upgrade.hold_version(version));
        self
    }

    /// Keeps the cluster from moving beyond `rules` while this node is a member, so that a rollback to
    /// an earlier release of the library remains possible. [`Rules::FIRST`] also holds migrations back.
    #[must_use]
    pub fn hold_rules(self, rules: Rules) -> Self {
        self.shared.update(|coordinator| coordinator.upgrade.hold_rules(rules));
        self
    }

    /// Sets how long this node tries a migration before it reports a failure. The default is ten minutes.
    /// Only statements of the database are interrupted, if the engine allows that.
    #[must_use]
    pub fn migration_timeout(mut self, timeout: Duration) -> Self {
        self.migration_timeout = timeout;
        self
    }

    /// Sets how often this node starts a comparison of all members' rows, or disables that. The default
    /// is one hour, and the first starts after ten minutes. The
    /// interval is extended to 100 times the duration of a scan, and by up to a quarter.
    #[must_use]
    pub fn compare_every(self, interval: Option<Duration>) -> Self {
        self.shared.update(|coordinator| coordinator.comparisons.set_interval(interval));
        self
    }

    /// See [`Raft::database_status`](crate::Raft::database_status).
    #[must_use]
    pub fn status(&self) -> DatabaseStatus {
        self.shared.status.borrow().clone()
    }

    /// Returns the cluster's version as of the last applied entry.
    #[must_use]
    pub fn cluster_version(&self) -> u32 {
        self.versions.version
    }

    /// Returns a view of the applied state, which any thread can read. `raft.read(Persistent::view)`
    /// returns a linearizable one. The database cannot reuse space while a view exists.
    ///
    /// SQLite's write-ahead log grows for as long as views or slow queries overlap. Once it is
    /// larger than the disk's free space, writes wait for them for up to four seconds at a time. A
    /// view also keeps the file open after a shutdown.
    ///
    /// # Errors
    ///
    /// Fails if the database is unreadable, or a comparison has outvoted it.
    pub fn view(&self) -> io::Result<D::View> {
        self.shared.check_serving()?;
        self.check_readable()?;
        catch_engine_panic(|| self.database.view()).inspect_err(|error| self.shared.on_error(error))
    }

    /// Disables the background threads. Only [`sync`](Self::sync) then makes commits durable.
    #[doc(hidden)] // public for the simulator
    #[must_use]
    pub fn with_manual_sync(mut self) -> Self {
        self.syncer.is_manual = true;
        self.inspector.is_inline = true;
        self.shared.queries.threads.run_inline();
        self
    }

    /// Makes all applied entries durable.
    #[doc(hidden)] // public for the simulator
    pub fn sync(&self) -> io::Result<()> {
        self.syncer.sync(self.state.applied)
    }

    /// Whether a peer's copy fits on the disk beside this one.
    pub(super) fn has_room_for_copy(&self) -> bool {
        (self.shared.space)().is_none_or(|space| self.database.import_bytes() <= space.free)
    }

    pub(super) fn check_readable(&self) -> Result<(), DatabaseError> {
        self.unreadable.clone().map_or(Ok(()), |evidence| Err(DatabaseError::CorruptFile(evidence)))
    }

    /// Acts on the digests that have just been logged. The verdict is stored, because a restart must not
    /// make a wrong copy serve again.
    pub(super) fn follow_verdict(&mut self) -> io::Result<()> {
        let verdict =
            self.shared.with(|coordinator| coordinator.comparisons.take_verdict(&self.membership));
        let Some(verdict) = verdict else { return Ok(()) };
        let can_keep = self.database.can_keep();
        let row = self.shared.update(|Coordinator { repair, .. }| {
            repair.on_verdict(verdict, can_keep).then(|| outvoted_row(repair.outvoted_by()))
        });
        let Some(row) = row else { return Ok(()) };
        self.shared.queries.reset(); // waiting queries must move to another node
        self.database.write(|_| Ok(Some(vec![row])))?;
        self.sync()
    }

    fn import(&mut self, at: EntryId, from: &mut dyn io::Read) -> Result<(), DatabaseError> {
        let state = State { applied: at.index, ..snapshot::read_header::<D>(from)? };
        check_supported(state, self.release)?;
        self.shared.queries.views.revoke();
        self.inspector.cancel();
        self.syncer.replace(None);
        // A sender whose disk was full may still have the row of a verdict that has ended.
        let rows = vec![state.row(), owner_row(self.owner), outvoted_row(None)];
        let imported = if self.shared.check_serving().is_err() && self.database.can_keep() {
            self.database.import_and_keep(from, rows)
        } else {
            self.database.import(from, rows)
        };
        self.syncer.replace(Some(self.database.syncer()));
        if imported.as_ref().is_err_and(|error| corruption(error).is_some()) {
            // The snapshot is corrupt, so the node needs another one.
            self.shared.update(|coordinator| coordinator.repair.request());
        }
        imported?;
        self.state = state;
        self.rehearser.get::<A, D>().on_schema_change();
        self.unreadable = None;
        self.awaits_founder = false;
        self.database.set_rules(state.rules);
        if self.status().corruption.is_some() {
            self.syncer.clear_failure();
        }
        // The old state is gone, so the node must not retry as it does for a full disk.
        self.sync().map_err(|error| DatabaseError::Io(io::Error::other(error)))?;
        self.versions.on_restore(at.index, state.version.max(FIRST_VERSION));
        self.shared.update(|coordinator| coordinator.on_restore(state));
        self.shared.status.send_modify(|_| {});
        self.shared.queries.reset();
        Ok(())
    }
}

pub(super) fn check_supported(state: State, supported: u32) -> Result<(), DatabaseError> {
    if supported < state.version {
        return Err(DatabaseError::Version { found: state.version, supported });
    }
    if Rules::LATEST < state.rules { Err(DatabaseError::Rules(state.rules)) } else { Ok(()) }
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
        batch.response_bytes_max = self.database.row_bytes_max();
        self.interrupt = Interrupt::new(batch.cancellation.clone());
        // Without threads, nothing could free space during a wait.
        if !self.syncer.is_manual {
            self.shared.space_wait.set_interrupt(Some(self.interrupt.clone()));
        }
        let applied = self.apply_all(&mut batch, upto);
        // A failed sync may have lost commits.
        if matches!(applied, Err(DatabaseError::Full(_)))
            && self.syncer.failure().is_none()
            && self.database.release_space()
        {
            self.database.set_rules(self.state.rules); // a migration may have changed them
            batch.postpone_after(self.state.applied.max(self.last_control));
        }
        Ok(applied?)
    }

    fn load_sessions(&mut self) -> io::Result<Option<SessionRows>> {
        if self.unreadable.is_some() {
            return Ok(Some(SessionRows::new()));
        }
        Ok(Some(Stored::decode(self.database.rows()?)?.sessions))
    }

    fn durable_applied(&self) -> Option<Index> {
        Some(self.syncer.durable())
    }

    fn allows_log_recycling(&self) -> bool {
        Rules::FOURTH <= self.state.rules
    }

    fn load_owner(&mut self) -> io::Result<Option<StoreId>> {
        Ok(self.owner)
    }

    fn store_owner(&mut self, owner: StoreId) -> io::Result<()> {
        if self.unreadable.is_some() {
            self.owner = Some(owner); // the import stores it
            return Ok(());
        }
        self.database.write(|_| Ok(Some(vec![owner_row(Some(owner))])))?;
        self.owner = Some(owner);
        self.sync()
    }

    fn validate(command: &Bytes) -> io::Result<()> {
        if Control::parse(command).is_some() {
            return Err(invalid("only the library proposes this entry; use `execute`"));
        }
        protocol::validate::<A>(command)
    }

    fn needs_no_space(command: &Bytes) -> bool {
        // The command that frees space may need a newer version.
        Control::parse(command).is_some()
            || protocol::needs_no_space::<A>(command, A::needs_no_space)
    }

    fn describe(command: &Bytes) -> Option<String> {
        let Record::Command(_, value) = Record::parse(command)? else { return None };
        A::describe(&protocol::decode::<A>(EntryId::ZERO, value).ok()?)
    }

    fn is_storage_full(&self) -> bool {
        self.database.space().is_some_and(|space| space.free < reserve_bytes(space))
    }

    fn snapshot(&mut self) -> io::Result<DatabaseSnapshot<D>> {
        let shared = AssertUnwindSafe(Arc::clone(&self.shared));
        Ok(DatabaseSnapshot { state: self.state, view: self.view()?, shared })
    }

    fn restore(&mut self, at: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        Ok(self.import(at, from)?)
    }

    /// Files differ between nodes, and responses between releases, so neither can be hashed.
    fn state_hash(&self) -> Option<StateHash> {
        // An outvoted node must not stop before its repair, or outvote another.
        self.shared.check_serving().ok()?;
        Some(StateHash::new(HASH_SCHEME, self.versions.version.into()).with_changes(self.outcomes))
    }

    fn membership_changed(&mut self, at: EntryId, membership: &Membership) {
        self.versions.on_members(at, membership);
        self.shared.update(|coordinator| coordinator.on_members(at.index, membership));
        self.membership = membership.clone();
        self.shared.queries.reset(); // the queries of a removed node must end
    }

    fn configure(mut builder: Builder<Self>) -> Builder<Self> {
        let Self { versions, shared, rehearser, .. } = &builder.machine;
        let rehearser = Arc::clone(rehearser.get::<A, D>());
        let mut client =
            Client::new(versions.negotiation.subscribe(), Some(Arc::clone(shared) as _));
        client.trial = Some(Box::new(protocol::Trial::<Self> {
            check: A::check_command,
            timeout: Box::new(move |command| rehearser.timeout(command)),
            run: |raft, attempt| Box::pin(raft.rehearse(attempt)),
        }));
        client.exporter = Some(Box::new(Exporter::<Self>(Export::of)));
        builder.extension = Some(Arc::new(client));
        builder.is_database = true;
        builder.reads_recovery_variables = true;
        builder.on_start = |raft| {
            raft.shared().queries.threads.on_start();
            let silent = raft.parts.silent_learners.clone();
            tokio::spawn(task::run(raft.downgrade(), raft.shared(), raft.identity(), silent));
        };
        builder.sessions()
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
