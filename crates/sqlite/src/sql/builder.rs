//! Starts the node of a [`Db`].

use std::{
    fmt, io,
    marker::PhantomData,
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::{Duration, SystemTime},
};

use kontiki::{
    Context, EntryId, Index, Raft, Retry, StateMachine as _,
    db::{
        Database as _, DatabaseError, DatabaseStatus, ErrorClass, Interrupt, Persistent, Rules,
        Step,
    },
};
use rusqlite::{Connection, functions::FunctionFlags, limits::Limit};
use tokio::time::{Instant, sleep, timeout_at};

use super::{
    Error, Extension, Local, Sql,
    migrations::{
        self, Scripts,
        empty_copy::{Mistake, Quotes, Schema},
    },
    rehearsal::{self, Rehearsals},
    transaction,
};
use crate::{
    Abort, Db, Sqlite,
    errors::rejection,
    files::location::{Setup, make_private},
};

/// One expression such as `zeroblob(1e9)` must not exhaust the memory of every node. Old entries depend
/// on this limit.
const VALUE_BYTES_MAX: i32 = 64 << 20;

/// How long `start` waits for the cluster to migrate. In a rolling upgrade, only the last node sees that.
const MIGRATION_WAIT: Duration = Duration::from_secs(5);
const MIGRATION_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// How long `start` waits for the current schema instead, if a script does not compile on the stored one.
const CONFIRMATION_WAIT: Duration = Duration::from_secs(30);

const RAFT_DIR: &str = "raft";
const DATABASE_FILE: &str = "data.sqlite";

type Machine<E> = Persistent<Sql<E>, Sqlite>;

type Connect<E> = Box<dyn FnOnce(Raft<Machine<E>>) -> Db<E> + Send>;

/// The settings of a node. Created by [`Db::builder`].
#[must_use]
pub struct Builder<E = ()> {
    settings: Settings,
    extension: PhantomData<fn() -> E>,
}

#[derive(Clone)]
struct Settings {
    dir: PathBuf,
    address: String,
    seeds: Vec<String>,
    voters: Option<usize>,
    scripts: Scripts,
    initial: Initial,
    setup: Arc<Setup>,
    held_version: u32,
    held_rules: Rules,
    write_timeout: Duration,
    #[cfg(feature = "tls")]
    secret: Option<crate::Secret>,
    trusts_network: bool,
}

/// The data of a new cluster.
#[derive(Clone, PartialEq, Eq)]
enum Initial {
    Empty,
    Import(PathBuf, u32),
    Restore(PathBuf),
}

impl Db {
    /// Configures a node that keeps its files in `dir`, and that its peers reach at the `host:port`
    /// `address`.
    ///
    /// Give every node the same `seeds`, which are the addresses of the first nodes. They found the cluster
    /// once all of them run. Any other node joins it, and one that has lost its directory rejoins. See
    /// [`kontiki::Builder::seeds`].
    ///
    /// Unless `address` is on loopback, also set a [`secret`](Builder::secret).
    pub fn builder<S: Into<String>>(
        dir: impl Into<PathBuf>,
        address: impl Into<String>,
        seeds: impl IntoIterator<Item = S>,
    ) -> Builder {
        let settings = Settings {
            dir: dir.into(),
            address: address.into(),
            seeds: seeds.into_iter().map(Into::into).collect(),
            voters: None,
            scripts: Scripts::default(),
            initial: Initial::Empty,
            setup: Arc::new(|_| Ok(())),
            held_version: u32::MAX,
            held_rules: Rules::LATEST,
            write_timeout: rehearsal::DEFAULT_TIMEOUT,
            #[cfg(feature = "tls")]
            secret: None,
            trusts_network: false,
        };
        Builder { settings, extension: PhantomData }
    }
}

impl<E: Extension> Builder<E> {
    /// Authenticates and encrypts the connections between the nodes. Give all of them the same secret.
    /// See [`kontiki::Builder::secret`].
    #[cfg(feature = "tls")]
    pub fn secret(mut self, secret: crate::Secret) -> Self {
        self.settings.secret = Some(secret);
        self
    }

