//! The leader's handling of a full disk or unreadable log entries (§5.3).
//!
//! Neither stops the node. With a full disk, it still serves reads and votes, and one unreadable
//! old entry does not affect the rest of the log. Another node would be a better leader, however,
//! so the leader attempts a leadership transfer. These attempts are rate-limited.

use crate::{
    Bytes, Proposal, RaftCore, Timestamp, consensus::node::Node, consensus::replicate::Leading,
};

/// The state of the disk that holds the log.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Storage {
    pub(crate) is_full: bool,
    /// Identifies commands that are accepted even when disks are full.
    needs_no_space: Option<fn(&Bytes) -> bool>,
    /// The same for session entries, whose encoding the state machine does not know.
    session_needs_no_space: Option<fn(&Bytes) -> bool>,
    /// The limit on uncommitted commands that the remaining space imposes.
    pub(crate) window_bytes: Option<usize>,
    /// When space last became available. The time before that does not count as a write stall.
    pub(crate) space_since: Timestamp,
    /// When this node last started a leadership transfer because of its disk.
    last_transfer: Option<Timestamp>,
}

impl Storage {
    /// Returns whether a command of `bytes` must wait for the `uncommitted` ones. A full disk admits
    /// only commands that free space, and the uncommitted ones may be waiting for those.
    pub(crate) fn exceeds_window(&self, uncommitted: usize, bytes: usize) -> bool {
        self.window_bytes.is_some_and(|it| it < uncommitted + bytes && 0 < uncommitted)
            && !self.is_full
    }
}

/// The minimum interval between these transfers, in election timeouts. If no node is fit to lead,
/// constant leader changes would make the cluster unavailable.
const TRANSFER_INTERVAL_TIMEOUTS: u32 = 10;

impl RaftCore {
    /// Sets a predicate for commands that are accepted even when disks are full.
    ///
    /// Use it for commands that free space, such as deletions. This works because a disk is
    /// reported as full while the log still has some space in reserve.
    #[doc(alias("accept_when_full", "nospace"))]
    pub fn take_without_space(&mut self, needs_no_space: fn(&Bytes) -> bool) {
        self.node.storage.needs_no_space = Some(needs_no_space);
    }

    /// Like [`take_without_space`](Self::take_without_space), for the contents of session entries.
    pub fn take_sessions_without_space(&mut self, needs_no_space: fn(&Bytes) -> bool) {
        self.node.storage.session_needs_no_space = Some(needs_no_space);
    }

    /// Rejects proposals as [`Busy`](crate::Rejection::Busy) while the uncommitted commands would
    /// exceed `bytes`, so that a burst cannot overrun a small disk. One command is always allowed.
    /// It also limits the entries that are [applied early](Self::apply_early).
    pub fn set_write_window(&mut self, bytes: Option<usize>) {
        self.node.storage.window_bytes = bytes;
    }

    pub(crate) fn on_storage_space(&mut self, is_full: bool) {
        let Node { storage, now, .. } = &mut self.node;
        if storage.is_full && !is_full {
            storage.space_since = *now;
        }
        storage.is_full = is_full;
        self.lead(Leading::transfer_if_unfit);
    }
}

impl Leading {
    /// Returns whether there is disk space for a proposal on the leader and on a quorum. Without a
    /// quorum, the entry could not commit and would use up the remaining space.
    pub(crate) fn has_space_for(
        &self,
        node: &Node,
        proposal: &Proposal,
        needs_two_copies: bool,
    ) -> bool {
        let id = node.config.id;
        // Otherwise, the other data node would run out of the space that it needs for deletions.
        let needs_data_voters = needs_two_copies && node.can_commit_single_copy();
        let has_space = |voter| match self.progress.get(&voter) {
            Some(progress) if progress.is_witness() && needs_data_voters => false,
            Some(progress) => !progress.report.is_full,
            None => voter == id,
        };
        let needs_no_space = match proposal.is_session {
            true => node.storage.session_needs_no_space,
            false => node.storage.needs_no_space,
        };
        (!node.storage.is_full && node.memberships.current().has_quorum(has_space))
            || needs_no_space.is_some_and(|needs_no_space| needs_no_space(&proposal.command))
    }

    /// Attempts a leadership transfer if this leader cannot accept proposals, because its disk is
    /// full or its state machine needs a snapshot.
    pub(crate) fn transfer_if_unfit(&mut self, node: &mut Node) {
        if !node.could_serve() {
            self.try_transfer_leadership(node);
        }
    }

    /// Transfers leadership to a caught-up follower that is able to lead, subject to the rate
    /// limit.
    pub(crate) fn try_transfer_leadership(&mut self, node: &mut Node) {
        let interval = node.config.election_timeout * TRANSFER_INTERVAL_TIMEOUTS;
        let is_early = node.storage.last_transfer.is_some_and(|last| node.now < last + interval);
        if is_early {
            return;
        }
        let mut successor = self.successor(node, |_, progress| progress.caught_up_since.is_some());
        // Without a state, this leader rejects even the commands that would free a full follower.
        if successor.is_none() && node.applying.is_awaiting_snapshot() {
            successor = self.best_voter(node, |_, progress| {
                progress.caught_up_since.is_some() && progress.has_usable_data()
            });
        }
        if let Some(to) = successor {
            node.storage.last_transfer = Some(node.now);
            self.start_transfer(node, to);
        }
    }
}

impl Node {
    /// Returns whether this node could accept proposals as the leader.
    pub(crate) fn could_serve(&self) -> bool {
        !self.storage.is_full && !self.applying.is_awaiting_snapshot()
    }
}
