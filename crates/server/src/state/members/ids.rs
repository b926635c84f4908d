//! Member and cluster IDs, and the peer URLs that they are derived from.
//!
//! The IDs equal etcd's, except that `https` URLs are hashed as `http` without `--etcd-member-ids`.
//! Raft node IDs are separate: founders are numbered from 1 by name, and each added member gets the
//! next number. A [rebuilt](crate::Rebuild) cluster gets a new ID, so that it rejects members of
//! the old one.
//!
//! Clients see IDs that derive from the `--initial-cluster-token` of the first start, or of the
//! restore. After a rebuild, the cluster ID equals the Raft cluster ID.

use std::sync::Arc;

use sha1::{Digest, Sha1};

use crate::config::{Url, alternatives, raft_address};

/// Normalizes peer URLs: sorted, without surrounding whitespace or a trailing slash.
pub(crate) fn canonical(urls: &[String]) -> Vec<String> {
    let urls = urls.iter().map(|url| url.trim()).filter(|url| !url.is_empty());
    let mut urls: Vec<String> =
        urls.map(|url| url.strip_suffix('/').unwrap_or(url).to_owned()).collect();
    urls.sort();
    urls
}

pub(super) fn with_scheme(url: &str, scheme: &str) -> String {
    format!("{scheme}://{}", Url::parse(url).authority())
}

/// A founder's ID. The scheme is fixed, so that the ID survives a switch to or from TLS.
pub(super) fn founder_id(sorted_urls: &[String], scheme: &str, token: &str) -> u64 {
    let urls: Vec<String> = sorted_urls.iter().map(|url| with_scheme(url, scheme)).collect();
    member_id(&urls, token)
}

/// Returns the address that peers connect to.
pub(crate) fn address(peer_urls: &[String]) -> Arc<str> {
    raft_address(peer_urls).into()
}

/// The inverse of [`address`], without TLS.
pub(super) fn urls_of(address: &str) -> Vec<String> {
    alternatives(address).map(|at| format!("http://{at}")).collect()
}

/// The first eight bytes of the SHA-1 of the sorted URLs and the token.
pub(super) fn member_id(sorted_urls: &[String], token: &str) -> u64 {
    digest_prefix(sorted_urls.iter().fold(Sha1::new(), Sha1::chain_update).chain_update(token))
}

/// The first eight bytes of the SHA-1 of the sorted member IDs.
pub(super) fn cluster_id(mut members: Vec<u64>) -> u64 {
    members.sort_unstable();
    let bytes = members.into_iter().map(u64::to_be_bytes);
    digest_prefix(bytes.fold(Sha1::new(), Sha1::chain_update))
}

/// The first eight bytes of the SHA-1 of `bytes`.
pub(crate) fn hash_of(bytes: &[u8]) -> u64 {
    digest_prefix(Sha1::new().chain_update(bytes))
}

fn digest_prefix(hash: Sha1) -> u64 {
    let digest = hash.finalize();
    digest.iter().take(8).fold(0, |number, &byte| number << 8 | u64::from(byte))
}
