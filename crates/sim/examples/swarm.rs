//! Runs randomized simulations:
//! `cargo run --release -p kontiki-sim --example swarm -- [SEED] [RUNS] [KIND …]`.
//! `kontiki sim` offers more options.
#![expect(clippy::print_stdout, reason = "the example prints its results")]

use kontiki_sim::swarm::{Kind, Options, fails_here, run_many, shrink};

/// The maximum number of attempts to shrink a failing scenario.
const TRIES: u64 = 600;

fn main() {
    let mut arguments = std::env::args().skip(1);
    let mut number =
        |default| arguments.next().and_then(|text| text.parse().ok()).unwrap_or(default);
    let (first, runs): (u64, u64) = (number(1), number(1));
    let words: Vec<String> = arguments.collect();
    let is_named = |kind: &Kind| words.iter().any(|word| word == kind.word());
    let kinds = Kind::ALL.iter().copied().filter(is_named).collect();
    let options = Options { seed: Some(first), seeds: Some(runs), kinds, ..Options::default() };
    let report = run_many(&options, &|_| ());
    for failed in &report.failures {
        println!("seed {}: {}", failed.seed, failed.what);
    }
    // Shrinking is slow, so only do it when a single seed was requested.
    if let (1, Some(failed)) = (runs, report.failures.first()) {
        println!("\nseed {}:\n{}\n", failed.seed, failed.text);
        if let Some(shrunk) = shrink(&failed.scenario, TRIES, &mut fails_here) {
            println!(
                "{}\nminimized in {} attempts:\n{}",
                shrunk.what, shrunk.tries, shrunk.scenario
            );
        }
    }
    println!("{runs} runs starting at seed {first}, {} failed:", report.failures.len());
    for (what, count) in report.seen.rows() {
        println!("  {count:>12} {what}");
    }
}
