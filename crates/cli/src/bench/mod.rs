//! `kontiki bench`: a closed-loop load generator for any server that implements etcd's API.
//!
//! It uses one thread and few connections, to leave most of the machine to the servers. Each client
//! waits for a response before it sends its next request. Latency is the duration of one operation.
//! The longest gap is the longest interval in which no operation succeeded.

mod chart;
mod kubernetes;
mod live;
mod tally;
mod timeline;
mod work;

use std::{
    cell::RefCell,
    fs,
    path::PathBuf,
    rc::Rc,
    time::{Duration, Instant},
};

use clap::{Args, ValueEnum};
use indicatif::{ProgressBar, ProgressStyle};
use tokio::{sync::Notify, task::LocalSet, time};

use crate::{
    client::{self, Connection, LoginArgs, TlsArgs},
    duration,
    failure::Failure,
};
use tally::Tally;
use work::{Done, Workload};

const HELP: &str = "\
Examples:
  kontiki bench put --clients 256
  kontiki bench get --clients 64 --endpoints 127.0.0.1:2379,127.0.0.1:2389,127.0.0.1:2399
  kontiki bench range --limit 1000 --clients 16 --json
  kontiki bench put --clients 64 --svg put.svg         # chart latency over time and percentiles
  kontiki bench watch --watchers 1000 --clients 1      # measure event delivery latency
  kontiki bench lease --clients 64                     # renew one lease per client
  kontiki bench kubernetes --nodes 5000 --duration 3m  # simulate a Kubernetes API server
  kontiki bench kubernetes --nodes 5000 --pods 150000 --event-rate 100 --duration 10m

The benchmark uses only the etcd v3 API, so it also runs against etcd. It does not delete its keys.
They are under bench/, or under /registry/ for the kubernetes workload, which also compacts history.
Do not run that workload against the store of a real Kubernetes cluster.

The kubernetes workload writes on a fixed schedule and measures latency from the scheduled time, so
--clients does not limit its requests in flight. It retries on other endpoints until --timeout.
Nodes and pods each have --conns connections and --watchers watchers. The exit status is 1 if a
watcher misses a write, or receives one twice or out of order. Failed requests are only reported.
The workload ignores --total, and reuses the pods of an earlier run whatever their size.

Its rows are node heartbeats (update), their delivery to watchers (event), watch progress requests
(progress), pages of a continuous node list (list page), the same for pods, Kubernetes events (event
write) and their leases (lease grant), and the client's own lag behind its schedule (send delay).";

/// The backoff after a failure, which avoids flooding an unavailable server.
const BACK_OFF: Duration = Duration::from_millis(10);

/// A run with `--total` ends if nothing has succeeded within this many request timeouts.
const TIMEOUTS_WITHOUT_SUCCESS: u32 = 6;

/// The refresh interval of the progress bar.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Args, Debug)]
#[command(after_help = HELP)]
pub(crate) struct BenchArgs {
    /// Workload to run
    #[arg(value_enum)]
    work: Work,

    /// Comma-separated endpoints; connections are distributed across them
    #[arg(long, env = "KONTIKI_ENDPOINTS", hide_env_values = true, value_delimiter = ',')]
    #[arg(value_name = "HOST:PORT", default_value = "127.0.0.1:2379")]
    endpoints: Vec<String>,

    /// Number of concurrent clients, each with one request in flight
    #[arg(long, value_name = "COUNT", default_value_t = 64)]
    clients: usize,

    /// Number of connections shared by the clients
    #[arg(long, value_name = "COUNT", default_value_t = 8)]
    conns: usize,

    /// Key size
    #[arg(long, value_name = "BYTES", default_value_t = 16, value_parser = crate::size::parse::<usize>)]
    key_size: usize,

    /// Value size
    #[arg(long, value_name = "BYTES", default_value_t = 256, value_parser = crate::size::parse::<usize>)]
    val_size: usize,

    /// Number of distinct keys; the get, mixed, txn and range workloads preload them
    #[arg(long, value_name = "COUNT", default_value_t = 10_000)]
    keys: usize,

    /// Number of keys per response in the range workload
    #[arg(long, value_name = "COUNT", default_value_t = 1000)]
    limit: usize,

    /// Percentage of reads in the mixed workload
    #[arg(long, value_name = "PERCENT", default_value_t = 50)]
    #[arg(value_parser = clap::value_parser!(u8).range(0..=100))]
    reads: u8,

    /// Number of watchers in the watch and kubernetes workloads
    #[arg(long, value_name = "COUNT", default_value_t = 10)]
    watchers: usize,

    /// Number of nodes in the kubernetes workload; each writes a heartbeat every 10 seconds
    #[arg(long, value_name = "COUNT", default_value_t = 1000)]
    nodes: usize,

