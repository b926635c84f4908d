//! Bounded model checking of the real `RaftCore`. `docs/internals/testing.md` describes its use and
//! its limits.
#![expect(clippy::print_stdout, reason = "a command-line tool")]

mod configurations;
mod intern;
mod model;
mod node;
mod prefix;
mod properties;
mod search;
mod trace;

use std::{env, process::ExitCode, time::Instant};

use configurations::{Configuration, LONG, SHORT};
use search::Summary;

/// Stops a search whose state space has grown unexpectedly, before it exhausts the memory.
const STATES_MAX: usize = 4_000_000;

fn select(name: &str) -> Option<&'static [Configuration]> {
    match name {
        "short" => Some(SHORT),
        "long" => Some(LONG),
        _ => SHORT.iter().chain(LONG).find(|it| it.name == name).map(std::slice::from_ref),
    }
}

fn main() -> ExitCode {
    let selected: Option<Vec<_>> = env::args().skip(1).map(|name| select(&name)).collect();
    let Some(selected) = selected.filter(|selected| !selected.is_empty()) else {
        let names: Vec<_> = SHORT.iter().chain(LONG).map(|it| it.name).collect();
        println!("usage: kontiki-model-check (short | long | {})...", names.join(" | "));
        return ExitCode::FAILURE;
    };
    for configuration in selected.into_iter().flatten() {
        println!("checking {}", configuration.name);
        let start = Instant::now();
        match search::check(configuration, STATES_MAX) {
            Ok(Summary { states, clusters, transitions, depth }) => println!(
                "  passed: {states} states, {clusters} cluster states, {transitions} transitions, \
                 depth {depth}, {:.1?}",
                start.elapsed(),
            ),
            Err(failure) => {
                println!("{failure}");
                return ExitCode::FAILURE;
            }
        }
    }
    ExitCode::SUCCESS
}
