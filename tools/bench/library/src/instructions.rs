//! Instructions and allocations per command over all three nodes, counted by Callgrind.
//!
//! Each figure is the difference between a long and a short run, which cancels the startup.

use std::{
    env, fs,
    process::{self, Command},
};

use crate::{Library, Outcome};

const CALLERS: u64 = 256;

/// Commands per caller. The short run fills the retained log, so that the long one also purges.
const SHORT: u64 = 500;
const LONG: u64 = 1_000;

/// The most instructions on x86-64, and allocations, of each workload.
const LIMITS: [(Library, Cost); 4] = [
    (Library::Kontiki, Cost { instructions: 4_800.0, allocations: 0.5 }),
    (Library::KontikiTyped, Cost { instructions: 9_500.0, allocations: 0.5 }),
    (Library::KontikiPut, Cost { instructions: 16_000.0, allocations: 5.7 }),
    (Library::KontikiForwarded, Cost { instructions: 11_900.0, allocations: 0.6 }),
];

#[derive(Default)]
struct Cost {
    instructions: f64,
    allocations: f64,
}

pub fn check() -> Outcome {
    println!("library            instructions  limit allocations limit");
    let mut is_exceeded = false;
    for (library, limit) in LIMITS {
        let Cost { instructions, allocations } = per_command(library)?;
        let name = library.name();
        println!(
            "{name:18} {instructions:12.0} {:6.0} {allocations:11.2} {:5.1}",
            limit.instructions, limit.allocations
        );
        is_exceeded |= cfg!(target_arch = "x86_64") && limit.instructions < instructions;
        is_exceeded |= limit.allocations < allocations;
    }
    let Cost { instructions, allocations } = per_command(Library::Openraft)?;
    println!("openraft           {instructions:12.0} {allocations:18.2}");
    if is_exceeded { Err("a count exceeds its limit".into()) } else { Ok(()) }
}

fn per_command(library: Library) -> Outcome<Cost> {
    let short = total(library, SHORT)?;
    let long = total(library, LONG)?;
    let commands = (CALLERS * (LONG - SHORT)) as f64;
    Ok(Cost {
        instructions: (long.instructions - short.instructions) / commands,
        allocations: (long.allocations - short.allocations) / commands,
    })
}

fn total(library: Library, commands: u64) -> Outcome<Cost> {
    let program = env::current_exe()?;
    let path = program.with_file_name(format!("callgrind.{}", process::id()));
    let status = Command::new("valgrind")
        .args(["--quiet", "--tool=callgrind", "--fair-sched=yes", "--compress-strings=no"])
        .arg(format!("--callgrind-out-file={}", path.display()))
        .arg(program)
        .args(["--threads=1", "--single", library.name()])
        .args([format!("--callers={CALLERS}"), format!("--commands={commands}")])
        .status()
        .map_err(|error| format!("cannot run valgrind: {error}"))?;
    let profile = fs::read_to_string(&path)?;
    fs::remove_file(path)?;
    if !status.success() {
        return Err(format!("the {} run failed: {status}", library.name()).into());
    }
    parse(&profile).ok_or_else(|| "Callgrind's output lacks the counts".into())
}

fn parse(profile: &str) -> Option<Cost> {
    let mut cost = Cost::default();
    let mut lines = profile.lines();
    while let Some(line) = lines.next() {
        if let Some(count) = line.strip_prefix("totals: ") {
            cost.instructions = count.parse().ok()?;
        } else if matches!(line, "cfn=malloc" | "cfn=calloc" | "cfn=realloc" | "cfn=posix_memalign")
        {
            let (count, _) = lines.next()?.strip_prefix("calls=")?.split_once(' ')?;
            cost.allocations += count.parse::<f64>().ok()?;
        }
    }
    (0.0 < cost.instructions && 0.0 < cost.allocations).then_some(cost)
}
