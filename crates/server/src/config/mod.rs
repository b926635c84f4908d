//! Server configuration. Names and defaults follow etcd's flags.
//!
//! Settings are validated before the log and the store are opened. Errors name the offending flag.

pub(crate) mod faults;
pub(crate) mod features;
pub(crate) mod member_names;
pub(crate) mod options;
pub(crate) mod reloader;
pub(crate) mod settings;
mod url;

use std::{collections::BTreeSet, fmt, path::PathBuf, time::Duration};

pub use self::url::Url;

const MIB: usize = 1 << 20;

/// The upper bound of `--max-request-bytes`. Tuning guides for etcd do not exceed it.
const REQUEST_BYTES_MAX: usize = 32 * MIB;

/// The maximum log entry size: the largest request plus overhead, regardless of the leader's
/// settings.
pub(crate) const ENTRY_BYTES_MAX: usize = REQUEST_BYTES_MAX + 2 * MIB;

/// The limit of the Raft library.
pub(crate) const VOTERS_MAX: usize = 7;

/// The prefix that marks a listen address as the path of a Unix socket.
pub(crate) const UNIX_PREFIX: &str = "unix://";

/// The configuration of one server. Start from [`ServerConfig::default`] and override fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerConfig {
    /// `--name`: the name of this member in the initial cluster.
    pub name: String,
    /// `--data-dir`: the directory for all persistent state.
    pub data_dir: PathBuf,
    /// `--listen-client-urls`: the URLs to listen on for clients. Port 0 selects a free port.
    /// `unix://PATH` is a Unix socket, and `unixs://PATH` one with TLS.
    pub listen_client_urls: Vec<String>,
    /// `--advertise-client-urls`: the URLs advertised to clients. If empty, the listen URLs are
    /// used.
    pub advertise_client_urls: Vec<String>,
    /// `--listen-peer-urls`: the URLs to listen on for peers. All must have the same scheme.
    pub listen_peer_urls: Vec<String>,
    /// `--initial-advertise-peer-urls`: the URLs advertised to peers. If they change, an existing
    /// member announces the new URLs to the cluster. If empty on the first start, the first listen
    /// URL is used.
    pub initial_advertise_peer_urls: Vec<String>,
    /// `--initial-cluster`: all members as `name=URL,…`. If empty, this is the only member.
    pub initial_cluster: String,
    /// `--initial-cluster-state`: `new` to bootstrap a cluster, or `existing` to join a cluster
    /// that this member was added to.
    pub initial_cluster_state: String,
    /// `--initial-cluster-token`: distinguishes clusters that were created with the same URLs.
    pub initial_cluster_token: String,
    /// `--heartbeat-interval`: the interval between the leader's heartbeats.
    pub heartbeat_interval: Duration,
    /// `--election-timeout`: how long a follower waits for the leader before it can campaign.
    pub election_timeout: Duration,
    /// `--max-request-bytes`: the maximum size of a write request.
    pub max_request_bytes: usize,
    /// `--max-txn-ops`: the maximum number of comparisons, or operations per branch, in a
    /// transaction.
    pub max_txn_ops: usize,
    /// `--max-concurrent-streams`: the maximum number of in-flight requests per connection.
    pub max_concurrent_streams: u32,
    /// `--log-segment-bytes`: the size that Raft log segments grow to, capped at 1/32 of the disk.
    /// Two spare segments are preallocated, and space is reclaimed a segment at a time. etcd uses a
    /// fixed size of 64 MB.
    pub log_segment_bytes: u64,
    /// `--log-keep-bytes`: the amount of log to retain after all members have replicated it, so
    /// that a returning member needs no snapshot. Comparable to etcd's
    /// `--snapshot-catchup-entries`.
    pub log_keep_bytes: u64,
    /// `--log-bytes-max`: the size at which the log is compacted even if a member still needs the
    /// entries. That member then receives a snapshot. The limit is capped at a quarter of the disk,
    /// and at the memory reserve if that is less than 1 GiB. Comparable to etcd's `--snapshot-count`.
    pub log_bytes_max: u64,
    /// `--cache-bytes`: the size of the cache of recent values. Defaults to a quarter of the
    /// memory limit, up to 1 GiB. The cache shrinks while keys or clients need the memory. etcd has
    /// no such flag.
    pub cache_bytes: Option<usize>,
    /// `--priority`: the election priority. Members with a higher value are preferred as leader.
    /// etcd has no such flag.
    pub priority: u8,
    /// `--experimental-lease-reads-drift-ppm`: enables reads under a leader lease. They are safe
    /// while the clock drift between members stays below this many parts per million. The default,
    /// 0, disables lease reads.
    pub lease_reads_drift_ppm: u32,
}

