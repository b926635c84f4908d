//! Why a database has not migrated. The errors of requests contain it.

use kontiki_raft::NodeId;

/// A migration that was rolled back. The cluster keeps serving at its version, and tries again.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MigrationFailure {
    /// The version that the cluster has tried to reach.
    pub version: u32,
    /// A member on which the migration has failed. `None` if the attempt was not completed.
    pub node: Option<NodeId>,
    /// The cause.
    pub reason: String,
}
