//! The names and URLs of a StatefulSet's pods, derived from those of the local pod.

use std::net::IpAddr;

use kontiki_server::Url;

use super::plan::Slot;
use crate::failure::Failure;

/// Follows the name of the data pods' StatefulSet in the name of the witness's pod.
const WITNESS_SUFFIX: &str = "-witness-0";

#[derive(Clone, Debug)]
pub(super) struct Names {
    /// The name of the data pods' StatefulSet.
    pub(super) set: String,
    /// The local pod.
    pub(super) me: Slot,
    peer: Pattern,
    client: Pattern,
    /// The peer domain from which the release is being moved.
    pub(super) previous_domain: Option<String>,
}

/// A URL without the pod name that starts its host.
#[derive(Clone, Debug)]
struct Pattern {
    scheme: String,
    domain: String,
    port: u16,
}

impl Names {
    pub(super) fn new(
        pod: &str,
        is_witness: bool,
        peer_url: &str,
        client_url: &str,
    ) -> Result<Self, Failure> {
        let (set, me) = split_pod(pod, is_witness).ok_or_else(|| {
            let suffix = if is_witness { WITNESS_SUFFIX } else { "-0" };
            Failure::usage(format!(
                "--name {pod}: expected a StatefulSet's pod, such as kontiki{suffix}"
            ))
        })?;
        let pattern = |url: &str| match split_url(url) {
            Some((host, pattern)) if host == pod && !url.contains(',') => Ok(pattern),
            _ => Err(Failure::usage(format!(
                "{url}: expected one URL of the host {pod}.DOMAIN:PORT"
            ))),
        };
        let (peer, client) = (pattern(peer_url)?, pattern(client_url)?);
        Ok(Self { set: set.to_owned(), me, peer, client, previous_domain: None })
    }

    pub(super) fn pod(&self, slot: Slot) -> String {
        match slot {
            Slot::Data(ordinal) => format!("{}-{ordinal}", self.set),
            Slot::Witness => format!("{}{WITNESS_SUFFIX}", self.set),
        }
    }

    pub(super) fn peer_url(&self, slot: Slot) -> String {
        self.url(&self.peer, slot)
    }

    pub(super) fn client_url(&self, slot: Slot) -> String {
        self.url(&self.client, slot)
    }

    pub(super) fn peer_address(&self, slot: Slot) -> String {
        self.address(&self.peer, slot)
    }

    pub(super) fn client_address(&self, slot: Slot) -> String {
        self.address(&self.client, slot)
    }

    pub(super) const fn peer_port(&self) -> u16 {
        self.peer.port
    }

    /// The domain of the pods' peer URLs, which includes the release's name and namespace.
    pub(super) fn domain(&self) -> &str {
        &self.peer.domain
    }

    /// Whether the client port uses TLS.
    pub(super) fn uses_tls(&self) -> bool {
        self.client.scheme == "https"
    }

    fn url(&self, pattern: &Pattern, slot: Slot) -> String {
        format!("{}://{}", pattern.scheme, self.address(pattern, slot))
    }

    fn address(&self, Pattern { domain, port, .. }: &Pattern, slot: Slot) -> String {
        format!("{}.{domain}:{port}", self.pod(slot))
    }

    /// The value of `--initial-cluster` that lists the first `count` data pods, and a local witness.
    pub(super) fn initial_cluster(&self, count: u32) -> String {
        let member = |slot| format!("{}={}", self.pod(slot), self.peer_url(slot));
        let witness = Some(self.me).filter(|me| *me == Slot::Witness);
        (0..count).map(Slot::Data).chain(witness).map(member).collect::<Vec<_>>().join(",")
    }

    /// The pod of a member. A member has no name until it has started, and a restored member may
    /// have an outdated URL. The URL of a pod in another domain belongs to another release, whose
    /// members can have the same names.
    pub(super) fn slot_of(&self, name: &str, peer_urls: &[String]) -> Option<Slot> {
        let urls = peer_urls.iter().filter_map(|url| split_url(url));
        let pods: Vec<_> =
            urls.filter_map(|(host, url)| Some((self.slot_named(host)?, url.domain))).collect();
        if pods.is_empty() {
            return self.slot_named(name);
        }
        let is_ours = |domain: &str| {
            domain == self.domain() || Some(domain) == self.previous_domain.as_deref()
        };
        pods.into_iter().find(|(_, domain)| is_ours(domain)).map(|(slot, _)| slot)
    }

