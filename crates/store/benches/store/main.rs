//! Benchmarks the store in isolation on a real disk.
//!
//! ```text
//! cargo bench -p kontiki-store                        all benchmarks, 1 million keys
//! cargo bench -p kontiki-store -- --ranges            only ranges of cached values
//! cargo bench -p kontiki-store -- --contention        only reads beside a busy writer
//! cargo bench -p kontiki-store -- --open 10000000     startup time with ten million keys
//! ```
//!
//! The workload has 24-byte keys in random order, and 256-byte values that are 50% compressible.
//! Puts are applied in batches of 128, and each reads the previous version. The overwrite phase has
//! 3% deletions. Workload generation is not timed. The directory is created under `target/tmp` and
//! removed at the end.
#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]
#![expect(clippy::disallowed_methods, reason = "a benchmark reads the clock and waits")]
#![expect(clippy::unwrap_used, reason = "a benchmark stops at the first error")]
#![expect(
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "results are only displayed"
)]

mod load;
mod results;
mod subject;

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use load::Load;
use results::{Latencies, Table, resident_bytes};
use subject::Subject;

const VALUE_BYTES: usize = 256;

fn main() {
    let args: Vec<String> = std::env::args().skip(1).filter(|arg| arg != "--bench").collect();
    let dir = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("store-bench");
    if let [flag, dir] = &args[..] {
        match flag.as_str() {
            "--write-until-killed" => return write_until_killed(Path::new(dir)),
            "--memory" => return memory(Path::new(dir), 1_000_000),
            _ => {}
        }
    }
    drop(std::fs::remove_dir_all(&dir));
    if args.iter().any(|arg| arg == "--ranges") {
        ranges(&dir);
    } else if args.iter().any(|arg| arg == "--contention") {
        contention(&dir);
    } else if let [flag, keys] = &args[..]
        && flag == "--open"
    {
        let keys = keys.parse().unwrap();
        println!("{keys} keys of 24 bytes, values of 64 bytes");
        opening(&dir, keys, 64);
    } else {
        println!("1000000 keys of 24 bytes, values of {VALUE_BYTES} bytes, batches of 128");
        let mut table = Table::default();
        run(&dir, 1_000_000, &mut table);
        table.print();
        opening(&dir, 1_000_000, VALUE_BYTES);
    }
    drop(std::fs::remove_dir_all(&dir));
}

fn run(dir: &Path, keys: u64, table: &mut Table) {
    let dir = dir.join("operations");
    std::fs::create_dir_all(&dir).unwrap();
    let place = dir.join("memory");
    let child_output = this_program("--memory", &place).output().unwrap();
    let bytes = String::from_utf8(child_output.stdout).unwrap().trim().parse::<f64>().unwrap();
    table.add("memory, without values", bytes, "bytes a key", Some(-130.0));
    let place = dir.join("store");
    let subject = Subject::open(&place, true);
    let mut load = Load::new(keys, VALUE_BYTES);
    puts(&subject, &mut load, 0, "load", table);
    puts(&subject, &mut load, 3, "overwrite", table);
    reads(&subject, keys, "values in memory", table);
    subject.close();

    let subject = Subject::open(&place, false);
    reads(&subject, keys, "values on disk", table);
    let before = Instant::now();
    let events = subject.scan();
    table.rate("catch-up", events as f64, before, "M events/s", 1e6, Some(10.0));
    snapshot(&subject, &mut load, table);
    compaction(&subject, &mut load, table);
    subject.close();
    std::fs::remove_dir_all(&dir).unwrap();
}

/// Prints the range throughput for cached values ten times, because machine noise exceeds the
/// effect of most code changes.
fn ranges(dir: &Path) {
    const KEYS: u64 = 1_000_000;
    let subject = Subject::open(&dir.join("ranges"), true);
    let mut load = Load::new(KEYS, VALUE_BYTES);
    for what in ["one version a key", "two versions a key"] {
        load.restart();
        while let Some(batch) = load.next(0) {
            subject.apply(&batch);
        }
        subject.flush();
        println!("{what}:");
        ten_ranges(&subject, KEYS);
    }
    subject.close();
}

