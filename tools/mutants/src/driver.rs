//! The seed loop of the programs in `drivers`. It is copied into the mutated workspace with them,
//! so it may only use the standard library.
#![expect(clippy::print_stdout, reason = "the runner reads the output")]

use std::{
    env,
    fmt::Display,
    process::ExitCode,
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

/// Printed with each seed before it runs, so that the seed is known even after an abort.
pub(crate) const SEED_PREFIX: &str = "running seed ";

/// A run that takes longer is considered hung.
const RUN_TIMEOUT: Duration = Duration::from_secs(60);

/// The usual stack size of a main thread.
const STACK_BYTES: usize = 8 << 20;

/// Runs `simulate` for the seeds given by the arguments `FIRST LAST`. Stops at the first failure
/// and prints it.
pub fn run<T: 'static, E: Display + 'static>(simulate: fn(u64) -> Result<T, E>) -> ExitCode {
    let bounds: Vec<u64> = env::args().skip(1).filter_map(|bound| bound.parse().ok()).collect();
    let [first, last] = bounds[..] else {
        println!("expected the first and the last seed as arguments");
        return ExitCode::FAILURE;
    };
    for seed in first..=last {
        println!("{SEED_PREFIX}{seed}");
        let run = move || simulate(seed).map(drop).map_err(|failure| failure.to_string());
        if let Err(failure) = supervise(run) {
            println!("{failure}");
            return ExitCode::FAILURE;
        }
    }
    ExitCode::SUCCESS
}

/// Turns panics and hangs into errors.
fn supervise(run: impl FnOnce() -> Result<(), String> + Send + 'static) -> Result<(), String> {
    let (sender, result) = mpsc::channel();
    let thread = thread::Builder::new().stack_size(STACK_BYTES).spawn(move || sender.send(run()));
    let thread = thread.map_err(|error| error.to_string())?;
    match result.recv_timeout(RUN_TIMEOUT) {
        Ok(result) => result,
        Err(RecvTimeoutError::Timeout) => Err("timed out".to_owned()),
        Err(RecvTimeoutError::Disconnected) => {
            let panic = thread.join().err().unwrap_or_else(|| Box::new(()));
            let message = panic.downcast_ref::<String>().map(String::as_str);
            let message = message.or_else(|| panic.downcast_ref::<&str>().copied());
            Err(format!("panicked: {}", message.unwrap_or_default().replace('\n', " ")))
        }
    }
}
