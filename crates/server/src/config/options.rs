//! Optional server settings that extend [`ServerConfig`](crate::ServerConfig).

use std::{fmt, num::NonZeroU64, path::PathBuf, time::Duration};

use kontiki_tls::TlsOptions;

use crate::{AuditLog, CertificateReloader, Faults, MemberNames};

/// Optional server settings. Start from the default and override fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServerOptions {
    /// `--feature-level-max`: caps the cluster's feature level while this server is a member. This
    /// allows a rollback to any release that supports that level. It must be at least 6.
    pub feature_level_max: Option<u64>,
    /// `--membership-change-delay`: for this long after the start, requests to add a member or to
    /// remove a voter fail with `unhealthy cluster`, unless the cluster has only one voter.
    pub membership_change_delay: Duration,
    /// `--listen-metrics-urls`: additional URLs that serve only `/metrics`, `/health`, `/livez`,
    /// `/readyz` and `/version`.
    pub listen_metrics_urls: Vec<String>,
    /// `--metrics basic`: omits the histogram of RPC latencies from `/metrics`.
    pub has_basic_metrics: bool,
    /// `--auto-compaction-mode` and `--auto-compaction-retention`: the history retention policy.
    /// `None` disables auto-compaction.
    pub auto_compaction: Option<AutoCompaction>,
    /// `--watch-progress-notify-interval`: the interval between progress notifications for idle
    /// watchers that request them. Defaults to ten minutes.
    pub watch_progress_notify_interval: Option<Duration>,
    /// `--warning-unary-request-duration`: requests that take longer are logged. Defaults to 300
    /// ms.
    pub warning_unary_request_duration: Option<Duration>,
    /// `--warning-apply-duration`: requests that spend longer in the state machine are logged.
    /// Defaults to 100 ms.
    pub warning_apply_duration: Option<Duration>,
    /// `--wal-dir`: the directory of the Raft log. Defaults to a subdirectory of the data
    /// directory. An existing log is never moved.
    pub wal_dir: Option<PathBuf>,
    /// `--listen-client-http-urls`: the URLs for HTTP requests other than gRPC. If set,
    /// `--listen-client-urls` serves only gRPC.
    pub listen_client_http_urls: Vec<String>,
    /// `--grpc-keepalive-interval`: the idle time after which the server pings a client. Defaults
    /// to two hours. Zero disables pings.
    pub grpc_keepalive_interval: Option<Duration>,
    /// `--grpc-keepalive-timeout`: how long to wait for the response to a ping. Defaults to 20 s.
    pub grpc_keepalive_timeout: Option<Duration>,
    /// `--enable-grpc-gateway=false`: disables the JSON gateway.
    pub has_no_gateway: bool,
    /// `--cors`: the origins that may use the JSON gateway; `*` allows all. Unlike etcd, Kontiki
    /// rejects other origins, so that a website cannot reach the server through a visitor's
    /// browser.
    pub cors: Vec<String>,
    /// `--host-whitelist`: the allowed hosts for HTTP requests other than gRPC. An empty list or
    /// `*` allows all hosts. Without TLS and authentication, browsers are still limited to IP
    /// addresses, `localhost`, and the hosts in this list, in `cors` and in the client URLs.
    pub host_whitelist: Vec<String>,
    /// `--disk-reserve-bytes`: the disk space reserved for deletes and compaction. Defaults to 256
    /// MiB, or an eighth of a small disk.
    pub disk_reserve_bytes: Option<u64>,
    /// `--quota-backend-bytes`: the size limit for keys, values and history. Above it, only deletes
    /// and compactions are accepted. By default, only disk space limits the size.
    pub quota_bytes: Option<u64>,
    /// `--memory-limit-bytes`: the memory that this member may use. Writes are rejected before it is
    /// reached. Zero disables the limit. Defaults to the limit of the cgroup or the machine.
    pub memory_limit_bytes: Option<u64>,
    /// Whether all memory of the process counts toward
    /// [`memory_limit_bytes`](Self::memory_limit_bytes), as it does in `kontiki serve`. It always
    /// counts toward the default limit.
    pub owns_process: bool,
    /// `--compress-values=false`: the writes that this member receives are not compressed. It still
    /// stores and reads the compressed values of other members.
    pub has_no_compression: bool,
    /// `--auth-token jwt,…`: enables JWT tokens. By default, tokens are signed with a secret that
    /// the cluster generates.
    pub jwt: Option<JwtOptions>,
    /// `--auth-token-ttl`: how long a token stays valid after its last use. Defaults to 300 s.
    pub auth_token_ttl: Option<Duration>,
    /// `--bcrypt-cost`: the cost factor for password hashes. Defaults to 10, which takes about 50
    /// ms.
    pub bcrypt_cost: Option<u32>,
    /// `--allow-passwordless-root`: authentication can be enabled while `root` has no password,
    /// even if this server accepts neither certificates nor JWT. That locks `root` out until the
    /// server is restarted with one of them.
    pub allows_passwordless_root: bool,
    /// `--cert-file` and related flags: the TLS configuration for `https://` client URLs.
    pub client_tls: TlsOptions,
    /// `--client-cert-auth=false`: the common name of a client certificate does not identify a user.
    /// Certificates are still required and verified if a CA is configured.
    pub ignores_client_common_name: bool,
    /// `--auto-tls`: if no client certificate is configured, generates a CA and a certificate in
    /// `tls/client` under the data directory.
    pub client_auto_tls: bool,
    /// `--peer-cert-file` and related flags: the TLS configuration for an `https://` peer URL.
    pub peer_tls: TlsOptions,
    /// `--peer-auto-tls`: generates a peer certificate if none is configured. Peer connections are
    /// then encrypted but not authenticated.
    pub peer_auto_tls: bool,
    /// `--force-new-cluster`: runs `kontiki rebuild` at startup, which can lose data. It
    /// has no effect if it was also set at the previous start, or if the data was just restored.
    pub forces_new_cluster: bool,
    /// `--scope`: the environment that the data directory belongs to. See
    /// [`Builder::scope`](kontiki::Builder::scope).
    pub scope: Option<String>,
    /// `--previous-scope`: lets a data directory of this scope move to [`scope`](Self::scope).
    pub previous_scope: Option<String>,
    /// `--require-two-copies`: rejects writes that only this member and a witness would acknowledge.
    pub requires_two_copies: bool,
    /// `--keep-slow-leader`: this member keeps the leadership although a peer would commit much faster.
    pub keeps_slow_leader: bool,
    /// `--etcd-member-ids`: a new cluster with `https` peer URLs gets the same member and cluster IDs
    /// as on etcd. By default, it gets those of the corresponding `http` URLs.
    pub etcd_member_ids: bool,
    /// Lists a member that was added as a voter as one, as etcd does, although it is a learner until
    /// it has caught up. The binary sets this under the name `etcd`.
    pub shows_requested_roles: bool,
    /// `--max-learners`: the maximum number of learners that await manual promotion. Defaults to 1.
    pub max_learners: Option<usize>,
    /// `--health-socket`: a Unix socket that serves the same paths as
    /// [`listen_metrics_urls`](Self::listen_metrics_urls), without TLS. If it cannot be created, the
    /// server logs a warning and starts anyway.
    pub health_socket: Option<PathBuf>,
    /// `--web-page`: the mode of the web UI, which is served at `/` on the client port.
    pub web_page: WebPage,
    /// `--archive-url` and related flags: enables continuous backup.
    pub archive: Option<ArchiveOptions>,
    /// `--audit-log`: records writes, logins, denials and administrative changes.
    pub audit_log: Option<AuditLog>,
    /// Reloads the TLS files on request, as `kontiki serve` does on SIGHUP.
    pub certificate_reloader: Option<CertificateReloader>,
    /// Fault injection controls, for demos and tests.
    pub faults: Option<Faults>,
    /// `--adopt-etcd`: converts the data directory of a single etcd member at startup. Without
    /// data, the server may join a cluster to which it was added, but never bootstraps one.
    pub adopts_etcd: bool,
    /// `ETCD_ROOT_PASSWORD`: a new, empty cluster enables authentication with this password for
    /// `root` before it serves. It has no effect on an existing, restored or adopted cluster.
    pub root_password: Option<Password>,
    /// Rejects clients that do not connect from a loopback address while authentication is disabled.
    /// Health checks and metrics stay available.
    pub requires_auth_for_remote_clients: bool,
    /// Receives the names of the members, for use in the log.
    pub member_names: Option<MemberNames>,
}

