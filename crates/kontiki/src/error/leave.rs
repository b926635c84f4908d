//! The error of [`Raft::leave`](crate::Raft::leave).

use kontiki_raft::{NodeId, Problem};

use super::{Fault, ProposeError, with_causes};

/// The reason that a node has not left its cluster. Unless it has stopped, it keeps running.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LeaveError {
    /// The other voters could not commit the removal, or could not serve after it. The node is still a member.
    #[error(
        "cannot leave: {member} {problem}, so the remaining voters would have no quorum; repair or \
         remove that member first"
    )]
    NoQuorum {
        /// The voter with the most serious problem.
        member: NodeId,
        /// That problem.
        problem: Problem,
    },
    /// No other voter has a usable copy of the data. The node is still a member.
    #[error("cannot leave: no other voter has a usable copy of the data; add or repair one first")]
    LastCopy,
    /// A witness proposes nothing.
    #[error("cannot leave: a witness cannot change the membership; remove it through a data node")]
    Witness,
    /// No leader has accepted the removal before the timeout. The node is still a member.
    #[error("cannot leave: {0}")]
    Rejected(ProposeError),
    /// The node has not learned of its removal before the timeout. It may still take effect.
    #[error("the removal of this node is unconfirmed; keep it running, and try again")]
    Unknown,
    /// The node has stopped for another reason. It may have been removed.
    #[error("the node has stopped: {}", with_causes(.0))]
    Stopped(Fault),
}