    /// Lets the node listen beyond loopback without a secret or TLS. **Anyone who can connect can then
    /// read and change all data.** See [`kontiki::Builder::trust_network`].
    pub fn trust_network(mut self) -> Self {
        self.settings.trusts_network = true;
        self
    }

    /// Sets how many nodes vote. The default is the number of seeds, but at least three. Further nodes
    /// serve all requests as learners. See [`kontiki::Builder::voters`].
    pub fn voters(mut self, count: usize) -> Self {
        self.settings.voters = Some(count);
        self
    }

    /// Appends SQL scripts that each lead to the next version of the schema. The cluster runs each once,
    /// when all of its members have it. Never edit or remove one that has run.
    ///
    /// Each script is one transaction, and its `BEGIN` and `COMMIT` are ignored. To [rebuild a
    /// table](crate::without_foreign_keys), put `PRAGMA foreign_keys = OFF;` before it, as Prisma and Drizzle
    /// do. All keys are then checked at the end of the script. In such a script, a `DROP TABLE` that is
    /// followed by a rename never cascades, and `defer_foreign_keys` is ignored. Remove other settings than
    /// these and `journal_mode = WAL`.
    ///
    /// [`start`](Self::start) fails if a script was edited after it ran. That check ignores line
    /// endings, and skips the scripts that an imported file already had.
    ///
    /// A new cluster runs the first script that a majority of its founders has, and the other
    /// founders stop. Without a majority, all of them log the problem and wait.
    pub fn migrations<S: AsRef<str>>(mut self, scripts: impl IntoIterator<Item = S>) -> Self {
        scripts.into_iter().for_each(|sql| self.settings.scripts.push(sql.as_ref()));
        self
    }

    /// Founds the cluster on a copy of the SQLite file at `path`, which already has the first `version`
    /// migrations. It never replaces existing data: `start` fails if the node has data that did not begin
    /// with this file. See [`kontiki::Builder::import`].
    ///
    /// `version` is at least 1. The file and its `-wal` file stay unchanged, but SQLite may create
    /// or rewrite the `-shm` file. A file is rejected if it is corrupt, uses UTF-16, or has a
    /// schema or a rowid that [`Sqlite`] does not allow. The indexes of the copy are rebuilt. Defaults,
    /// triggers and orphaned rows that would make later writes fail are logged as warnings.
    pub fn import(mut self, path: impl Into<PathBuf>, version: u32) -> Self {
        // A program keeps this call, and its backup is newer than the file.
        if !matches!(self.settings.initial, Initial::Restore(_)) {
            self.settings.initial = Initial::Import(path.into(), version);
        }
        self
    }

    /// Founds the cluster on the backup at `path`, in place of any [`import`](Self::import). It never
    /// replaces existing data: `start` fails if the node has data that did not begin with this file. See
    /// [`kontiki::Builder::restore_file`].
    pub fn restore(mut self, path: impl Into<PathBuf>) -> Self {
        self.settings.initial = Initial::Restore(path.into());
        self
    }

    /// Calls `setup` for each connection, as to register functions. See [`Sqlite::open_with`].
    pub fn connection(
        mut self,
        setup: impl Fn(&Connection) -> rusqlite::Result<()> + Send + Sync + 'static,
    ) -> Self {
        self.settings.setup = Arc::new(setup);
        self
    }

    /// Postpones the migrations after `version`. See [`Persistent::hold_version`].
    pub fn hold_version(mut self, version: u32) -> Self {
        self.settings.held_version = version;
        self
    }

    /// Postpones the library's rules after `rules`. See [`Persistent::hold_rules`].
    pub fn hold_rules(mut self, rules: Rules) -> Self {
        self.settings.held_rules = rules;
        self
    }

    /// Sets how long a write or a transaction may run when this node rehearses it. The default is ten
    /// seconds, and the most is one hour. The node applies no writes and starts no queries meanwhile, and
    /// every node then needs as long again.
    #[doc(alias("statement_timeout", "rehearsal"))]
    pub fn write_timeout(mut self, timeout: Duration) -> Self {
        self.settings.write_timeout = timeout.min(Duration::from_hours(1));
        self
    }

    /// Adds the commands and queries that [`extension!`](crate::extension) has declared as `X`.
    pub fn extension<X: Extension>(self) -> Builder<X> {
        Builder { settings: self.settings, extension: PhantomData }
    }

