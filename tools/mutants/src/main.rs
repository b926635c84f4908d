//! The command line of the mutation test runner.
//!
//! `--seeds` sets the simulation runs per mutant. The default is 100, and 0 disables simulation.
//! Mutants marked `(regression)`, and those of identity and batches, get ten times as many.
#![expect(clippy::print_stdout, reason = "a command-line tool")]

use std::{
    collections::{BTreeMap, btree_map::Entry},
    process::ExitCode,
};

use kontiki_mutants::{
    Result,
    catalog::{self, Mutant},
    detect::{ModelChecker, Simulator, Suite, for_each_parallel},
    report::{self, Outcome},
    workspace::{self, Workspace},
};

const USAGE: &str = "usage: kontiki-mutants [PART-OF-NAME]... [--crate DIR]... [--seeds N] \
                     [--check | --simulation-only | --model | --full]";

/// The crates whose tests are run, in order.
const SUITES: [&str; 6] = ["raft", "disk", "log", "store", "kontiki", "sim"];

#[derive(Clone, Copy, Default, PartialEq)]
enum Mode {
    /// Simulate only the mutants that no test detects.
    #[default]
    FirstDetection,
    /// Only check that the patches apply.
    Check,
    SimulationOnly,
    /// Only run the model checker, on the mutants that it must detect.
    Model,
    /// Run both tests and simulation.
    Full,
}

#[derive(Default)]
struct Options {
    names: Vec<String>,
    crates: Vec<String>,
    seeds: u64,
    mode: Mode,
}

impl Options {
    fn parse(mut arguments: impl Iterator<Item = String>) -> Option<Self> {
        let mut options = Self { seeds: 100, ..Self::default() };
        while let Some(argument) = arguments.next() {
            match argument.as_str() {
                "--check" => options.mode = Mode::Check,
                "--simulation-only" => options.mode = Mode::SimulationOnly,
                "--model" => options.mode = Mode::Model,
                "--full" => options.mode = Mode::Full,
                "--crate" => options.crates.push(arguments.next()?),
                "--seeds" => options.seeds = arguments.next()?.parse().ok()?,
                flag if flag.starts_with('-') => return None,
                _ => options.names.push(argument),
            }
        }
        Some(options)
    }

    fn selects(&self, mutant: &Mutant) -> bool {
        (self.names.is_empty() || self.names.iter().any(|part| mutant.name.contains(part)))
            && (self.crates.is_empty() || self.crates.iter().any(|krate| krate == mutant.krate))
            && (self.mode != Mode::Model || mutant.model().is_some())
    }
}

