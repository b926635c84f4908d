//! Are the tests awake? Breaks one rule at a time in a copy of the sources, and asks the tests.
//!
//! ```text
//! cargo run -p kontiki-mutants -- [PART-OF-A-NAME-OR-FILE] [--seeds N] [--write-docs]
//! cargo run -p kontiki-mutants -- [PART-OF-A-NAME-OR-FILE] [--seeds N] --worlds
//! ```
//!
//! All mutants are built into one copy, where a variable of the environment says which of them is
//! active. The tests of the crate where the rule lives are asked first, the fastest before the
//! others, then random worlds until one fails, at most as many as `--seeds` says (100), and ten
//! times as many for a fault that a released version had. A mutant that survives both is an error,
//! and so is one that does not fit the sources.
//! Some rules have a chapter in the book: its run must change when they are broken.
//! `--worlds` asks random worlds alone. `--write-docs` writes the table in `docs/testing.md`; rows of mutants that were not tried
//! stay. The copy and what is built of it stay in the target directory, for the next time.
#![expect(clippy::print_stdout, reason = "a program for people")]
#![expect(clippy::disallowed_methods, reason = "tests are timed, and those that hang are ended")]

mod ask;
mod docs;
mod hunt;
#[path = "list.rs"]
mod list;
mod weave;
mod workspace;

use std::{
    error::Error,
    path::{Path, PathBuf},
    process::ExitCode,
    time::Instant,
};

use ask::Test;
use list::Mutant;
use weave::Numbered;
use workspace::Workspace;

/// How the name of a fault ends that a released version had.
const MENDED: &str = "(mended)";

/// Rules that a chapter of the book explains, by how the names of their mutants begin.
const CHAPTERS: [(&str, &str); 1] = [("commit by counting an old term's entry", "counting")];

/// What random worlds have something of their own for.
const NOT_IN_WORLDS: [&str; 3] =
    ["crates/disk/src/real.rs", "crates/kontiki/src/clock.rs", "crates/kontiki/src/handle.rs"];

/// What is asked for on the command line.
#[derive(Debug)]
struct Options {
    part: String,
    /// The seed of the first world.
    seed: u64,
    seeds: u64,
    writes_docs: bool,
    asks_worlds_only: bool,
    /// Set by this program when it runs itself in the copy.
    hunts: bool,
    /// The same, to play a chapter of the book.
    chapter: Option<String>,
}

impl Options {
    fn parse(mut arguments: impl Iterator<Item = String>) -> Result<Self, String> {
        let mut options = Self {
            part: String::new(),
            seed: 1,
            seeds: 100,
            writes_docs: false,
            asks_worlds_only: false,
            hunts: false,
            chapter: None,
        };
        while let Some(argument) = arguments.next() {
            match argument.as_str() {
                "--write-docs" => options.writes_docs = true,
                "--worlds" => options.asks_worlds_only = true,
                "--hunt" => options.hunts = true,
                "--chapter" => options.chapter = arguments.next(),
                flag @ ("--seed" | "--seeds") => {
                    let number = arguments.next().and_then(|text| text.parse().ok());
                    let number = number.ok_or_else(|| format!("{flag} wants a number"))?;
                    *(if flag == "--seed" { &mut options.seed } else { &mut options.seeds }) =
                        number;
                }
                flag if flag.starts_with('-') => return Err(format!("unknown flag {flag}")),
                part => part.clone_into(&mut options.part),
            }
        }
        if options.writes_docs && options.asks_worlds_only {
            return Err("the table needs the tests, too: leave out --worlds".into());
        }
        Ok(options)
    }
}

/// What became of a mutant.
#[derive(Debug)]
pub(crate) struct Tried {
    mutant: &'static Mutant,
    /// The test that failed first.
    test: Option<String>,
    /// The seed of the world that failed first, and what was broken in it.
    seed: Option<(u64, String)>,
    /// What is wrong with the run of its chapter in the book.
    chapter: Option<String>,
}