    /// Measurement duration
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = duration::parse)]
    duration: Duration,

    /// Warm-up duration before the measurement
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = duration::parse)]
    warmup: Duration,

    /// Stop after this many successful operations instead of after --duration
    #[arg(long, value_name = "COUNT", conflicts_with = "duration")]
    total: Option<u64>,

    /// Use serializable reads, which do not contact the leader
    #[arg(long)]
    serializable: bool,

    /// Timeout for each operation
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = duration::parse)]
    timeout: Duration,

    /// Print the result as one line of JSON
    #[arg(long)]
    json: bool,

    /// Write an SVG chart of latency over time and percentiles to this file
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,

    #[command(flatten)]
    login: LoginArgs,

    #[command(flatten)]
    tls: TlsArgs,

    #[command(flatten)]
    kubernetes: kubernetes::KubernetesArgs,
}

/// The workload. The variants have no docs, so that clap's help stays short.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Work {
    Put,
    Get,
    Mixed,
    Txn,
    Range,
    Watch,
    Lease,
    Kubernetes,
}

impl Work {
    const fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Get => "get",
            Self::Mixed => "mixed",
            Self::Txn => "txn",
            Self::Range => "range",
            Self::Watch => "watch",
            Self::Lease => "lease",
            Self::Kubernetes => "kubernetes",
        }
    }
}

impl BenchArgs {
    /// The upper limits catch typing errors, which would otherwise abort on an allocation.
    fn validate(&self) -> Result<(), Failure> {
        let kubernetes::KubernetesArgs { pods, pod_size, .. } = self.kubernetes;
        let counts = [self.clients, self.conns, self.keys, self.watchers];
        let problem = if counts.contains(&0) {
            "--clients, --conns, --keys and --watchers must be greater than 0"
        } else if counts.iter().chain(&[self.nodes, pods]).any(|count| 100_000_000 < *count) {
            "--clients, --conns, --keys, --watchers, --nodes and --pods must be at most 100,000,000"
        } else if [self.key_size, self.val_size, pod_size].iter().any(|size| 1 << 30 < *size) {
            "--key-size, --val-size and --pod-size must be at most 1 GiB"
        } else if self.work == Work::Kubernetes && self.duration.is_zero() {
            "--duration must be greater than 0"
        } else {
            return Ok(());
        };
        Err(Failure::usage(problem))
    }
}

/// Runs the benchmark, and returns the text to print.
pub(crate) async fn run(args: BenchArgs) -> Result<String, Failure> {
    args.validate()?;
    let workload = Rc::new(Workload::new(&args)?);
    draw(&args, &[])?; // report an unwritable path before the run, not after it
    let connections = connect(&args).await?;
    if args.work == Work::Kubernetes {
        return kubernetes::run(&args, connections).await;
    }
    if !matches!(args.work, Work::Put | Work::Watch | Work::Lease) {
        load(&args, &workload, &connections).await?;
    }
    let tally = match args.work {
        Work::Watch => live::measure_watchers(&args, &workload, &connections).await,
        Work::Lease => live::measure_leases(&args, &connections).await,
        _ => {
            let operate = |kv: Connection, recorder: Recorder| {
                let (workload, timeout) = (Rc::clone(&workload), args.timeout);
                work(kv, workload, timeout, recorder)
            };
            let clients = connections.iter().cycle().take(args.clients).cloned();
            measure(&args, |recorder, set| {
                for kv in clients {
                    set.spawn_local(operate(kv, recorder.clone()));
                }
            })
            .await
        }
    };
    if let Some(error) = tally.why_nothing_succeeded() {
        return Err(Failure::new(format!("no operation succeeded: {error}")));
    }
    draw(&args, &[(args.work.name(), &tally)])?;
    if args.json {
        return Ok(tally.json(&args));
    }
    Ok(format!("{}{}", tally.text(&args), chart::text(&tally)))
}

/// Writes the chart, if one was requested.
fn draw(args: &BenchArgs, measured: &[(&str, &Tally)]) -> Result<(), Failure> {
    let Some(path) = &args.svg else { return Ok(()) };
    let what = match args.work {
        Work::Kubernetes => format!("{} nodes", args.nodes),
        _ => format!("{} clients, {}-byte values", args.clients, args.val_size),
    };
    let title = format!("kontiki bench {}: {what}", args.work.name());
    fs::write(path, chart::svg(&title, measured))
        .map_err(|error| Failure::usage(format!("cannot write {}: {error}", path.display())))
}

/// Opens the connections, spread over the endpoints. An unreachable endpoint is an error, because
/// the results would not describe the requested cluster.
async fn connect(args: &BenchArgs) -> Result<Vec<Connection>, Failure> {
    let mut connections = Vec::new();
    for endpoint in args.endpoints.iter().cycle().take(args.conns.max(args.endpoints.len())) {
        let mut server = client::connect(endpoint, args.timeout, &args.tls).await?;
        let logged_in = args.login.log_in(&mut server)?.await;
        logged_in.map_err(|status| Failure::new(client::describe(&status)))?;
        connections.push(server);
    }
    Ok(connections)
}

