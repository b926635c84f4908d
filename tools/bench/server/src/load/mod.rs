//! The load generator: runs one workload against running servers and returns one line of JSON.
//!
//! Each thread drives its connections from an epoll loop. This keeps the client's CPU usage low
//! enough that it can share a machine with the servers.

mod clients;
mod links;
mod options;
mod pod;
mod procfs;
mod report;
mod requests;
mod setup;
mod stats;
mod values;
mod worker;

use std::{
    net::SocketAddr,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicU64},
    },
    thread,
    time::{Duration, Instant},
};

use serde_json::json;

pub(crate) use self::options::{Endpoints, Options, Workload, parse_positive};
pub(crate) use self::procfs::proc_sample;
use self::{clients::MS, procfs::Sample, report::Object, stats::Stats, worker::Worker};
use crate::{Result, machine::Mount, protocol::status::status_of};

/// The parameters and counters that all threads share. Times are nanoseconds.
struct Plan {
    workload: Workload,
    options: Options,
    endpoints: Vec<SocketAddr>,
    /// The origin of all timestamps.
    base: Instant,
    warmup: u64,
    /// The length of the measured window, or `None` if `budget` ends the run.
    duration: Option<u64>,
    /// The requests that remain to be sent after the warm-up.
    budget: AtomicI64,
    next_key: AtomicU64,
}

impl Plan {
    fn new(workload: Workload, options: Options) -> Result<Self> {
        options.validate(workload)?;
        let mut endpoints = options.endpoints.resolve()?;
        if options.target_leader || options.target_followers {
            endpoints.retain(|&endpoint| {
                status_of(endpoint)
                    .is_ok_and(|it| (it.member == it.leader) == options.target_leader)
            });
            if endpoints.is_empty() {
                return Err("no reachable endpoint has the requested role".into());
            }
        }
        let (total, warmup) = match workload {
            Workload::Load => (Some(options.key_space.div_ceil(options.batch)), 0.0),
            _ => (options.total, options.warmup),
        };
        Ok(Self {
            workload,
            endpoints,
            base: Instant::now(),
            warmup: nanos(Duration::from_secs_f64(warmup)),
            duration: total.is_none().then(|| nanos(Duration::from_secs_f64(options.duration))),
            budget: AtomicI64::new(total.and_then(|it| it.try_into().ok()).unwrap_or(i64::MAX)),
            next_key: AtomicU64::new(0),
            options,
        })
    }

    fn now(&self) -> u64 {
        nanos(self.base.elapsed())
    }

    fn sleep_until(&self, time: u64) {
        thread::sleep(Duration::from_nanos(time.saturating_sub(self.now())));
    }
}

fn nanos(duration: Duration) -> u64 {
    duration.as_nanos().try_into().unwrap_or(u64::MAX)
}

/// Runs a workload, and returns its result line.
pub(crate) fn run(workload: Workload, options: Options) -> Result<String> {
    let plan = Arc::new(Plan::new(workload, options)?);
    let options = &plan.options;
    let pids: Vec<u32> = options.pids.split(',').filter_map(|it| it.trim().parse().ok()).collect();
    let disk = options.disk.clone().or_else(|| Mount::of(Path::new(".")).ok()?.block_device());
    let sample = || Sample::take(&pids, disk.as_deref().unwrap_or_default());

    let workers = set_up(&plan)?;
    let load_start = plan.now() + MS;
    let spawn = |worker: Worker| thread::spawn(move || worker.run(load_start));
    let threads: Vec<_> = workers.into_iter().map(spawn).collect();
    let window_start = load_start + plan.warmup;
    plan.sleep_until(window_start);
    let before = sample();
    let after = plan.duration.map(|duration| {
        plan.sleep_until(window_start + duration);
        sample()
    });
    let mut stats = Stats::new();
    for thread in threads {
        stats.merge(thread.join().map_err(|_| "a load thread panicked")?);
    }
    let after = after.unwrap_or_else(sample);
    let window = plan.duration.unwrap_or(stats.last_ns.saturating_sub(window_start)).max(1);
    Ok(report::line(&plan, &stats, window as f64 / 1e9, &before, &after))
}

/// Returns one connected worker per thread.
fn set_up(plan: &Arc<Plan>) -> Result<Vec<Worker>> {
    let count = plan.options.threads.min(plan.options.conns).min(plan.options.clients);
    let spawn = |number| {
        let mut worker = Worker::new(plan.clone(), number, count);
        thread::spawn(move || worker.setup().map(|()| worker))
    };
    let threads: Vec<_> = (0..count).map(spawn).collect();
    threads.into_iter().map(|it| it.join().map_err(|_| "a load thread panicked")?).collect()
}

/// Returns one line of JSON per endpoint.
pub(crate) fn status(endpoints: &Endpoints) -> Result<String> {
    let line = |endpoint: SocketAddr| {
        let mut object = Object::default();
        object.add("endpoint", json!(endpoint));
        match status_of(endpoint) {
            Ok(status) => object
                .add("member", format_args!("\"{:x}\"", status.member))
                .add("leader", format_args!("\"{:x}\"", status.leader))
                .add("is_leader", status.member == status.leader)
                .add("term", status.term)
                .add("index", status.index)
                .add("applied", status.applied)
                .add("revision", status.revision)
                .add("db_size", status.db_size)
                .add("version", json!(status.version)),
            Err(error) => object.add("error", json!(error)),
        };
        object.finish() + "\n"
    };
    Ok(endpoints.resolve()?.into_iter().map(line).collect())
}