/// A password, which its `Debug` output omits.
#[derive(Clone, PartialEq, Eq)]
pub struct Password(String);

/// A password is empty or too long.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the password must have 1 to {} bytes", Password::BYTES_MAX)]
#[non_exhaustive]
pub struct InvalidPassword;

impl Password {
    /// bcrypt ignores any further bytes.
    pub(crate) const BYTES_MAX: usize = 72;

    /// Wraps `text`.
    ///
    /// # Errors
    ///
    /// Fails if it is empty or exceeds 72 bytes.
    pub fn new(text: &str) -> Result<Self, InvalidPassword> {
        let is_valid = (1..=Self::BYTES_MAX).contains(&text.len());
        if is_valid { Ok(Self(text.to_owned())) } else { Err(InvalidPassword) }
    }

    pub(crate) fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Password").finish_non_exhaustive()
    }
}

/// The settings of continuous backup. Use the same ones on every member.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ArchiveOptions {
    /// `--archive-url`: a directory that all members share, or a bucket such as `s3://BUCKET/PREFIX`.
    pub url: String,
    /// `--archive-key-file`: the secret that encrypts and authenticates the objects.
    pub key_file: Option<PathBuf>,
    /// `--archive-interval`: the time between uploads of changes. Defaults to 3 seconds.
    pub interval: Duration,
    /// `--archive-snapshot-interval`: the longest time between snapshots. Defaults to 6 hours.
    pub snapshot_interval: Duration,
    /// `--archive-retention`: how long a point stays restorable. Defaults to 7 days. Zero keeps all.
    pub retention: Duration,
}

