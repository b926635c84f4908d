//! When a leader that is no longer a voter leaves (thesis §4.2.2, pitfall B18).
//!
//! It keeps leading, without counting itself, until the change is committed and a quorum has received
//! that commit index. It then transfers leadership, so that its peers need not wait for an election
//! timeout.

use crate::{
    Round,
    consensus::{node::Node, replicate::Replication},
};

/// The progress of a leader whose removal from the voters is committed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Retirement {
    /// The latest round when this leader learned of that.
    since: Option<Round>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum RetirementStep {
    /// Send the commit index to all followers.
    StartRound,
    Wait,
    Leave,
}

impl Retirement {
    pub(super) fn step(&mut self, node: &Node, replication: &Replication) -> RetirementStep {
        match self.since {
            None => {
                self.since = Some(replication.round);
                RetirementStep::StartRound
            }
            Some(since) if since < replication.quorum_round(node) => RetirementStep::Leave,
            Some(_) => RetirementStep::Wait,
        }
    }
}
