//! `kontiki sim`: runs randomized simulations with fault injection, and checks their invariants.

use std::{
    fmt, fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use kontiki_sim::{
    Listeners, fail_on_panic, groups, identity,
    scenario::Scenario,
    server,
    swarm::{self, Kind, Options, Progress, Report, Shrunk},
};

use crate::{
    failure::Failure,
    simulator::run_files::{RunFileArgs, draw_failure, make_dir},
};

/// The refresh rate of the progress bar. A higher one is unreadable and costs CPU time.
const DRAWS_PER_SECOND: u8 = 10;

/// The interval between progress lines without a terminal.
const LINE_EVERY: Duration = Duration::from_secs(30);

/// The maximum number of candidates to try when minimizing a failing scenario.
const SHRINK_TRIES: u64 = 400;

/// A campaign of this many runs must reach every class of event. Otherwise, its coverage is lower
/// than it appears. The rarest class occurs in about one run in a thousand.
const LARGE_RUN: u64 = 10_000;

#[derive(Args, Debug)]
#[command(
    after_help = "Each failing run is minimized and saved as a scenario file for --replay,\n\
                  with an HTML visualization in the same directory.\n\n\
                  Examples:\n  \
                  kontiki sim --minutes 10 --out failures\n  \
                  kontiki sim --server --seeds 500\n  \
                  kontiki sim --replay failures/failure-7.scn --open"
)]
pub(crate) struct SimArgs {
    /// Simulate the whole server, including authentication, leases, locks and watches
    #[arg(long)]
    server: bool,

    /// Simulate hosts with many Raft groups
    #[arg(long, conflicts_with_all = ["server", "with"])]
    groups: bool,

    /// Simulate two clusters with stale names, wiped disks, copies and rebuilds
    #[arg(long, conflicts_with_all = ["server", "groups", "with", "replay", "shrink"])]
    identity: bool,

    /// Number of runs (default: 100, or as many as fit in --minutes)
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    seeds: Option<u64>,

    /// Time limit in minutes
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..=10_000))]
    minutes: Option<u64>,

    /// Seed of the first run
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    seed: u64,

    /// Number of parallel runs (default: one per CPU)
    #[arg(long, value_name = "COUNT", value_parser = super::labs::jobs)]
    jobs: Option<usize>,

    /// Fault type to enable in every run; may be repeated
    #[arg(long, value_name = "KIND", value_parser = kind)]
    with: Vec<Kind>,

    /// Directory for the scenario files and visualizations of failed runs
    #[arg(long, value_name = "DIR", default_value = ".")]
    out: PathBuf,

    /// Replay a scenario file
    #[arg(long, value_name = "FILE", conflicts_with_all = ["seeds", "minutes"])]
    replay: Option<PathBuf>,

    #[command(flatten)]
    files: RunFileArgs,

    /// Minimize a failing scenario file in place
    #[arg(long, value_name = "FILE", conflicts_with_all = ["seeds", "minutes", "replay"])]
    shrink: Option<PathBuf>,
}

fn kind(word: &str) -> Result<Kind, String> {
    let known = || Kind::ALL.iter().copied();
    let names = || known().map(Kind::word).collect::<Vec<_>>().join(", ");
    known().find(|kind| kind.word() == word).ok_or_else(|| format!("expected one of {}", names()))
}

/// Runs the simulations and prints their statistics. Fails if a run failed, or if a large campaign
/// never reached some class of event.
pub(crate) fn run(args: &SimArgs, stdout: &mut dyn io::Write) -> Result<(), Failure> {
    if let Some(path) = &args.replay {
        return replay(path, &args.files, stdout);
    }
    if args.files.is_any() {
        return trace_seed(args, stdout);
    }
    if let Some(path) = &args.shrink {
        return shrink_file(path, stdout);
    }
    let options = Options {
        seed: Some(args.seed),
        seeds: args.seeds,
        time: args.minutes.map(|minutes| Duration::from_secs(60 * minutes)),
        jobs: args.jobs,
        kinds: args.with.clone(),
    };
    if args.identity {
        return run_identity(&options, stdout);
    }
    make_dir(&args.out)?;
    minimize_before_abort(args.out.clone());
    if args.groups {
        return run_groups(&options, &args.out, stdout);
    }
    let (report, rows) = with_bar(&options, |show| run_scenarios(&options, args.server, show));
    write_report(&report, &rows, stdout)?;
    // Report all failures first, because minimization is slow.
    for failed in &report.failures {
        fs::write(scenario_path(&args.out, failed.seed), failed.scenario.to_string())?;
        writeln!(stdout, "\nseed {}:\n{}", failed.seed, failed.text)?;
    }
    for failed in &report.failures {
        shrink_file(&scenario_path(&args.out, failed.seed), stdout)?;
    }
    if !report.failures.is_empty() {
        return Err(Failure::new(format!("{} runs failed", report.failures.len())));
    }
    let missing: Vec<&str> =
        rows.into_iter().filter(|(_, count)| *count == 0).map(|(w, _)| w).collect();
    if LARGE_RUN <= report.seen.worlds && !missing.is_empty() {
        return Err(Failure::new(format!(
            "incomplete coverage: these events occurred in no run: {}",
            missing.join(", ")
        )));
    }
    Ok(())
}

