//! The flags of `kontiki serve`. They have etcd's names where the meaning is the same.

use std::{path::PathBuf, time::Duration};

use clap::{ArgAction, Args, ValueEnum};
use kontiki_server::{ServerConfig, ServerOptions, Url, WebPage};
use tracing::level_filters::LevelFilter;

use tracing_appender::non_blocking::WorkerGuard;

use super::{
    archive::ArchiveArgs,
    audit::AuditArgs,
    auth_token::{self, AuthToken},
    auto_compaction,
    etcd_args::EtcdArgs,
    feature_gates,
    image::Exposure,
    log::{self, LogFormat},
    log_outputs::{Outputs, ReopenRequest, Rotation},
    tls::TlsArgs,
};
use crate::{duration, program::Program, size};

const HELP: &str = "\
Every flag can also be set with an environment variable: --name is KONTIKI_NAME or ETCD_NAME. Flags
take precedence over KONTIKI_* variables, which take precedence over ETCD_* variables. Flags can
be written with one dash or two. Values are parsed as in etcd, and an empty value selects the
default.

Exit codes:
  0  stopped by SIGTERM or SIGINT, or removed from the cluster
  1  fatal error; the last log line gives the cause
  2  invalid configuration

Example for the first member of a three-node cluster:
  kontiki serve --name n1 --data-dir /var/lib/kontiki \\
    --listen-client-urls http://10.0.0.1:2379 --advertise-client-urls http://10.0.0.1:2379 \\
    --listen-peer-urls http://10.0.0.1:2380 --initial-advertise-peer-urls http://10.0.0.1:2380 \\
    --initial-cluster n1=http://10.0.0.1:2380,n2=http://10.0.0.2:2380,n3=http://10.0.0.3:2380";

// Sections of `--help` and of docs/reference/configuration.md.
const MEMBER: &str = "Member";
const NETWORK: &str = "Network";
const CLUSTER: &str = "Cluster";
const LIMITS: &str = "Resource limits";
const STORAGE: &str = "Storage and compaction";
const HTTP: &str = "HTTP and web UI";
const AUTH: &str = "Authentication";
const LOGGING: &str = "Logging";

#[derive(Args, Debug)]
#[command(after_help = HELP)]
pub(crate) struct ServeArgs {
    /// YAML configuration file in etcd's format; if set, all other flags and environment variables
    /// are ignored
    #[arg(long, value_name = "FILE", help_heading = MEMBER)]
    config_file: Option<PathBuf>,

    /// Name of this member; must appear in --initial-cluster
    #[arg(long, default_value = "default", help_heading = MEMBER)]
    name: String,

    /// Data directory (default: NAME.kontiki, or NAME.etcd when run as `etcd`; the image uses its
    /// volume, and existing data in another default directory takes precedence)
    #[arg(long, value_name = "DIR", help_heading = MEMBER)]
    data_dir: Option<PathBuf>,

    /// Directory for the write-ahead log (default: inside the data directory); cannot be changed
    /// after the first start
    #[arg(long, value_name = "DIR", help_heading = MEMBER)]
    wal_dir: Option<PathBuf>,

