//! Probes the peers with `https://` URLs until all of them can be verified. See [`HttpsPeers`].

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::future::join_all;
use kontiki::{Raft, StateMachine, transport::DiscoverError};
use tokio::time::{self, Instant};

use super::{bootstrap::discover, run_blocking};
use crate::{
    ServerConfig, ServerOptions,
    net::{https_peers::HttpsPeers, tls::Protection},
    storage::data_dir::Marker,
};

const PROBE_INTERVAL: Duration = Duration::from_secs(5);
const WARNING_INTERVAL: Duration = Duration::from_mins(10);

/// Whether a member verifies all such peers from its start. Blocks.
pub(super) fn is_enforced(config: &ServerConfig, options: &ServerOptions, has_data: bool) -> bool {
    !options.peer_tls.allows_plain_text
        && (!has_data || Marker::verifies_peers(&config.data_dir).is_set().unwrap_or(true))
}

/// Returns the task that probes the peers, which ends at once if there is nothing to find out.
pub(super) fn task<S: StateMachine>(
    raft: Raft<S>,
    protection: &Protection,
    config: &ServerConfig,
    options: &ServerOptions,
) -> impl Future<Output = ()> + Send + use<S> {
    let peers = protection.https_peers.clone().filter(|peers| !peers.is_enforced());
    let marker = Marker::verifies_peers(&config.data_dir);
    let may_enforce = !options.peer_tls.allows_plain_text;
    async move {
        let Some(peers) = peers else { return };
        if !probe_until_verified(&raft, &peers, may_enforce).await {
            return;
        }
        peers.enforce();
        if let Err(error) = run_blocking(move || marker.set()).await {
            tracing::warn!(%error, "cannot record that all peers pass TLS verification");
        }
        tracing::info!(
            "all https:// peers pass verification; enforcing TLS for new connections. Restart this \
             member to close the earlier ones"
        );
    }
}

/// Returns `false` if the node stops first.
async fn probe_until_verified<S: StateMachine>(
    raft: &Raft<S>,
    peers: &Arc<HttpsPeers>,
    may_enforce: bool,
) -> bool {
    let mut warned = BTreeSet::new();
    let mut warned_since = Instant::now();
    while let Ok(status) = raft.status().await {
        let addresses: Vec<String> = (status.membership.members.iter())
            .filter(|member| member.id != status.identity.id && peers.includes(&member.address))
            .map(|member| member.address.to_string())
            .collect();
        let errors = join_all(addresses.iter().map(|address| probe(peers, address))).await;
        if WARNING_INTERVAL <= warned_since.elapsed() {
            warned.clear();
            warned_since = Instant::now();
        }
        let mut passed = Vec::new();
        for (address, error) in addresses.iter().zip(errors) {
            match error {
                None => passed.push(address.clone()),
                Some(error) if warned.insert((address.clone(), error.clone())) => tracing::warn!(
                    address,
                    error,
                    "an https:// peer fails TLS verification, so connections to it are unverified \
                     or plaintext; see docs/operations/tls.md",
                ),
                Some(_) => {}
            }
        }
        if may_enforce && passed.len() == addresses.len() {
            return true;
        }
        peers.set_passed(&passed);
        time::sleep(PROBE_INTERVAL).await;
    }
    false
}

/// Returns the error, if any. In TLS 1.3, only a response shows that the peer accepts this member.
async fn probe(peers: &HttpsPeers, address: &String) -> Option<String> {
    let address = std::slice::from_ref(address);
    match discover(address, address, Duration::ZERO, Some(peers.verifying())).await {
        Err(DiscoverError::Unreachable { why, .. }) => Some(why),
        _ => None,
    }
}
