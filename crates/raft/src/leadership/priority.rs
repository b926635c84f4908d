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

use crate::{NodeId, Timestamp, consensus::node::Node, consensus::replicate::Leading};

/// The random part of the election delay is divided by the priority plus one, up to this limit.
/// With less jitter, nodes with the same high priority would campaign simultaneously.
const JITTER_DIVISOR_MAX: u32 = 8;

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

impl Tenures {
    /// Returns the latest leader that this node has known since it started.
    pub(crate) fn last_leader(&self) -> Option<NodeId> {
        self.leader.map(|(id, _)| id)
    }
}

#[derive(Clone, Copy, Debug)]
struct Probation {
    since: Timestamp,
    /// How long the node must stay caught up.
    time: Duration,
}

impl Leading {
    /// Transfers leadership to the voter with the highest priority above this node's, if one has
    /// been caught up for long enough and is able to lead.
    pub(crate) fn maybe_yield(&mut self, node: &mut Node) {
        let preferred = self.successor(node, |id, progress| {
            let since = progress.caught_up_since;
            node.config.priority < progress.report.priority
                && since.is_some_and(|since| node.is_trusted(id, since))
                && !node.would_yield(id)
        });
        if preferred.is_some() {
            self.on_transfer_leadership(node, preferred);
        }
    }
}

impl Node {
    /// Returns the maximum random delay added to the stickiness period. At the default priority, it
    /// is the full `timeout`. It is never zero, so an election always starts after the voters'
    /// stickiness has ended (pitfall B12).
    pub(crate) fn jitter_max(&self, timeout: Duration) -> Duration {
        // A witness leaves fewer candidates, so a shorter delay still avoids split votes.
        let timeout = if self.memberships.current().has_witness() { timeout / 2 } else { timeout };
        timeout / (1 + u32::from(self.config.priority)).min(JITTER_DIVISOR_MAX)
    }

    /// Returns whether a node that has been caught up since `since` may be given leadership.
    pub(crate) fn is_trusted(&self, id: NodeId, since: Timestamp) -> bool {
        match self.tenures.probations.get(&id) {
            None => since + self.config.election_timeout <= self.now,
            Some(probation) => since.max(probation.since) + probation.time <= self.now,
        }
    }

    /// Records the current leader, and puts the previous leader on probation.
    pub(crate) fn note_leader(&mut self, leader: NodeId) {
        match self.tenures.leader {
            Some((former, _)) if former == leader => return,
            Some((former, since)) => self.note_lost_leadership(former, self.now - since),
            None => {}
        }
        self.tenures.leader = Some((leader, self.now));
    }

    /// Starts a probation period for a node that lost leadership after `led_for`, or that failed to
    /// complete a leadership transfer.
    pub(crate) fn note_lost_leadership(&mut self, id: NodeId, led_for: Duration) {
        let first = self.config.election_timeout * PROBATION_TIMEOUTS;
        let replicas = self.memberships.current().replicas();
        let probations = &mut self.tenures.probations;
        probations.retain(|peer, _| replicas.contains(peer));
        let time = match probations.get(&id) {
            Some(Probation { time, .. }) if led_for < *time * PROBATIONS_SERVED => {
                (*time * 2).min(first * PROBATION_GROWTH_MAX)
            }
            Some(_) | None => first,
        };
        probations.insert(id, Probation { since: self.now, time });
    }
}