impl Default for ServerConfig {
    fn default() -> Self {
        let client = vec!["http://localhost:2379".to_owned()];
        let peer = vec!["http://localhost:2380".to_owned()];
        Self {
            name: "default".to_owned(),
            data_dir: PathBuf::from("default.kontiki"),
            listen_client_urls: client.clone(),
            advertise_client_urls: client,
            listen_peer_urls: peer.clone(),
            initial_advertise_peer_urls: peer,
            initial_cluster: String::new(),
            initial_cluster_state: "new".to_owned(),
            initial_cluster_token: "etcd-cluster".to_owned(),
            heartbeat_interval: Duration::from_millis(100),
            election_timeout: Duration::from_secs(1),
            max_request_bytes: MIB + MIB / 2,
            max_txn_ops: 128,
            max_concurrent_streams: u32::MAX,
            log_segment_bytes: 64 << 20,
            log_keep_bytes: 16 << 20,
            log_bytes_max: 1 << 30,
            cache_bytes: None,
            priority: 0,
            lease_reads_drift_ppm: 0,
        }
    }
}

/// An invalid setting. The message names the flag and the reason.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("--{flag}: {why}")]
pub struct ConfigError {
    flag: &'static str,
    why: String,
    is_about_file: bool,
}

impl ConfigError {
    pub(crate) fn new(flag: &'static str, why: impl fmt::Display) -> Self {
        Self { flag, why: why.to_string(), is_about_file: false }
    }

    /// The setting is valid, but the file that it names is not usable.
    pub(crate) fn file(flag: &'static str, why: impl fmt::Display) -> Self {
        Self { is_about_file: true, ..Self::new(flag, why) }
    }

    /// Returns whether the cause is a file that a setting names. The same settings may then work
    /// later, for example once a secret has been mounted.
    #[must_use]
    pub fn is_about_file(&self) -> bool {
        self.is_about_file
    }

    /// `--initial-cluster` and `--initial-advertise-peer-urls` disagree on this server's address.
    pub(crate) fn other_address(config: &ServerConfig) -> Self {
        let members = config.members().unwrap_or_default();
        let listed = members.into_iter().find(|(name, _)| *name == config.name);
        let theirs = listed.map(|(_, urls)| urls.join(",")).unwrap_or_default();
        let ours = config.advertised_urls().join(",");
        let flag = "initial-advertise-peer-urls";
        let why = format!("lists {theirs} for {:?}, but --{flag} is {ours}", config.name);
        Self::new("initial-cluster", why)
    }

    /// Returns the name of the invalid flag, without leading dashes.
    #[must_use]
    pub fn flag(&self) -> &'static str {
        self.flag
    }
}

/// The validated addresses and bootstrap settings.
#[derive(Debug)]
pub(crate) struct Checked {
    /// Names and peer URLs from `--initial-cluster`.
    pub(crate) members: Vec<(String, Vec<String>)>,
    /// Plaintext client listen addresses, as `host:port`.
    pub(crate) listen_clients: Vec<String>,
    /// TLS client listen addresses.
    pub(crate) listen_clients_tls: Vec<String>,
    /// The peer listen addresses, as `host:port`. There is at least one.
    pub(crate) listen_peers: Vec<String>,
    /// The [`raft_address`] advertised to peers.
    pub(crate) advertised: String,
    /// This server's address in `--initial-cluster`, if listed. Only set on the first start.
    pub(crate) listed: Option<String>,
    pub(crate) bootstrap_mode: BootstrapMode,
    /// Whether the server is starting as a witness.
    pub(crate) is_witness: bool,
}

