//! Lets a follower commit without waiting for the leader's commit index, which saves its callers a
//! round trip.
//!
//! ```text
//!   follower   Propose, CanCommit ─┐         ┌─► sync ────────────┬─► commit, respond
//!   leader                         └─► append┴─► sync ─► Durable ─┘
//! ```
//!
//! An entry of the leader's term is committed as soon as a quorum has it on disk (§5.4.2). If the
//! leader and one follower are a quorum, the leader *announces* what it has on disk, and the follower
//! adds its own copy. Release 0.1.5 never sends `CanCommit`, so it receives no announcement.
//!
//! # Reads
//!
//! The follower may respond before the leader learns of the commit, so a read must cover every
//! announced index. A later leader may overwrite such an index. The read therefore stays in the core
//! until its index is committed, and is rejected like any pending read if the term changes first.
//!
//! If the disks of all followers stall, an announced entry cannot commit. That must not stop reads. A
//! follower that still has not stored an entry after a read began cannot have committed it before.
//!
//! There is no such proof for an entry that is still in transit, because a restarted follower gives the
//! same reply. Nothing is therefore announced over a link with a backlog.

use std::collections::BTreeMap;

use super::{
    core::{RaftCore, State},
    node::Node,
    replicate::Replication,
};
use crate::{
    AppendEntriesReply, AppendResult, Extension, ExtensionItem, Index, NodeId, ProgressState,
    Round, Timestamp, flow::progress::Progress, health::liveness,
};

/// The follower's side, for one leader and term.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Committing {
    /// The highest index that the leader has announced.
    leader_durable: Index,
    /// Until then, the leader is assumed to know that this node can commit.
    offered_until: Timestamp,
}

impl Committing {
    /// Commits the entries that both nodes have on disk. The logs match up to `received`.
    ///
    /// Deviation: in Figure 2, only the leader counts replicas.
    pub(super) fn maybe_commit_with_leader(self, node: &mut Node, received: Index) {
        let announced = self.leader_durable.min(received);
        // A corrupt node may have lost its vote for a later leader, so its copy does not count.
        if announced <= node.commit_index || node.corruption.is_some() {
            return;
        }
        let index = announced.min(node.writes.durable_index());
        // An entry of an earlier term can be on a quorum and still be overwritten (Figure 8).
        if node.log.term_at(index) == Some(node.term) {
            node.commit_index = node.commit_index.max(index);
        }
    }

    /// Accompanies forwarded proposals with an offer to commit them. An offer can be lost, so it is
    /// repeated unless announcements arrive.
    pub(super) fn maybe_offer(&mut self, node: &mut Node, leader: NodeId) {
        if node.options.allows_follower_commit
            && self.offered_until <= node.now
            && is_quorum_with(node, leader)
        {
            self.offered_until = node.now + node.config.election_timeout;
            send(node, leader, vec![ExtensionItem::CanCommit]);
        }
    }
}

impl RaftCore {
    /// Handles an announcement of the current term.
    pub(crate) fn on_leader_durable(&mut self, from: NodeId, index: Index) {
        let node = &self.node;
        if let State::Follower(following) = &mut self.state
            && following.leader() == Some(from)
            && node.options.allows_follower_commit
        {
            let committing = &mut following.committing;
            committing.leader_durable = committing.leader_durable.max(index);
            committing.offered_until = node.now + node.config.election_timeout;
        }
    }
}

/// The leader's side: the followers that have offered to commit in this term.
#[derive(Clone, Debug, Default)]
pub(crate) struct Announcements(BTreeMap<NodeId, Committer>);

/// Unlike a follower's [`Progress`], this outlives the loss of its log. Its callers keep their responses.
#[derive(Clone, Copy, Debug, Default)]
struct Committer {
    is_offering: bool,
    announced: Index,
    stall: Stall,
}

/// The latest evidence that a follower's disk is stalled.
#[derive(Clone, Copy, Debug, Default)]
struct Stall {
    round: Round,
    /// When `round` was sent, the follower had stored no entry after this one.
    stored: Index,
}

impl Announcements {
    /// Records whether a follower can commit. It may have restarted as an older release.
    pub(crate) fn set_offer(&mut self, from: NodeId, is_offering: bool) {
        self.0.entry(from).or_default().is_offering = is_offering;
    }

    /// Returns the highest index that a follower may have committed locally.
    pub(crate) fn highest(&self) -> Index {
        self.0.values().map(|committer| committer.announced).max().unwrap_or_default()
    }

