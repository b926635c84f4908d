//! Election priorities.
//!
//! A higher priority shortens the random part of the election delay. A leader also transfers
//! leadership to a caught-up follower with a higher priority. Priority never affects whether a vote
//! is granted, because that could leave the cluster without a leader.
//!
//! A node with a flapping network or disk must not disrupt the cluster each time it recovers. Every
//! node therefore tracks which nodes have lost leadership. Such a node must stay caught up for a
//! probation period before leadership is transferred back, and the period doubles with each loss,
//! up to a limit. A failed transfer counts as a loss for its target. A long tenure as the leader
//! resets the period.

use std::{collections::BTreeMap, time::Duration};

use crate::{NodeId, Timestamp, consensus::node::Node};

/// The probation period after the first loss of leadership, in election timeouts.
const PROBATION_TIMEOUTS: u32 = 10;

/// The maximum probation period, as a multiple of the first, so that a repaired node eventually
/// leads again.
const PROBATION_GROWTH_MAX: u32 = 64;

/// The probation period is reset after a node has led for this many times its length.
const PROBATIONS_SERVED: u32 = 10;

/// The current leader's start time, and the probation periods of former leaders.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tenures {
    leader: Option<(NodeId, Timestamp)>,
    probations: BTreeMap<NodeId, Probation>,
}

#[derive(Clone, Copy, Debug)]
struct Probation {
    since: Timestamp,
    /// How long the node must stay caught up.
    time: Duration,
}

impl Tenures {
    /// Returns the latest leader that this node has known since it started.
    pub(crate) fn last_leader(&self) -> Option<NodeId> {
        self.leader.map(|(id, _)| id)
    }

    /// Returns whether a node that has been caught up since `since` may be given leadership.
    pub(crate) fn is_trusted(&self, node: &Node, id: NodeId, since: Timestamp) -> bool {
        match self.probations.get(&id) {
            None => since + node.config.election_timeout <= node.now,
            Some(probation) => since.max(probation.since) + probation.time <= node.now,
        }
    }

    /// Records the current leader, and puts the previous leader on probation.
    pub(crate) fn note_leader(&mut self, node: &Node, leader: NodeId) {
        match self.leader {
            Some((former, _)) if former == leader => return,
            Some((former, since)) => self.note_lost_leadership(node, former, node.now - since),
            None => {}
        }
        self.leader = Some((leader, node.now));
    }

    /// Starts a probation period for a node that lost leadership after `led_for`, or that failed to
    /// complete a leadership transfer.
    pub(crate) fn note_lost_leadership(&mut self, node: &Node, id: NodeId, led_for: Duration) {
        let first = node.config.election_timeout * PROBATION_TIMEOUTS;
        let replicas = node.memberships.current().replicas();
        let probations = &mut self.probations;
        probations.retain(|peer, _| replicas.contains(peer));
        let time = match probations.get(&id) {
            Some(Probation { time, .. }) if led_for < *time * PROBATIONS_SERVED => {
                (*time * 2).min(first * PROBATION_GROWTH_MAX)
            }
            Some(_) | None => first,
        };
        probations.insert(id, Probation { since: node.now, time });
    }
}