fn main() -> Result<ExitCode, Box<dyn Error>> {
    let options = Options::parse(std::env::args().skip(1))?;
    if let Some(chapter) = &options.chapter {
        return Ok(hunt::play_chapter(chapter));
    }
    if options.hunts {
        return Ok(hunt::run(options.seed, options.seeds));
    }
    let start = Instant::now();
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize()?;
    let is_chosen = |(_, mutant): &Numbered| {
        [mutant.name, mutant.file].iter().any(|text| text.contains(&options.part))
    };
    let all: Vec<Numbered> = (1..).zip(list::all()).collect();
    let Program { tests, hunter, fitting, mut errors } = build(&root, all)?;
    let chosen: Vec<Numbered> = fitting.into_iter().filter(is_chosen).collect();
    println!("built in {} s", start.elapsed().as_secs());
    let asked = if options.asks_worlds_only { Vec::new() } else { tests };
    let (tests, failing) = ask::tests(asked)?;
    errors.extend(failing.into_iter().map(|test| format!("{test} fails without any mutant")));
    if let Some((seed, what)) = ask::ask_worlds(&hunter, options.seeds, 0)? {
        return Err(format!("the world of seed {seed} fails without any mutant: {what}").into());
    }
    println!("{} tests pass without a mutant, after {} s", tests.len(), start.elapsed().as_secs());
    let tried = ask::in_parallel(chosen, |(number, mutant)| {
        let tried = try_one(&tests, &hunter, options.seeds, number, mutant)?;
        println!("{}", docs::row(&tried));
        Ok(tried)
    });
    let tried = tried.into_iter().collect::<std::io::Result<Vec<_>>>()?;
    if options.writes_docs {
        docs::write(&root, &tried)?;
    }
    let survivors = tried.iter().filter(|tried| tried.test.is_none() && tried.seed.is_none());
    errors.extend(survivors.map(|tried| format!("nothing has noticed: {}", tried.mutant.name)));
    errors.extend(tried.iter().filter_map(|tried| tried.chapter.clone()));
    if errors.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    println!("{}", errors.join("\n"));
    Ok(ExitCode::FAILURE)
}

/// The copy as it was built.
struct Program {
    tests: Vec<workspace::Executable>,
    hunter: PathBuf,
    /// The mutants that are in it.
    fitting: Vec<Numbered>,
    /// What is wrong with the others.
    errors: Vec<String>,
}

/// Builds all mutants at once, without those that do not fit.
fn build(root: &Path, mut mutants: Vec<Numbered>) -> Result<Program, Box<dyn Error>> {
    let target = std::env::var_os("CARGO_TARGET_DIR").map(PathBuf::from);
    let dir = target.unwrap_or_else(|| root.join("target")).join("mutants");
    let mut errors = Vec::new();
    loop {
        let (workspace, misfits) = Workspace::copy(root, &dir, &mutants)?;
        mutants.retain(|(number, _)| misfits.iter().all(|(misfit, _)| misfit != number));
        errors.extend(misfits.into_iter().map(|(_, what)| what));
        let failure = match workspace.build() {
            Ok((tests, hunter)) => return Ok(Program { tests, hunter, fitting: mutants, errors }),
            Err(failure) => failure,
        };
        let is_to_blame = |(number, _): &Numbered| failure.mutants.contains(number);
        let (broken, rest): (Vec<_>, Vec<_>) = mutants.into_iter().partition(is_to_blame);
        if broken.is_empty() {
            return Err(failure.text.into());
        }
        println!("{}", failure.text);
        errors
            .extend(broken.iter().map(|(_, mutant)| format!("{}: does not compile", mutant.name)));
        mutants = rest;
    }
}

/// The crates whose tests know a file, those that are asked first before the others.
fn crates(file: &str) -> &'static [&'static str] {
    match file.split('/').nth(1) {
        Some("raft") => &["raft"],
        Some("kontiki") => &["kontiki"],
        Some("store") => &["store"],
        _ => &["disk", "log", "sim"],
    }
}

fn try_one(
    tests: &[Test],
    hunter: &Path,
    seeds: u64,
    number: usize,
    mutant: &'static Mutant,
) -> std::io::Result<Tried> {
    let of_crates =
        crates(mutant.file).iter().flat_map(|name| tests.iter().filter(|t| t.is_of(name)));
    let test = ask::ask_tests(of_crates, number)?;
    let seeds = if mutant.name.ends_with(MENDED) { seeds * 10 } else { seeds };
    let is_in_worlds = !NOT_IN_WORLDS.contains(&mutant.file);
    let seed = if is_in_worlds { ask::ask_worlds(hunter, seeds, number)? } else { None };
    let explained = CHAPTERS.iter().find(|(name, _)| mutant.name.starts_with(name));
    let chapter = match explained {
        Some((_, chapter)) => ask::ask_chapter(hunter, chapter, number)?,
        None => None,
    };
    Ok(Tried { mutant, test, seed, chapter })
}