    /// Convert the data directory of a single member of etcd 3.5 to 3.7 at startup. Without data,
    /// the member may join a cluster, but never creates one. Also applies with --config-file
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_value = "false", default_missing_value = "true", hide_default_value = true)]
    #[arg(help_heading = MEMBER)]
    adopt_etcd: bool,

    /// Name of the environment that the data directory belongs to; the first start records it, and
    /// a start with another one fails, so that a copied disk cannot replace the original
    #[arg(long, value_name = "TEXT", help_heading = MEMBER)]
    scope: Option<String>,

    /// Let a data directory of this scope move to --scope; the members in it must be stopped for good
    #[arg(long, value_name = "TEXT", help_heading = MEMBER)]
    previous_scope: Option<String>,

    /// URLs to listen on for client requests; unix://PATH and unixs://PATH are Unix sockets
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    #[arg(default_value = "http://localhost:2379", help_heading = NETWORK)]
    listen_client_urls: Vec<String>,

    /// URLs to listen on for non-gRPC HTTP requests; if set, --listen-client-urls serves only gRPC
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    #[arg(help_heading = NETWORK)]
    listen_client_http_urls: Vec<String>,

    /// Client URLs to advertise (default: --listen-client-urls)
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    #[arg(help_heading = NETWORK)]
    advertise_client_urls: Vec<String>,

    /// Additional URLs that serve only /metrics, /health, /livez, /readyz and /version
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    #[arg(help_heading = NETWORK)]
    listen_metrics_urls: Vec<String>,

    /// Unix socket for `kontiki health`; it serves the same paths as --listen-metrics-urls, and also
    /// applies with --config-file
    #[arg(long, value_name = "PATH", help_heading = NETWORK)]
    health_socket: Option<PathBuf>,

    /// URLs to listen on for peer traffic
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    #[arg(default_value = "http://localhost:2380", help_heading = NETWORK)]
    listen_peer_urls: Vec<String>,

    /// Peer URLs to advertise to the other members (default: the first of --listen-peer-urls)
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    #[arg(help_heading = NETWORK)]
    initial_advertise_peer_urls: Vec<String>,

    /// Initial cluster members, as NAME=URL pairs (default: only this member)
    #[arg(long, value_name = "NAME=URL,…", default_value = "", hide_default_value = true)]
    #[arg(help_heading = CLUSTER)]
    initial_cluster: String,

    /// `new` to bootstrap a cluster, or `existing` to join a running cluster
    #[arg(long, value_name = "STATE", default_value = "new")]
    #[arg(help_heading = CLUSTER)]
    initial_cluster_state: String,

    /// Token that distinguishes clusters bootstrapped with the same URLs
    #[arg(long, value_name = "TOKEN", default_value = "etcd-cluster")]
    #[arg(help_heading = CLUSTER)]
    initial_cluster_token: String,

    /// Give a new cluster with https:// peer URLs the member IDs that etcd would, instead of those
    /// for http:// (default: false, or true when run as `etcd`)
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_value = "false", default_missing_value = "true", hide_default_value = true)]
    #[arg(help_heading = CLUSTER)]
    etcd_member_ids: bool,

    /// Turn this member into a new single-member cluster, like `kontiki rebuild`; can lose data.
    /// Ignored if it was also set at the previous start
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_value = "false", default_missing_value = "true", hide_default_value = true)]
    #[arg(help_heading = CLUSTER)]
    force_new_cluster: bool,

    /// Run a witness, which votes but stores no data; add it first with `kontiki members add
    /// --witness`
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_value = "false", default_missing_value = "true", hide_default_value = true)]
    #[arg(help_heading = CLUSTER)]
    pub(super) witness: bool,

    /// Reject writes while only one data node and the witness are available; set it on every data
    /// node
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_value = "false", default_missing_value = "true", hide_default_value = true)]
    #[arg(help_heading = CLUSTER)]
    require_two_copies: bool,

    /// Keep the leadership even if another member would commit much faster
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_value = "false", default_missing_value = "true", hide_default_value = true)]
    #[arg(help_heading = CLUSTER)]
    keep_slow_leader: bool,

    /// Maximum number of learners that await manual promotion
    #[arg(long, value_name = "COUNT", default_value_t = 1)]
    #[arg(alias = "experimental-max-learners", help_heading = CLUSTER)]
    max_learners: usize,

    /// Reject requests to add a member or remove a voter for this long after the start, unless
    /// there is only one voter (default: 0s, or 5s when run as `etcd` with --strict-reconfig-check)
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, help_heading = CLUSTER)]
    membership_change_delay: Option<Duration>,

    /// Interval between leader heartbeats, in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 100)]
    #[arg(help_heading = CLUSTER)]
    heartbeat_interval: u64,

    /// Time without a heartbeat before a follower starts an election, in milliseconds; at least
    /// five times --heartbeat-interval
    #[arg(long, value_name = "MS", default_value_t = 1000)]
    #[arg(help_heading = CLUSTER)]
    election_timeout: u64,

    /// Maximum size of a write request
    #[arg(long, value_name = "BYTES", default_value_t = 1_572_864)]
    #[arg(value_parser = size::parse::<usize>, help_heading = LIMITS)]
    max_request_bytes: usize,

    /// Maximum number of comparisons, or of operations in one branch, in a transaction
    #[arg(long, value_name = "COUNT", default_value_t = 128)]
    #[arg(help_heading = LIMITS)]
    max_txn_ops: usize,

    /// Maximum number of concurrent requests per client connection (default: unlimited)
    #[arg(long, value_name = "COUNT", default_value_t = u32::MAX, hide_default_value = true)]
    #[arg(help_heading = LIMITS)]
    max_concurrent_streams: u32,

    /// Size that Raft log segments grow to, capped at 1/32 of the disk; two additional segments are
    /// preallocated
    #[arg(long, value_name = "BYTES", default_value_t = 64 << 20)]
    #[arg(value_parser = size::parse::<u64>, help_heading = STORAGE)]
    log_segment_bytes: u64,

    /// Amount of Raft log to retain so that lagging followers can catch up without a snapshot
    #[arg(long, value_name = "BYTES", default_value_t = 16 << 20)]
    #[arg(value_parser = size::parse::<u64>, help_heading = STORAGE)]
    log_keep_bytes: u64,

    /// Maximum amount of Raft log to retain for a lagging follower before sending it a snapshot;
    /// capped at a quarter of the disk, and lower with less than 8 GiB of memory
    #[arg(long, value_name = "BYTES", default_value_t = 1 << 30)]
    #[arg(value_parser = size::parse::<u64>, help_heading = STORAGE)]
    log_bytes_max: u64,

    /// Memory that this member may use, at least 32 MiB; writes are rejected before it is reached. 0
    /// disables the limit (default: the limit of the cgroup or the machine, plus usable swap)
    #[arg(long, value_name = "BYTES")]
    #[arg(value_parser = memory_limit, help_heading = LIMITS)]
    memory_limit_bytes: Option<u64>,

    /// Maximum size of the cache for recently written values (default: a quarter of the memory
    /// limit, up to 1 GiB)
    #[arg(long, value_name = "BYTES")]
    #[arg(value_parser = size::parse::<usize>, help_heading = LIMITS)]
    cache_bytes: Option<usize>,

    /// Interval between progress notifications for idle watchers that request them
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = duration::parse)]
    #[arg(alias = "experimental-watch-progress-notify-interval")]
    #[arg(help_heading = NETWORK)]
    watch_progress_notify_interval: Duration,

    /// Idle time before the server sends a keepalive ping to a client; 0 disables pings
    #[arg(long, value_name = "DURATION", default_value = "2h", value_parser = duration::parse)]
    #[arg(help_heading = NETWORK)]
    grpc_keepalive_interval: Duration,

    /// Time to wait for a keepalive response before closing the connection
    #[arg(long, value_name = "DURATION", default_value = "20s", value_parser = duration::parse)]
    #[arg(help_heading = NETWORK)]
    grpc_keepalive_timeout: Duration,

    /// Serve the JSON gateway at /v3/
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_value = "true", default_missing_value = "true")]
    #[arg(help_heading = HTTP)]
    enable_grpc_gateway: bool,

    /// Origins allowed to use the JSON gateway from a browser (CORS), or to serve the web UI under a
    /// name that is not advertised; `*` allows all
    #[arg(long, value_name = "ORIGINS", value_delimiter = ',', value_parser = origin)]
    #[arg(help_heading = HTTP)]
    cors: Vec<String>,

    /// Allowed values of the Host header in HTTP requests; `*` allows all. Does not apply to gRPC
    #[arg(long, value_name = "HOSTS", value_delimiter = ',', default_value = "*", value_parser = host)]
    #[arg(help_heading = HTTP)]
    host_whitelist: Vec<String>,

    /// Web UI at / on the client port: `true`, `read` (read-only) or `false`
    #[arg(long, value_name = "KIND", default_value = "true", value_parser = web_page)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(help_heading = HTTP)]
    web_page: WebPage,

    /// Detail of /metrics: `extensive` adds the histogram of RPC latencies, and any other level
    /// omits it (default: extensive, or basic when run as `etcd`)
    #[arg(long, value_name = "LEVEL", default_value = "extensive", hide_default_value = true)]
    #[arg(help_heading = HTTP)]
    metrics: String,

    /// Whether --auto-compaction-retention is a duration or a number of revisions
    #[arg(long, value_enum, value_name = "MODE", default_value = "periodic")]
    #[arg(help_heading = STORAGE)]
    auto_compaction_mode: auto_compaction::Mode,

    /// MVCC history to retain: hours (8) or a duration (30m) in periodic mode, or a count in
    /// revision mode; 0 disables auto-compaction
    #[arg(long, value_name = "RETENTION", default_value = "0")]
    #[arg(help_heading = STORAGE)]
    auto_compaction_retention: String,

    /// Authentication token type: `simple`, or
    /// `jwt,sign-method=RS256,pub-key=FILE,priv-key=FILE,ttl=5m`
    #[arg(long, value_name = "KIND", default_value = "simple", value_parser = auth_token::parse)]
    #[arg(help_heading = AUTH)]
    auth_token: AuthToken,

    /// Idle time after which a simple token expires, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 300, value_parser = clap::value_parser!(u64).range(1..))]
    #[arg(help_heading = AUTH)]
    auth_token_ttl: u64,

    /// bcrypt cost for password hashing, from 4 to 31; each increment doubles the work
    #[arg(long, value_name = "COST", default_value_t = 10, value_parser = clap::value_parser!(u32).range(4..=31))]
    #[arg(help_heading = AUTH)]
    bcrypt_cost: u32,

    /// Allow enabling authentication while root has no password and client certificates are not
    /// configured yet (default: false, or true when run as `etcd`)
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_value = "false", default_missing_value = "true", hide_default_value = true)]
    #[arg(help_heading = AUTH)]
    allow_passwordless_root: bool,

    /// Free disk space reserved for deletions and compaction (default: 256 MiB, or an eighth of the
    /// disk if that is less)
    #[arg(long, value_name = "BYTES")]
    #[arg(value_parser = size::parse::<u64>, help_heading = STORAGE)]
    disk_reserve_bytes: Option<u64>,

    /// Storage quota for keys, values and history; once it is exceeded, only deletions and
    /// compaction are accepted. 0 disables the quota
    #[arg(long, value_name = "BYTES", default_value_t = 0, allow_negative_numbers = true)]
    #[arg(value_parser = size::parse::<i64>, help_heading = STORAGE)]
    quota_backend_bytes: i64,

    /// Compress values of 1 KiB or more in the log, between members and on disk
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_value = "true", default_missing_value = "true")]
    #[arg(help_heading = STORAGE)]
    compress_values: bool,

    /// Leader election priority; an up-to-date member with a higher value is preferred
    #[arg(long, value_name = "0-255", default_value_t = 0)]
    #[arg(help_heading = CLUSTER)]
    priority: u8,

    /// Maximum cluster feature level, at least 6; set it during an upgrade to keep rollback possible
    #[arg(long, value_name = "LEVEL")]
    #[arg(help_heading = CLUSTER)]
    feature_level_max: Option<u64>,

    /// Enable leader lease reads, assuming clock drift below this many parts per million; 0
    /// disables them
    #[arg(long, value_name = "PPM", default_value_t = 0)]
    #[arg(help_heading = CLUSTER)]
    experimental_lease_reads_drift_ppm: u32,

    /// Lock the server's memory to prevent swapping
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_value = "false", default_missing_value = "true", hide_default_value = true)]
    #[arg(alias = "experimental-memory-mlock", help_heading = LIMITS)]
    memory_mlock: bool,

    /// etcd feature gates, as NAME=true or NAME=false; accepted for compatibility and ignored
    #[arg(long, value_name = "GATES", default_value = "", hide_default_value = true)]
    #[arg(help_heading = CLUSTER)]
    feature_gates: String,

    /// Log a warning with a timing breakdown for requests that take longer than this
    #[arg(long, value_name = "DURATION", default_value = "300ms", value_parser = duration::parse)]
    #[arg(alias = "experimental-warning-unary-request-duration")]
    #[arg(help_heading = LOGGING)]
    warning_unary_request_duration: Duration,

    /// Log a warning for requests that take longer than this to apply
    #[arg(long, value_name = "DURATION", default_value = "100ms", value_parser = duration::parse)]
    #[arg(alias = "experimental-warning-apply-duration")]
    #[arg(help_heading = LOGGING)]
    warning_apply_duration: Duration,

    /// Minimum log level
    #[arg(long, value_enum, value_name = "LEVEL", default_value = "info")]
    #[arg(help_heading = LOGGING)]
    log_level: LogLevel,

    /// Log output format
    #[arg(long, value_enum, value_name = "FORMAT", default_value = "json")]
    #[arg(help_heading = LOGGING)]
    log_format: LogFormat,

    /// Log destinations: `stderr`, `stdout`, `systemd/journal` or file paths; `default` means stderr
    #[arg(long, value_name = "OUTPUTS", value_delimiter = ',', default_value = "default")]
    #[arg(help_heading = LOGGING)]
    log_outputs: Vec<String>,

    /// Rotate the log file named in --log-outputs
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_value = "false", default_missing_value = "true", hide_default_value = true)]
    #[arg(help_heading = LOGGING)]
    enable_log_rotation: bool,

    /// Log rotation limits: file size in MiB, age in days and number of old files; 0 disables the
    /// age or count limit, and `"compress": true` compresses old files with gzip
    #[arg(
        long,
        value_name = "JSON",
        default_value = r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0}"#
    )]
    #[arg(help_heading = LOGGING)]
    log_rotation_config_json: String,

    /// Number of threads that serve client and peer connections, from 1 to 64; defaults to half of
    /// the available CPUs, at most 8
    #[arg(long, value_name = "COUNT", value_parser = threads)]
    #[arg(help_heading = LIMITS)]
    threads: Option<usize>,

    #[command(flatten)]
    tls: TlsArgs,

    #[command(flatten)]
    archive: ArchiveArgs,

    #[command(flatten)]
    pub(super) audit: AuditArgs,

    #[command(flatten)]
    of_etcd: EtcdArgs,

    /// Stop when stdin is closed, so that the server does not outlive its parent process
    #[arg(long, hide = true)]
    stop_with_stdin: bool,

    /// Warnings about how the settings were given.
    #[arg(skip)]
    pub(crate) warnings: Vec<String>,

    /// How the container's variables have set --listen-client-urls.
    #[arg(skip)]
    pub(crate) exposure: Exposure,
}

