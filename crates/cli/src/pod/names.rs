//! The names and URLs of a StatefulSet's pods, derived from those of the local pod.

use crate::failure::Failure;

#[derive(Clone, Debug)]
pub(super) struct Names {
    /// The name of the StatefulSet.
    pub(super) set: String,
    /// The ordinal of the local pod.
    pub(super) ordinal: u32,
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
    pub(super) fn new(pod: &str, peer_url: &str, client_url: &str) -> Result<Self, Failure> {
        let (set, ordinal) = split_pod(pod).ok_or_else(|| {
            Failure::usage(format!("--name {pod}: expected a StatefulSet's pod, such as kontiki-0"))
        })?;
        let pattern = |url: &str| match split_url(url) {
            Some((scheme, host, rest)) if host == pod && !rest.contains(',') => {
                Ok(Pattern { scheme: scheme.to_owned(), rest: rest.to_owned() })
            }
            _ => Err(Failure::usage(format!("{url}: expected one URL of the host {pod}.DOMAIN"))),
        };
        let (peer, client) = (pattern(peer_url)?, pattern(client_url)?);
        Ok(Self { set: set.to_owned(), ordinal, peer, client })
    }

    pub(super) fn peer_url(&self, ordinal: u32) -> String {
        self.url(&self.peer, ordinal)
    }

    pub(super) fn client_url(&self, ordinal: u32) -> String {
        self.url(&self.client, ordinal)
    }

    fn url(&self, Pattern { scheme, rest }: &Pattern, ordinal: u32) -> String {
        format!("{scheme}://{}-{ordinal}.{rest}", self.set)
    }

    /// The value of `--initial-cluster` that lists the first `count` pods.
    pub(super) fn initial_cluster(&self, count: u32) -> String {
        let member = |ordinal| format!("{}-{ordinal}={}", self.set, self.peer_url(ordinal));
        (0..count).map(member).collect::<Vec<_>>().join(",")
    }

    /// The pod of a member. A member has no name until it has started, and a restored member may
    /// have an outdated URL.
    pub(super) fn ordinal_of(&self, name: &str, peer_urls: &[String]) -> Option<u32> {
        let urls = peer_urls.iter().filter_map(|url| split_url(url));
        let hosts = urls.filter(|(.., rest)| *rest == self.peer.rest).map(|(_, host, _)| host);
        let mut pods = hosts.chain([name]).filter_map(split_pod);
        pods.find(|(set, _)| *set == self.set).map(|(_, ordinal)| ordinal)
    }
}

fn split_pod(pod: &str) -> Option<(&str, u32)> {
    let (set, ordinal) = pod.rsplit_once('-')?;
    Some((set, ordinal.parse().ok()?))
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
        let names = Names::new("a-b-1", "https://a-b-1.p:2380", "http://a-b-1.p:2379").unwrap();
        assert_eq!((&*names.set, names.ordinal), ("a-b", 1));
        assert_eq!(names.client_url(4), "http://a-b-4.p:2379");
        let both = "a-b-0=https://a-b-0.p:2380,a-b-1=https://a-b-1.p:2380";
        assert_eq!(names.initial_cluster(2), both);
        let ordinal = |name, url: &str| names.ordinal_of(name, &[url.to_owned()]);
        assert_eq!(ordinal("", "https://a-b-3.p:2380"), Some(3));
        assert_eq!(ordinal("a-b-3", "http://localhost:2380"), Some(3));
        assert_eq!(ordinal("replica", "https://a-b-3.elsewhere:2380"), None);
        assert_eq!(ordinal("c-3", "https://c-3.p:2380"), None);
    }

    #[test]
    fn a_name_or_url_of_another_form_is_rejected() {
        for (pod, url) in [("a", "http://a.p:1"), ("a-0", "http://a-1.p:1"), ("a-0", "a-0.p:1")] {
            assert!(Names::new(pod, url, url).unwrap_err().is_usage());
        }
    }
}
