//! The error of a node that cannot find the cluster to join.

use kontiki_raft::NodeId;

/// The error returned when a joining node cannot discover its identity.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DiscoverError {
    /// No peer responded.
    #[error("cannot reach any peer ({peers}): {why}")]
    Unreachable {
        /// The peer addresses that were tried.
        peers: String,
        /// The last error.
        why: String,
    },
    /// No member has this node's address.
    #[error(
        "no cluster member has the peer address {address}; add it first (with `kontiki members \
         add` or a membership change), then start it"
    )]
    NotAMember {
        /// This node's address.
        address: String,
    },
    /// The member at this address was started with a different data directory.
    #[error(
        "the member at {address} (Raft ID {}) was previously started with a different data \
         directory; start it with that directory, or replace the member",
        id.get()
    )]
    Bound {
        /// This node's address.
        address: String,
        /// The ID of the existing member.
        id: NodeId,
    },
    /// The peers belong to different clusters.
    #[error("the peers belong to different clusters ({0:016x} and {1:016x})")]
    Clusters(u64, u64),
}