/// etcd's log levels.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum LogLevel {
    Debug,
    Info,
    #[value(alias = "warning")]
    Warn,
    Error,
    #[value(alias = "dpanic", alias = "panic", hide = true)]
    Fatal,
}

fn threads(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(count @ 1..=64) => Ok(count),
        _ => Err("must be from 1 to 64".to_owned()),
    }
}

impl ServeArgs {
    /// The server's configuration, not yet validated.
    pub(super) fn config(&self) -> ServerConfig {
        let or = |urls: &[String], other: &[String]| {
            let is_empty = urls.iter().all(|url| url.trim().is_empty());
            if is_empty { other.to_vec() } else { urls.to_vec() }
        };
        // As in etcd, an empty list selects the default.
        let default = |port: u16| [format!("http://localhost:{port}")];
        let listen_client_urls = or(&self.listen_client_urls, &default(2379));
        let listen_peer_urls = or(&self.listen_peer_urls, &default(2380));
        let data_dir =
            self.data_dir.clone().unwrap_or_else(|| format!("{}.kontiki", self.name).into());
        ServerConfig {
            name: self.name.clone(),
            data_dir,
            advertise_client_urls: or(&self.advertise_client_urls, &listen_client_urls),
            listen_client_urls,
            listen_peer_urls,
            initial_advertise_peer_urls: self.initial_advertise_peer_urls.clone(),
            initial_cluster: self.initial_cluster.clone(),
            initial_cluster_state: self.initial_cluster_state.clone(),
            initial_cluster_token: self.initial_cluster_token.clone(),
            heartbeat_interval: Duration::from_millis(self.heartbeat_interval),
            election_timeout: Duration::from_millis(self.election_timeout),
            max_request_bytes: self.max_request_bytes,
            max_txn_ops: self.max_txn_ops,
            max_concurrent_streams: self.max_concurrent_streams,
            log_segment_bytes: self.log_segment_bytes,
            log_keep_bytes: self.log_keep_bytes,
            log_bytes_max: self.log_bytes_max,
            cache_bytes: self.cache_bytes,
            priority: self.priority,
            lease_reads_drift_ppm: self.experimental_lease_reads_drift_ppm,
        }
    }

