//! Asks tests and random worlds whether they notice a mutant.

use std::{
    cmp::Reverse,
    io,
    path::{Path, PathBuf},
    process::{Command, Output},
    sync::{Mutex, PoisonError},
    thread,
    time::{Duration, Instant},
};

use crate::{hunt::KILLED, weave::ACTIVE, workspace::Executable};

/// One test, which runs in a process of its own.
#[derive(Clone, Debug)]
pub(crate) struct Test {
    executable: PathBuf,
    /// The directory of its crate.
    dir: PathBuf,
    name: String,
    /// How long it takes without a mutant.
    time: Duration,
}

impl Test {
    pub(crate) fn is_of(&self, name: &str) -> bool {
        self.dir.ends_with(Path::new("crates").join(name))
    }

    /// What has failed, if something has.
    fn fails(&self, mutant: usize) -> io::Result<Option<String>> {
        let time_max = self.time * 10 + Duration::from_secs(20);
        let mut command = Command::new("timeout");
        command.arg(time_max.as_secs().to_string()).arg(&self.executable);
        command.args([&self.name, "--exact"]).current_dir(&self.dir);
        let tested = command.env(ACTIVE, mutant.to_string()).output()?;
        let name = &self.name;
        Ok(match tested.status.code() {
            Some(0) => None,
            Some(TIMED_OUT) => Some(format!("{name} hangs")),
            _ => Some(failed_script(&tested).unwrap_or_else(|| name.clone())),
        })
    }
}

/// What `timeout` returns when the time is over.
const TIMED_OUT: i32 = 124;

/// The tests of these executables, the fastest first, and those that fail without a mutant.
pub(crate) fn tests(executables: Vec<Executable>) -> io::Result<(Vec<Test>, Vec<String>)> {
    let mut tests = Vec::new();
    for Executable { path, dir } in executables {
        let listed = Command::new(&path).args(["--list", "--format=terse"]).output()?;
        let names = String::from_utf8_lossy(&listed.stdout).into_owned();
        tests.extend(names.lines().filter_map(|line| line.strip_suffix(": test")).map(|name| {
            let (executable, dir, name) = (path.clone(), dir.clone(), name.to_owned());
            Test { executable, dir, name, time: Duration::from_secs(60) }
        }));
    }
    let timed = in_parallel(tests, |mut test| {
        let start = Instant::now();
        let failure = test.fails(0)?;
        test.time = start.elapsed();
        Ok((test, failure))
    });
    let (mut tests, mut failing) = (Vec::new(), Vec::new());
    for (test, failure) in timed.into_iter().collect::<io::Result<Vec<_>>>()? {
        match failure {
            None => tests.push(test),
            Some(what) => failing.push(what),
        }
    }
    tests.sort_by_key(|test| test.time);
    Ok((tests, failing))
}

/// The first test that fails.
pub(crate) fn ask_tests<'a>(
    tests: impl Iterator<Item = &'a Test>,
    mutant: usize,
) -> io::Result<Option<String>> {
    tests.map(|test| test.fails(mutant)).find_map(Result::transpose).transpose()
}

/// The first of so many random worlds that fails, and what is wrong in it.
pub(crate) fn ask_worlds(
    hunter: &Path,
    seeds: u64,
    mutant: usize,
) -> io::Result<Option<(u64, String)>> {
    let mut command = Command::new(hunter);
    command.args(["--hunt", "--seeds", &seeds.to_string()]);
    let hunted = command.env(ACTIVE, mutant.to_string()).output()?;
    if hunted.status.success() {
        return Ok(None);
    }
    let output = String::from_utf8_lossy(&hunted.stdout);
    let killed = output.lines().find_map(|line| line.strip_prefix(KILLED)?.split_once(": "));
    let (seed, what) = killed.unwrap_or(("0", "the simulator dies"));
    Ok(Some((seed.parse().unwrap_or_default(), what.to_owned())))
}

/// Whether a chapter of the book shows what a mutant breaks. If not, a sentence that says so.
pub(crate) fn ask_chapter(
    hunter: &Path,
    chapter: &str,
    mutant: usize,
) -> io::Result<Option<String>> {
    let play = |mutant: usize| {
        let mut command = Command::new(hunter);
        command.args(["--chapter", chapter]).env(ACTIVE, mutant.to_string()).output()
    };
    let (sound, broken) = (play(0)?, play(mutant)?);
    println!("the chapter {chapter} then ends so: {}", last_line(&broken));
    let is_same = sound.stdout == broken.stdout || !sound.status.success();
    Ok(is_same.then(|| format!("the chapter {chapter} does not show what breaks")))
}

fn last_line(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).lines().last().unwrap_or_default().to_owned()
}

/// Does it with each, as many at a time as there are processors.
pub(crate) fn in_parallel<T: Send, R: Send>(
    mut items: Vec<T>,
    work: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    items.reverse();
    let waiting = Mutex::new(items);
    let done = Mutex::new(Vec::new());
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                let next = || {
                    let mut waiting = waiting.lock().unwrap_or_else(PoisonError::into_inner);
                    Some((Reverse(waiting.len()), waiting.pop()?))
                };
                while let Some((order, item)) = next() {
                    let result = work(item);
                    done.lock().unwrap_or_else(PoisonError::into_inner).push((order, result));
                }
            });
        }
    });
    let mut done = done.into_inner().unwrap_or_else(PoisonError::into_inner);
    done.sort_by_key(|(order, _)| *order);
    done.into_iter().map(|(_, result)| result).collect()
}

/// The scripts are played by one test for each topic, which names those that fail.
fn failed_script(tested: &Output) -> Option<String> {
    String::from_utf8_lossy(&tested.stdout).lines().find_map(|line| {
        let (path, _) = line.split_once(".txt: ")?;
        (path.contains('/') && !path.contains(' ')).then(|| path.to_owned())
    })
}