/// The bootstrap mode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum BootstrapMode {
    /// Bootstraps a new cluster. `voters` holds each initial member's node ID and address.
    Founder { me: u64, voters: Vec<(u64, String)> },
    /// Joins an existing cluster and requests its identity from `others` (`host:port` each).
    Joiner { others: Vec<String> },
    /// Restarts with the identity in its data directory. `others` are peer address hints.
    Known { others: Vec<String> },
}

impl ServerConfig {
    /// Returns the request timeout. As in etcd, it is five seconds for queueing and disk I/O, plus
    /// two election timeouts for a leader change.
    #[must_use]
    pub fn request_timeout(&self) -> Duration {
        Duration::from_secs(5) + 2 * self.election_timeout
    }

    /// Like [`validate`](Self::validate). Skips the bootstrap checks if the data directory already
    /// has an identity (`is_known`).
    pub(crate) fn check(&self, is_known: bool) -> Result<Checked, ConfigError> {
        self.check_times()?;
        self.check_limits()?;
        if self.listen_client_urls.is_empty() {
            return Err(ConfigError::new("listen-client-urls", "must not be empty"));
        }
        let (tls, plain): (Vec<String>, Vec<String>) =
            self.listen_client_urls.iter().cloned().partition(|url| Url::parse(url).is_tls());
        let listen_clients = addresses_or_none("listen-client-urls", &plain)?;
        let listen_clients_tls = addresses_or_none("listen-client-urls", &tls)?;
        addresses_or_none("advertise-client-urls", &self.advertise_client_urls)?;
        let listen_peers = self.peer_addresses()?;
        let mut taken = listen_clients.iter().chain(&listen_clients_tls);
        if let Some(taken) = taken.find(|at| listen_peers.contains(at) && !at.ends_with(":0")) {
            let why = format!("{taken} is already used by --listen-client-urls");
            return Err(ConfigError::new("listen-peer-urls", why));
        }
        let advertised = match &*self.initial_advertise_peer_urls {
            [] => listen_peers[0].clone(),
            urls => checked_address("initial-advertise-peer-urls", urls)?,
        };
        let members = self.members()?;
        let listed = members.iter().find(|(name, _)| *name == self.name);
        let (bootstrap_mode, listed) = if is_known {
            let others = members.iter().filter(|(name, _)| *name != self.name);
            let others = others
                .flat_map(|(_, urls)| urls)
                .filter_map(|url| Url::parse(url).tcp_address().ok());
            (BootstrapMode::Known { others: others.map(str::to_owned).collect() }, None)
        } else {
            let listed =
                listed.map(|(_, urls)| checked_address("initial-cluster", urls)).transpose()?;
            (self.bootstrap_mode(&members)?, listed)
        };
        if listed.as_ref().is_some_and(|listed| ports(listed) != ports(&advertised)) {
            return Err(ConfigError::other_address(self));
        }
        Ok(Checked {
            members,
            listen_clients,
            listen_clients_tls,
            listen_peers,
            advertised,
            listed,
            bootstrap_mode,
            is_witness: false,
        })
    }

    /// The peer listen addresses. As for clients, a wildcard covers other addresses with its port.
    fn peer_addresses(&self) -> Result<Vec<String>, ConfigError> {
        let flag = "listen-peer-urls";
        let all = tcp_addresses(flag, &self.listen_peer_urls)?;
        let urls = self.listen_peer_urls.iter().filter(|url| !url.trim().is_empty());
        if urls.clone().any(|url| Url::parse(url).is_tls())
            && !urls.clone().all(|url| Url::parse(url).is_tls())
        {
            return Err(ConfigError::new(flag, "must be either all http:// or all https://"));
        }
        let mut addresses: Vec<String> = Vec::new();
        for address in &all {
            let port = Url::parse(address).port().unwrap_or_default();
            let wildcards = ["0.0.0.0", "[::]"].map(|host| format!("{host}:{port}"));
            let address = all.iter().find(|it| wildcards.contains(it)).unwrap_or(address);
            if !addresses.contains(address) {
                addresses.push(address.clone());
            }
        }
        Ok(addresses)
    }