    /// The server's remaining options.
    pub(super) fn options(&self) -> Result<ServerOptions, String> {
        let mut options = ServerOptions::default();
        options.feature_level_max = self.feature_level_max;
        options.membership_change_delay =
            self.membership_change_delay.unwrap_or_else(|| self.of_etcd.membership_change_delay());
        options.listen_metrics_urls.clone_from(&self.listen_metrics_urls);
        options.auto_compaction =
            auto_compaction::parse(self.auto_compaction_mode, &self.auto_compaction_retention)?;
        options.watch_progress_notify_interval = Some(self.watch_progress_notify_interval);
        options.cors.clone_from(&self.cors);
        options.host_whitelist.clone_from(&self.host_whitelist);
        options.archive = self.archive.options();
        options.web_page = self.web_page;
        options.has_basic_metrics = self.metrics != "extensive";
        options.memory_limit_bytes = self.memory_limit_bytes;
        options.owns_process = true;
        options.disk_reserve_bytes = self.disk_reserve_bytes;
        options.quota_bytes =
            u64::try_from(self.quota_backend_bytes).ok().filter(|bytes| *bytes != 0);
        options.jwt.clone_from(&self.auth_token.0);
        options.auth_token_ttl = Some(Duration::from_secs(self.auth_token_ttl));
        options.bcrypt_cost = Some(self.bcrypt_cost);
        options.allows_passwordless_root = self.allow_passwordless_root;
        options.requires_auth_for_remote_clients = self.exposure == Exposure::Authenticated;
        options.wal_dir.clone_from(&self.wal_dir);
        options.adopts_etcd = self.adopt_etcd;
        options.scope.clone_from(&self.scope);
        options.previous_scope.clone_from(&self.previous_scope);
        options.listen_client_http_urls = named(&self.listen_client_http_urls);
        // As in etcd, a zero in either setting disables pings.
        let is_disabled = self.grpc_keepalive_timeout.is_zero();
        options.grpc_keepalive_interval =
            Some(if is_disabled { Duration::ZERO } else { self.grpc_keepalive_interval });
        options.etcd_member_ids = self.etcd_member_ids;
        options.shows_requested_roles = Program::current() == Program::Etcd;
        options.requires_two_copies = self.require_two_copies;
        options.keeps_slow_leader = self.keep_slow_leader;
        options.forces_new_cluster = self.force_new_cluster;
        options.max_learners = Some(self.max_learners);
        options.health_socket.clone_from(&self.health_socket);
        options.grpc_keepalive_timeout = Some(self.grpc_keepalive_timeout);
        options.has_no_compression = !self.compress_values;
        options.has_no_gateway = !self.enable_grpc_gateway;
        options.warning_unary_request_duration = Some(self.warning_unary_request_duration);
        options.warning_apply_duration = Some(self.warning_apply_duration);
        if let Some(refusal) = self.of_etcd.rejection(|| self.config().has_data()) {
            return Err(refusal);
        }
        feature_gates::read(&self.feature_gates)
            .map_err(|why| format!("--feature-gates: {why}"))?;
        self.tls.apply(&mut options)?;
        Outputs::check(&self.log_outputs, self.rotation()?)?;
        Ok(options)
    }

