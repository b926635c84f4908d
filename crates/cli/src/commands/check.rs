//! The `check` command: performance and memory checks with etcdctl's thresholds and output.

use std::{cell::Cell, io, rc::Rc, time::Duration};

use clap::{Args, Subcommand, ValueEnum};
use indicatif::{ProgressBar, ProgressStyle};
use kontiki_server::proto::etcdserverpb as pb;
use tokio::{
    signal,
    task::{JoinSet, LocalSet},
    time::{self, Instant},
};

use super::endpoint::defragment;
use crate::{
    client::{ClientArgs, Connection, describe, metric::metric, retry::is_transient},
    failure::Failure,
    key_range::prefix_end,
};

pub(super) const EXAMPLES: &str = "\
Each check writes keys under its own prefix and deletes them afterwards.

Examples:
  kontiki check perf               # 150 writes/s from 50 clients for one minute
  kontiki check perf --load m      # 1,000 writes/s from 200 clients
  kontiki check datascale          # server memory usage for 10,000 keys";

/// Clients per connection.
const SHARING: usize = 64;

/// Timeout for deleting the written keys.
const CLEANUP_TIME: Duration = Duration::from_secs(30);

const RESIDENT: &str = "process_resident_memory_bytes";

#[derive(Args, Debug)]
pub(crate) struct CheckArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
#[command(disable_help_subcommand = true)]
enum Action {
    /// Write at a steady rate for a minute, and check throughput and latency
    Perf {
        /// Prefix of the written keys
        #[arg(long, default_value = "/etcdctl-check-perf/")]
        prefix: String,
        #[command(flatten)]
        rest: Rest,
    },
    /// Write keys as fast as possible, and report the memory use of the first server
    Datascale {
        /// Prefix of the written keys
        #[arg(long, default_value = "/etcdctl-check-datascale/")]
        prefix: String,
        #[command(flatten)]
        rest: Rest,
    },
}

#[derive(Args, Debug)]
struct Rest {
    /// Workload size: small, medium, large or extra large
    #[arg(long, value_enum, default_value = "s")]
    load: Load,

    /// Compact the history afterwards
    #[arg(long)]
    auto_compact: bool,

    /// Defragment the servers afterwards
    #[arg(long)]
    auto_defrag: bool,
}

/// The variants have no docs, so that clap's help stays short.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Load {
    #[value(alias = "small")]
    S,
    #[value(alias = "medium")]
    M,
    #[value(alias = "large")]
    L,
    #[value(alias = "xLarge")]
    Xl,
}

impl Load {
    /// Returns the writes per second and the number of clients.
    const fn perf(self) -> (u32, usize) {
        match self {
            Self::S => (150, 50),
            Self::M => (1000, 200),
            Self::L => (8000, 500),
            Self::Xl => (15_000, 1000),
        }
    }

    /// Returns the numbers of keys and clients.
    const fn datascale(self) -> (u32, usize) {
        match self {
            Self::S => (10_000, 50),
            Self::M => (100_000, 200),
            Self::L => (1_000_000, 500),
            Self::Xl => (3_000_000, 1000),
        }
    }
}

/// The write workload.
struct Plan {
    prefix: String,
    key_bytes: usize,
    value_bytes: usize,
    count: u32,
    /// Interval between writes; zero is unthrottled.
    pause: Duration,
    /// No write starts after this time.
    time: Option<Duration>,
    timeout: Duration,
    /// Set by a permanent error, which stops further writes.
    is_rejected: Cell<bool>,
}

/// The results. Times are in seconds.
#[derive(Default)]
struct Stats {
    count: u32,
    sum: f64,
    squares: f64,
    slowest: f64,
    errors: std::collections::BTreeMap<String, u32>,
    /// A permanent error ended the run early.
    is_rejected: bool,
}

impl Stats {
    fn add(&mut self, other: Self) {
        self.count += other.count;
        self.sum += other.sum;
        self.squares += other.squares;
        self.slowest = self.slowest.max(other.slowest);
        for (error, count) in other.errors {
            *self.errors.entry(error).or_default() += count;
        }
    }

    fn stddev(&self) -> f64 {
        let count = f64::from(self.count.max(1));
        let mean = self.sum / count;
        (self.squares / count - mean * mean).max(0.0).sqrt()
    }