fn ten_ranges(subject: &Subject, keys: u64) {
    for _ in 0..10 {
        println!("{:.2} M keys/s", ranges_of_1000(subject, keys));
    }
}

/// Prints the memory use per key without a value cache. Runs in a separate process.
fn memory(dir: &Path, keys: u64) {
    let idle = resident_bytes();
    let subject = Subject::open(dir, false);
    let mut load = Load::new(keys, 16);
    while let Some(batch) = load.next(0) {
        subject.apply(&batch);
    }
    subject.flush();
    println!("{}", (resident_bytes() - idle) as f64 / keys as f64);
    subject.close();
}

fn puts(subject: &Subject, load: &mut Load, deletes: u64, what: &str, table: &mut Table) {
    load.restart();
    let mut latencies = Latencies::default();
    let mut count = 0.0;
    while let Some(batch) = load.next(deletes) {
        count += batch.len() as f64;
        latencies.time(|| subject.apply(&batch));
    }
    let rate = count / latencies.total().as_secs_f64();
    table.add(&format!("{what}, in apply"), rate / 1e3, "thousand puts/s", Some(300.0));
    latencies.report(what, table, None);
}

fn reads(subject: &Subject, keys: u64, what: &str, table: &mut Table) {
    const GETS: u64 = 400_000;
    let target = (what == "values in memory").then_some(300.0);
    for threads in [1, 2] {
        let before = Instant::now();
        std::thread::scope(|scope| {
            for thread in 0..threads {
                scope.spawn(move || {
                    let found = (0..GETS)
                        .filter(|n| subject.get(&load::key(load::scatter(n * 7 + thread, keys))))
                        .count();
                    assert!(0 < found);
                });
            }
        });
        let name = format!("get, {what}, {threads} threads");
        let count = (GETS * threads) as f64;
        table.rate(&name, count, before, "thousand/s", 1e3, target);
    }
    let mut rates: Vec<f64> = (0..RANGE_PASSES).map(|_| ranges_of_1000(subject, keys)).collect();
    rates.sort_by(f64::total_cmp);
    let target = if what == "values in memory" { 5.0 } else { 0.8 };
    let name = format!("range of 1,000, {what}");
    table.add(&name, rates[RANGE_PASSES / 2], "M keys/s", Some(target));
}

/// The number of passes of a thousand ranges. The median is reported, to tolerate noisy machines.
const RANGE_PASSES: usize = 5;

/// Reads a thousand ranges of a thousand keys, and returns millions of keys per second.
fn ranges_of_1000(subject: &Subject, keys: u64) -> f64 {
    let (before, mut read) = (Instant::now(), 0);
    for n in 0..1000 {
        let first = load::scatter(n, keys).min(keys.saturating_sub(1000));
        read += subject.range(&load::key(first), &load::key(first + 1000));
    }
    read as f64 / before.elapsed().as_secs_f64() / 1e6
}

/// Measures single reads while another thread writes at full speed.
fn contention(dir: &Path) {
    const KEYS: u64 = 100_000;
    let subject = Subject::open(&dir.join("contention"), true);
    let mut load = Load::new(KEYS, VALUE_BYTES);
    let batches: Vec<_> = std::iter::from_fn(|| load.next(0)).collect();
    batches.iter().for_each(|batch| subject.apply(batch));
    let (mut table, mut latencies, mut reads) = (Table::default(), Latencies::default(), 0);
    let before = Instant::now();
    std::thread::scope(|scope| {
        let writes = batches.iter().cycle().take(10 * batches.len());
        let writer = scope.spawn(|| writes.for_each(|batch| subject.apply(batch)));
        while !writer.is_finished() {
            let key = load::key(load::scatter(reads % KEYS, KEYS));
            latencies.time(|| assert!(subject.get(&key)));
            reads += 1;
        }
    });
    table.rate("puts", (10 * KEYS) as f64, before, "thousand puts/s", 1e3, None);
    table.rate("reads", reads as f64, before, "thousand reads/s", 1e3, None);
    latencies.report("one read", &mut table, None);
    table.print();
    subject.close();
}

