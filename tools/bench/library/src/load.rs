//! Closed-loop callers, and the resource usage of the process.

use std::{
    fmt, fs,
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use rustix::time::{ClockId, clock_gettime};

use crate::Outcome;

pub trait Caller: Send + Sync + 'static {
    fn call(&self) -> impl Future<Output = bool> + Send;
}

/// Returns the CPU seconds of this process and the context switches of its threads.
fn usage() -> (f64, f64) {
    let cpu = clock_gettime(ClockId::ProcessCPUTime);
    let threads = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let statuses: String = threads
        .filter_map(|thread| fs::read_to_string(thread.path().join("status")).ok())
        .collect();
    let switches = statuses.lines().filter_map(|line| {
        line.split_once("voluntary_ctxt_switches:")?.1.trim().parse::<f64>().ok()
    });
    (cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9, switches.sum())
}

#[derive(Default)]
pub struct Measured {
    /// Successful calls inside the window.
    count: u64,
    /// Successful calls, warm-up and drain included.
    pub total: u64,
    errors: u64,
    seconds: f64,
    cpu: f64,
    switches: f64,
    samples: Vec<Duration>,
}

const WARMING_UP: u8 = 0;
const MEASURING: u8 = 1;
const DONE: u8 = 2;

/// When a run ends.
#[derive(Clone, Copy)]
pub enum Length {
    Seconds(f64),
    /// After this many commands of each caller. Nothing is timed.
    Commands(u64),
}

pub async fn drive<C: Caller>(callers: Vec<C>, length: Length) -> Outcome<Measured> {
    match length {
        Length::Seconds(seconds) => time(callers, seconds).await,
        Length::Commands(count) => repeat(callers, count).await,
    }
}

async fn repeat<C: Caller>(callers: Vec<C>, count: u64) -> Outcome<Measured> {
    let total = callers.len() as u64 * count;
    let call = |caller: C| async move {
        for _ in 0..count {
            if !caller.call().await {
                return Err("a command has failed");
            }
        }
        Ok(())
    };
    for task in callers.into_iter().map(call).map(tokio::spawn).collect::<Vec<_>>() {
        task.await??;
    }
    Ok(Measured { total, ..Measured::default() })
}

async fn time<C: Caller>(callers: Vec<C>, seconds: f64) -> Outcome<Measured> {
    let phase = Arc::new(AtomicU8::new(WARMING_UP));
    let mut tasks = Vec::new();
    for (number, caller) in (0u64..).zip(callers) {
        let phase = phase.clone();
        tasks.push(tokio::spawn(async move {
            let mut own = Measured::default();
            while phase.load(Relaxed) != DONE {
                let begin = ((own.total + number) % 16 == 0).then(Instant::now);
                if !caller.call().await {
                    own.errors += 1;
                    tokio::time::sleep(Duration::from_millis(10)).await;
                    continue;
                }
                own.total += 1;
                if phase.load(Relaxed) == MEASURING {
                    own.count += 1;
                    own.samples.extend(begin.map(|begin| begin.elapsed()));
                }
            }
            own
        }));
    }
    // A separate thread times the window, because timers on a busy runtime fire late.
    let mut all = tokio::task::spawn_blocking(move || {
        std::thread::sleep(Duration::from_secs_f64(seconds / 3.0));
        let (before, begin) = (usage(), Instant::now());
        phase.store(MEASURING, Relaxed);
        std::thread::sleep(Duration::from_secs_f64(seconds));
        phase.store(DONE, Relaxed);
        let (seconds, after) = (begin.elapsed().as_secs_f64(), usage());
        Measured {
            seconds,
            cpu: after.0 - before.0,
            switches: after.1 - before.1,
            ..Measured::default()
        }
    })
    .await?;
    for task in tasks {
        let own = tokio::time::timeout(Duration::from_secs(30), task).await??;
        all.count += own.count;
        all.total += own.total;
        all.errors += own.errors;
        all.samples.extend(own.samples);
    }
    all.samples.sort();
    Ok(all)
}

/// Waits up to five seconds for a condition.
pub async fn until(what: &str, holds: impl Fn() -> bool) -> Outcome {
    for _ in 0..1000 {
        if holds() {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Err(format!("timed out: {what}").into())
}

impl fmt::Display for Measured {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at = |percent: usize| {
            self.samples.get(self.samples.len() * percent / 100).map_or(0, Duration::as_micros)
        };
        let count = self.count as f64;
        let (rate, cpu, switches) =
            (count / self.seconds, self.cpu * 1e6 / count, self.switches / count);
        write!(f, "{rate:9.0} {:8} {:8} {cpu:9.2} {switches:9.3} {:6}", at(50), at(99), self.errors)
    }
}
