//! What a node reports about its cluster's application version.

use kontiki_raft::NodeId;

/// The application version of a cluster, as one node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct VersionStatus {
    /// The version as of the node's last applied entry. For a database, it is that of the schema.
    pub version: u32,
    /// The members that keep the cluster from moving to this node's newer version.
    pub waits_for: Vec<NodeId>,
}