/// Measures a snapshot while another thread writes at full speed.
fn snapshot(subject: &Subject, load: &mut Load, table: &mut Table) {
    load.restart();
    let is_done = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let (mut latencies, mut count) = (Latencies::default(), 0);
            while !is_done.load(std::sync::atomic::Ordering::Relaxed) {
                let Some(batch) = load.next(0) else {
                    load.restart();
                    continue;
                };
                count += batch.len();
                latencies.time(|| subject.apply(&batch));
            }
            (latencies, count)
        });
        std::thread::sleep(Duration::from_millis(300));
        let (before, mut bytes) = (Instant::now(), 0.0);
        subject.snapshot(&mut |piece| bytes += piece.len() as f64);
        let name = "snapshot beside writes";
        table.rate(name, bytes, before, "MB/s", 1e6, Some(1500.0));
        is_done.store(true, std::sync::atomic::Ordering::Relaxed);
        let (latencies, count) = writer.join().unwrap();
        let rate = count as f64 / latencies.total().as_secs_f64();
        table.add("puts beside a snapshot", rate / 1e3, "thousand puts/s", None);
    });
}

/// Measures a compaction while a writer puts 16 keys every 0.6 ms.
fn compaction(subject: &Subject, load: &mut Load, table: &mut Table) {
    load.restart();
    let is_done = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut latencies = Latencies::default();
            while !is_done.load(std::sync::atomic::Ordering::Relaxed) {
                let Some(batch) = load.next_of(16, 0) else {
                    load.restart();
                    continue;
                };
                latencies.time(|| subject.apply(&batch));
                std::thread::sleep(Duration::from_micros(600));
            }
            latencies
        });
        let before = Instant::now();
        subject.compact_half();
        let seconds = before.elapsed().as_secs_f64();
        table.add("compaction of half", seconds, "s", None);
        is_done.store(true, std::sync::atomic::Ordering::Relaxed);
        writer.join().unwrap().report("beside compaction", table, Some(-10.0));
    });
}

/// Measures the startup time after a clean shutdown and after a kill.
fn opening(dir: &Path, keys: u64, value_bytes: usize) {
    let place = dir.join("opening");
    std::fs::create_dir_all(&place).unwrap();
    let store = Subject::open(&place, true);
    let mut load = Load::new(keys, value_bytes);
    while let Some(batch) = load.next(0) {
        store.apply(&batch);
    }
    store.close();
    let open = |what: &str| {
        let before = Instant::now();
        let store = Subject::open(&place, true);
        println!("open {keys} keys {what}: {:.2} s", before.elapsed().as_secs_f64());
        store
    };
    open("after a clean stop").close();
    let mut writer = this_program("--write-until-killed", &place).spawn().unwrap();
    std::thread::sleep(Duration::from_secs(4));
    writer.kill().unwrap();
    writer.wait().unwrap();
    drop(open("after kill -9"));
    for item in std::fs::read_dir(&place).unwrap() {
        let path = item.unwrap().path();
        if path.extension().is_some_and(|extension| extension == "ck") {
            std::fs::remove_file(path).unwrap();
        }
    }
    drop(open("without a checkpoint of the index"));
    std::fs::remove_dir_all(&place).unwrap();
}

/// Returns a command that runs this program in a helper mode.
fn this_program(flag: &str, dir: &Path) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.arg(flag).arg(dir);
    command
}

/// The child process of [`opening`], which writes until it is killed.
fn write_until_killed(dir: &Path) {
    let store = Subject::open(dir, true);
    let mut load = Load::new(100_000, VALUE_BYTES);
    loop {
        match load.next(0) {
            Some(batch) => store.apply(&batch),
            None => load.restart(),
        }
        std::thread::sleep(Duration::from_micros(500));
    }
}
