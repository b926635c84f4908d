//! Runs the log's property test at length: random operations and faults, checked against a model.
//!
//! ```text
//! cargo run --release -p kontiki-log --example log_torture -- --ops 1000000 [--seed 1]
//! ```
//!
//! It prints event counts. If the log diverges from the model, it panics with the seed and step.
//! Pass that seed to reproduce the failure.

#[path = "../tests/it/faults/model.rs"]
mod model;
#[path = "../tests/it/faults/torture.rs"]
mod torture;

use std::{env, process::ExitCode};

use torture::{Seen, Torture};

/// How often to start a new log, because an ever-growing model slows down every comparison.
const STEPS_PER_SEED: u64 = 1000;

fn main() -> ExitCode {
    let (mut ops, mut seed) = (1_000_000, 1);
    let mut arguments = env::args().skip(1);
    while let Some(name) = arguments.next() {
        match (name.as_str(), arguments.next().and_then(|value| value.parse::<u64>().ok())) {
            ("--ops", Some(value)) => ops = value,
            ("--seed", Some(value)) => seed = value,
            _ => return usage(),
        }
    }
    let mut seen = Seen::default();
    let mut done = 0;
    while done < ops {
        let mut torture = Torture::new(seed);
        for _ in 0..STEPS_PER_SEED.min(ops - done) {
            torture.step();
        }
        seen.add(torture.seen());
        done += STEPS_PER_SEED.min(ops - done);
        seed += 1;
    }
    report(done, &seen);
    ExitCode::SUCCESS
}

#[expect(clippy::print_stdout, reason = "the program prints its results")]
fn report(ops: u64, seen: &Seen) {
    println!("{ops} operations matched the model. {seen:#?}");
}

#[expect(clippy::print_stderr, reason = "the program prints its results")]
fn usage() -> ExitCode {
    eprintln!("usage: log_torture [--ops N] [--seed N]");
    ExitCode::FAILURE
}
