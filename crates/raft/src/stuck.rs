//! A leader whose entries do not arrive, though its heartbeats do.
//!
//! Some networks lose only what is large, when a tunnel on the way takes smaller packets than the
//! machines believe. Heartbeats are small, and would keep such a leader for ever:
//!
//! ```text
//!   leader                                      follower
//!     │  20 kB of entries ═══════════╳             │
//!     │  heartbeat ───────────────────────────────►│
//!     │◄───────────────────── "I hold nothing new" │
//! ```
//!
//! The way between the others may be sound, so it lets one of them lead.

use std::time::Duration;

use crate::{
    Index, ProgressState, RaftCore, Term, Timestamp, node::Node, progress::Progress,
    replicate::Leading,
};

/// So many election timeouts have to pass without any progress, and `PATIENCE_MIN`. If every
/// server is as stuck, the leader changes no more often than that.
const PATIENCE_TIMEOUTS: u32 = 10;

/// Short election timeouts make a slow link no faster.
const PATIENCE_MIN: Duration = Duration::from_secs(5);

/// The others have so many election timeouts to elect one of them. The entries that did not arrive
/// make the log of the former leader the newest, so it would win any election that it stands in.
const DEFERENCE_TIMEOUTS: u32 = 3;

impl RaftCore {
    /// Returns the last term in which this node stepped down because a quorum acknowledged its
    /// heartbeats but did not receive its entries. This indicates that large outgoing packets are
    /// being dropped.
    #[doc(alias = "mtu")]
    #[must_use]
    pub fn stuck_in(&self) -> Option<Term> {
        self.node.stuck_in
    }

    /// Returns whether this node is a leader that cannot commit, because a quorum acknowledges its
    /// heartbeats but does not receive its entries.
    ///
    /// The leader steps down if its peers can elect a replacement. Otherwise this remains true.
    #[must_use]
    pub fn is_stuck(&self) -> bool {
        self.state.leading().is_some_and(|leading| leading.is_stuck(&self.node))
    }
}

impl Leading {
    /// The entry that has to arrive at a quorum before anything can commit (§5.4.2).
    pub(crate) fn next_to_commit(&self, node: &Node) -> Index {
        node.commit_index.next().max(self.blank)
    }

    /// See [`RaftCore::is_stuck`].
    pub(crate) fn is_stuck(&self, node: &Node) -> bool {
        let timeout = node.config.election_timeout;
        let patience = (timeout * PATIENCE_TIMEOUTS).max(PATIENCE_MIN);
        if !self.has_uncommitted() || node.now < self.progressed_at + patience {
            return false;
        }
        let (id, next) = (node.config.id, self.next_to_commit(node));
        let has_it = |progress: &Progress| next <= progress.arrived();
        // A full disk, or a snapshot on its way, is another reason to have nothing new.
        let could_have_it = |progress: &Progress| {
            node.answers(progress)
                && !progress.report.is_full
                && progress.state() != ProgressState::Snapshot
        };
        let has_quorum = |holds: &dyn Fn(&Progress) -> bool| {
            node.memberships.current().has_quorum(|voter| match self.progress.get(&voter) {
                Some(progress) => holds(progress),
                None => voter == id,
            })
        };
        !has_quorum(&has_it) && has_quorum(&|progress| has_it(progress) || could_have_it(progress))
    }

    /// Whether the others can elect one of them. They cannot without a quorum of their own, for this
    /// log is newer than theirs.
    pub(crate) fn is_replaceable(&self, node: &Node) -> bool {
        let answers = |voter| self.progress.get(&voter).is_some_and(|it| node.answers(it));
        node.memberships.current().has_quorum(answers)
    }
}

impl Node {
    /// How much longer this node waits before it stands: until somebody has begun a new term.
    pub(crate) fn stuck_deference(&self) -> Duration {
        let is_stuck = self.stuck_in == Some(self.term);
        if is_stuck { self.config.election_timeout * DEFERENCE_TIMEOUTS } else { Duration::ZERO }
    }

    fn answers(&self, progress: &Progress) -> bool {
        self.now < Timestamp(progress.counted().1.get()) + self.config.election_timeout
    }
}