    fn slot_named(&self, pod: &str) -> Option<Slot> {
        let mut readings = [split_pod(pod, false), split_pod(pod, true)].into_iter().flatten();
        readings.find(|(set, _)| *set == self.set).map(|(_, slot)| slot)
    }
}

/// The domain of a `host:port`, or the host if it has none.
pub(super) fn domain_of(address: &str) -> &str {
    let url = Url::parse(address);
    let host = url.host().unwrap_or(address);
    let is_ip = url.bare_host().is_some_and(|host| host.parse::<IpAddr>().is_ok());
    host.split_once('.').filter(|_| !is_ip).map_or(host, |(_, domain)| domain)
}

fn split_pod(pod: &str, is_witness: bool) -> Option<(&str, Slot)> {
    if is_witness {
        return Some((pod.strip_suffix(WITNESS_SUFFIX)?, Slot::Witness));
    }
    let (set, ordinal) = pod.rsplit_once('-')?;
    Some((set, Slot::Data(ordinal.parse().ok()?)))
}

/// Splits a URL into the first label of its host, and the rest.
fn split_url(url: &str) -> Option<(&str, Pattern)> {
    let url = Url::parse(url);
    let (label, domain) = url.host()?.split_once('.')?;
    let scheme = url.scheme()?.to_owned();
    Some((label, Pattern { scheme, domain: domain.to_owned(), port: url.port()? }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_are_recognized_by_url_or_name() {
        let names =
            Names::new("a-b-1", false, "https://a-b-1.p:2380", "http://a-b-1.p:2379").unwrap();
        assert_eq!((&*names.set, names.me), ("a-b", Slot::Data(1)));
        assert_eq!(names.client_url(Slot::Data(4)), "http://a-b-4.p:2379");
        let both = "a-b-0=https://a-b-0.p:2380,a-b-1=https://a-b-1.p:2380";
        assert_eq!(names.initial_cluster(2), both);
        let slot = |name, url: &str| names.slot_of(name, &[url.to_owned()]);
        assert_eq!(slot("", "https://a-b-3.p:2380"), Some(Slot::Data(3)));
        assert_eq!(slot("a-b-3", "http://localhost:2380"), Some(Slot::Data(3)));
        assert_eq!(slot("replica", "https://a-b-3.elsewhere:2380"), None);
        assert_eq!(slot("c-3", "https://c-3.p:2380"), None);
    }

    #[test]
    fn a_pod_of_another_namespace_is_recognized_only_during_a_move() {
        let mut names = Names::new("a-1", false, "http://a-1.new:2", "http://a-1.new:1").unwrap();
        let urls = ["http://a-2.old:2".to_owned()];
        assert_eq!(names.slot_of("a-2", &urls), None);
        names.previous_domain = Some("old".to_owned());
        assert_eq!(names.slot_of("a-2", &urls), Some(Slot::Data(2)));
    }

    #[test]
    fn a_host_without_a_domain_is_its_own_domain() {
        let addresses = ["a-0.p.ns.svc:1", "localhost:1", "10.0.0.1:1", "[::ffff:10.0.0.1]:1"];
        let domains = ["p.ns.svc", "localhost", "10.0.0.1", "[::ffff:10.0.0.1]"];
        assert_eq!(addresses.map(domain_of), domains);
    }

    #[test]
    fn a_witness_finds_the_data_pods() {
        let url = "http://a-witness-0.p:1";
        let names = Names::new("a-witness-0", true, url, url).unwrap();
        assert_eq!(names.initial_cluster(1), format!("a-0=http://a-0.p:1,a-witness-0={url}"));
        assert_eq!(names.slot_of("", &[url.to_owned()]), Some(Slot::Witness));
        // The name of a release may end in `-witness`.
        let names = Names::new("a-witness-0", false, url, url).unwrap();
        assert_eq!(names.slot_of("", &[url.to_owned()]), Some(Slot::Data(0)));
    }

    #[test]
    fn a_name_or_url_of_another_form_is_rejected() {
        for (pod, url) in [("a", "http://a.p:1"), ("a-0", "http://a-1.p:1"), ("a-0", "a-0.p:1")] {
            assert!(Names::new(pod, false, url, url).unwrap_err().is_usage());
        }
    }
}
