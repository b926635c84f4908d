//! Runs a typed application on a real database, and compares its logical contents.

use std::{
    any::Any,
    fmt, io,
    path::Path,
    sync::{Arc, Mutex},
};

use kontiki::{
    Batch, Bytes, Command, EntryId, Membership, StateMachine,
    db::{Database, DatabaseSnapshot, MigrationFailure, Persistent, Transactional},
    state::{StateHash, TypedResponse},
};
use tempfile::TempDir;

use super::{
    diff::{diff, shown},
    instance::{Value, guarded},
    sessions::Logged,
    unencoded::{Original, Unencoded},
};
use crate::{kernel::lock, world::Checked};

/// Opens the application's database in a directory.
pub(super) type Open<D> = Arc<dyn Fn(&Path) -> io::Result<D> + Send + Sync>;

/// An application on its own database, which is deleted afterwards.
pub(super) struct OnDatabase<A, D: Database> {
    /// The error if the database did not open. Every later call returns it.
    running: Result<Running<A, D>, String>,
    application: fn() -> A,
    open: Open<D>,
}

struct Running<A, D: Database> {
    /// The latest commit, for invariants and generators.
    view: D::View,
    /// Computed on first use.
    dump: Mutex<Option<Arc<Vec<String>>>>,
    machine: Persistent<A, D>,
    dir: TempDir,
}

impl<A: Transactional<D>, D: Database> Running<A, D> {
    fn open(application: A, database: D, dir: TempDir) -> io::Result<Self> {
        let machine = Persistent::new(application, database)?.with_manual_sync();
        Ok(Self { view: machine.view()?, dump: Mutex::default(), machine, dir })
    }

    fn refresh(&mut self) -> io::Result<()> {
        self.dump = Mutex::default();
        self.view = self.machine.view()?;
        Ok(())
    }

    fn dump(&self) -> Arc<Vec<String>> {
        let dump = || D::dump(&self.view).unwrap_or_else(|error| panic!("`dump` failed: {error}"));
        Arc::clone(lock(&self.dump).get_or_insert_with(|| Arc::new(dump())))
    }
}

/// A run creates hundreds of databases, and a real disk would make their syncs slow.
fn temporary_dir() -> io::Result<TempDir> {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir())
}

impl<A: Transactional<D>, D: Database> OnDatabase<A, D> {
    pub(super) fn new(application: fn() -> A, open: Open<D>) -> Self {
        let running = guarded("open", || {
            let dir = temporary_dir()?;
            let mut running = Running::open(application(), open(dir.path())?, dir)?;
            // On a node, the leader's no-op entry triggers the first migration. Replays skip it.
            running.machine.apply_batch(Batch { commands: &[], upto: EntryId::ZERO }, &mut drop)?;
            running.refresh().map(|()| running)
        });
        Self { running, application, open }
    }

    fn running(&mut self) -> io::Result<&mut Running<A, D>> {
        self.running.as_mut().map_err(|why| io::Error::other(why.clone()))
    }

    pub(super) fn machine(&self) -> Option<&Persistent<A, D>> {
        Some(&self.running.as_ref().ok()?.machine)
    }

    pub(super) fn reader(&self) -> Option<&D::Reader> {
        Some(&self.running.as_ref().ok()?.view)
    }

    fn contents(&self) -> Result<(u32, Arc<Vec<String>>), &String> {
        self.running.as_ref().map(|it| (it.machine.cluster_version(), it.dump()))
    }

    /// Closes the database and opens it again, as a restart of its node does.
    fn restart(&mut self) -> io::Result<()> {
        let closed = std::mem::replace(&mut self.running, Err("the restart failed".to_owned()));
        let running = closed.map_err(io::Error::other)?;
        let before = running.dump();
        let Running { view, machine, dir, .. } = running;
        drop((view, machine));
        let running = Running::open((self.application)(), (self.open)(dir.path())?, dir)?;
        let after = running.dump();
        self.running = Ok(running);
        if before == after {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "opening the database has changed it; change the schema only in \
             `Transactional::migrate`\n  contents (- before, + after):{}",
            diff(&before, &after)
        )))
    }
}