fn main() -> ExitCode {
    let problems = run().unwrap_or_else(|error| vec![error.to_string()]);
    problems.iter().for_each(|problem| println!("error: {problem}"));
    if problems.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Returns the problems found.
fn run() -> Result<Vec<String>> {
    let options = Options::parse(std::env::args().skip(1)).ok_or(USAGE)?;
    let mut woven = workspace::weave_catalog()?;
    let mut outcomes = Vec::new();
    for mutant in catalog::all().filter(|mutant| options.selects(mutant)) {
        let error = woven.stale.remove(mutant.name);
        outcomes.push(Outcome { mutant, test: None, simulation: None, model: None, error });
    }
    if outcomes.is_empty() {
        return Err("no mutant matches the filters".into());
    }
    println!("{} mutants selected", outcomes.len());
    let mut problems = Vec::new();
    if options.mode == Mode::Check {
        outcomes.retain(|outcome| outcome.error.is_some());
    } else {
        let workspace = Workspace::sync(woven.sources)?;
        if matches!(options.mode, Mode::FirstDetection | Mode::Full) {
            problems = run_tests(&workspace, &mut outcomes)?;
        }
        if options.mode != Mode::Model {
            run_simulations(&workspace, &options, &mut outcomes)?;
        }
        if options.mode != Mode::SimulationOnly {
            run_model_checker(&workspace, &mut outcomes)?;
        }
        report::write(&workspace.dir(), &outcomes)?;
        println!("results: {}", workspace.dir().join(report::TABLE).display());
    }
    let describe = |it: &Outcome| Some(format!("{}: {}", it.mutant.name, it.problem()?));
    problems.extend(outcomes.iter().filter_map(describe));
    Ok(problems)
}

/// Tries each mutant's cached test first, then whole suites. Builds only the suites that are
/// needed. Returns a problem for each test that fails without a mutant.
fn run_tests(workspace: &Workspace, outcomes: &mut [Outcome]) -> Result<Vec<String>> {
    let cache = report::detecting_tests(&workspace.dir());
    let mut suites = BTreeMap::new();
    for cached_only in [true, false] {
        for krate in SUITES {
            let pending = outcomes.iter_mut().filter_map(|it| {
                let filter =
                    if cached_only { cache.get(it.mutant.name)? } else { it.mutant.test_filter() };
                let is_open = it.test.is_none() && it.error.is_none();
                (is_open && it.mutant.is_tested_by(krate)).then_some((it, filter))
            });
            let pending: Vec<_> = pending.collect();
            if pending.is_empty() {
                continue;
            }
            let suite = match suites.entry(krate) {
                Entry::Occupied(built) => built.into_mut(),
                Entry::Vacant(slot) => slot.insert(Suite::build(workspace, krate)?),
            };
            for_each_parallel(pending, |(outcome, filter)| {
                let name = outcome.mutant.name;
                match suite.detect(name, filter) {
                    Ok(test) => outcome.test = test.inspect(|test| println!("{name}: {test}")),
                    Err(error) => outcome.error = Some(error.to_string()),
                }
            });
            // Keep the progress if the run is interrupted.
            report::update_cache(&workspace.dir(), outcomes)?;
        }
    }
    let broken = suites.values().flat_map(Suite::broken_tests);
    Ok(broken.map(|test| format!("{test} fails without a mutant")).collect())
}

fn run_simulations(
    workspace: &Workspace,
    options: &Options,
    outcomes: &mut [Outcome],
) -> Result<()> {
    let mut by_simulator: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for outcome in outcomes.iter_mut().filter(|it| it.error.is_none() && 0 < options.seeds) {
        let mutant = outcome.mutant;
        if outcome.test.is_none() || options.mode == Mode::Full || mutant.chapter().is_some() {
            by_simulator.entry(mutant.simulator()).or_default().push(outcome);
        }
    }
    for (name, pending) in by_simulator {
        let simulator = Simulator::build(workspace, name)?;
        for_each_parallel(pending, |outcome| match simulate(&simulator, outcome.mutant, options) {
            Ok(failure) => outcome.simulation = failure,
            Err(error) => outcome.error = Some(error.to_string()),
        });
    }
    Ok(())
}

fn run_model_checker(workspace: &Workspace, outcomes: &mut [Outcome]) -> Result<()> {
    let open = outcomes.iter_mut().filter(|it| it.error.is_none());
    let pending: Vec<_> = open.filter_map(|it| Some((it.mutant.model()?, it))).collect();
    if pending.is_empty() {
        return Ok(());
    }
    let checker = ModelChecker::build(workspace)?;
    for_each_parallel(pending, |(configuration, outcome)| {
        let name = outcome.mutant.name;
        match checker.detect(name, configuration) {
            Ok(violation) => {
                println!("{name}: {violation}");
                outcome.model = Some(violation);
            }
            Err(error) => outcome.error = Some(error.to_string()),
        }
    });
    Ok(())
}

fn simulate(simulator: &Simulator, mutant: &Mutant, options: &Options) -> Result<Option<String>> {
    let name = mutant.name;
    if let Some(chapter) = mutant.chapter() {
        println!("{name}: chapter {chapter}: {}", simulator.play_chapter(name, chapter)?);
    }
    let failure = simulator.detect(name, mutant.seeds(options.seeds))?;
    println!("{name}: {}", failure.as_deref().unwrap_or("not detected by simulation"));
    Ok(failure)
}