fn scenario_path(dir: &Path, seed: u64) -> PathBuf {
    dir.join(format!("failure-{seed}.scn"))
}

fn run_groups(options: &Options, out: &Path, stdout: &mut dyn io::Write) -> Result<(), Failure> {
    let report = with_bar(options, |show| groups::run_many(options, show));
    write_coverage(&report, stdout)?;
    for (&seed, failure) in &report.failures {
        fs::write(scenario_path(out, seed), groups::draw(seed).to_string())?;
        writeln!(stdout, "\nseed {seed}:\n{failure}")?;
    }
    for &seed in report.failures.keys() {
        shrink_file(&scenario_path(out, seed), stdout)?;
    }
    check_passed(&report)
}

/// A run is too short to need minimizing, so its seed is all that is reported.
fn run_identity(options: &Options, stdout: &mut dyn io::Write) -> Result<(), Failure> {
    let report = with_bar(options, |show| identity::run_many(options, show));
    write_coverage(&report, stdout)?;
    for (seed, failure) in &report.failures {
        writeln!(stdout, "\nseed {seed}:\n{failure}")?;
        writeln!(stdout, "to replay: kontiki sim --identity --seed {seed} --seeds 1")?;
    }
    check_passed(&report)
}

fn write_coverage(report: &groups::Report, stdout: &mut dyn io::Write) -> io::Result<()> {
    let (passed, failed) = (report.passed, report.failures.len());
    writeln!(stdout, "{passed} runs passed, {failed} failed in {} s", report.real_time.as_secs())?;
    for (what, count) in &report.coverage {
        writeln!(stdout, "{count:>14}  {what}")?;
    }
    Ok(())
}

fn check_passed(report: &groups::Report) -> Result<(), Failure> {
    match report.failures.len() {
        0 => Ok(()),
        failed => Err(Failure::new(format!("{failed} runs failed"))),
    }
}

type ShowProgress<'a> = &'a (dyn Fn(Progress) + Sync);

