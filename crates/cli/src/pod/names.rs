//! The names and URLs of a StatefulSet's pods, derived from those of the local pod.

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
}

/// A URL without the pod name that starts its host.
#[derive(Clone, Debug)]
struct Pattern {
    scheme: String,
    /// The domain and the port, without the leading dot.
    rest: String,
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
            Some((scheme, host, rest)) if host == pod && !rest.contains(',') => {
                Ok(Pattern { scheme: scheme.to_owned(), rest: rest.to_owned() })
            }
            _ => Err(Failure::usage(format!("{url}: expected one URL of the host {pod}.DOMAIN"))),
        };
        let (peer, client) = (pattern(peer_url)?, pattern(client_url)?);
        Ok(Self { set: set.to_owned(), me, peer, client })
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

    fn url(&self, Pattern { scheme, rest }: &Pattern, slot: Slot) -> String {
        format!("{scheme}://{}.{rest}", self.pod(slot))
    }

    /// The value of `--initial-cluster` that lists the first `count` data pods, and a local witness.
    pub(super) fn initial_cluster(&self, count: u32) -> String {
        let member = |slot| format!("{}={}", self.pod(slot), self.peer_url(slot));
        let witness = Some(self.me).filter(|me| *me == Slot::Witness);
        (0..count).map(Slot::Data).chain(witness).map(member).collect::<Vec<_>>().join(",")
    }

    /// The pod of a member. A member has no name until it has started, and a restored member may
    /// have an outdated URL.
    pub(super) fn slot_of(&self, name: &str, peer_urls: &[String]) -> Option<Slot> {
        let urls = peer_urls.iter().filter_map(|url| split_url(url));
        let hosts = urls.filter(|(.., rest)| *rest == self.peer.rest).map(|(_, host, _)| host);
        let mut pods = hosts
            .chain([name])
            .flat_map(|pod| [split_pod(pod, false), split_pod(pod, true)])
            .flatten();
        pods.find(|(set, _)| *set == self.set).map(|(_, slot)| slot)
    }
}

fn split_pod(pod: &str, is_witness: bool) -> Option<(&str, Slot)> {
    if is_witness {
        return Some((pod.strip_suffix(WITNESS_SUFFIX)?, Slot::Witness));
    }
    let (set, ordinal) = pod.rsplit_once('-')?;
    Some((set, Slot::Data(ordinal.parse().ok()?)))
}

/// Splits a URL into the scheme, the first label of the host, and the rest.
fn split_url(url: &str) -> Option<(&str, &str, &str)> {
    let (scheme, address) = url.split_once("://")?;
    let (host, rest) = address.split_once('.')?;
    Some((scheme, host, rest))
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