    fn bootstrap_mode(
        &self,
        members: &[(String, Vec<String>)],
    ) -> Result<BootstrapMode, ConfigError> {
        if VOTERS_MAX < members.len() && self.initial_cluster_state == "new" {
            let why = format!("lists {} members, but the maximum is {VOTERS_MAX}", members.len());
            return Err(ConfigError::new("initial-cluster", why));
        }
        let mut addresses = Vec::new();
        for (name, urls) in members {
            addresses.push((name, checked_address("initial-cluster", urls)?));
        }
        if self.initial_cluster_state == "existing" {
            let others = addresses.into_iter().filter(|(name, _)| **name != self.name);
            let others: Vec<String> = others.map(|(_, address)| address).collect();
            if others.is_empty() {
                let why = "must list at least one other member to join an existing cluster";
                return Err(ConfigError::new("initial-cluster", why));
            }
            return Ok(BootstrapMode::Joiner { others });
        }
        let voters = (1..).zip(addresses);
        let voters: Vec<_> = voters.map(|(number, (name, at))| (number, name, at)).collect();
        let Some(&(me, ..)) = voters.iter().find(|(_, name, _)| **name == self.name) else {
            let why = format!("does not include this server's --name {:?}", self.name);
            return Err(ConfigError::new("initial-cluster", why));
        };
        let voters = voters.into_iter().map(|(number, _, at)| (number, at)).collect();
        Ok(BootstrapMode::Founder { me, voters })
    }

    fn check_times(&self) -> Result<(), ConfigError> {
        let (heartbeat, election) = (self.heartbeat_interval, self.election_timeout);
        if heartbeat.is_zero() {
            return Err(ConfigError::new("heartbeat-interval", "must not be 0"));
        }
        // etcd's rule: a leader must be able to miss a few heartbeats without being replaced.
        if election < 5 * heartbeat {
            let why = format!(
                "{} ms is less than five times --heartbeat-interval ({} ms)",
                election.as_millis(),
                heartbeat.as_millis()
            );
            return Err(ConfigError::new("election-timeout", why));
        }
        // etcd has the same limit.
        if Duration::from_secs(50) < election {
            let why = format!("{} ms exceeds the maximum of 50000 ms", election.as_millis());
            return Err(ConfigError::new("election-timeout", why));
        }
        Ok(())
    }

    fn check_limits(&self) -> Result<(), ConfigError> {
        if !(1..=REQUEST_BYTES_MAX).contains(&self.max_request_bytes) {
            return Err(ConfigError::new("max-request-bytes", "must be from 1 to 33554432"));
        }
        if self.max_txn_ops == 0 {
            return Err(ConfigError::new("max-txn-ops", "must not be 0"));
        }
        if self.max_concurrent_streams == 0 {
            return Err(ConfigError::new("max-concurrent-streams", "must not be 0"));
        }
        if !(8 << 10..=2 << 30).contains(&self.log_segment_bytes) {
            return Err(ConfigError::new("log-segment-bytes", "must be from 8192 to 2147483648"));
        }
        if self.log_bytes_max < self.log_keep_bytes {
            let why = format!("must not exceed --log-bytes-max ({})", self.log_bytes_max);
            return Err(ConfigError::new("log-keep-bytes", why));
        }
        if 500_000 < self.lease_reads_drift_ppm {
            let flag = "experimental-lease-reads-drift-ppm";
            return Err(ConfigError::new(flag, "must be from 0 to 500000"));
        }
        match self.initial_cluster_state.as_str() {
            "new" | "existing" => Ok(()),
            other => {
                let why = format!("must be new or existing, not {other:?}");
                Err(ConfigError::new("initial-cluster-state", why))
            }
        }
    }

    fn advertised_urls(&self) -> &[String] {
        match &*self.initial_advertise_peer_urls {
            [] => self.listen_peer_urls.get(..1).unwrap_or_default(),
            urls => urls,
        }
    }

