//! Random worlds, until one of them fails. Runs inside the copy, with one mutant active.

use std::{
    panic,
    process::ExitCode,
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

use kontiki_sim::{book, swarm};

/// What stands before the seed in what is printed.
pub(crate) const KILLED: &str = "killed by seed ";

/// A world that takes longer hangs. The slowest needs a tenth of it.
const WORLD_MAX: Duration = Duration::from_secs(60);

/// Worlds recurse no deeper than on a main thread.
const STACK_BYTES: usize = 8 << 20;

/// Prints the runs of a chapter of the book. Fails if one of them breaks a rule.
pub(crate) fn play_chapter(name: &str) -> ExitCode {
    match book::chapter_named(name).map(book::Chapter::traces) {
        Some(Ok(traces)) => {
            println!("{}", traces.concat());
            ExitCode::SUCCESS
        }
        Some(Err(failure)) => {
            println!("{failure}");
            ExitCode::FAILURE
        }
        None => {
            println!("there is no chapter {name}");
            ExitCode::FAILURE
        }
    }
}

/// Tries so many worlds, from this seed on. Fails if one of them does, and says what was broken.
pub(crate) fn run(first: u64, seeds: u64) -> ExitCode {
    panic::set_hook(Box::new(|_| {})); // a broken assertion is what we are after
    for seed in (first..).take(usize::try_from(seeds).unwrap_or(usize::MAX)) {
        let (tell, told) = mpsc::channel();
        let world = move || {
            let seen = swarm::run(seed);
            // Nobody listens any more if it took too long.
            drop(tell.send(seen.map(drop).map_err(|failure| failure.to_string())));
        };
        let Ok(world) = thread::Builder::new().stack_size(STACK_BYTES).spawn(world) else {
            return ExitCode::FAILURE;
        };
        let what = match told.recv_timeout(WORLD_MAX) {
            Ok(Ok(())) => continue,
            Ok(Err(what)) => what,
            Err(RecvTimeoutError::Timeout) => "it hangs".to_owned(),
            Err(RecvTimeoutError::Disconnected) => {
                let panic = world.join().err().unwrap_or_else(|| Box::new("it ended"));
                let text = panic.downcast_ref::<String>().map(String::as_str);
                let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
                format!("assertion: {}", text.unwrap_or("a panic"))
            }
        };
        // The last line says what is wrong, those before it what happened.
        let last = what.trim_end().lines().last().unwrap_or_default().trim();
        println!("{KILLED}{seed}: {last}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}
