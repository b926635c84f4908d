//! The reasons for which a data directory is permanently barred from serving.

use kontiki_raft::NodeId;

/// The reason that a node is fenced: it has stopped, and refuses to start again. Its data is intact.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Fence {
    /// The node bootstrapped a new cluster at the address of a member that had lost its data.
    ///
    /// It may have acknowledged writes before a former peer reached it, which takes about a second,
    /// or as long as a partition lasts. A restored or rebuilt cluster no longer fences the node
    /// once it has removed the node's member.
    #[error(
        "it bootstrapped a new cluster at the address of a member of cluster {cluster:016x}, whose \
         data directory was lost. To keep this node's data as a separate cluster, rebuild it \
         (`kontiki rebuild`, KONTIKI_REBUILD or `force_single_member`). Delete this node's data and replace that \
         member only if the node belongs to that cluster and has no writes that you need"
    )]
    Wiped {
        /// The ID of the cluster that has a member at this node's address.
        cluster: u64,
    },
    /// The data directory is a copy of one that is in use at the member's recorded address.
    #[error(
        "its data directory is a copy, and the original is running at the member's recorded \
         address. To move a member, stop it before you copy its data. To use the copy as a separate \
         cluster, rebuild it (`kontiki rebuild`, KONTIKI_REBUILD or `force_single_member`)"
    )]
    Copy,
    /// The node is the only voter of its membership, but its cluster has committed a later one.
    ///
    /// If both sides have changed their membership, it may be unclear which was rolled back, and
    /// they report a dispute instead. To revert a whole cluster to such a directory, stop all other
    /// members for good first.
    #[error(
        "its data directory was rolled back to a time when it was the only voter, and {peer} has \
         a later membership. Start this node with its latest directory, or check that the other members \
         have the data that you need and replace this member. Keep a copy of this directory, because it \
         may hold writes that no other member has"
    )]
    #[non_exhaustive]
    RolledBack {
        /// The member that has the later membership.
        peer: NodeId,
    },
}