    /// Prints any errors, and returns false if there were some.
    fn print_errors(&self, stdout: &mut dyn io::Write) -> io::Result<bool> {
        if !self.errors.is_empty() {
            writeln!(stdout, "FAIL: too many errors")?;
        }
        for (error, count) in &self.errors {
            writeln!(stdout, "FAIL: ERROR({error}) -> {count}")?;
        }
        Ok(self.errors.is_empty())
    }
}

pub(super) async fn check(
    args: &CheckArgs,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    match &args.action {
        Action::Perf { prefix, rest } => perf(prefix, rest, client, stdout).await,
        Action::Datascale { prefix, rest } => datascale(prefix, rest, client, stdout).await,
    }
}

async fn perf(
    prefix: &str,
    rest: &Rest,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let (rate, clients) = rest.load.perf();
    let time = Duration::from_secs(60);
    let plan = Plan {
        prefix: prefix.to_owned(),
        key_bytes: 256,
        value_bytes: 1024,
        count: rate * 60,
        pause: Duration::from_secs(1) / rate,
        time: Some(time),
        timeout: client.command_timeout,
        is_rejected: Cell::new(false),
    };
    let began = Instant::now();
    let stats = write(plan, clients, rest, client).await?;
    let took = began.elapsed().max(time);

    let mut is_good = stats.print_errors(stdout)?;
    if stats.is_rejected {
        writeln!(stdout, "FAIL")?;
        return Err(Failure::reported());
    }
    let reached = f64::from(stats.count) / took.as_secs_f64();
    let mut judge = |is_met: bool, good: String, bad: String| {
        is_good &= is_met;
        if is_met { writeln!(stdout, "PASS: {good}") } else { writeln!(stdout, "{bad}") }
    };
    judge(
        0.9 < reached / f64::from(rate),
        format!("Throughput is {reached:.0} writes/s"),
        format!("FAIL: Throughput too low: {reached:.0} writes/s"),
    )?;
    let Stats { slowest, .. } = stats;
    judge(
        slowest <= 0.5,
        format!("Slowest request took {slowest:.6}s"),
        format!("Slowest request took too long: {slowest:.6}s"),
    )?;
    let stddev = stats.stddev();
    judge(
        stddev <= 0.1,
        format!("Stddev is {stddev:.6}s"),
        format!("Stddev too high: {stddev:.6}s"),
    )?;
    writeln!(stdout, "{}", if is_good { "PASS" } else { "FAIL" })?;
    if is_good { Ok(()) } else { Err(Failure::reported()) }
}

async fn datascale(
    prefix: &str,
    rest: &Rest,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let (count, clients) = rest.load.datascale();
    let plan = Plan {
        prefix: prefix.to_owned(),
        key_bytes: 512,
        value_bytes: 512,
        count,
        pause: Duration::ZERO,
        time: None,
        timeout: client.command_timeout,
        is_rejected: Cell::new(false),
    };
    let first = client.endpoints.first().map_or("", String::as_str);
    let before = metric(first, RESIDENT, client).await?;
    writeln!(
        stdout,
        "Start data scale check for work load [{count} key-value pairs, 1024 bytes per key-value, \
         {clients} concurrent clients]."
    )?;
    stdout.flush()?;
    let after = Cell::new(0.0);
    let stats = write_then(plan, clients, rest, client, async || {
        after.set(metric(first, RESIDENT, client).await?);
        Ok(())
    });
    if !stats.await?.print_errors(stdout)? {
        return Err(Failure::reported());
    }
    let used = (after.get() - before) / 1024.0 / 1024.0;
    Ok(writeln!(stdout, "PASS: Approximate system memory used : {used:.2} MB.")?)
}

async fn write(
    plan: Plan,
    clients: usize,
    rest: &Rest,
    client: &ClientArgs,
) -> Result<Stats, Failure> {
    write_then(plan, clients, rest, client, async || Ok(())).await
}

