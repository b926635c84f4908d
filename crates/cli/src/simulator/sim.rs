//! `kontiki sim`: random worlds with every fault there is, until one breaks a rule.

use std::{
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use kontiki_sim::{
    fail_on_panic, groups,
    scenario::Scenario,
    server,
    swarm::{self, Kind, Options, Progress, Report},
};

use crate::{
    failure::Failure,
    simulator::run_files::{RunFileArgs, draw_failure, make_dir},
};

/// A bar that moves more often than this cannot be followed, and costs time.
const DRAWS_PER_SECOND: u8 = 10;

/// Without a terminal a line is written so often.
const LINE_EVERY: Duration = Duration::from_secs(30);

/// How many scenarios are tried to make a failing one smaller.
const SHRINK_TRIES: u64 = 400;

/// So many worlds should meet every class of events: a run that has not, checks less than it
/// seems to. The rarest is met by one in a thousand.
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

    /// Simulate hosts with many Raft groups; replay a failed run with --seed SEED --seeds 1
    #[arg(long, conflicts_with_all = ["server", "with", "replay", "shrink"])]
    groups: bool,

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

/// Runs worlds and prints what they have seen. Fails if a world failed, or if many worlds never
/// met some class of events.
pub(crate) fn run(args: &SimArgs, stdout: &mut dyn io::Write) -> Result<(), Failure> {
    if let Some(path) = &args.replay {
        return replay(path, &args.files, stdout);
    }
    if args.files.is_any() {
        return Err(Failure::usage(
            "--open, --picture, --trace and --shiviz require --replay FILE",
        ));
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
    if args.groups {
        return run_groups(&options, stdout);
    }
    make_dir(&args.out)?;
    speak_before_abort(args.out.clone());
    let (report, rows) = with_bar(&options, |show| run_scenarios(&options, args.server, show));
    write_report(&report, &rows, stdout)?;
    // All of them before the first is made smaller, which takes long.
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

fn run_groups(options: &Options, stdout: &mut dyn io::Write) -> Result<(), Failure> {
    let former = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        former(panic);
        if let Some(seed) = groups::current_seed() {
            drop(writeln!(io::stderr(), "the run with seed {seed} panicked"));
        }
    }));
    let report = with_bar(options, |show| groups::run_many(options, show));
    let (passed, failed) = (report.passed, report.failures.len());
    writeln!(stdout, "{passed} runs passed, {failed} failed in {} s", report.real_time.as_secs())?;
    for (what, count) in &report.coverage {
        writeln!(stdout, "{count:>14}  {what}")?;
    }
    for (seed, failure) in &report.failures {
        writeln!(stdout, "\nseed {seed}:\n{failure}")?;
    }
    if failed == 0 { Ok(()) } else { Err(Failure::new(format!("{failed} runs failed"))) }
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

fn read(path: &Path) -> Result<Scenario, Failure> {
    let text = fs::read_to_string(path)
        .map_err(|error| Failure::usage(format!("cannot read {}: {error}", path.display())))?;
    text.parse().map_err(|error| Failure::usage(format!("{}: {error}", path.display())))
}

fn replay(path: &Path, args: &RunFileArgs, stdout: &mut dyn io::Write) -> Result<(), Failure> {
    let scenario = read(path)?;
    let played = if args.is_any() {
        let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let files = args.create(&name)?;
        fail_on_panic();
        let command = format!("kontiki sim --replay {}", path.display());
        let played = swarm::play_told(&scenario, (name, command), &files.listeners);
        files.finish(stdout)?;
        played
    } else {
        swarm::play(&scenario)
    };
    match played {
        Ok(_) => {
            writeln!(stdout, "{}: passed", path.display())?;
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

/// What stands before the time and the reason in the last line of a replay that fails.
const FAILED_AT: &str = "failed at ";

/// Makes a scenario smaller. Each candidate is played by a process of its own, for one that
/// breaks an assertion ends its process.
fn shrink_file(path: &Path, stdout: &mut dyn io::Write) -> Result<(), Failure> {
    let scenario = read(path)?;
    let candidate = path.with_extension("tmp");
    let mut fails = |scenario: &Scenario| play_apart(scenario, &candidate).unwrap_or_default();
    let shrunk = swarm::shrink(&scenario, SHRINK_TRIES, &mut fails);
    drop(fs::remove_file(&candidate)); // it may never have been written
    let Some(shrunk) = shrunk else {
        writeln!(stdout, "cannot minimize {}: the failure did not reproduce", path.display())?;
        return Ok(());
    };
    fs::write(path, shrunk.scenario.to_string())?;
    let (before, after) = (scenario.steps.len(), shrunk.scenario.steps.len());
    writeln!(stdout, "{}", shrunk.what)?;
    writeln!(stdout, "minimized from {before} to {after} steps in {} attempts", shrunk.tries)?;
    writeln!(stdout, "to replay: kontiki sim --replay {}", path.display())?;
    let run = ["sim".as_ref(), "--replay".as_ref(), path.as_os_str()];
    writeln!(stdout, "{}", draw_failure(&run, &path.with_extension("html"))?)?;
    Ok(())
}

/// When and how a scenario fails, if it does.
fn play_apart(scenario: &Scenario, path: &Path) -> io::Result<Option<(Duration, String)>> {
    fs::write(path, scenario.to_string())?;
    let output = Command::new(std::env::current_exe()?)
        .args(["sim", "--replay"])
        .arg(path)
        .stdin(Stdio::null())
        .output()?;
    if output.status.success() {
        return Ok(None);
    }
    let (said, complained) =
        (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    if let Some(line) = said.lines().rev().find_map(|line| line.strip_prefix(FAILED_AT)) {
        let (at, what) = line.split_once(' ').unwrap_or(("0", line));
        return Ok(Some((Duration::from_micros(at.parse().unwrap_or(0)), what.to_owned())));
    }
    // A panic says where it was, and in the next line why.
    let mut lines = complained.lines().skip_while(|line| !line.contains("panicked at"));
    let place = lines.next().unwrap_or("a panic").split("panicked at").last().unwrap_or_default();
    let why = lines.next().unwrap_or_default();
    Ok(Some((scenario.end, format!("panic at{place} {why}"))))
}

/// A broken assertion ends this process. Before it does, the scenario is written down and made
/// smaller by another one.
fn speak_before_abort(out: PathBuf) {
    let former = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        former(panic);
        let Some(scenario) = swarm::current() else { return };
        let path = scenario_path(&out, scenario.setup.seed);
        let seed = scenario.setup.seed;
        drop(writeln!(io::stderr(), "the run with seed {seed} panicked; see {}", path.display()));
        let Ok(program) = std::env::current_exe() else { return };
        if fs::write(&path, scenario.to_string()).is_ok() {
            drop(Command::new(program).args(["sim", "--shrink"]).arg(&path).status());
        }
    }));
}