/// Puts every key once.
async fn load(
    args: &BenchArgs,
    workload: &Rc<Workload>,
    connections: &[Connection],
) -> Result<(), Failure> {
    let bar = progress("loading keys", u64::try_from(args.keys).unwrap_or(u64::MAX));
    let next_key = Rc::new(std::cell::Cell::new(0));
    let clients = LocalSet::new();
    let mut tasks = Vec::new();
    for kv in connections.iter().cycle().take(args.clients.clamp(1, 256)) {
        let (workload, next_key, bar) = (Rc::clone(workload), Rc::clone(&next_key), bar.clone());
        let mut kv = kv.clone();
        tasks.push(clients.spawn_local(async move {
            while next_key.get() < workload.key_count() {
                let index = next_key.replace(next_key.get() + 1);
                workload.put(&mut kv, index).await?;
                bar.inc(1);
            }
            Ok::<(), String>(())
        }));
    }
    let loaded = clients
        .run_until(async {
            for task in tasks {
                task.await
                    .map_err(Failure::new)?
                    .map_err(|error| Failure::new(format!("cannot load the keys: {error}")))?;
            }
            Ok(())
        })
        .await;
    bar.finish_and_clear();
    loaded
}

/// Collects the outcomes of all clients.
#[derive(Clone)]
struct Recorder {
    tally: Rc<RefCell<Tally>>,
    is_complete: Rc<Notify>,
}

impl Recorder {
    fn add(&self, started: Instant, outcome: Result<Done, String>) {
        if self.tally.borrow_mut().add(started, Instant::now(), outcome) {
            self.is_complete.notify_one();
        }
    }
}

/// Runs one client, which performs operations sequentially.
async fn work(mut kv: Connection, workload: Rc<Workload>, timeout: Duration, recorder: Recorder) {
    loop {
        let started = Instant::now();
        let outcome = time::timeout(timeout, workload.operate(&mut kv)).await;
        let outcome = outcome.unwrap_or_else(|_| Err("request timed out".to_owned()));
        let has_failed = outcome.is_err();
        recorder.add(started, outcome);
        if has_failed {
            time::sleep(BACK_OFF).await;
        }
    }
}

/// Runs the clients until the measurement ends.
async fn measure(args: &BenchArgs, start: impl FnOnce(&Recorder, &LocalSet)) -> Tally {
    let measured_from = Instant::now() + args.warmup;
    let tally = Rc::new(RefCell::new(Tally::new(measured_from, args.total)));
    let is_complete = Rc::new(Notify::new());
    let recorder = Recorder { tally: Rc::clone(&tally), is_complete: Rc::clone(&is_complete) };
    let clients = LocalSet::new();
    start(&recorder, &clients);
    drop(recorder);
    let title = format!("{}, {} clients", args.work.name(), args.clients);
    clients
        .run_until(async {
            match args.total {
                Some(total) => {
                    let bar = progress(&title, total);
                    tokio::select! {
                        () = is_complete.notified() => {}
                        () = nothing_succeeds(args, &tally) => {}
                        () = show(&bar, &tally, None) => {}
                    }
                    bar.finish_and_clear();
                }
                None => {
                    let all = args.warmup + args.duration;
                    let bar = progress(&title, u64::try_from(all.as_millis()).unwrap_or(u64::MAX));
                    tokio::select! {
                        () = time::sleep_until((measured_from + args.duration).into()) => {}
                        () = show(&bar, &tally, Some(Instant::now())) => {}
                    }
                    bar.finish_and_clear();
                }
            }
            tally.borrow_mut().finish(Instant::now());
        })
        .await;
    // Dropping the set cancels the clients. Operations in flight are not counted.
    drop(clients);
    Rc::try_unwrap(tally).map_or_else(|shared| shared.borrow().clone(), RefCell::into_inner)
}

/// Completes if operations have only failed for a long time, so that `--total` may never be reached.
async fn nothing_succeeds(args: &BenchArgs, tally: &RefCell<Tally>) {
    time::sleep(args.warmup + args.timeout.saturating_mul(TIMEOUTS_WITHOUT_SUCCESS)).await;
    if 0 < tally.borrow().measured() {
        std::future::pending::<()>().await;
    }
}

/// Updates the progress bar until cancelled. It shows the time since `since`, or else the number of
/// operations.
async fn show(bar: &ProgressBar, tally: &RefCell<Tally>, since: Option<Instant>) {
    let mut shown = 0;
    loop {
        time::sleep(PROGRESS_INTERVAL).await;
        let done = tally.borrow().done();
        let per_second = (done - shown) * 1000 / 200;
        shown = done;
        bar.set_message(format!("{per_second}/s"));
        match since {
            Some(since) => {
                bar.set_position(u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX));
            }
            None => bar.set_position(tally.borrow().measured()),
        }
    }
}

/// Creates a progress bar on stderr. It is hidden if stderr is not a terminal.
fn progress(title: &str, length: u64) -> ProgressBar {
    let bar = ProgressBar::new(length);
    let style = ProgressStyle::with_template("{prefix} {wide_bar} {percent:>3} % {msg}");
    bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
    bar.set_prefix(title.to_owned());
    bar
}
