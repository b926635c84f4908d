//! The workloads of the load generator and their flags.

use std::net::{SocketAddr, ToSocketAddrs};

use clap::Args;

use super::values::Content;
use crate::Result;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Workload {
    Put,
    Get,
    Mixed,
    Txn,
    Range,
    Watch,
    Load,
    LeaseGrant,
    LeaseKeepalive,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct Endpoints {
    /// Comma-separated HOST:PORT pairs, each with an optional http:// prefix
    #[arg(long, default_value = "127.0.0.1:2379")]
    endpoints: String,
}

impl Endpoints {
    pub(super) fn resolve(&self) -> Result<Vec<SocketAddr>> {
        let resolve = |endpoint: &str| {
            let addresses = endpoint.trim().trim_start_matches("http://").to_socket_addrs();
            let address = addresses.ok().and_then(|mut addresses| addresses.next());
            address.ok_or_else(|| format!("cannot resolve endpoint {endpoint}; expected HOST:PORT"))
        };
        self.endpoints.split(',').map(resolve).collect()
    }
}

#[derive(Args, Clone, Debug)]
pub(crate) struct Options {
    #[command(flatten)]
    pub(super) endpoints: Endpoints,
    /// Number of connections, distributed over the endpoints
    #[arg(long, default_value_t = 1)]
    pub(super) conns: usize,
    /// Number of concurrent clients; with --rate, the maximum number of requests in flight
    #[arg(long, default_value_t = 1)]
    pub(super) clients: usize,
    /// Seconds to measure
    #[arg(long, default_value_t = 10.0, value_parser = parse_positive)]
    pub(super) duration: f64,
    /// Number of requests to send after the warm-up, instead of --duration
    #[arg(long)]
    pub(super) total: Option<u64>,
    /// Seconds of load before the measurement
    #[arg(long, default_value_t = 2.0)]
    pub(super) warmup: f64,
    /// Send this many requests per second (open loop), and measure latency from the scheduled start
    #[arg(long, value_parser = parse_positive)]
    pub(super) rate: Option<f64>,
    /// With --rate, send at random times (a Poisson process) instead of at fixed intervals
    #[arg(long, requires = "rate")]
    pub(super) poisson: bool,
    /// Connect only to the leader
    #[arg(long)]
    pub(super) target_leader: bool,
    /// Connect only to followers
    #[arg(long, conflicts_with = "target_leader")]
    pub(super) target_followers: bool,
    /// Key size in bytes
    #[arg(long, default_value_t = 16)]
    pub(super) key_size: usize,
    /// Value size in bytes
    #[arg(long, default_value_t = 256)]
    pub(super) val_size: usize,
    /// Content of the values
    #[arg(long, value_enum, default_value_t = Content::Random)]
    pub(super) values: Content,
    /// Number of distinct keys
    #[arg(long, default_value_t = 100_000)]
    pub(super) key_space: u64,
    /// Prefix of every key
    #[arg(long, default_value = "")]
    pub(super) prefix: String,
    /// Use the keys in order instead of randomly
    #[arg(long)]
    pub(super) sequential: bool,
    /// Use serializable reads
    #[arg(long)]
    pub(super) serializable: bool,
    /// Fraction of gets in `mixed`
    #[arg(long, default_value_t = 0.5)]
    pub(super) read_ratio: f64,
    /// Keys per request of `range`
    #[arg(long, default_value_t = 1000)]
    pub(super) range_keys: u64,
    /// Number of watchers in `watch`
    #[arg(long, default_value_t = 100)]
    pub(super) watchers: usize,
    /// Number of watchers that share a stream
    #[arg(long, default_value_t = 1)]
    pub(super) watchers_per_stream: usize,
    /// Number of connections for watch streams, in addition to --conns
    #[arg(long, default_value_t = 16)]
    pub(super) watch_conns: usize,
    /// Puts per transaction of `load`
    #[arg(long, default_value_t = 100)]
    pub(super) batch: u64,
    /// Lease TTL in seconds
    #[arg(long, default_value_t = 60)]
    pub(super) lease_ttl: u64,
    /// Milliseconds after which a request counts as an error
    #[arg(long, default_value_t = 10_000)]
    pub(super) op_timeout_ms: u64,
    /// Number of client threads
    #[arg(long, default_value_t = 1)]
    pub(super) threads: usize,
    /// Comma-separated IDs of server processes whose CPU, memory and disk writes to report
    #[arg(long, default_value = "")]
    pub(super) pids: String,
    /// Block device whose writes and flushes to report (default: that of the working directory)
    #[arg(long)]
    pub(super) disk: Option<String>,
    /// Text to copy into the result
    #[arg(long, default_value = "")]
    pub(super) label: String,
    /// Seed for keys and values
    #[arg(long, default_value_t = 1)]
    pub(super) seed: u64,
    /// Report the successful requests in each interval of this many milliseconds
    #[arg(long)]
    pub(super) timeline_ms: Option<usize>,
}

/// Parses a duration in seconds or a rate. The upper bound keeps nanoseconds within a `u64`.
pub(crate) fn parse_positive(text: &str) -> Result<f64> {
    let number = text.parse().ok().filter(|number| (0.001..=1e9).contains(number));
    number.ok_or_else(|| "expected a number without a unit, from 0.001 to 1e9".into())
}

impl Options {
    pub(super) fn validate(&self, workload: Workload) -> Result {
        let digits = self.key_size.saturating_sub(self.prefix.len());
        let distinct_keys = u32::try_from(digits).ok().and_then(|it| 10u64.checked_pow(it));
        let problem = if !(0.0..=1.0).contains(&self.read_ratio) {
            "--read-ratio must be from 0 to 1"
        } else if [self.conns, self.clients, self.threads].contains(&0) {
            "--conns, --clients and --threads must be positive"
        } else if self.conns.max(self.clients).max(self.threads) > 1_000_000 {
            "--conns, --clients and --threads must be at most 1,000,000"
        } else if self.key_size.max(self.val_size) > 1 << 30 {
            "--key-size and --val-size must be at most 1 GiB"
        } else if [self.key_space, self.batch, self.range_keys].contains(&0) {
            "--key-space, --batch and --range-keys must be positive"
        } else if !(0.0..=1e9).contains(&self.warmup) {
            "--warmup must be from 0 to 1e9"
        } else if distinct_keys.is_some_and(|count| count < self.key_space) {
            "--key-size is too small for --prefix and --key-space"
        } else if workload == Workload::Watch && self.val_size < 8 {
            "--val-size must be at least 8, because watch values carry a timestamp"
        } else if workload == Workload::Range && self.range_keys > self.key_space {
            "--range-keys must not exceed --key-space"
        } else {
            return Ok(());
        };
        Err(problem.into())
    }
}
