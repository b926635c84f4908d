//! What a leader does about a disk that is full, or that does not give back what it holds (§5.3).
//!
//! Neither is a reason to stop: a node with a full disk answers reads and counts in elections,
//! and one that cannot read an old entry has all the others. But another could lead better, so
//! the leadership is handed over if it can be, and not again and again if it cannot.

use crate::{Bytes, Proposal, RaftCore, Timestamp, node::Node, replicate::Leading};

/// What this node knows of the disk under its log.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Storage {
    pub(crate) is_full: bool,
    /// Tells commands that are taken all the same.
    needs_no_space: Option<fn(&Bytes) -> bool>,
    /// Writes that wait were held up by the full disk until then, not by a stall.
    pub(crate) space_since: Timestamp,
    /// When this node last handed over because of its disk.
    handed_over: Option<Timestamp>,
}

/// A leader hands over because of its disk at most once in so many election timeouts: if the
/// others cannot lead either, a cluster that changes its leader all the time serves nobody.
const HAND_OVER_TIMEOUTS: u32 = 10;

impl RaftCore {
    /// Sets a predicate for commands that are accepted even when disks are full.
    ///
    /// Use it for commands that free space, such as deletions. This works because a disk is
    /// reported as full while the log still has some space in reserve.
    pub fn take_without_space(&mut self, needs_no_space: fn(&Bytes) -> bool) {
        self.node.storage.needs_no_space = Some(needs_no_space);
    }

    pub(crate) fn on_storage_space(&mut self, is_full: bool) {
        let Node { storage, now, .. } = &mut self.node;
        if storage.is_full && !is_full {
            storage.space_since = *now;
        }
        storage.is_full = is_full;
        self.lead(Leading::maybe_relieve);
    }
}

impl Leading {
    /// Whether this leader may append a command. While too few voters have space for more, it would
    /// wait there, and what room is left be gone.
    pub(crate) fn has_space_for(&self, node: &Node, proposal: &Proposal) -> bool {
        let id = node.config.id;
        let has_space = |voter| match self.progress.get(&voter) {
            Some(progress) => !progress.report.is_full,
            None => voter == id,
        };
        // How a client session wraps its commands is not for the state machine to know.
        let needs_no_space = node.storage.needs_no_space.filter(|_| !proposal.is_session);
        (!node.storage.is_full && node.memberships.current().has_quorum(has_space))
            || needs_no_space.is_some_and(|needs_no_space| needs_no_space(&proposal.command))
    }

    /// A leader with a full disk takes no proposals, nor does one without its state. Somebody
    /// else might.
    pub(crate) fn maybe_relieve(&mut self, node: &mut Node) {
        if !node.could_serve() {
            self.hand_over(node);
        }
    }

    /// Hands over to a follower that has kept up and could lead better.
    pub(crate) fn hand_over(&mut self, node: &mut Node) {
        let pause = node.config.election_timeout * HAND_OVER_TIMEOUTS;
        let is_early = node.storage.handed_over.is_some_and(|last| node.now < last + pause);
        if is_early {
            return;
        }
        let successor = self.successor(node, |_, progress| progress.caught_up_since.is_some());
        if successor.is_some() {
            node.storage.handed_over = Some(node.now);
            self.on_transfer_leadership(node, successor);
        }
    }
}

impl Node {
    /// Whether this node could take proposals if it led.
    pub(crate) fn could_serve(&self) -> bool {
        !self.storage.is_full && !self.applying.is_bereft()
    }
}