    /// Parses `--initial-cluster`, sorted by name. Returns only this server if the flag is empty.
    pub(crate) fn members(&self) -> Result<Vec<(String, Vec<String>)>, ConfigError> {
        let wrong = |why: String| Err(ConfigError::new("initial-cluster", why));
        if self.name.is_empty() {
            return Err(ConfigError::new("name", "must not be empty"));
        }
        if self.initial_cluster.is_empty() {
            return Ok(vec![(self.name.clone(), self.advertised_urls().to_vec())]);
        }
        let mut members: Vec<(String, Vec<String>)> = Vec::new();
        let parts = self.initial_cluster.split(',').map(str::trim);
        for part in parts.filter(|part| !part.is_empty()) {
            let pair = part.split_once('=').map(|(name, url)| (name.trim(), url.trim()));
            let Some((name, url)) = pair.filter(|(name, _)| !name.is_empty()) else {
                return wrong(format!("{part:?} is not of the form name=URL"));
            };
            if members.iter().any(|(_, urls)| urls.iter().any(|known| known == url)) {
                return wrong(format!("{url} is listed more than once"));
            }
            match members.iter_mut().find(|(known, _)| known == name) {
                Some((_, urls)) => urls.push(url.to_owned()),
                None => members.push((name.to_owned(), vec![url.to_owned()])),
            }
        }
        members.sort();
        Ok(members)
    }
}

/// The message prefix that names the flag responsible for a Raft startup error, if any.
pub(crate) const fn flag_at_fault(error: &kontiki::StartError) -> &'static str {
    match error {
        kontiki::StartError::Listen { .. } => "--listen-peer-urls: ",
        _ => "",
    }
}

/// A member's address in the Raft membership: the `host:port` of each HTTP URL, sorted and separated
/// by commas. It validates nothing, so that the address of a stored member never changes.
pub(crate) fn raft_address(urls: &[String]) -> String {
    let urls = urls.iter().map(|url| Url::parse(url)).filter(|url| url.is_http());
    let addresses: BTreeSet<&str> = urls.map(Url::authority).collect();
    Vec::from_iter(addresses).join(",")
}

/// Each `host:port` of a [`raft_address`].
pub(crate) fn alternatives(address: &str) -> impl Iterator<Item = &str> {
    address.split(',')
}

/// The sorted ports, one for each alternative.
fn ports(address: &str) -> Vec<u16> {
    let mut ports: Vec<_> = alternatives(address).filter_map(|at| Url::parse(at).port()).collect();
    ports.sort_unstable();
    ports
}

/// Validates one member's peer URLs, and returns its [`raft_address`].
fn checked_address(flag: &'static str, urls: &[String]) -> Result<String, ConfigError> {
    tcp_addresses(flag, urls).map(|_| raft_address(urls))
}

/// Parses a list of TCP URLs that must not be empty.
fn tcp_addresses(flag: &'static str, urls: &[String]) -> Result<Vec<String>, ConfigError> {
    let addresses = parse_each(flag, urls, |url| url.tcp_address().map(str::to_owned))?;
    if addresses.is_empty() {
        return Err(ConfigError::new(flag, "must not be empty"));
    }
    Ok(addresses)
}

/// Parses client URLs, which may name Unix sockets.
fn addresses_or_none(flag: &'static str, urls: &[String]) -> Result<Vec<String>, ConfigError> {
    parse_each(flag, urls, |url| match url.socket_path() {
        Some("") => Err("must include the path of the socket"),
        Some(path) => Ok(format!("{UNIX_PREFIX}{path}")),
        None => url.tcp_address().map(str::to_owned),
    })
}