/// Runs a campaign, and shows its progress on stderr.
fn with_bar<T>(options: &Options, run: impl FnOnce(ShowProgress<'_>) -> T) -> T {
    let bar = match (options.seeds, options.time) {
        (Some(seeds), _) => ProgressBar::new(seeds),
        (None, Some(time)) => ProgressBar::new(time.as_secs()),
        (None, None) => ProgressBar::new(100),
    };
    bar.set_draw_target(indicatif::ProgressDrawTarget::stderr_with_hz(DRAWS_PER_SECOND));
    let style = ProgressStyle::with_template("{wide_bar} {percent}% {eta:>4} {msg}");
    bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
    let is_shown = !bar.is_hidden();
    let lines = AtomicU64::new(1);
    let show = |progress: Progress| {
        let message = format!("{} runs, {} failed", progress.done, progress.failed);
        if is_shown {
            let by_time = options.seeds.is_none() && options.time.is_some();
            bar.set_position(if by_time { progress.real_time.as_secs() } else { progress.done });
            bar.set_message(message);
        } else {
            let next = lines.load(Ordering::Relaxed);
            let due = LINE_EVERY * u32::try_from(next).unwrap_or(u32::MAX);
            if due <= progress.real_time && lines.fetch_max(next + 1, Ordering::Relaxed) == next {
                let seconds = progress.real_time.as_secs();
                drop(writeln!(io::stderr(), "{seconds} s: {message}"));
            }
        }
    };
    let result = run(&show);
    bar.finish_and_clear();
    result
}

/// Returns the report, and the counts of the events that the runs are expected to reach.
fn run_scenarios(
    options: &Options,
    is_server: bool,
    show: ShowProgress<'_>,
) -> (Report, Vec<(&'static str, u64)>) {
    let (rows, report) = if is_server {
        let (report, coverage) = server::run_many(options, show);
        // Events of the built-in workload do not occur.
        let faults = report.seen.rows().into_iter().filter(|(_, count)| 0 < *count);
        (faults.chain(coverage.rows()).collect(), report)
    } else {
        let report = swarm::run_many(options, show);
        (report.seen.rows(), report)
    };
    (report, rows)
}

fn write_report(
    report: &Report,
    rows: &[(&str, u64)],
    stdout: &mut dyn io::Write,
) -> io::Result<()> {
    let hours = Duration::from_millis(report.seen.virtual_millis).as_secs_f64() / 3_600.0;
    let failed = report.failures.len();
    writeln!(
        stdout,
        "{} runs passed, {failed} failed; {hours:.1} simulated hours in {:.0} s",
        report.seen.worlds,
        report.real_time.as_secs_f64()
    )?;
    for (what, count) in rows {
        writeln!(stdout, "{count:>14}  {what}")?;
    }
    Ok(())
}

/// The contents of a scenario file. Its heading selects the simulation.
enum Saved {
    Cluster(Box<Scenario>),
    Groups(Box<groups::Scenario>),
}

impl Saved {
    fn play(&self) -> Result<(), kontiki_sim::Failure> {
        match self {
            Self::Cluster(scenario) => swarm::play(scenario).map(drop),
            Self::Groups(scenario) => groups::play(scenario).map(drop),
        }
    }

    fn play_traced(
        &self,
        (name, command): (String, String),
        listeners: &Listeners,
    ) -> Result<(), kontiki_sim::Failure> {
        match self {
            Self::Cluster(it) => swarm::play_told(it, (name, command), listeners).map(drop),
            Self::Groups(it) => groups::play_traced(it, (&name, &command), listeners).map(drop),
        }
    }

    /// Returns the minimized text, and the number of steps before and after. Each candidate is
    /// written to the file `candidate`.
    fn shrink(&self, candidate: &Path) -> Option<(Shrunk<String>, [usize; 2])> {
        let fails = |it: &dyn fmt::Display, end| {
            replay_in_subprocess(it, end, candidate).unwrap_or_default()
        };
        Some(match self {
            Self::Cluster(before) => {
                let Shrunk { scenario, what, tries } =
                    swarm::shrink(before, SHRINK_TRIES, &mut |it| fails(it, it.end))?;
                let steps = [before.steps.len(), scenario.steps.len()];
                (Shrunk { scenario: scenario.to_string(), what, tries }, steps)
            }
            Self::Groups(before) => {
                let Shrunk { scenario, what, tries } =
                    groups::shrink(before, SHRINK_TRIES, &mut |it| fails(it, Duration::MAX))?;
                let steps = [before.step_count(), scenario.step_count()];
                (Shrunk { scenario: scenario.to_string(), what, tries }, steps)
            }
        })
    }
}

fn read(path: &Path) -> Result<Saved, Failure> {
    let text = fs::read_to_string(path)
        .map_err(|error| Failure::usage(format!("cannot read {}: {error}", path.display())))?;
    if text.starts_with("{\"run\":") {
        return Err(Failure::usage(format!(
            "{} is a trace, not a scenario; to view it, run `kontiki sim --open` and select \
             \"Open trace\"",
            path.display()
        )));
    }
    let saved = match groups::Scenario::is_format_of(&text) {
        true => text.parse().map(Box::new).map(Saved::Groups),
        false => text.parse().map(Box::new).map(Saved::Cluster),
    };
    saved.map_err(|error| Failure::usage(format!("{}: {error}", path.display())))
}

fn replay(path: &Path, args: &RunFileArgs, stdout: &mut dyn io::Write) -> Result<(), Failure> {
    let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
    let command = format!("kontiki sim --replay {}", path.display());
    play_one(&read(path)?, &path.display(), (name, command), args, stdout)
}

/// Runs the scenario that a campaign generates for `--seed`, and records its events.
fn trace_seed(args: &SimArgs, stdout: &mut dyn io::Write) -> Result<(), Failure> {
    let is_campaign = args.minutes.is_some() || args.seeds.is_some_and(|seeds| 1 < seeds);
    if is_campaign || args.identity || args.shrink.is_some() {
        return Err(Failure::usage(
            "--open, --picture, --trace and --shiviz show a single run; select it with --seed SEED \
             or --replay FILE, and omit --seeds, --minutes, --identity and --shrink",
        ));
    }
    let seed = args.seed;
    let (mode, scenario) = if args.groups {
        (" --groups", Saved::Groups(Box::new(groups::draw(seed))))
    } else if args.server {
        (" --server", Saved::Cluster(Box::new(server::draw(seed, &args.with))))
    } else {
        ("", Saved::Cluster(Box::new(swarm::draw_with(seed, &args.with))))
    };
    let kinds: String = args.with.iter().map(|kind| format!(" --with {}", kind.word())).collect();
    let command = format!("kontiki sim{mode}{kinds} --seed {seed} --seeds 1");
    let run = (format!("sim-{seed}"), command);
    play_one(&scenario, &format_args!("seed {seed}"), run, &args.files, stdout)
}

/// Runs a scenario, and reports its outcome under `label`.
fn play_one(
    scenario: &Saved,
    label: &dyn fmt::Display,
    (name, command): (String, String),
    args: &RunFileArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let played = if args.is_any() {
        let files = args.create(&name)?;
        fail_on_panic();
        let played = scenario.play_traced((name, command), &files.listeners);
        files.finish(stdout)?;
        played
    } else {
        scenario.play()
    };
    match played {
        Ok(()) => {
            writeln!(stdout, "{label}: passed")?;
            Ok(())
        }
        Err(failure) => {
            if !args.is_printed() {
                writeln!(stdout, "{failure}")?;
            }
            writeln!(stdout, "{FAILED_AT}{} {}", failure.at.as_micros(), failure.what)?;
            Err(Failure::new("the scenario failed"))
        }
    }
}

/// The prefix of a failed replay's last line. The time and the reason follow it.
const FAILED_AT: &str = "failed at ";

/// Minimizes a scenario. Each candidate runs in a subprocess, because a failed assertion aborts its
/// process.
fn shrink_file(path: &Path, stdout: &mut dyn io::Write) -> Result<(), Failure> {
    let scenario = read(path)?;
    let candidate = path.with_extension("tmp");
    let shrunk = scenario.shrink(&candidate);
    drop(fs::remove_file(&candidate)); // the file may not exist
    let Some((shrunk, [before, after])) = shrunk else {
        writeln!(stdout, "cannot minimize {}: the failure did not reproduce", path.display())?;
        return Ok(());
    };
    fs::write(path, &shrunk.scenario)?;
    writeln!(stdout, "{}", shrunk.what)?;
    writeln!(stdout, "minimized from {before} to {after} steps in {} attempts", shrunk.tries)?;
    writeln!(stdout, "to replay: kontiki sim --replay {}", path.display())?;
    let run = ["sim".as_ref(), "--replay".as_ref(), path.as_os_str()];
    writeln!(stdout, "{}", draw_failure(&run, &path.with_extension("html"))?)?;
    Ok(())
}

/// Returns when and how a scenario fails, if it does. A panic is reported at the time `end`.
fn replay_in_subprocess(
    scenario: &dyn fmt::Display,
    end: Duration,
    path: &Path,
) -> io::Result<Option<(Duration, String)>> {
    fs::write(path, scenario.to_string())?;
    let output = Command::new(std::env::current_exe()?)
        .args(["sim", "--replay"])
        .arg(path)
        .stdin(Stdio::null())
        .output()?;
    if output.status.success() {
        return Ok(None);
    }
    let (child_stdout, child_stderr) =
        (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    if let Some(line) = child_stdout.lines().rev().find_map(|line| line.strip_prefix(FAILED_AT)) {
        let (at, what) = line.split_once(' ').unwrap_or(("0", line));
        return Ok(Some((Duration::from_micros(at.parse().unwrap_or(0)), what.to_owned())));
    }
    // A panic prints its location, and then its message on the next line.
    let mut lines = child_stderr.lines().skip_while(|line| !line.contains("panicked at"));
    let place = lines.next().unwrap_or("a panic").split("panicked at").last().unwrap_or_default();
    let why = lines.next().unwrap_or_default();
    Ok(Some((end, format!("panic at{place} {why}"))))
}

/// A failed assertion aborts this process. Before it does, the panic hook saves the scenario and
/// minimizes it in a subprocess.
fn minimize_before_abort(out: PathBuf) {
    let former = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        former(panic);
        let of_cluster = swarm::current().map(|it| (it.setup.seed, it.to_string()));
        let of_groups =
            || groups::current_seed().map(|seed| (seed, groups::draw(seed).to_string()));
        let Some((seed, scenario)) = of_cluster.or_else(of_groups) else { return };
        let path = scenario_path(&out, seed);
        drop(writeln!(io::stderr(), "the run with seed {seed} panicked; see {}", path.display()));
        let Ok(program) = std::env::current_exe() else { return };
        if fs::write(&path, scenario).is_ok() {
            drop(Command::new(program).args(["sim", "--shrink"]).arg(&path).status());
        }
    }));
}
