//! The settings of a running server, resolved once from both public configuration types.

use std::time::Duration;

use kontiki::ReadMode;
use kontiki_tls::TlsOptions;

use super::{
    ServerConfig, Url,
    options::{Password, ServerOptions, WebPage},
};
use crate::memory::{self, detection::Available};

// These defaults match etcd's.
const WATCH_PROGRESS_INTERVAL: Duration = Duration::from_secs(10 * 60);
const SLOW_REQUEST: Duration = Duration::from_millis(300);
const SLOW_APPLY: Duration = Duration::from_millis(100);
const BCRYPT_COST: u32 = 10;
const LEARNERS_MAX: usize = 1;

#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) limits: Limits,
    pub(crate) timing: Timing,
    pub(crate) http: Http,
    pub(crate) auth: Auth,
    /// The password with which this member enables authentication if its cluster is unused.
    pub(crate) root_password: Option<Password>,
    /// How linearizable reads confirm leadership.
    pub(crate) read_mode: ReadMode,
    /// The memory limits at startup.
    pub(crate) memory: memory::Limits,
    /// `--cache-bytes`.
    pub(crate) cache_bytes: Option<usize>,
    /// Whether all memory of the process counts toward the limit.
    pub(crate) measures_process: bool,
    pub(crate) compresses_values: bool,
    pub(crate) has_archive: bool,
    pub(crate) audit_log: Option<crate::AuditLog>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) request_bytes_max: usize,
    pub(crate) txn_ops_max: usize,
    pub(crate) quota_bytes: Option<u64>,
    /// The maximum number of learners that await manual promotion.
    pub(crate) learners_max: usize,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Timing {
    pub(crate) request_timeout: Duration,
    pub(crate) election_timeout: Duration,
    /// How long after its start a member rejects membership changes.
    pub(crate) membership_change_delay: Duration,
    /// The interval between progress notifications for idle watchers.
    pub(crate) watch_progress_interval: Duration,
    /// Requests that take longer are logged.
    pub(crate) slow_request: Duration,
    /// Requests that spend longer in the state machine are logged.
    pub(crate) slow_apply: Duration,
}

/// Settings for requests other than gRPC.
#[derive(Clone, Debug)]
pub(crate) struct Http {
    /// Origins that may use the JSON gateway.
    pub(crate) cors: Vec<String>,
    /// Accepted `Host` headers. Empty accepts all.
    pub(crate) hosts: Vec<String>,
    /// The client URLs of this member, whose hosts browsers may use.
    pub(crate) own_urls: Vec<String>,
    pub(crate) has_no_gateway: bool,
    pub(crate) has_basic_metrics: bool,
    pub(crate) web_page: WebPage,
    pub(crate) member_tls: MemberTls,
}

/// TLS settings for connections to the client ports of other members.
#[derive(Clone, Debug)]
pub(crate) struct MemberTls {
    /// Whether this member serves clients over TLS.
    pub(crate) is_enabled: bool,
    /// Whether it does so with a certificate from `--auto-tls`.
    pub(crate) is_generated: bool,
    pub(crate) client: TlsOptions,
    pub(crate) peer: TlsOptions,
}

impl MemberTls {
    fn new(config: &ServerConfig, options: &ServerOptions) -> Self {
        let mut urls = config.listen_client_urls.iter().chain(&options.listen_client_http_urls);
        let is_enabled = urls.any(|url| Url::parse(url).is_tls());
        let has_certificate = options.client_tls.cert_file.is_some();
        Self {
            is_enabled,
            is_generated: is_enabled && options.client_auto_tls && !has_certificate,
            client: options.client_tls.clone(),
            peer: options.peer_tls.clone(),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Auth {
    pub(crate) bcrypt_cost: u32,
    /// The common name of a client certificate identifies a user.
    pub(crate) trusts_common_name: bool,
    /// Users can authenticate with a certificate or an externally issued token, now or later.
    pub(crate) needs_no_password: bool,
    /// Only clients on loopback are served while authentication is disabled.
    pub(crate) is_required_remotely: bool,
}

impl Limits {
    /// The size limit for gRPC messages, which exceeds `--max-request-bytes` as in etcd.
    pub(crate) fn message_bytes_max(&self) -> usize {
        self.request_bytes_max + (512 << 10)
    }
}

impl Settings {
    pub(crate) fn new(config: &ServerConfig, options: &ServerOptions) -> Self {
        let trusts_common_name =
            options.client_tls.trusted_ca_file.is_some() && !options.ignores_client_common_name;
        Self {
            limits: Limits {
                request_bytes_max: config.max_request_bytes,
                txn_ops_max: config.max_txn_ops,
                quota_bytes: options.quota_bytes,
                learners_max: options.max_learners.unwrap_or(LEARNERS_MAX),
            },
            timing: Timing {
                request_timeout: config.request_timeout(),
                election_timeout: config.election_timeout,
                membership_change_delay: options.membership_change_delay,
                watch_progress_interval: options
                    .watch_progress_notify_interval
                    .unwrap_or(WATCH_PROGRESS_INTERVAL),
                slow_request: options.warning_unary_request_duration.unwrap_or(SLOW_REQUEST),
                slow_apply: options.warning_apply_duration.unwrap_or(SLOW_APPLY),
            },
            http: Http {
                cors: options.cors.clone(),
                hosts: options.host_whitelist.clone(),
                own_urls: [
                    &config.advertise_client_urls[..],
                    &config.listen_client_urls,
                    &options.listen_client_http_urls,
                ]
                .concat(),
                has_no_gateway: options.has_no_gateway,
                has_basic_metrics: options.has_basic_metrics,
                web_page: options.web_page,
                member_tls: MemberTls::new(config, options),
            },
            auth: Auth {
                trusts_common_name,
                is_required_remotely: options.requires_auth_for_remote_clients,
                bcrypt_cost: options.bcrypt_cost.unwrap_or(BCRYPT_COST),
                needs_no_password: trusts_common_name
                    || options.jwt.is_some()
                    || options.allows_passwordless_root,
            },
            root_password: options.root_password.clone(),
            memory: memory::Limits::new(
                options.memory_limit_bytes,
                config.cache_bytes,
                Available::detect(),
            ),
            cache_bytes: config.cache_bytes,
            measures_process: options.owns_process || options.memory_limit_bytes.is_none(),
            compresses_values: !options.has_no_compression,
            has_archive: options.archive.is_some(),
            audit_log: options.audit_log.clone(),
            read_mode: match config.lease_reads_drift_ppm {
                0 => ReadMode::ReadIndex,
                _ => ReadMode::Lease,
            },
        }
    }
}
