//! The reasons for which a data directory is permanently barred from serving.

/// The reason that a node is fenced: it has stopped, and refuses to start again. Its data is intact.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Fence {
    /// The node bootstrapped a new cluster at the address of a member that had lost its data.
    #[error(
        "it bootstrapped a new cluster at the address of a member of cluster {cluster:016x}, whose \
         data directory was lost. Delete this node's data and replace that member. To keep the data \
         as a separate cluster instead, rebuild it (`kontiki rebuild` or `force_single_member`)"
    )]
    Wiped {
        /// The ID of the cluster that has a member at this node's address.
        cluster: u64,
    },
    /// The data directory is a copy of one that is in use at the member's recorded address.
    #[error(
        "its data directory is a copy, and the original is running at the member's recorded \
         address. To move a member, stop it before you copy its data. To use the copy as a separate \
         cluster, rebuild it (`kontiki rebuild` or `force_single_member`)"
    )]
    Copy,
}
