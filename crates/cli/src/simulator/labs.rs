//! The `labs` command: runs the lab scenarios of the Raft course in the simulator.

use std::{
    ffi::OsStr,
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use kontiki_sim::{
    fail_on_panic,
    labs::{self, Options, Progress, Report, SCENARIOS, UnknownScenario},
};

use crate::{
    failure::Failure,
    simulator::run_files::{RunFileArgs, RunFiles, draw_failure, make_dir},
};

/// Limits the refresh rate of the progress bar.
const DRAWS_PER_SECOND: u8 = 10;

/// The maximum number of failed runs to visualize.
const PICTURES_MAX: usize = 10;

const HELP: &str = "\
A failed run prints its seed, its last events and the command that replays it.

Examples:
  kontiki labs 2A                                # run all scenarios of part 2A
  kontiki labs reelection_2a --seed 7 --open     # open one run in the trace viewer
  kontiki labs reelection_2a --seed 7 --trace    # print every event of that run

With --open, --picture, --trace or --shiviz, each scenario runs once unless --runs is set.
In a trace, n2 is a server, n2/3 is that server in term 3, and 5@3 is entry 5 from term 3.";

#[derive(Args, Debug)]
#[command(after_help = HELP)]
pub(crate) struct LabsArgs {
    /// Scenarios or parts (2A, 2B, 2C, 2D, 3A, 3B) to run (default: all)
    #[arg(value_name = "NAME")]
    names: Vec<String>,

    /// Number of runs per scenario, each with a different seed (default: 100, or 1 with --seed)
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    runs: Option<u64>,

    /// Number of parallel runs (default: one per CPU)
    #[arg(long, value_name = "COUNT", value_parser = jobs)]
    jobs: Option<usize>,

    /// Seed of the first run
    #[arg(long, value_name = "SEED")]
    seed: Option<u64>,

    #[command(flatten)]
    files: RunFileArgs,

    /// Write an HTML report of all runs, with timings, elections, messages and the slowest seeds
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,

    /// Directory for visualizations of failed runs
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,

    /// List the scenarios and exit
    #[arg(long)]
    list: bool,
}

pub(crate) fn jobs(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(count @ 1..=1024) => Ok(count),
        _ => Err("must be from 1 to 1024".to_owned()),
    }
}

/// Runs the scenarios and prints the table. Fails if a run failed.
pub(crate) fn run(mut args: LabsArgs, stdout: &mut dyn io::Write) -> Result<(), Failure> {
    args.names.extend(args.files.take_name());
    if args.list {
        for scenario in SCENARIOS {
            writeln!(stdout, "{:<66} {} servers", scenario.name, scenario.nodes)?;
        }
        return Ok(());
    }
    if args.files.is_any() && args.jobs.is_some() {
        return Err(Failure::usage(
            "--jobs cannot be used with --open, --picture, --trace or --shiviz, because traced \
             runs are sequential",
        ));
    }
    let picture_name = picture_name(&args);
    let options = Options { runs: args.runs, jobs: args.jobs, seed: args.seed, names: args.names };
    options.check().map_err(Failure::usage)?; // before any file is created
    if let Some(path) = &args.report {
        write_page(path, "")?; // report an unwritable path before the runs, not after them
    }
    if let Some(dir) = &args.out {
        make_dir(dir)?;
        draw_before_abort(dir.clone());
    }
    let (report, files) = if args.files.is_any() {
        let files = args.files.create(&picture_name)?;
        fail_on_panic();
        (labs::run_told(&options, &files.listeners), Some(files))
    } else {
        (run_with_bar(&options), None)
    };
    let report = report.map_err(Failure::usage)?;
    writeln!(stdout, "{report}")?;
    files.map_or(Ok(()), |files: RunFiles| files.finish(stdout))?;
    if let Some(path) = &args.report {
        write_page(path, &report.page())?;
        writeln!(stdout, "wrote {}", path.display())?;
    }
    if let Some(dir) = &args.out {
        for failed in report.failures.iter().take(PICTURES_MAX) {
            writeln!(stdout, "{}", draw(dir, failed.name, failed.seed)?)?;
        }
    }
    if report.has_passed() {
        Ok(())
    } else {
        Err(Failure::new(format!("{} runs failed", report.failures.len())))
    }
}

fn write_page(path: &Path, page: &str) -> Result<(), Failure> {
    fs::write(path, page)
        .map_err(|error| Failure::usage(format!("cannot write {}: {error}", path.display())))
}

/// Visualizes a failed run and prints the path.
fn draw(dir: &Path, name: &str, seed: u64) -> io::Result<String> {
    let page = dir.join(format!("{name}-{seed}.html"));
    let seed = seed.to_string();
    draw_failure(&["labs", name, "--seed", &seed].map(OsStr::new), &page)
}

/// A failed assertion aborts a release build. Before it does, a subprocess visualizes the run.
fn draw_before_abort(dir: PathBuf) {
    if cfg!(panic = "unwind") {
        return;
    }
    let former = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        former(panic);
        if let Some((name, seed)) = labs::current()
            && let Ok(notice) = draw(&dir, name, seed)
        {
            drop(writeln!(io::stderr(), "{notice}"));
        }
    }));
}

/// A name derived from the arguments, such as `labs-2b-7`.
fn picture_name(args: &LabsArgs) -> String {
    let names = args.names.iter().map(|name| format!("-{}", name.to_lowercase()));
    format!("labs{}-{}", names.collect::<String>(), args.seed.unwrap_or(1))
}

fn run_with_bar(options: &Options) -> Result<Report, UnknownScenario> {
    let bar = ProgressBar::new(0);
    bar.set_draw_target(indicatif::ProgressDrawTarget::stderr_with_hz(DRAWS_PER_SECOND));
    let style = ProgressStyle::with_template("{wide_bar} {pos}/{len} {eta:>4} {msg}");
    bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
    let report = labs::run(options, &|progress: Progress| {
        bar.set_length(progress.total);
        bar.set_position(progress.done);
        bar.set_message(match progress.failed {
            0 => progress.name.to_owned(),
            failed => format!("{} ({failed} failed)", progress.name),
        });
    });
    bar.finish_and_clear();
    report
}