impl<A: Transactional<D>, D: Database> StateMachine for OnDatabase<A, D> {
    type Response = TypedResponse<A::Response>;
    type Snapshot = DatabaseSnapshot<D>;

    fn apply(&mut self, _: Command<'_>) -> Self::Response {
        unreachable!("the simulator applies batches")
    }

    fn apply_batch(
        &mut self,
        batch: Batch<'_>,
        respond: &mut dyn FnMut(Self::Response),
    ) -> io::Result<()> {
        let running = self.running()?;
        running.machine.apply_batch(batch, respond)?;
        // The cluster survives this, but the author of the migration wants to know.
        if let Some(MigrationFailure { version, node: Some(_), reason, .. }) =
            running.machine.status().migration_failure
        {
            return Err(io::Error::other(format!(
                "the migration to version {version} failed: {reason}"
            )));
        }
        running.refresh()
    }

    fn validate(command: &Bytes) -> io::Result<()> {
        Persistent::<A, D>::validate(command)
    }

    fn snapshot(&mut self) -> io::Result<DatabaseSnapshot<D>> {
        self.running()?.machine.snapshot()
    }

    /// Simulated nodes start from a snapshot, so this is where a database opens with its data.
    fn restore(&mut self, at: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        let running = self.running()?;
        running.machine.restore(at, from)?;
        running.refresh()?;
        self.restart()
    }

    fn state_hash(&self) -> Option<StateHash> {
        self.machine()?.state_hash()
    }

    fn membership_changed(&mut self, at: EntryId, membership: &Membership) {
        if let Ok(running) = self.running() {
            running.machine.membership_changed(at, membership);
        }
    }
}

impl<A: Transactional<D>, D: Database> PartialEq for OnDatabase<A, D> {
    fn eq(&self, other: &Self) -> bool {
        self.contents() == other.contents()
    }
}

impl<A: Transactional<D>, D: Database> fmt::Debug for OnDatabase<A, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.contents() {
            Ok((version, rows)) => {
                f.debug_struct("Database").field("version", &version).field("rows", &rows).finish()
            }
            Err(why) => f.write_str(why),
        }
    }
}

/// A copy whose database returns [other unspecified results](Database::perturb).
pub(super) struct Perturbed<A, D: Database>(OnDatabase<A, D>);

impl<A: Transactional<D>, D: Database> Perturbed<A, D> {
    pub(super) fn new(application: fn() -> A, open: Open<D>) -> Self {
        let open = move |dir: &Path| {
            let mut database = open(dir)?;
            database.perturb().map(|()| database)
        };
        Self(OnDatabase::new(application, Arc::new(open)))
    }
}

impl<A, D> Unencoded for Perturbed<A, D>
where
    A: Transactional<D, Response: PartialEq + fmt::Debug>,
    D: Database,
{
    fn apply(
        &mut self,
        entry: &Logged,
        encoded: &[u8],
        _: &mut Original,
        machine: &dyn Value,
        response: Option<Box<dyn Value>>,
    ) -> Checked {
        const UNSPECIFIED: &str = "a command depends on a result that the database leaves \
            unspecified, such as the order of rows without ORDER BY";
        let machine: &OnDatabase<A, D> =
            (machine as &dyn Any).downcast_ref().expect("the same release");
        let data = Bytes::copy_from_slice(encoded);
        let batch = Batch { commands: &[Command { id: entry.id, data: &data }], upto: entry.id };
        let mut own = None;
        guarded("apply", || self.0.apply_batch(batch, &mut |it| own = Some(it)))?;
        if self.0 != *machine {
            let diff = diff(machine, &self.0);
            return Err(format!("{UNSPECIFIED}\n  {entry}\n  state (- usual, + possible):{diff}"));
        }
        match (response, own) {
            (Some(usual), Some(own)) if !usual.equals(&own) => Err(format!(
                "{UNSPECIFIED}\n  {entry}\n  response: {}\n  possible: {}",
                shown(&usual),
                shown(&own)
            )),
            _ => Ok(()),
        }
    }
}