    /// Like [`highest`](Self::highest), but for the time at which `round` was the latest round.
    pub(crate) fn highest_at(&self, round: Round) -> Index {
        let bounds = self.0.values().map(|&Committer { announced, stall, .. }| {
            if round < stall.round { announced.min(stall.stored) } else { announced }
        });
        bounds.max().unwrap_or_default()
    }

    /// Returns whether a follower that applies entries early still needs the commit index, because its
    /// own disk may be too slow to use an announcement.
    pub(super) fn is_commit_needed(&self, node: &Node, id: NodeId, progress: &Progress) -> bool {
        node.options.needs_durable_log.is_some()
            && self.0.get(&id).is_some_and(|&Committer { announced, .. }| {
                progress.sent_commit() < announced
                    && progress.match_index() < announced.min(node.commit_index)
            })
    }
}

impl Replication {
    /// Announces the forwarded entries that this node has stored and not yet committed.
    pub(super) fn announce_durable(&mut self, node: &mut Node) {
        self.announcements.0.retain(|&id, committer| {
            let Some(progress) = self.progress.get_mut(&id) else {
                return node.commit_index < committer.announced; // a former member
            };
            let awaited = progress.last_awaited(announceable_index(node, progress));
            if let Some(index) = awaited.filter(|&index| node.commit_index < index)
                && committer.can_commit(node, id, progress)
            {
                progress.note_answerable(index);
                committer.announced = committer.announced.max(index);
                send(node, id, vec![ExtensionItem::Durable(index)]);
            }
            true
        });
    }

    /// Sends a follower the uncommitted `index` of its confirmed reads, if it can commit that index
    /// locally. Returns `false` otherwise.
    pub(crate) fn try_announce_read(
        &mut self,
        node: &mut Node,
        to: NodeId,
        batch: u64,
        index: Index,
    ) -> bool {
        if index <= node.commit_index || self.is_commit_stalled(node, node.now) {
            return false;
        }
        let Some(progress) = self.progress.get_mut(&to) else { return false };
        let Some(committer) = self.announcements.0.get_mut(&to) else { return false };
        if announceable_index(node, progress) < index || !committer.can_commit(node, to, progress) {
            return false;
        }
        progress.note_answerable(index);
        committer.announced = committer.announced.max(index);
        send(node, to, vec![ExtensionItem::Durable(index), ExtensionItem::ReadAt { batch, index }]);
        true
    }

    /// Records a valid reply if it shows that the follower's disk is stalled.
    pub(super) fn note_stall(&mut self, node: &Node, from: NodeId, reply: &AppendEntriesReply) {
        // Otherwise, the match index is not the durable index. After a restart, it can be lower.
        let is_unstored =
            matches!(reply.result, AppendResult::Match(matched) if matched < reply.received);
        if is_unstored
            && self.is_commit_stalled(node, Timestamp(reply.round.get()))
            && let Some(progress) = self.progress.get(&from).filter(|known| known.is_counted())
            && let Some(committer) = self.announcements.0.get_mut(&from)
            && committer.stall.round < reply.round
        {
            committer.stall = Stall { round: reply.round, stored: progress.match_index() };
        }
    }

    fn is_commit_stalled(&self, node: &Node, at: Timestamp) -> bool {
        self.progressed_at + node.config.heartbeat_interval <= at
    }
}

impl Committer {
    fn can_commit(self, node: &Node, id: NodeId, progress: &Progress) -> bool {
        // The leader drives membership changes, so it must be the first to know of their commit.
        let is_membership_committed = node.memberships.current_at().index <= node.commit_index;
        self.is_offering
            && node.options.allows_follower_commit
            && progress.is_counted()
            && progress.state() == ProgressState::Replicate
            && !progress.report.is_full
            && !liveness::is_backlogged(node, progress)
            && is_membership_committed
            && is_quorum_with(node, id)
    }
}

/// Returns the last index that is durable on the leader. Reads wait for an announced entry, so it must
/// also be on its way to the follower.
fn announceable_index(node: &Node, progress: &Progress) -> Index {
    node.writes.durable_index().min(progress.next_index().prev())
}

/// Returns whether this node and `peer` form a quorum for follower commit. With a witness, the
/// leader alone decides whether an entry has enough copies.
fn is_quorum_with(node: &Node, peer: NodeId) -> bool {
    let membership = node.memberships.current();
    !membership.is_joint()
        && !membership.has_witness()
        && membership.has_quorum(|voter| voter == node.config.id || voter == peer)
}

fn send(node: &mut Node, to: NodeId, items: Vec<ExtensionItem>) {
    node.outbox.extensions.push((to, Extension::new(node.term, items)));
}