fn parse_each(
    flag: &'static str,
    urls: &[String],
    parse: fn(Url<'_>) -> Result<String, &'static str>,
) -> Result<Vec<String>, ConfigError> {
    let address = |url: &String| {
        parse(Url::parse(url)).map_err(|why| ConfigError::new(flag, format!("{url:?} {why}")))
    };
    // Ignore empty items left by extra commas.
    let urls = urls.iter().filter(|url| !url.trim().is_empty());
    let mut addresses: Vec<String> = urls.map(address).collect::<Result<_, _>>()?;
    let mut seen = BTreeSet::new();
    addresses.retain(|address| address.ends_with(":0") || seen.insert(address.clone()));
    Ok(addresses)
}

/// Parses `--listen-metrics-urls`, which may be empty.
pub(crate) fn metrics_addresses(urls: &[String]) -> Result<Vec<String>, ConfigError> {
    addresses_or_none("listen-metrics-urls", urls)
}

/// Parses `--listen-client-http-urls`, which may be empty.
pub(crate) fn http_addresses(urls: &[String]) -> Result<Vec<String>, ConfigError> {
    addresses_or_none("listen-client-http-urls", urls)
}

#[cfg(test)]
impl ServerConfig {
    /// The configuration of a single member in a unit test.
    pub(crate) fn on_free_ports(data_dir: &std::path::Path) -> Self {
        let urls = || vec!["http://127.0.0.1:0".into()];
        Self {
            data_dir: data_dir.to_owned(),
            listen_client_urls: urls(),
            listen_peer_urls: urls(),
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::members::MemberRegistry;

    fn three() -> ServerConfig {
        ServerConfig {
            name: "b".to_owned(),
            initial_advertise_peer_urls: vec!["http://h2:2380".to_owned()],
            initial_cluster: "c=http://h3:2380,a=http://h1:2380,b=http://h2:2380".to_owned(),
            ..ServerConfig::default()
        }
    }

    #[test]
    fn the_defaults_configure_a_single_member_cluster() {
        let checked = ServerConfig::default().check(false).unwrap();
        let voters = vec![(1, "localhost:2380".to_owned())];
        assert_eq!(checked.bootstrap_mode, BootstrapMode::Founder { me: 1, voters });
        assert_eq!(checked.listen_clients, ["localhost:2379"]);
        assert_eq!(
            MemberRegistry::from_config(&ServerConfig::default(), &checked).me().node.get(),
            1
        );
        assert_eq!(ServerConfig::default().request_timeout(), Duration::from_secs(7));
    }

    #[test]
    fn members_and_their_addresses_are_sorted_by_name() {
        let checked = three().check(false).unwrap();
        let voters = ["h1:2380", "h2:2380", "h3:2380"].map(str::to_owned);
        let voters = (1..).zip(voters).collect();
        assert_eq!(checked.bootstrap_mode, BootstrapMode::Founder { me: 2, voters });
        assert_eq!(MemberRegistry::from_config(&three(), &checked).me().node.get(), 2);
    }

    /// The identity comes from the data directory. These flags only apply to the first start.
    #[test]
    fn bootstrap_flags_are_ignored_by_an_initialized_server() {
        let changes: [Change; 5] = [
            |c| c.initial_advertise_peer_urls = vec!["http://h9:1".into()],
            |c| c.initial_cluster = "a=http://h1:2380".into(),
            |c| c.initial_cluster = (1..10).map(|n| format!("{n}=http://h:{n},")).collect(),
            |c| {
                c.initial_cluster.clear();
                c.initial_cluster_state = "existing".into();
            },
            |c| c.name = "renamed".into(),
        ];
        for change in changes {
            let mut config = three();
            change(&mut config);
            assert!(matches!(
                config.check(true).unwrap().bootstrap_mode,
                BootstrapMode::Known { .. }
            ));
        }
    }

    #[test]
    fn a_joining_member_contacts_its_peers() {
        let mut config = three();
        config.initial_cluster_state = "existing".to_owned();
        let others = vec!["h1:2380".to_owned(), "h3:2380".to_owned()];
        assert_eq!(config.check(false).unwrap().bootstrap_mode, BootstrapMode::Joiner { others });
        // A joining server may omit itself from the list.
        config.name = "d".to_owned();
        config.initial_advertise_peer_urls = vec!["http://h4:2380".to_owned()];
        let BootstrapMode::Joiner { others } = config.check(false).unwrap().bootstrap_mode else {
            panic!("expected a joining server")
        };
        assert_eq!(others.len(), 3);
        config.initial_cluster = "d=http://h4:2380".to_owned();
        let error = config.validate().unwrap_err().to_string();
        let why = "must list at least one other member to join an existing cluster";
        assert_eq!(error, format!("--initial-cluster: {why}"));
    }

    /// Multi-line values in YAML and systemd unit files look like this.
    #[test]
    fn whitespace_and_extra_commas_in_url_lists_are_ignored() {
        let mut config = three();
        config.initial_cluster =
            "a = http://h1:2380 ,\n b=http://h2:2380/, c=http://h3:2380,".into();
        config.initial_advertise_peer_urls = vec![" http://h2:2380".into(), String::new()];
        config.listen_client_urls = vec!["http://h2:2379 ".into(), " ".into()];
        let (seen, plain) = (config.check(false).unwrap(), three().check(false).unwrap());
        assert_eq!(
            (&seen.bootstrap_mode, &seen.advertised),
            (&plain.bootstrap_mode, &plain.advertised)
        );
        let me = |checked| MemberRegistry::from_config(&config, checked).me();
        assert_eq!(me(&seen), me(&plain));
        assert_eq!(seen.listen_clients, ["h2:2379"]);
    }

    #[test]
    fn client_and_peer_ports_must_differ() {
        let mut config = three();
        config.listen_peer_urls = config.listen_client_urls.clone();
        let error = config.validate().unwrap_err().to_string();
        assert!(error.ends_with("is already used by --listen-client-urls"), "{error}");
    }

    #[test]
    fn an_invalid_setting_is_rejected_with_its_flag_name() {
        let cases: &[(Change, &str)] = &[
            (|c| c.name.clear(), "--name: must not be empty"),
            (
                |c| c.name = "x".into(),
                "--initial-cluster: does not include this server's --name \"x\"",
            ),
            (
                |c| c.initial_advertise_peer_urls = vec!["http://h9:1".into()],
                "--initial-cluster: lists http://h2:2380 for \"b\", \
                 but --initial-advertise-peer-urls is http://h9:1",
            ),
            (
                |c| c.initial_cluster = "a".into(),
                "--initial-cluster: \"a\" is not of the form name=URL",
            ),
            (
                |c| c.initial_cluster = "b=http://h2:1,c=http://h2:1".into(),
                "--initial-cluster: http://h2:1 is listed more than once",
            ),
            (
                |c| c.initial_cluster = (1..9).map(|n| format!("{n}=http://h:{n},")).collect(),
                "--initial-cluster: lists 8 members, but the maximum is 7",
            ),
            (
                |c| c.initial_cluster = "b=http://h2:2380,b=http://h3:2380".into(),
                "--initial-cluster: lists http://h2:2380,http://h3:2380 for \"b\", \
                 but --initial-advertise-peer-urls is http://h2:2380",
            ),
            (|c| c.listen_client_urls.clear(), "--listen-client-urls: must not be empty"),
            (
                |c| c.listen_client_urls = vec!["localhost:1".into()],
                "--listen-client-urls: \"localhost:1\" is missing the http:// or https:// scheme",
            ),
            (
                |c| c.listen_peer_urls = vec!["ftp://h:1".into()],
                "--listen-peer-urls: \"ftp://h:1\" must begin with http:// or https://",
            ),
            (
                |c| c.listen_peer_urls = vec!["http://h".into()],
                "--listen-peer-urls: \"http://h\" must include a host and a port",
            ),
            (
                |c| c.advertise_client_urls = vec!["http://h:1/x".into()],
                "--advertise-client-urls: \"http://h:1/x\" must not contain a path, query, \
                 fragment or credentials",
            ),
            (
                |c| c.heartbeat_interval = Duration::from_millis(201),
                "--election-timeout: 1000 ms is less than five times \
                 --heartbeat-interval (201 ms)",
            ),
            (
                |c| c.election_timeout = Duration::from_secs(51),
                "--election-timeout: 51000 ms exceeds the maximum of 50000 ms",
            ),
        ];
        assert_refused(cases);
    }

    #[test]
    fn an_invalid_limit_is_rejected_with_its_flag_name() {
        assert_refused(&[
            (|c| c.max_request_bytes = 0, "--max-request-bytes: must be from 1 to 33554432"),
            (
                |c| c.log_segment_bytes = 4096,
                "--log-segment-bytes: must be from 8192 to 2147483648",
            ),
            (
                |c| c.log_keep_bytes = c.log_bytes_max + 1,
                "--log-keep-bytes: must not exceed --log-bytes-max (1073741824)",
            ),
            (
                |c| c.lease_reads_drift_ppm = 500_001,
                "--experimental-lease-reads-drift-ppm: must be from 0 to 500000",
            ),
            (
                |c| c.initial_cluster_state = "old".into(),
                "--initial-cluster-state: must be new or existing, not \"old\"",
            ),
        ]);
    }

    type Change = fn(&mut ServerConfig);

    fn assert_refused(cases: &[(Change, &str)]) {
        for (change, message) in cases {
            let mut config = three();
            change(&mut config);
            assert_eq!(config.validate().unwrap_err().to_string(), *message);
        }
    }
}
