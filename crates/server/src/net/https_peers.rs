//! How a member with a plaintext listener dials peers with `https://` URLs, as behind a TLS proxy.
//!
//! A cluster that an earlier release has created may depend on such peers not being verified. Its
//! members therefore verify a peer only after a probe has shown that this works.
//!
//! A peer's scheme comes from `--initial-cluster`. The scheme of this member's advertised URL
//! decides for an unlisted peer, and for all peers if this member's own entry is outdated.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard, PoisonError},
};

use kontiki_tls::{Connectors, Tls};

use crate::{
    ServerConfig,
    config::{Url, alternatives},
};

/// Which peers have `https://` URLs. The Raft membership has addresses without schemes.
#[derive(Debug)]
pub(crate) struct PeerSchemes {
    /// Whether each `host:port` of `--initial-cluster` is listed with `https://`.
    listed: BTreeMap<String, bool>,
    /// Peers that were added later are assumed to have this member's scheme.
    is_own_https: bool,
}

impl PeerSchemes {
    pub(crate) fn of(config: &ServerConfig) -> Self {
        let has_https = |urls: &[String]| urls.iter().any(|url| Url::parse(url).is_tls());
        let members = config.members().unwrap_or_default();
        let own = members.iter().find(|(name, _)| *name == config.name);
        let is_listed_https = own.map(|(_, urls)| has_https(urls));
        let is_own_https = match &*config.initial_advertise_peer_urls {
            [] => is_listed_https.unwrap_or(false),
            urls => has_https(urls),
        };
        // Operators rarely update the list when they change the scheme of a running cluster.
        let is_current = is_listed_https != Some(!is_own_https);
        let urls = members.iter().filter(|_| is_current).flat_map(|(_, urls)| urls);
        let listed = urls
            .map(|url| Url::parse(url))
            .filter_map(|url| Some((url.tcp_address().ok()?.to_owned(), url.is_tls())));
        Self { listed: listed.collect(), is_own_https }
    }

    pub(crate) fn is_own_https(&self) -> bool {
        self.is_own_https
    }

    pub(crate) fn has_https(&self) -> bool {
        self.is_own_https || self.listed.values().any(|is_https| *is_https)
    }

    fn is_https(&self, address: &str) -> bool {
        self.listed.get(address).copied().unwrap_or(self.is_own_https)
    }
}

/// Selects the TLS configuration for each outgoing peer connection.
#[derive(Debug)]
pub(crate) struct HttpsPeers {
    schemes: PeerSchemes,
    verifying: Tls,
    /// For all other peers. `None` means plaintext.
    optional: Option<Tls>,
    /// The addresses that have passed their latest probe, or `None` once all are verified.
    passed: Mutex<Option<BTreeSet<String>>>,
}

impl HttpsPeers {
    pub(crate) fn new(schemes: PeerSchemes, verifying: Tls, optional: Option<Tls>) -> Self {
        Self { schemes, verifying, optional, passed: Mutex::new(Some(BTreeSet::new())) }
    }

    pub(crate) fn verifying(&self) -> &Tls {
        &self.verifying
    }

    /// Whether a member with this Raft address has an `https://` URL.
    pub(crate) fn includes(&self, address: &str) -> bool {
        alternatives(address).any(|address| self.schemes.is_https(address))
    }

    pub(crate) fn is_enforced(&self) -> bool {
        self.passed().is_none()
    }

    pub(crate) fn enforce(&self) {
        *self.passed() = None;
    }

    /// Records the Raft addresses of the peers that a probe has verified.
    pub(crate) fn set_passed(&self, addresses: &[String]) {
        if let Some(passed) = &mut *self.passed() {
            let each = addresses.iter().flat_map(|address| alternatives(address));
            *passed = each.map(str::to_owned).collect();
        }
    }

    fn passed(&self) -> MutexGuard<'_, Option<BTreeSet<String>>> {
        self.passed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Connectors for HttpsPeers {
    fn select(&self, addresses: &[String]) -> Option<Tls> {
        let passed = self.passed();
        let is_verified = addresses.iter().any(|address| match &*passed {
            Some(passed) => passed.contains(address),
            None => self.schemes.is_https(address),
        });
        if is_verified { Some(self.verifying.clone()) } else { self.optional.clone() }
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tls::TlsOptions;

    use super::*;

    fn peers(advertised: &str, initial_cluster: &str) -> HttpsPeers {
        let config = ServerConfig {
            name: "a".to_owned(),
            initial_advertise_peer_urls: vec![advertised.to_owned()],
            initial_cluster: initial_cluster.to_owned(),
            ..ServerConfig::default()
        };
        let mut options = TlsOptions::default();
        options.skips_verification = true;
        HttpsPeers::new(PeerSchemes::of(&config), Tls::new(options).unwrap(), None)
    }

    fn verified(peers: &HttpsPeers) -> [bool; 3] {
        ["b:1", "c:1", "added:1"].map(|address| peers.select(&[address.to_owned()]).is_some())
    }

    #[test]
    fn the_dialed_url_decides_unless_the_list_is_outdated() {
        for (advertised, listed, expected) in [
            ("http", "http", [true, false, false]),
            ("https", "https", [true, false, true]),
            ("https", "http", [true; 3]),
            ("http", "https", [false; 3]),
        ] {
            let list = format!("a={listed}://a:1,b=https://b:1,c=http://c:1");
            let peers = peers(&format!("{advertised}://a:1"), &list);
            peers.enforce();
            assert_eq!(verified(&peers), expected, "{advertised} {listed}");
        }
    }

    #[test]
    fn probes_decide_until_verification_is_enforced() {
        let peers = peers("https://a:1", "a=https://a:1,b=https://b:1,c=https://c:1");
        assert_eq!(verified(&peers), [false; 3]);
        peers.set_passed(&["c:1,c:2".to_owned()]);
        assert_eq!(verified(&peers), [false, true, false]);
        peers.enforce();
        peers.set_passed(&[]);
        assert_eq!(verified(&peers), [true; 3]);
    }
}
