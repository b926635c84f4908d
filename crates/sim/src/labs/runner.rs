//! Runs scenarios, either one with a single seed or many in parallel.

use std::{
    cell::{Cell, RefCell},
    fmt,
    io::Write,
    panic::{AssertUnwindSafe, catch_unwind},
    rc::Rc,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use super::{Lab, Report, SCENARIOS, Scenario};
use crate::{
    kernel::lock,
    report::{
        stopwatch::Stopwatch,
        trace::{Failure, Listeners, Recorder, RunName, report_run},
    },
    world::node::Counts,
};

/// Options for [`run`] and [`run_told`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// The number of runs per scenario. Defaults to 1 if a seed is given, and to 100 otherwise.
    pub runs: Option<u64>,
    /// The number of worker threads. Defaults to the number of CPUs.
    pub jobs: Option<usize>,
    /// The seed of the first run. Later runs use consecutive seeds. Defaults to 1.
    pub seed: Option<u64>,
    /// The scenarios or lab parts (such as `2A`) to run, matched case-insensitively. If empty, all
    /// scenarios run.
    pub names: Vec<String>,
}

impl Options {
    /// Validates the scenario and part names.
    ///
    /// # Errors
    ///
    /// Returns the first name that matches neither a scenario nor a part.
    pub fn check(&self) -> Result<(), UnknownScenario> {
        chosen(&self.names).map(drop)
    }
}

/// The progress of a batch of lab runs.
#[derive(Clone, Copy, Debug)]
pub struct Progress {
    /// The number of completed runs.
    pub done: u64,
    /// The total number of runs.
    pub total: u64,
    /// The number of failed runs.
    pub failed: u64,
    /// The scenario of the most recently completed run.
    pub name: &'static str,
}

/// The error returned for a name that matches neither a scenario nor a lab part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnknownScenario(pub String);

impl fmt::Display for UnknownScenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&str> = SCENARIOS.iter().map(|scenario| scenario.name).collect();
        let mut parts: Vec<String> =
            SCENARIOS.iter().map(|scenario| scenario.part().to_uppercase()).collect();
        parts.dedup();
        let (parts, names) = (parts.join(", "), names.join(", "));
        write!(f, "unknown scenario {}; specify a part ({parts}) or a scenario: {names}", self.0)
    }
}

impl std::error::Error for UnknownScenario {}

/// The result of running one scenario with one seed.
#[derive(Clone, Debug)]
pub struct Run {
    /// The scenario's name.
    pub name: &'static str,
    /// The seed.
    pub seed: u64,
    /// Whether the run passed, or why it failed.
    pub result: Result<(), Failure>,
    /// The elapsed virtual time.
    pub virtual_time: Duration,
    /// The elapsed wall-clock time.
    pub real_time: Duration,
    /// The network traffic of all nodes.
    pub sent: Counts,
    /// The number of events and actions.
    pub events: u64,
    /// The number of times a leader was elected.
    pub elections: u64,
    /// A hash of all events. The same seed always produces the same digest.
    pub digest: u64,
}

/// Runs one scenario with one seed.
#[must_use]
pub fn run_one(scenario: &Scenario, seed: u64) -> Run {
    run_recorded(scenario, seed, Recorder::default())
}

/// Like [`run_one`], with the given recorder.
fn run_recorded(scenario: &Scenario, seed: u64, recorder: Recorder) -> Run {
    let stopwatch = Stopwatch::start();
    let recorder = Rc::new(RefCell::new(recorder));
    let (sent, elections) = (Cell::new(Counts::default()), Cell::new(0));
    set_current(Some(Current { name: scenario.name, seed, recorder: Rc::clone(&recorder) }));
    // If panics unwind, report a failed assertion in the code under test as a failed run.
    let played = catch_unwind(AssertUnwindSafe(|| {
        let mut lab = Lab::new(seed, scenario.nodes, scenario.keeps)?;
        lab.world.set_recorder(Rc::clone(&recorder));
        let result = (scenario.play)(&mut lab).and_then(|()| lab.final_power_failure());
        lab.world.digest_disks();
        sent.set(lab.world.total_counts());
        elections.set(lab.world.leader_changes());
        result
    }));
    set_current(None);
    let recorder = recorder.borrow();
    let result = played.unwrap_or_else(|panic| {
        let what = panic
            .downcast_ref::<String>()
            .cloned()
            .or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()))
            .unwrap_or_else(|| "panic without a message".to_owned());
        Err(Failure { what, at: recorder.now(), events: recorder.lines() })
    });
    Run {
        name: scenario.name,
        seed,
        result,
        virtual_time: recorder.now(),
        real_time: stopwatch.elapsed(),
        sent: sent.get(),
        events: recorder.count(),
        elections: elections.get(),
        digest: recorder.digest(),
    }
}

