//! Finds out which cluster a data directory or a running server belongs to, without credentials.

use std::{net::SocketAddr, path::Path, time::Duration};

use kontiki::{
    Identity, RealDisk,
    transport::{DiscoverError, Discovered},
};

use crate::{
    config::alternatives,
    storage::data_dir::{Marker, PublishedIdentity, log_dir},
};

/// Where the member in a data directory last ran.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Origin {
    /// The Raft cluster ID.
    pub cluster: u64,
    /// The `host:port` addresses under which its peers know the member. It is empty after a rebuild
    /// or a restore that left no peers, until the member has run again.
    pub peer_addresses: Vec<String>,
}

impl Origin {
    /// Returns `None` if the directory has no readable identity. Performs blocking I/O.
    #[must_use]
    pub fn of(data_dir: &Path) -> Option<Self> {
        let Identity { cluster, node, genesis, .. } =
            Identity::of_dir(&RealDisk, &log_dir(data_dir)).ok()??;
        let address = if Marker::rebuilt(data_dir).is_set().unwrap_or(false) {
            None
        } else if let Some(published) = PublishedIdentity::read(data_dir) {
            Some(published.peer_address)
        } else {
            // A witness publishes no address, and a data node does so only once it has a quorum.
            let member = genesis.member(node).filter(|_| 1 < genesis.members.len());
            member.map(|member| member.address.to_string())
        };
        let addresses = address.iter().flat_map(|address| alternatives(address));
        Some(Self { cluster, peer_addresses: addresses.map(str::to_owned).collect() })
    }
}

/// Asks the plaintext peer port at `server` whether its cluster has a member at the `host:port`
/// `address`. The request changes nothing, and all releases respond to it.
///
/// # Errors
///
/// Fails if the server does not respond.
pub async fn has_member_at(server: SocketAddr, address: &str) -> Result<bool, DiscoverError> {
    match Discovered::by_any(&[server.to_string()], &[address.to_owned()], Duration::ZERO, None)
        .await
    {
        Ok(_) | Err(DiscoverError::Bound { .. }) => Ok(true),
        Err(DiscoverError::NotAMember { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}
