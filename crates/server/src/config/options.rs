//! Optional server settings that extend [`ServerConfig`](crate::ServerConfig).

use std::{num::NonZeroU64, path::PathBuf, time::Duration};

use kontiki_tls::TlsOptions;

use crate::Faults;

/// More settings of a server. Start from the default and change what you must.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServerOptions {
    /// `--feature-level-max`: the cluster rises to no higher feature level while this server is a
    /// member. Until then each server can go back to a version that knows this one.
    pub feature_level_max: Option<u64>,
    /// `--listen-metrics-urls`: where else `/metrics`, `/health`, `/livez`, `/readyz` and `/version`
    /// are answered, and nothing else.
    pub listen_metrics_urls: Vec<String>,
    /// `--auto-compaction-mode` and `--auto-compaction-retention`: how much history is kept. `None`:
    /// all.
    pub auto_compaction: Option<AutoCompaction>,
    /// `--watch-progress-notify-interval`: watchers that want to are told so often that there is
    /// nothing new. `None`: every ten minutes.
    pub watch_progress_notify_interval: Option<Duration>,
    /// `--warning-unary-request-duration`: a call that takes longer is told of in the log. `None`: 300 ms.
    pub warning_unary_request_duration: Option<Duration>,
    /// `--warning-apply-duration`: so is one for which the state machine takes longer. `None`: 100 ms.
    pub warning_apply_duration: Option<Duration>,
    /// `--wal-dir`: where the log is. `None`: in the data directory. One that exists stays where it is.
    pub wal_dir: Option<PathBuf>,
    /// `--listen-client-http-urls`: where clients come that speak HTTP and no gRPC. If there are any, only
    /// gRPC is answered at `--listen-client-urls`.
    pub listen_client_http_urls: Vec<String>,
    /// `--grpc-keepalive-interval`: a client that is silent for so long is asked whether it is still there.
    /// `None`: two hours; zero: it is never asked.
    pub grpc_keepalive_interval: Option<Duration>,
    /// `--grpc-keepalive-timeout`: it has this long to answer. `None`: 20 s.
    pub grpc_keepalive_timeout: Option<Duration>,
    /// `--enable-grpc-gateway=false`: JSON is not answered.
    pub has_no_gateway: bool,
    /// `--cors`: web pages of these origins may use the JSON API; `*` stands for all. Others cannot,
    /// unlike in etcd: whoever reads one would lend it his way to this server.
    pub cors: Vec<String>,
    /// `--host-whitelist`: requests that are not gRPC are answered if they ask for one of these hosts.
    /// Empty or with `*`: for any.
    pub host_whitelist: Vec<String>,
    /// `--disk-reserve-bytes`: so much of the disk under the store is left to deletions and
    /// compaction. `None`: 256 MiB, or an eighth of a small disk.
    pub disk_reserve_bytes: Option<u64>,
    /// `--quota-backend-bytes`: at most so many bytes of keys, values and history are kept; then only
    /// deletions and compaction are taken. `None`: as much as the disk has room for.
    pub quota_bytes: Option<u64>,
    /// `--auth-token jwt,…`: tokens of users are JWT. `None`: the cluster signs them with a secret of
    /// its own.
    pub jwt: Option<JwtOptions>,
    /// `--auth-token-ttl`: the token of a user lives so long after it was used last. `None`: 300 s.
    pub auth_token_ttl: Option<Duration>,
    /// `--bcrypt-cost`: how much work the hash of a password is. `None`: 10, about 50 ms.
    pub bcrypt_cost: Option<u32>,
    /// `--cert-file` and its like, for the URLs of clients that begin with `https://`.
    pub client_tls: TlsOptions,
    /// `--client-cert-auth=false`: the common name of a client certificate does not identify a user.
    /// Certificates are still required and verified if a CA is configured.
    pub ignores_client_common_name: bool,
    /// `--auto-tls`: without a certificate the server makes one for clients, and its own authority,
    /// in `tls/client` of the data directory.
    pub client_auto_tls: bool,
    /// `--peer-cert-file` and its like, if the URL for the other servers begins with `https://`.
    pub peer_tls: TlsOptions,
    /// `--peer-auto-tls`: without a certificate the server makes one for the others. Connections are
    /// encrypted then, and anybody may be at the other end.
    pub peer_auto_tls: bool,
    /// `--web-page`: whether there is a live page at `/` of the clients' port.
    pub web_page: WebPage,
    /// Switches for troubles on purpose, for demonstrations and tests.
    pub faults: Option<Faults>,
}

/// How much history is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "etcd's flag fixes the list")]
pub enum AutoCompaction {
    /// What has happened for so long. Of more than an hour it is forgotten every hour.
    Periodic(Duration),
    /// So many revisions. They are counted every five minutes.
    Revision(NonZeroU64),
}

/// `--web-page`: what the live page at `/` offers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum WebPage {
    /// All of it.
    #[default]
    On,
    /// No buttons that write. This takes no right from anybody: for that there are users and roles.
    Read,
    /// There is none.
    Off,
}

/// `--auth-token jwt,…`: how tokens are signed and checked.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JwtOptions {
    /// `sign-method`: RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384, EdDSA, HS256, HS384 or
    /// HS512.
    pub sign_method: String,
    /// `pub-key`: the public key, a PEM file. Not for HS…, which have one shared secret.
    pub public_key_file: Option<PathBuf>,
    /// `priv-key`: the private key, a PEM file in PKCS#8 form, or the shared secret of HS…. Without
    /// it this server checks tokens and issues none.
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
