//! Runs tests, simulations and the model checker against mutants.
//!
//! A failure counts as a detection only if the same test or seed passes without the mutant.

use std::{
    path::{Path, PathBuf},
    process::{Command, Output},
    sync::{Mutex, PoisonError},
    thread,
    time::{Duration, Instant},
};

use crate::{Result, driver::SEED_PREFIX, weave::ACTIVE, workspace::Workspace};

/// The mutant name that selects the original code.
const ORIGINAL: &str = "";

/// Time limit for a test without a mutant.
const BASELINE_TIMEOUT: Duration = Duration::from_secs(600);

/// The tests of one crate. Each runs in its own process.
#[derive(Debug)]
pub struct Suite {
    dir: PathBuf,
    tests: Vec<Test>,
}

#[derive(Debug)]
struct Test {
    executable: PathBuf,
    name: String,
    /// Measured on first use.
    baseline: Mutex<Option<Baseline>>,
}

/// The result of a test without a mutant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Baseline {
    Passed(Duration),
    Failed,
}

impl Suite {
    /// Builds and lists the tests of a crate.
    ///
    /// # Errors
    ///
    /// If they do not compile or cannot be started.
    pub fn build(workspace: &Workspace, krate: &str) -> Result<Self> {
        let mut tests = Vec::new();
        for executable in workspace.build_tests(krate)? {
            let list = Command::new(&executable).args(["--list", "--format=terse"]).output()?;
            let list = String::from_utf8(list.stdout)?;
            for name in list.lines().filter_map(|line| line.strip_suffix(": test")) {
                let (executable, name) = (executable.clone(), name.to_owned());
                tests.push(Test { executable, name, baseline: Mutex::default() });
            }
        }
        Ok(Self { dir: workspace.crate_dir(krate), tests })
    }

    /// Returns the fastest test that detects `mutant`, among those whose name contains `filter`.
    ///
    /// # Errors
    ///
    /// If a test cannot be started.
    pub fn detect(&self, mutant: &str, filter: &str) -> Result<Option<String>> {
        let mut candidates = Vec::new();
        for test in self.tests.iter().filter(|test| test.name.contains(filter)) {
            if let Baseline::Passed(duration) = test.baseline(&self.dir)? {
                candidates.push((duration, test));
            }
        }
        candidates.sort_by_key(|(duration, _)| *duration);
        for (duration, test) in candidates {
            if !test.passes(&self.dir, mutant, duration * 10 + Duration::from_secs(20))? {
                return Ok(Some(test.name.clone()));
            }
        }
        Ok(None)
    }

    /// Returns the tests that were run without a mutant and failed.
    pub fn broken_tests(&self) -> impl Iterator<Item = &str> {
        let failed =
            |test: &&Test| test.baseline.lock().is_ok_and(|it| *it == Some(Baseline::Failed));
        self.tests.iter().filter(failed).map(|test| test.name.as_str())
    }
}

impl Test {
    fn baseline(&self, dir: &Path) -> Result<Baseline> {
        let mut cached = self.baseline.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(baseline) = *cached {
            return Ok(baseline);
        }
        let start = Instant::now();
        let passed = self.passes(dir, ORIGINAL, BASELINE_TIMEOUT)?;
        Ok(*cached.insert(if passed {
            Baseline::Passed(start.elapsed())
        } else {
            Baseline::Failed
        }))
    }

    fn passes(&self, dir: &Path, mutant: &str, timeout: Duration) -> Result<bool> {
        let mut command = Command::new("timeout");
        command.arg(timeout.as_secs().to_string()).arg(&self.executable);
        command.args([&self.name, "--exact"]).current_dir(dir).env(ACTIVE, mutant);
        Ok(command.output()?.status.success())
    }
}

/// A random simulation.
#[derive(Debug)]
pub struct Simulator(PathBuf);

impl Simulator {
    /// Builds the driver `name`.
    ///
    /// # Errors
    ///
    /// If it does not compile.
    pub fn build(workspace: &Workspace, name: &str) -> Result<Self> {
        workspace.build_driver(name).map(Self)
    }

    /// Returns the first seed in `1..=seeds` that detects `mutant`, with its failure.
    ///
    /// # Errors
    ///
    /// If the driver cannot be started, or that seed also fails without the mutant.
    pub fn detect(&self, mutant: &str, seeds: u64) -> Result<Option<String>> {
        let mutated = self.run(mutant, ["1", &seeds.to_string()])?;
        if mutated.status.success() {
            return Ok(None);
        }
        let output = String::from_utf8_lossy(&mutated.stdout);
        let seed = output.lines().rev().find_map(|line| line.strip_prefix(SEED_PREFIX));
        let seed = seed.ok_or("the simulator failed before its first seed")?;
        let original = self.run(ORIGINAL, [seed, seed])?;
        if !original.status.success() {
            return Err(
                format!("seed {seed} fails without a mutant: {}", failure(&original)).into()
            );
        }
        Ok(Some(format!("seed {seed}: {}", failure(&mutated))))
    }

    /// Returns how a book chapter ends under `mutant`.
    ///
    /// # Errors
    ///
    /// If the mutant does not change the chapter's trace.
    pub fn play_chapter(&self, mutant: &str, chapter: &str) -> Result<String> {
        let original = self.run(ORIGINAL, ["--chapter", chapter])?;
        let mutated = self.run(mutant, ["--chapter", chapter])?;
        if !original.status.success() || original.stdout == mutated.stdout {
            return Err(format!("chapter {chapter} does not demonstrate the bug").into());
        }
        Ok(failure(&mutated))
    }

    fn run(&self, mutant: &str, arguments: [&str; 2]) -> Result<Output> {
        Ok(Command::new(&self.0).args(arguments).env(ACTIVE, mutant).output()?)
    }
}

/// The model checker.
#[derive(Debug)]
pub struct ModelChecker(PathBuf);

impl ModelChecker {
    /// Builds `tools/model-check` with the mutated protocol.
    ///
    /// # Errors
    ///
    /// If it does not compile.
    pub fn build(workspace: &Workspace) -> Result<Self> {
        workspace.build_model_checker().map(Self)
    }

    /// Returns the property that `mutant` violates in `configuration`.
    ///
    /// # Errors
    ///
    /// If no property is violated, or the configuration also fails without the mutant.
    pub fn detect(&self, mutant: &str, configuration: &str) -> Result<String> {
        let run = |mutant| Command::new(&self.0).arg(configuration).env(ACTIVE, mutant).output();
        let result = failure(&run(mutant)?);
        let Some(property) = result.strip_prefix("violation: ") else {
            return Err(format!("not detected by model checking {configuration}: {result}").into());
        };
        let original = run(ORIGINAL)?;
        if !original.status.success() {
            let cause = failure(&original);
            return Err(format!("{configuration} fails without a mutant: {cause}").into());
        }
        Ok(format!("{configuration}: {property}"))
    }
}

/// The last line of a driver's output, or its exit status if it aborted.
fn failure(output: &Output) -> String {
    let text = String::from_utf8_lossy(&output.stdout);
    let last = text.trim_end().lines().last().filter(|line| !line.starts_with(SEED_PREFIX));
    last.map_or_else(|| output.status.to_string(), |line| line.trim().to_owned())
}

/// Calls `work` for each item, with one thread per processor.
pub fn for_each_parallel<T: Send>(items: Vec<T>, work: impl Fn(T) + Sync) {
    let queue = Mutex::new(items.into_iter());
    let next = || queue.lock().unwrap_or_else(PoisonError::into_inner).next();
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| std::iter::from_fn(next).for_each(&work));
        }
    });
}