/// Runs scenarios in parallel, with each run confined to one thread. `progress` is called after
/// each run and may be called from any worker thread.
///
/// # Errors
///
/// Returns an error if a name is unknown. Failed runs are listed in the report instead.
pub fn run(
    options: &Options,
    progress: &(dyn Fn(Progress) + Sync),
) -> Result<Report, UnknownScenario> {
    let scenarios = chosen(&options.names)?;
    let plan = plan(&scenarios, options, if options.seed.is_some() { 1 } else { 100 });
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let jobs = options.jobs.unwrap_or(processors).clamp(1, plan.len().max(1));

    let stopwatch = Stopwatch::start();
    let _hook = PanicHook::install();
    let next = AtomicUsize::new(0);
    let ended: Mutex<Vec<Run>> = Mutex::default();
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| {
                while let Some(&(scenario, seed)) = plan.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let run = run_one(scenario, seed);
                    let mut ended = lock(&ended);
                    ended.push(run);
                    progress(Progress {
                        done: count(ended.len()),
                        total: count(plan.len()),
                        failed: count(ended.iter().filter(|run| run.result.is_err()).count()),
                        name: scenario.name,
                    });
                }
            });
        }
    });
    let ended = ended.into_inner().unwrap_or_else(PoisonError::into_inner);
    Ok(Report::new(&scenarios, ended, stopwatch.elapsed()))
}

/// Runs scenarios sequentially on the current thread and passes each event to `listeners` as it
/// occurs. Each scenario runs once unless [`Options::runs`] is set.
///
/// # Errors
///
/// See [`run`].
#[doc(alias = "run_with_listeners", alias = "run_traced")]
pub fn run_told(options: &Options, listeners: &Listeners) -> Result<Report, UnknownScenario> {
    let scenarios = chosen(&options.names)?;
    let stopwatch = Stopwatch::start();
    let _hook = PanicHook::install();
    let ended = plan(&scenarios, options, 1).into_iter().map(|(scenario, seed)| {
        let name = RunName {
            name: scenario.name.to_owned(),
            seed,
            nodes: scenario.nodes,
            replay: replay_command(scenario.name, seed),
        };
        let play = || run_recorded(scenario, seed, Recorder::telling(listeners.clone()));
        report_run(listeners, &name, play, |run| {
            run.result.as_ref().err().map(|failure| failure.what.clone())
        })
    });
    let ended = ended.collect();
    Ok(Report::new(&scenarios, ended, stopwatch.elapsed()))
}

/// Lists the runs, grouped by scenario. Starting with the longest scenarios would be slightly
/// faster, but harder to follow.
fn plan<'a>(
    scenarios: &[&'a Scenario],
    options: &Options,
    default_runs: u64,
) -> Vec<(&'a Scenario, u64)> {
    let runs = options.runs.unwrap_or(default_runs);
    let first_seed = options.seed.unwrap_or(1);
    scenarios
        .iter()
        .flat_map(|&scenario| (0..runs).map(move |run| (scenario, first_seed.wrapping_add(run))))
        .collect()
}

/// Returns the scenarios that match a scenario name or a part, in course order.
fn chosen(names: &[String]) -> Result<Vec<&'static Scenario>, UnknownScenario> {
    let is_called = |scenario: &Scenario, name: &String| {
        scenario.name.eq_ignore_ascii_case(name) || scenario.part().eq_ignore_ascii_case(name)
    };
    if let Some(unknown) = names.iter().find(|name| !SCENARIOS.iter().any(|s| is_called(s, name))) {
        return Err(UnknownScenario(unknown.clone()));
    }
    let is_chosen = |scenario: &&Scenario| {
        names.is_empty() || names.iter().any(|name| is_called(scenario, name))
    };
    Ok(SCENARIOS.iter().filter(is_chosen).collect())
}

fn count(len: usize) -> u64 {
    u64::try_from(len).unwrap_or(u64::MAX)
}

/// Returns the command that replays a scenario with the same seed.
pub(super) fn replay_command(name: &str, seed: u64) -> String {
    format!("kontiki labs --seed {seed} {name}")
}

/// The run on the current thread. The panic hook reports it before the process aborts, because
/// release builds do not unwind.
struct Current {
    name: &'static str,
    seed: u64,
    recorder: Rc<RefCell<Recorder>>,
}

thread_local! {
    static CURRENT: RefCell<Option<Current>> = const { RefCell::new(None) };
}

/// Returns the scenario and seed running on the current thread, for use in a panic hook. See also
/// [`swarm::current`](crate::swarm::current).
#[must_use]
pub fn current() -> Option<(&'static str, u64)> {
    CURRENT.with(|slot| slot.try_borrow().ok()?.as_ref().map(|run| (run.name, run.seed)))
}

fn set_current(current: Option<Current>) {
    CURRENT.with_borrow_mut(|slot| *slot = current);
}

/// A guard that makes a panic during a run print the run's scenario and seed.
struct PanicHook;

impl PanicHook {
    fn install() -> Self {
        let former = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            former(panic);
            CURRENT.with(|slot| {
                let Ok(slot) = slot.try_borrow() else { return };
                let Some(current) = &*slot else { return };
                let lines =
                    current.recorder.try_borrow().map_or_else(|_| Vec::new(), |r| r.lines());
                let mut text = String::new();
                for line in lines {
                    text.push_str("  ");
                    text.push_str(&line);
                    text.push('\n');
                }
                let replay = replay_command(current.name, current.seed);
                text.push_str(&format!("{} failed; to replay: {replay}\n", current.name));
                // There is nowhere to report a failure to write to stderr.
                drop(std::io::stderr().write_all(text.as_bytes()));
            });
        }));
        Self
    }
}

impl Drop for PanicHook {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            drop(std::panic::take_hook());
        }
    }
}