/// Writes the keys, calls `look`, and deletes the keys even after a failure.
async fn write_then(
    plan: Plan,
    clients: usize,
    rest: &Rest,
    client: &ClientArgs,
    look: impl AsyncFnOnce() -> Result<(), Failure>,
) -> Result<Stats, Failure> {
    let mut server = client.connect().await?;
    let prefix = plan.prefix.clone();
    let (key, range_end) = (prefix.clone().into_bytes(), prefix_end(prefix.as_bytes()));
    let all = pb::RangeRequest {
        key: key.clone().into(),
        range_end: range_end.clone().into(),
        count_only: true,
        ..pb::RangeRequest::default()
    };
    if prefix.is_empty() || 0 < client.read_with_timeout(server.range(all)).await?.count {
        return Err(Failure::new(format!(
            "prefix \"{prefix}\" has keys; delete them with `kontiki del --prefix {prefix}`, or \
             choose another --prefix"
        )));
    }
    let mut connections = Vec::new();
    for attempt in 0..clients.div_ceil(SHARING).max(client.endpoints.len()) {
        connections.push(client.connect_at(attempt).await?);
    }
    let work = async {
        let stats = LocalSet::new().run_until(write_all(plan, clients, &connections)).await?;
        look().await?;
        Ok(stats)
    };
    let done = tokio::select! {
        done = work => done,
        _ = signal::ctrl_c() => Err(Failure::new("interrupted")),
    };
    let delete = pb::DeleteRangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        ..pb::DeleteRangeRequest::default()
    };
    let deleted = time::timeout(CLEANUP_TIME, server.delete_range(delete)).await;
    let deleted = deleted.map_err(|_| "request timed out".to_owned());
    let deleted = deleted.and_then(|done| done.map_err(|status| describe(&status)));
    let deleted = deleted.map_err(|why| {
        Failure::new(format!(
            "failed to delete the test keys under {prefix}: {why}; delete them manually"
        ))
    })?;
    if rest.auto_compact {
        let revision = deleted.header.unwrap_or_default().revision;
        let compact = pb::CompactionRequest { revision, physical: true };
        client.with_timeout(server.compact(compact)).await?;
    }
    if rest.auto_defrag {
        for endpoint in &client.endpoints {
            defragment(endpoint, client).await?;
        }
    }
    done
}

async fn write_all(
    plan: Plan,
    clients: usize,
    connections: &[Connection],
) -> Result<Stats, Failure> {
    let bar = ProgressBar::new(plan.count.into());
    if let Ok(style) = ProgressStyle::with_template("{bar:40} {pos} of {len} writes, {eta} left") {
        bar.set_style(style);
    }
    let (plan, next) = (Rc::new(plan), Rc::new(Cell::new(0)));
    let (began, mut working) = (Instant::now(), JoinSet::new());
    for server in connections.iter().cycle().take(clients) {
        let (server, plan, next) = (server.clone(), Rc::clone(&plan), Rc::clone(&next));
        working.spawn_local(write_some(server, plan, next, began, bar.clone()));
    }
    let mut stats = Stats::default();
    while let Some(done) = working.join_next().await {
        stats.add(done.map_err(Failure::new)?);
    }
    bar.finish_and_clear();
    stats.is_rejected = plan.is_rejected.get();
    Ok(stats)
}

/// Runs one client, which sends writes sequentially and never ahead of schedule.
async fn write_some(
    mut server: Connection,
    plan: Rc<Plan>,
    next: Rc<Cell<u32>>,
    began: Instant,
    bar: ProgressBar,
) -> Stats {
    let mut stats = Stats::default();
    while next.get() < plan.count {
        let place = next.replace(next.get() + 1);
        time::sleep_until(began + plan.pause * place).await;
        if plan.is_rejected.get() || plan.time.is_some_and(|time| time <= began.elapsed()) {
            break;
        }
        let width = plan.key_bytes;
        let put = pb::PutRequest {
            key: format!("{}{:0>width$x}", plan.prefix, fastrand::u64(..)).into(),
            value: vec![0; plan.value_bytes].into(),
            ..pb::PutRequest::default()
        };
        let asked = Instant::now();
        match time::timeout(plan.timeout, server.put(put)).await {
            Ok(Ok(_)) => {
                let took = asked.elapsed().as_secs_f64();
                stats.count += 1;
                stats.sum += took;
                stats.squares += took * took;
                stats.slowest = stats.slowest.max(took);
            }
            Ok(Err(status)) => {
                *stats.errors.entry(describe(&status)).or_default() += 1;
                if !is_transient(&status) {
                    plan.is_rejected.set(true);
                }
            }
            Err(_) => *stats.errors.entry("request timed out".to_owned()).or_default() += 1,
        }
        bar.inc(1);
    }
    stats
}