    /// Starts the node. A new one waits for its seeds. If migrations are pending, it then waits up to
    /// five seconds for them.
    ///
    /// # Errors
    ///
    /// Fails if a setting or the first migration is invalid, a migration was edited, or the directory or
    /// the address cannot be used. The first seed of a new, empty cluster also fails if a later migration does.
    ///
    /// Also fails if a pending script does not compile on the cluster's schema, as for a syntax error or an
    /// unknown name. Only a syntax error is found without a quorum. Scripts that are
    /// [held](Self::hold_version) are not checked. If a script fails on the data, the node starts, and
    /// reports that in its log and in [`Raft::database_status`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future stops the node.
    pub async fn start(self) -> Result<Db<E>, Error> {
        self.start_with(|node| node).await
    }

    /// Like [`start`](Self::start). `configure` can change any other setting of the node, such as TLS, the
    /// cluster token or the address to listen on.
    ///
    /// # Errors
    ///
    /// See [`start`](Self::start).
    pub async fn start_with(
        self,
        configure: impl FnOnce(
            kontiki::Builder<Persistent<Sql<E>, Sqlite>>,
        ) -> kontiki::Builder<Persistent<Sql<E>, Sqlite>>,
    ) -> Result<Db<E>, Error> {
        let initial = self.settings.initial.clone();
        let release = self.settings.release();
        let failure = Arc::new(OnceLock::new());
        let check = self.settings.clone().founding_check(release, Arc::clone(&failure));
        let builder = Self { settings: self.settings.clone(), extension: PhantomData };
        let opened = blocking(move || builder.open().map(|parts| (schema_of(&parts.0), parts)));
        let (stored, (machine, connect)) = opened.await??;
        // A restore repeats the scripts that have run since the backup.
        let has_backup =
            matches!(initial, Initial::Restore(_)) || kontiki::unstable::is_restore_requested();
        let is_restore = stored.is_none() && has_backup;
        let quotes = if is_restore { Quotes::NamesOrStrings } else { Quotes::Names };
        let wait = match self.settings.find_mistake(stored, quotes).await? {
            Some(mistake) if mistake.is_in_syntax => return Err(mistake.into()),
            Some(_) => CONFIRMATION_WAIT,
            None => MIGRATION_WAIT,
        };
        // The cluster would run a script with a misspelled name in double quotes.
        let resume = machine.postpone_migrations();
        let node = self.settings.clone().node(machine);
        let node = match initial {
            Initial::Empty => kontiki::unstable::before_founding(node, check),
            Initial::Import(path, version) => node.import(path, version),
            Initial::Restore(path) => node.restore_file(path),
        };
        let raft = Box::pin(configure(node).start()).await.map_err(|error| {
            failure.get().cloned().map_or_else(|| Error::Start(error.into()), Error::from)
        })?;
        let db = connect(raft);
        if let Err(error) = Box::pin(settle(&db.link, &self.settings, wait, quotes, resume)).await {
            drop(db.shutdown().await); // `error` has the cause
            return Err(error);
        }
        Ok(db)
    }

    /// Returns the state machine, and a function that makes a handle from the node that runs it.
    #[doc(hidden)] // public for the simulator
    pub fn open(self) -> Result<(Machine<E>, Connect<E>), Error> {
        let rehearsals = Arc::new(Rehearsals::new(self.settings.write_timeout));
        let machine = self.settings.open()?.with_rehearser(Arc::clone(&rehearsals) as _);
        let connect = |raft| {
            Db::new(Local::new(raft, transaction::Queue::new(rehearsals, self.settings.scripts)))
        };
        Ok((machine, Box::new(connect)))
    }
}

