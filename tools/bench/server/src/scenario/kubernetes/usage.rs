//! Samples memory and disk use, and decides whether they leveled off.

use std::{
    cell::RefCell,
    time::{Duration, Instant},
};

use kontiki_test_support::servers::Servers;
use tokio::time;

use crate::scenario::process;

const ROWS: u32 = 30;
const SAMPLES_PER_ROW: u32 = 12;

/// Use is level if its peak in the last third exceeds that of the middle third by at most this
/// factor. Peaks do not depend on how the thirds align with the compaction cycle.
const GROWTH_MAX: f64 = 1.1;

const COLUMNS: [&str; 7] =
    ["n1 memory", "n2 memory", "n3 memory", "n1 disk", "n2 disk", "n3 disk", "client memory"];

/// Megabytes for each column. A process that does not run has no value.
type Sample = [Option<u64>; COLUMNS.len()];

pub(super) struct Usage {
    client: u32,
    duration: Duration,
    /// Evenly spaced over the duration.
    samples: Vec<Sample>,
}

impl Usage {
    pub(super) fn new(client: u32, duration: Duration) -> Self {
        Self { client, duration, samples: Vec::new() }
    }

    /// Samples for the duration of the run, and prints the time series as it grows.
    pub(super) async fn record(&mut self, servers: &RefCell<Servers>) {
        println!("| time | {} |", COLUMNS.map(|name| format!("{name} MB")).join(" | "));
        println!("| --: |{}", " --: |".repeat(COLUMNS.len()));
        let (start, count) = (Instant::now(), ROWS * SAMPLES_PER_ROW);
        for number in 0..=count {
            let elapsed = self.duration * number / count;
            time::sleep_until((start + elapsed).into()).await;
            let sample = self.sample(&servers.borrow());
            if number % SAMPLES_PER_ROW == 0 {
                let cells = sample.map(|value| value.map_or("down".into(), |it| it.to_string()));
                println!("| {} | {} |", clock(elapsed), cells.join(" | "));
            }
            self.samples.push(sample);
        }
        println!();
    }

    fn sample(&self, servers: &Servers) -> Sample {
        let mut sample = Sample::default();
        for index in servers.running() {
            sample[index] = process::resident(servers.process(index));
        }
        for index in 0..3 {
            sample[3 + index] = Some(process::allocated_bytes(&servers.data_dir(index)) >> 20);
        }
        sample[6] = process::resident(self.client);
        sample
    }

    /// Compares the last third with the middle third. Returns whether all servers leveled off.
    pub(super) fn print_trend(&self) -> bool {
        println!("\n| peak MB | first third | middle third | last third | growth | level |");
        println!("| --- | --: | --: | --: | --: | --- |");
        let third = self.samples.len().div_ceil(3);
        let mut are_all_level = true;
        for (column, name) in COLUMNS.iter().enumerate().take(6) {
            let peaks = self.samples.chunks(third).map(|samples| {
                samples.iter().filter_map(|sample| sample[column]).max().unwrap_or(0)
            });
            let peaks: Vec<u64> = peaks.collect();
            let (first, middle, last) = (peaks[0], peaks[1], peaks[2]);
            let growth = last as f64 / middle as f64;
            let is_running = self.samples.last().is_some_and(|sample| sample[column].is_some());
            let is_level = is_running && growth <= GROWTH_MAX;
            are_all_level &= is_level;
            let (percent, verdict) = ((growth - 1.0) * 100.0, if is_level { "yes" } else { "no" });
            println!("| {name} | {first} | {middle} | {last} | {percent:+.1}% | {verdict} |");
        }
        let verdict = if are_all_level { "leveled off" } else { "did not level off" };
        let limit = (GROWTH_MAX - 1.0) * 100.0;
        println!("\nMemory and disk use {verdict} (limit: {limit:.0}% growth).");
        are_all_level
    }
}

/// Minutes and seconds.
pub(super) fn clock(elapsed: Duration) -> String {
    format!("{}:{:02}", elapsed.as_secs() / 60, elapsed.as_secs() % 60)
}
