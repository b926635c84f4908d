//! Minimizes a failed run, and saves its scenario and its trace.

use std::{
    cell::RefCell,
    fmt,
    fs::{self, File},
    io::{self, BufWriter},
    path::{Path, PathBuf},
    rc::Rc,
    time::Duration,
};

use super::run::{Plan, play};
use crate::{
    Failure, Listeners, Picture, Recorder, RunName,
    report::{stopwatch::Stopwatch, trace::report_run},
    scenario::Scenario,
    swarm::shrink,
};

const SHRINK_ATTEMPTS_MAX: u64 = 200;
const SHRINK_TIME: Duration = Duration::from_secs(5);

/// A failed simulation of a user's state machine.
#[non_exhaustive]
pub struct CheckFailure {
    /// The seed of the run.
    pub seed: u64,
    /// What went wrong.
    pub message: String,
    /// The smallest scenario that was found to fail in the same way.
    pub scenario: Scenario,
    /// The saved scenario and its HTML trace, or the error that prevented saving them.
    pub files: io::Result<(PathBuf, PathBuf)>,
}

pub(super) fn report(
    plan: &Plan,
    state_type: &str,
    scenario: &Scenario,
    failure: Failure,
    out: &Path,
) -> Box<CheckFailure> {
    let stopwatch = Stopwatch::start();
    // The delayed replay is slow, so it is only repeated if it found the failure.
    let plan = &Plan { checks_clock: failure.what.contains("a later replay"), ..plan.clone() };
    let mut original = Some(failure);
    // A nondeterministic failure may not recur, so the first result is the known one.
    let mut fails = |candidate: &Scenario| {
        let rerun = || play(plan, candidate, Recorder::default()).err();
        let failure =
            original.take().or_else(|| (stopwatch.elapsed() < SHRINK_TIME).then(rerun)?)?;
        Some((failure.at, failure.what))
    };
    let shrunk = shrink(scenario, SHRINK_ATTEMPTS_MAX, &mut fails).expect("the first run failed");
    let (seed, scenario) = (scenario.setup.seed, shrunk.scenario);
    // The test harness names each thread after its test.
    let thread = std::thread::current();
    let name = thread.name().filter(|name| *name != "main").unwrap_or(state_type);
    let name = name.split('<').next().and_then(|path| path.rsplit("::").next());
    let files = save(plan, &format!("{}-{seed}", name.unwrap_or_default()), &scenario, out);
    Box::new(CheckFailure { seed, message: shrunk.what, scenario, files })
}

fn save(
    plan: &Plan,
    name: &str,
    scenario: &Scenario,
    out: &Path,
) -> io::Result<(PathBuf, PathBuf)> {
    fs::create_dir_all(out)?;
    let out = std::path::absolute(out)?;
    let (text, trace) = (out.join(format!("{name}.scn")), out.join(format!("{name}.html")));
    fs::write(&text, scenario.to_string())?;
    let picture = Rc::new(RefCell::new(Picture::new(BufWriter::new(File::create(&trace)?))));
    let mut listeners = Listeners::default();
    listeners.add(Rc::clone(&picture) as _);
    let (seed, nodes) = (scenario.setup.seed, scenario.setup.nodes);
    let replay = format!(".replay(include_str!(\"{name}.scn\").parse()?)");
    let run = RunName { name: name.to_owned(), seed, nodes, replay };
    let traced = || play(plan, scenario, Recorder::telling(listeners.clone()));
    drop(report_run(&listeners, &run, traced, |result| Some(result.as_ref().err()?.what.clone())));
    picture.borrow_mut().finish()?;
    Ok((text, trace))
}

impl fmt::Display for CheckFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, message, scenario, files } = self;
        writeln!(f, "simulation failed with seed {seed}: {message}")?;
        writeln!(f, "to rerun it, call `.seeds([{seed}])`")?;
        writeln!(f, "faults in the minimized scenario: {}", scenario.steps.len())?;
        scenario.steps.iter().take(20).try_for_each(|step| writeln!(f, "  {step}"))?;
        match files {
            Ok((scenario, trace)) => {
                write!(f, "scenario: {}\ntrace: {}", scenario.display(), trace.display())
            }
            Err(error) => write!(f, "cannot save the scenario and the trace: {error}"),
        }
    }
}

/// Prints the message, so that `unwrap` is readable.
impl fmt::Debug for CheckFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for CheckFailure {}