impl ArchiveOptions {
    /// Returns the default settings for the destination `url`.
    #[must_use]
    pub fn new(url: impl Into<String>) -> Self {
        Self {
            url: url.into(),
            key_file: None,
            interval: Duration::from_secs(3),
            snapshot_interval: Duration::from_hours(6),
            retention: Duration::from_hours(7 * 24),
        }
    }
}

/// The history retention policy for auto-compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "etcd's flag defines the variants")]
pub enum AutoCompaction {
    /// Retains this much time. If the retention exceeds an hour, compaction runs hourly.
    Periodic(Duration),
    /// Retains this many revisions. Checked every five minutes.
    Revision(NonZeroU64),
}

/// `--web-page`: the mode of the web UI.
#[doc(alias("WebUi", "dashboard"))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum WebPage {
    /// All features are enabled.
    #[default]
    On,
    /// Editing controls are hidden. This is not access control; use users and roles for that.
    Read,
    /// The web UI is disabled.
    Off,
}

/// `--auth-token jwt,…`: the settings for signing and verifying tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JwtOptions {
    /// `sign-method`: RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384, EdDSA, HS256, HS384 or
    /// HS512.
    pub sign_method: String,
    /// `pub-key`: the public key in PEM format. Defaults to the public half of the private key.
    /// Not used by the HS methods, which use a shared secret.
    pub public_key_file: Option<PathBuf>,
    /// `priv-key`: the private key in PEM format (PKCS #1, PKCS #8 or SEC 1), or the shared secret
    /// for the HS methods. Without it, the server verifies tokens but cannot issue them.
    pub private_key_file: Option<PathBuf>,
    /// `ttl`: how long a token is valid.
    pub ttl: Duration,
}

impl Default for JwtOptions {
    fn default() -> Self {
        Self {
            sign_method: String::new(),
            public_key_file: None,
            private_key_file: None,
            ttl: Duration::from_secs(300),
        }
    }
}