    fn rotation(&self) -> Result<Option<Rotation>, String> {
        let rotation =
            self.enable_log_rotation.then(|| Rotation::parse(&self.log_rotation_config_json));
        rotation.transpose().map_err(|why| format!("--log-rotation-config-json: {why}"))
    }

    /// Starts logging, until the guard is dropped.
    pub(super) fn log(&self, reopen: ReopenRequest) -> Result<WorkerGuard, String> {
        let outputs = Outputs::open(&self.log_outputs, self.rotation()?)?.reopened_on(reopen);
        Ok(log::to(outputs, self.log_level(), self.log_format))
    }

    /// Describes each setting that has no effect.
    pub(super) fn ignored(&self) -> Vec<String> {
        let flags =
            self.of_etcd.ignored().map(|(flag, why)| format!("--{flag} has no effect: {why}"));
        let gates = feature_gates::read(&self.feature_gates).unwrap_or_default().into_iter();
        flags
            .chain(gates.map(|(gate, why)| format!("--feature-gates {gate} has no effect: {why}")))
            .collect()
    }

    pub(super) const fn locks_memory(&self) -> bool {
        self.memory_mlock
    }

    const fn log_level(&self) -> LevelFilter {
        match self.log_level {
            LogLevel::Debug => LevelFilter::DEBUG,
            LogLevel::Info => LevelFilter::INFO,
            LogLevel::Warn => LevelFilter::WARN,
            LogLevel::Error | LogLevel::Fatal => LevelFilter::ERROR,
        }
    }

