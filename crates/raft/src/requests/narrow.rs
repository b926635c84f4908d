//! Chooses the followers that confirm a read.
//!
//! A quorum is enough, so asking only that many followers saves messages and wakeups. To the protocol,
//! this is the same as losing the other messages. If one of the chosen followers fails, the read waits
//! for [`TIMEOUT`], and that follower is not chosen until it replies again.

use std::{cmp::Reverse, time::Duration};

use crate::{
    NodeId, Round,
    consensus::{node::Node, replicate::Replication},
    health::liveness,
};

/// A round that has not completed within this time is repeated with all followers.
pub(super) const TIMEOUT: Duration = Duration::from_millis(2);

/// Between members that are further apart, the fastest reply matters more than the messages.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(1);

/// Chooses the followers of a narrow round.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Narrowing {
    /// The latest round when a narrow one was repeated. A failed follower keeps its short round trip, so
    /// only those that have acknowledged a later round are chosen.
    repeated_after: Round,
}

impl Narrowing {
    pub(super) fn on_repeated(&mut self, newest: Round) {
        self.repeated_after = newest;
    }

    /// Returns followers that complete a quorum and are expected to reply at once, if there are any.
    pub(super) fn choose(self, node: &Node, replication: &Replication) -> Option<Vec<NodeId>> {
        if !node.options.narrows_read_rounds {
            return None;
        }
        let membership = node.memberships.current();
        let mut followers: Vec<_> = replication.progress.iter().collect();
        followers.retain(|&(&id, progress)| {
            let is_near = progress.round_trip().is_some_and(|time| time < ROUND_TRIP_MAX);
            is_near && self.repeated_after < progress.counted_round() && membership.is_voter(id)
        });
        followers.sort_by_key(|(_, progress)| Reverse(progress.counted_round()));
        let mut chosen = Vec::new();
        for (&id, _) in followers {
            chosen.push(id);
            if membership.has_quorum(|voter| voter == node.config.id || chosen.contains(&voter)) {
                // Sparing only failed followers saves nothing, and the timeout still needs a timer.
                let mut spared = replication.progress.iter().filter(|(id, _)| !chosen.contains(id));
                let is_useful = spared.any(|(_, progress)| liveness::is_responsive(node, progress));
                return is_useful.then_some(chosen);
            }
        }
        None
    }
}