/// Checks the pending scripts, lets them `resume`, and waits briefly for them. Also checks the migrations
/// that the node has received.
async fn settle<E: Extension>(
    node: &Local<E>,
    settings: &Settings,
    confirmation_wait: Duration,
    quotes: Quotes,
    resume: impl FnOnce(),
) -> Result<(), Error> {
    let started = Instant::now();
    let scripts = settings.scripts.clone();
    let is_imported = matches!(settings.initial, Initial::Import(..));
    let (release, last) = (settings.release(), scripts.version());
    let is_unsettled = |status: DatabaseStatus| {
        // Without a member, the attempt was only interrupted.
        let has_failed = status.migration_failure.is_some_and(|failure| failure.node.is_some());
        // Every cluster of this application switches its rules with its first migration.
        status.rules == Rules::FIRST
            || (status.version < release && !has_failed)
            // An import starts under the second rules, which every founder supports.
            || (is_imported && last <= status.version && status.rules < settings.held_rules)
    };
    let migrated = async {
        while is_unsettled(node.raft.database_status()) {
            sleep(MIGRATION_CHECK_INTERVAL).await;
        }
        node.raft
            .read_stale(move |machine| check_unedited(machine, &scripts))
            .await
            .unwrap_or(Ok(()))
    };
    let settled = async {
        let current = current_schema(&node.raft, settings.release());
        let schema = timeout_at(started + confirmation_wait, current).await.ok().flatten();
        if let Some(mistake) = settings.find_mistake(schema, quotes).await? {
            return Err(mistake.into());
        }
        resume();
        timeout_at(started + MIGRATION_WAIT, migrated).await.unwrap_or(Ok(()))
    };
    tokio::select! {
        biased;
        fault = node.raft.stopped() => Err(fault.into()),
        checked = settled => checked,
    }
}

/// Waits for the cluster's schema, unless that has reached `release`. A copy that is behind may lack a
/// table that a statement has created, or a migration that the cluster has run.
async fn current_schema<E: Extension>(raft: &Raft<Machine<E>>, release: u32) -> Option<Schema> {
    while raft.database_status().version < release {
        if raft.database_status().rules != Rules::FIRST {
            match raft.read(schema_of).await {
                Err(error) if error.retry() == Retry::Safe => {}
                read => return read.ok().flatten(),
            }
        }
        sleep(MIGRATION_CHECK_INTERVAL).await;
    }
    None
}

