//! Simulates a user's state machine under the faults of a [`Scenario`].
//!
//! No model of the application is needed. Each node's state machine is compared with a fresh
//! instance that replays the committed log one command at a time, without snapshots. A reference
//! replays the same log on both releases, and checks their encodings.

mod client;
mod database;
mod diff;
mod durability;
mod failure;
mod instance;
mod machine;
mod minimize;
mod proposals;
mod reference;
mod replay;
mod run;
mod sessions;
mod unencoded;
mod workload;

use std::{
    any::type_name,
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use kontiki::{
    Bytes, Disk, StateMachine,
    db::{Database, Transactional},
    session::{SessionLimits, SessionResponse},
};

use crate::{Draws, scenario::Scenario};
use instance::{Codec, Program, Release};

pub use failure::CheckFailure;

/// The number of runs if no seeds are given.
const SEEDS: u64 = 100;

/// Starts a simulation of a typed application. `initial` returns its initial state.
///
/// ```
/// use kontiki::{Application, Context};
///
/// #[derive(Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
/// struct Seats(std::collections::BTreeSet<u64>);
///
/// impl Application for Seats {
///     type Command = u64;
///     type Response = bool;
///
///     fn apply(&mut self, seat: u64, _: &Context) -> bool {
///         self.0.len() < 10 && self.0.insert(seat)
///     }
/// }
///
/// kontiki_sim::check(Seats::default)
///     .commands(|rng| rng.below(20))
///     .invariant("not overbooked", |seats| seats.0.len() <= 10)
///     .seeds(0..3)
///     .run();
/// ```
pub fn check<A>(initial: impl Fn() -> A + Send + Sync + 'static) -> Check<A, A::Command>
where
    A: kontiki::Application + PartialEq + fmt::Debug,
    A::Response: PartialEq + fmt::Debug,
{
    Check::new(instance::typed(initial))
}

/// Like [`check`], for an application on a database. `open` opens the database in a directory, as
/// the program does at startup. Invariants and generators read from the database.
///
/// The databases are real files in temporary directories, into which no faults are injected. Their
/// [logical contents](Database::dump) are compared, also with a [perturbed](Database::perturb) copy.
pub fn check_db<A, D>(
    application: fn() -> A,
    open: impl Fn(&Path) -> io::Result<D> + Send + Sync + 'static,
) -> Check<D::Reader, A::Command>
where
    A: Transactional<D, Response: PartialEq + fmt::Debug>,
    D: Database,
{
    Check::new(instance::on_database(application, Arc::new(open)))
}

/// Like [`check`], for a [`StateMachine`] with byte commands.
///
/// `initial` must return an empty state machine that shares nothing with earlier ones. Every start
/// restores it from a snapshot and the log. To test
/// [`durable_applied`](StateMachine::durable_applied), use [`check_persistent`].
pub fn check_machine<S>(initial: impl Fn() -> S + Send + Sync + 'static) -> Check<S, Bytes>
where
    S: StateMachine + PartialEq + fmt::Debug,
    S::Response: PartialEq + fmt::Debug,
{
    Check::new(instance::untyped(initial, None))
}

/// Like [`check_machine`], for a state machine that keeps its state on disk. `open` opens it in an
/// existing directory of a simulated disk, as the program does at startup. The program passes
/// [`RealDisk`](kontiki::RealDisk) instead. That directory exists only on the simulated disk, so an
/// engine that opens its own files cannot be tested.
///
/// The simulator also cuts the power during and after `apply_batch`, `snapshot`, `restore` and
/// `open`. That loses or [tears](kontiki_disk::sim) unsynced writes. Sometimes it first kills the
/// process, which keeps them readable, so `open` must sync what it reports. After a power loss, it
/// calls `open` again, and requires:
///
/// - that [`durable_applied`](StateMachine::durable_applied) is at least what it has returned before;
/// - that the state is exactly that of this index;
/// - that applying the later entries leads to the right state.
///
/// `PartialEq` must compare only the replicated state, and not the applied index. Return disk errors
/// instead of panicking, to keep the output readable. `load_sessions`, `apply_with_sessions`,
/// `load_owner`, `store_owner` and `follow_log` are not called.
///
/// ```
/// use std::{io, path::Path, sync::Arc};
///
/// use kontiki::{Batch, Command, Disk, EntryId, Index, StateMachine, storage::SmallFile};
///
/// #[derive(Debug)]
/// struct Length {
///     bytes: u64,
///     durable: Index,
///     disk: Arc<dyn Disk>,
///     file: SmallFile,
/// }
///
/// impl Length {
///     fn open(disk: Arc<dyn Disk>, dir: &Path) -> io::Result<Self> {
///         disk.sync_dir(dir)?; // a killed process may have renamed the file without this
///         let file = SmallFile::new(dir.join("length"), *b"LENGTH01");
///         let (durable, bytes) = match file.read(&*disk).map_err(io::Error::other)? {
///             Some(stored) => serde_json::from_slice(&stored)?,
///             None => (0, 0),
///         };
///         Ok(Self { bytes, durable: Index(durable), disk, file })
///     }
///
///     fn store(&mut self, index: Index) -> io::Result<()> {
///         let stored = serde_json::to_vec(&(index.get(), self.bytes))?;
///         self.file.replace(&*self.disk, &stored).map_err(io::Error::other)?;
///         self.durable = index;
///         Ok(())
///     }
/// }
///
/// impl PartialEq for Length {
///     fn eq(&self, other: &Self) -> bool {
///         self.bytes == other.bytes
///     }
/// }
///
/// impl StateMachine for Length {
///     type Response = ();
///     type Snapshot = Vec<u8>;
///
///     fn apply(&mut self, command: Command<'_>) {
///         self.bytes += command.data.len() as u64;
///     }
///
///     fn apply_batch(&mut self, batch: Batch<'_>, respond: &mut dyn FnMut(())) -> io::Result<()> {
///         batch.commands.iter().for_each(|&command| respond(self.apply(command)));
///         self.store(batch.upto.index)
///     }
///
///     fn snapshot(&mut self) -> io::Result<Vec<u8>> {
///         Ok(serde_json::to_vec(&self.bytes)?)
///     }
///
///     fn restore(&mut self, at: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
///         self.bytes = serde_json::from_reader(from)?;
///         self.store(at.index)
///     }
///
///     fn durable_applied(&self) -> Option<Index> {
///         Some(self.durable)
///     }
/// }
///
/// let summary = kontiki_sim::check_persistent(Length::open)
///     .commands(|rng| rng.below(1_000).to_string().into())
///     .seeds(0..2)
///     .run();
/// assert!(summary.power_losses > 0);
/// ```
///
/// # Panics
///
/// The simulation panics if `open` fails on an empty disk.
pub fn check_persistent<S>(
    open: impl Fn(Arc<dyn Disk>, &Path) -> io::Result<S> + Send + Sync + 'static,
) -> Check<S, Bytes>
where
    S: StateMachine + PartialEq + fmt::Debug,
    S::Response: PartialEq + fmt::Debug,
{
    Check::new(instance::persistent(open))
}

/// A simulation of a state machine with state `S` and commands `C`. Created by [`check`],
/// [`check_db`], [`check_machine`] or [`check_persistent`].
#[must_use = "call `run` to start the simulation"]
pub struct Check<S: ?Sized, C> {
    release: Release<S, C>,
    previous: Option<Arc<dyn Program>>,
    limits: Option<SessionLimits>,
    allows_rollback: bool,
    seeds: Vec<u64>,
    out: PathBuf,
}

/// What a simulation has covered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckSummary {
    /// The number of runs.
    pub runs: u64,
    /// The number of applied commands.
    pub commands: u64,
    /// The number of retries that returned a cached response.
    pub retries: u64,
    /// The number of evicted client sessions.
    pub evictions: u64,
    /// The number of snapshots that nodes restored.
    pub restores: u64,
    /// The number of power losses of a state machine's disk. See [`check_persistent`].
    pub power_losses: u64,
    /// The number of nodes that were upgraded.
    pub upgrades: u64,
    /// The highest application version that a cluster reached.
    pub version: u32,
}

impl<S: ?Sized + 'static, C: 'static> Check<S, C> {
    fn new(release: Release<S, C>) -> Self {
        let (seeds, out) = ((0..SEEDS).collect(), Path::new("target").join("kontiki-sim"));
        Self { release, previous: None, limits: None, allows_rollback: true, seeds, out }
    }

    /// Sets the command generator. Take all randomness from its argument, so that a seed determines
    /// the run. A small range of keys makes commands interact.
    pub fn commands(self, generate: impl Fn(&mut Draws) -> C + Send + Sync + 'static) -> Self {
        self.commands_from_state(move |_, rng| generate(rng))
    }

    /// Like [`commands`](Self::commands), but the generator also sees the state of the node that
    /// will propose the command. That state may be stale.
    pub fn commands_from_state(
        mut self,
        generate: impl Fn(&S, &mut Draws) -> C + Send + Sync + 'static,
    ) -> Self {
        self.release.generate = Some(Box::new(generate));
        self
    }

    /// Adds a condition that must hold after every command.
    pub fn invariant(
        mut self,
        name: impl Into<String>,
        holds: impl Fn(&S) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.release.invariants.push((name.into(), Box::new(holds)));
        self
    }

    /// Starts each cluster on an earlier release, and upgrades its nodes one by one during the
    /// faults. `previous` supplies that release's state machine, commands and invariants.
    pub fn upgrade_from<P: ?Sized + 'static, Q: 'static>(mut self, previous: Check<P, Q>) -> Self {
        self.previous = Some(previous.release.into_program());
        self.limits = self.limits.or(previous.limits);
        self
    }

    /// Accepts that the previous release refuses the snapshots of this one, as after a
    /// [migration](kontiki::Application::migrate). A node that refuses one stops until it is
    /// upgraded. Restoring one to a wrong state is still a failure.
    #[doc(alias = "migration")]
    pub fn without_rollback(mut self) -> Self {
        self.allows_rollback = false;
        self
    }

    /// Sets the limits of the session table, for both releases. By default, half of the seeds use
    /// [`SessionLimits::default`], and the others use limits so small that sessions are evicted.
    pub fn session_limits(mut self, limits: SessionLimits) -> Self {
        self.limits = Some(limits);
        self
    }

    /// Sets the seeds, one per run. The default is `0..100`.
    pub fn seeds(mut self, seeds: impl IntoIterator<Item = u64>) -> Self {
        self.seeds = seeds.into_iter().collect();
        self
    }

    /// Sets the directory for the scenario and the trace of a failure. The default is
    /// `target/kontiki-sim`.
    pub fn out_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.out = dir.into();
        self
    }

    /// Runs all seeds.
    ///
    /// # Panics
    ///
    /// Panics at the first failure, with its seed and the paths of its scenario and trace.
    #[track_caller]
    pub fn run(self) -> CheckSummary {
        match self.try_run() {
            Ok(summary) => summary,
            Err(failure) => panic!("{failure}"),
        }
    }

    /// Like [`run`](Self::run), but returns the failure.
    ///
    /// # Errors
    ///
    /// Returns the first failure, after minimizing its scenario.
    ///
    /// # Panics
    ///
    /// Panics if no command generator is set, or there are no seeds.
    pub fn try_run(mut self) -> Result<CheckSummary, Box<CheckFailure>> {
        let (seeds, is_upgrade) = (std::mem::take(&mut self.seeds), self.previous.is_some());
        assert!(!seeds.is_empty(), "`seeds` must not be empty");
        self.run_all(seeds.into_iter().map(|seed| run::draw(seed, is_upgrade)))
    }

    /// Runs one scenario, such as the minimized one of a failure, instead of the seeds. Parse a
    /// saved scenario with [`str::parse`].
    ///
    /// # Errors
    ///
    /// See [`try_run`](Self::try_run).
    pub fn replay(self, scenario: Scenario) -> Result<CheckSummary, Box<CheckFailure>> {
        self.run_all(std::iter::once(scenario))
    }

    fn run_all(
        self,
        scenarios: impl Iterator<Item = Scenario>,
    ) -> Result<CheckSummary, Box<CheckFailure>> {
        let (current, previous) = (self.release.into_program(), self.previous);
        let mut plan = run::Plan {
            current,
            previous,
            limits: self.limits,
            allows_rollback: self.allows_rollback,
            checks_clock: true,
            diagnoses: true,
        };
        let mut total = CheckSummary::default();
        for scenario in scenarios {
            let name = type_name::<S>();
            let summary = run::play(&plan, &scenario, crate::Recorder::default())
                .map_err(|failed| failure::report(&plan, name, &scenario, failed, &self.out))?;
            plan.checks_clock &= summary.commands < run::CLOCK_CHECK_COMMANDS;
            total = CheckSummary {
                runs: total.runs + 1,
                commands: total.commands + summary.commands,
                retries: total.retries + summary.retries,
                evictions: total.evictions + summary.evictions,
                restores: total.restores + summary.restores,
                power_losses: total.power_losses + summary.power_losses,
                upgrades: total.upgrades + summary.upgrades,
                version: total.version.max(summary.version),
            };
        }
        Ok(total)
    }
}

impl<S> Check<S, Bytes>
where
    S: StateMachine,
    S::Response: SessionResponse + PartialEq + fmt::Debug,
{
    /// Submits commands through client sessions, like a node with
    /// [`Builder::sessions`](kontiki::Builder::sessions). In an upgrade, both releases must enable
    /// them. Typed applications always use sessions.
    pub fn sessions(mut self) -> Self {
        self.release.codec = Some(Codec::of::<S::Response>());
        self
    }
}

impl<S: ?Sized, C> fmt::Debug for Check<S, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Check").field("state", &type_name::<S>()).finish_non_exhaustive()
    }
}