    pub(super) const fn threads(&self) -> Option<usize> {
        self.threads
    }

    pub(super) const fn stops_with_stdin(&self) -> bool {
        self.stop_with_stdin
    }
}

/// Removes empty entries.
fn named(urls: &[String]) -> Vec<String> {
    urls.iter().filter(|url| !url.trim().is_empty()).cloned().collect()
}

/// A smaller limit would not even hold the process, and was probably meant in another unit.
pub(super) fn memory_limit(text: &str) -> Result<u64, String> {
    match size::parse::<u64>(text)? {
        bytes if bytes == 0 || 32 << 20 <= bytes => Ok(bytes),
        _ => Err("must be 0, or at least 33554432 (32 MiB)".to_owned()),
    }
}

fn web_page(text: &str) -> Result<WebPage, String> {
    match text {
        "true" | "" => Ok(WebPage::On),
        "read" => Ok(WebPage::Read),
        "false" => Ok(WebPage::Off),
        _ => Err("must be true, read or false".to_owned()),
    }
}

/// Parses an origin. Rejects forms that a browser never sends, because they would never match.
fn origin(text: &str) -> Result<String, String> {
    let text = text.trim().trim_end_matches('/');
    let url = Url::parse(text);
    let is_origin = url.scheme().is_some() && url.host().is_some();
    let refused =
        || "expected SCHEME://HOST[:PORT], such as https://dashboard.example, or *".to_owned();
    if text == "*" || is_origin { Ok(text.to_owned()) } else { Err(refused()) }
}

/// Parses a host name or IP address without a port.
fn host(text: &str) -> Result<String, String> {
    let text = text.trim();
    let has_port = text.matches(':').count() == 1; // an IPv6 address has more
    let refused = || "expected a host name or IP address without a scheme or port".to_owned();
    if text.is_empty() || has_port || text.contains('/') {
        Err(refused())
    } else {
        Ok(text.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches as _};

    use super::*;

    #[test]
    fn an_empty_url_list_selects_the_default() {
        let args = ["serve", "--listen-client-urls", "", "--listen-peer-urls=", "--name=a"];
        let matches = ServeArgs::augment_args(Command::new("serve")).get_matches_from(args);
        let config = ServeArgs::from_arg_matches(&matches).unwrap().config();
        assert_eq!(config.listen_client_urls, ["http://localhost:2379"]);
        assert_eq!(config.advertise_client_urls, ["http://localhost:2379"]);
        assert_eq!(config.listen_peer_urls, ["http://localhost:2380"]);
    }
}