/// Returns `None` before the first migration, and if the copy is unreadable.
fn schema_of<E: Extension>(machine: &Machine<E>) -> Option<Schema> {
    let view = machine.view().ok().filter(|_| machine.status().rules != Rules::FIRST)?;
    Schema::read(&view, machine.cluster_version()).ok()
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, DatabaseError> {
    let result = tokio::task::spawn_blocking(work).await;
    result.map_err(|panic| DatabaseError::Io(io::Error::other(panic)))
}

fn check_unedited<E: Extension>(machine: &Machine<E>, scripts: &Scripts) -> Result<(), Error> {
    machine.view().map_or(Ok(()), |view| scripts.check_unedited(&view))
}

/// Which migrations fail on an empty database.
#[derive(Clone, Copy)]
enum Strictness {
    /// Those that no cluster can have committed.
    Commit,
    /// Also those that are refused as a precaution.
    Rehearsal,
}

/// A migration that has failed on an empty database.
#[derive(Clone)]
struct Failure {
    version: u32,
    reason: String,
}

impl From<Failure> for Error {
    fn from(Failure { version, reason }: Failure) -> Self {
        Self::Migration { version, reason }
    }
}

impl From<Mistake> for Error {
    fn from(Mistake { version, reason, .. }: Mistake) -> Self {
        Self::Migration { version, reason }
    }
}

impl Settings {
    /// The version that this node offers.
    fn release(&self) -> u32 {
        self.scripts.version().min(self.held_version)
    }

    async fn find_mistake(
        &self,
        schema: Option<Schema>,
        quotes: Quotes,
    ) -> Result<Option<Mistake>, DatabaseError> {
        let release = self.release();
        let Some(schema) = schema.filter(|schema| schema.version < release) else {
            return Ok(None);
        };
        let Self { scripts, setup, .. } = self.clone();
        blocking(move || schema.find_mistake(&scripts, release, quotes, &*setup)).await
    }

    fn node<E: Extension>(self, machine: Machine<E>) -> kontiki::Builder<Machine<E>> {
        let node = Raft::joiner(machine).data_dir(self.dir.join(RAFT_DIR)).seeds(self.seeds);
        let node = node.listen(&self.address).advertise(self.address);
        let node = self.voters.into_iter().fold(node, kontiki::Builder::voters);
        #[cfg(feature = "tls")]
        let node = self.secret.into_iter().fold(node, kontiki::Builder::secret);
        if self.trusts_network { node.trust_network() } else { node }
    }

    fn open<E: Extension>(&self) -> Result<Machine<E>, Error> {
        make_private(&self.dir, DATABASE_FILE, &[RAFT_DIR]);
        let database =
            self.open_database(self.dir.join(DATABASE_FILE)).map_err(DatabaseError::from)?;
        let machine =
            Persistent::with_migrations(Sql(PhantomData), database, self.scripts.to_migrations())?;
        check_unedited(&machine, &self.scripts)?;
        // A cluster cannot stay below version 1, so a mistake in it must not reach the log.
        if self.initial == Initial::Empty && machine.durable_applied() == Some(Index::ZERO) {
            let failure =
                self.try_migrations(1, Strictness::Commit).map_err(DatabaseError::from)?;
            failure.map_or(Ok(()), Err)?;
        }
        Ok(machine.hold_version(self.held_version).hold_rules(self.held_rules))
    }

    fn open_database(&self, path: PathBuf) -> io::Result<Sqlite> {
        let setup = Arc::clone(&self.setup);
        Sqlite::open_with(path, move |db| {
            db.set_limit(Limit::SQLITE_LIMIT_LENGTH, VALUE_BYTES_MAX)?;
            // With a bound parameter, this function accepts and reveals pointers.
            for count in [1, 2] {
                db.create_scalar_function(
                    "fts3_tokenizer",
                    count,
                    FunctionFlags::SQLITE_UTF8,
                    |_| Err::<i64, _>(rejection("fts3_tokenizer() is not allowed")),
                )?;
            }
            setup(db)
        })
    }

    /// Only a new cluster is certain to run its migrations on an empty database. Those of an existing one
    /// may need its data, and must not keep a replacement from starting.
    fn founding_check(
        self,
        release: u32,
        failure: Arc<OnceLock<Failure>>,
    ) -> impl FnOnce() -> Result<(), String> + Send + Sync {
        move || {
            // After a local error, the cluster's own trial decides.
            let tried = self.try_migrations(release.max(1), Strictness::Rehearsal);
            let Ok(Some(found)) = tried else { return Ok(()) };
            Err(failure.get_or_init(|| found).reason.clone())
        }
    }

    /// Runs the migrations up to `last` on a temporary database.
    fn try_migrations(&self, last: u32, strictness: Strictness) -> io::Result<Option<Failure>> {
        let dir = tempfile::tempdir_in(&self.dir)?;
        let mut database = self.open_database(dir.path().join("trial.sqlite"))?;
        database.set_rules(Rules::LATEST);
        let mut failure = None;
        let mut run = |tx: &Connection| {
            for (version, sql) in self.scripts.numbered().take(last as usize) {
                let mut seed = [0; 32];
                seed[..4].copy_from_slice(&version.to_le_bytes());
                database.begin_step(tx, Step::Migration, &Interrupt::default())?;
                database.set_context(
                    &Context::new(EntryId::ZERO, version)
                        .with_time_and_seed(SystemTime::now(), seed),
                );
                let error = match migrations::run(tx, version, sql, Rules::LATEST) {
                    Err(Abort::Database(error)) => Some(error),
                    Err(Abort::Invalid(reason)) => Some(rejection(&reason)),
                    _ => None,
                };
                match database.check(tx, error).map_err(Sqlite::classify) {
                    Err(ErrorClass::Command(reason)) => {
                        failure = Some(Failure { version, reason });
                        break;
                    }
                    Err(ErrorClass::Node(error)) => return Err(error),
                    _ => {}
                }
            }
            Ok(())
        };
        match strictness {
            Strictness::Commit => database.write(|tx| run(tx).map(|()| None))?,
            Strictness::Rehearsal => database.rehearse(run)?,
        }
        Ok(failure)
    }
}

impl<E> fmt::Debug for Builder<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Settings { dir, address, seeds, .. } = &self.settings;
        let mut fields = f.debug_struct("Builder");
        fields
            .field("dir", dir)
            .field("address", address)
            .field("seeds", seeds)
            .finish_non_exhaustive()
    }
}
