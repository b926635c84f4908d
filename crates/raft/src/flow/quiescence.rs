//! Quiescence: an idle node suspends its timers, so that it neither sends heartbeats nor campaigns.
//!
//! A late timeout never affects safety, so a node may quiesce at any time. The driver decides when
//! that is useful, and wakes the node if it suspects a failure. Requests wake it automatically.
//! Leases and reads depend only on heartbeat rounds, which do not advance during quiescence.

use super::progress::Progress;
use crate::{
    EntryId, ExtensionItem, Input, MemberRole, NodeId, Promotion, Purpose, RaftCore, Timestamp,
    consensus::{core::State, leader::Leading, node::Node},
};

impl RaftCore {
    /// Returns the last entry if this node has nothing to do: its whole log is committed, durable
    /// and applied, and no request, repair or membership change is in progress.
    ///
    /// A follower must also know its leader. On a leader, the followers for which `is_reachable`
    /// returns `true` must be up to date and complete a quorum.
    pub fn idle_at(&self, is_reachable: impl Fn(NodeId) -> bool) -> Option<EntryId> {
        let node = &self.node;
        let last = node.log.last();
        let is_settled = node.commit_index() == last.index
            && node.applying.applied() == last.index
            && node.writes.oldest().is_none()
            && node.corruption.is_none()
            && self.forwarded_deadline().is_none()
            && !node.memberships.current().is_joint();
        let is_idle = is_settled
            && match &self.state {
                State::Follower(following) => {
                    following.reachable_leader().is_some() && following.received() == last.index
                }
                State::Leader(leading) => leading.is_idle(node, is_reachable),
                State::PreCandidate(_) | State::Candidate(_) | State::Stopped => false,
            };
        is_idle.then_some(last)
    }

    /// Suspends the election and heartbeat timers until a request arrives, the term or role
    /// changes, or the driver calls [`wake`](Self::wake).
    ///
    /// `leader_seen` is the time of the latest evidence that the leader is alive. A follower counts
    /// its election timeout from that time when it wakes. Call this again to update it.
    #[doc(alias("sleep", "hibernate"))]
    pub fn quiesce(&mut self, leader_seen: Timestamp) {
        self.node.timer.quiesce(leader_seen);
    }

    /// Returns whether the timers are suspended.
    #[must_use]
    pub fn is_quiescent(&self) -> bool {
        self.node.timer.is_quiescent()
    }

    /// Restarts the timers of a quiescent node.
    pub fn wake(&mut self, now: Timestamp) {
        let node = &mut self.node;
        let Some(leader_seen) = node.timer.wake() else { return };
        node.now = node.now.max(now);
        match &mut self.state {
            State::Leader(leading) => leading.restart_timers(node),
            State::Follower(following) => {
                node.resume_election(following.leader().map(|_| leader_seen.min(node.now)));
            }
            State::PreCandidate(_) | State::Candidate(_) => node.resume_election(None),
            State::Stopped => {}
        }
    }

    /// Makes a leader step down without a successor. Use it when the driver knows that its disk
    /// hangs.
    pub fn step_down(&mut self, now: Timestamp) {
        if self.state.leading().is_some() {
            self.node.now = self.node.now.max(now);
            self.become_follower(self.node.term(), None);
        }
    }
}

impl Input {
    /// Returns whether this input is a request, as opposed to a response or completion.
    pub(crate) fn ends_quiescence(&self) -> bool {
        match self {
            Self::Message { message, .. } => message.body.purpose() != Purpose::Answer,
            Self::Extension { extension, .. } => {
                extension.items.iter().any(|item| matches!(item, ExtensionItem::Read(_)))
            }
            Self::Propose(_)
            | Self::Read { .. }
            | Self::ChangeMembership { .. }
            | Self::SnapshotReceived { .. }
            | Self::Campaign
            | Self::TransferLeadership { .. } => true,
            Self::Persisted(_)
            | Self::WriteFailed(_)
            | Self::Applied { .. }
            | Self::EntriesUnavailable { .. }
            | Self::Purged { .. }
            | Self::PeerUnreachable { .. }
            | Self::PeerExited { .. }
            | Self::NotSent(_)
            | Self::PeerStore { .. }
            | Self::SnapshotSent { .. }
            | Self::StorageSpace { .. }
            | Self::ExtensionUnsupported { .. }
            | Self::DiskProbed
            | Self::Timeout => false,
        }
    }
}

impl Leading {
    fn is_idle(&self, node: &Node, is_reachable: impl Fn(NodeId) -> bool) -> bool {
        let id = node.config.id;
        let membership = node.memberships.current();
        let is_idle = |(&peer, progress): (&NodeId, &Progress)| {
            progress.leaves_at.is_none()
                && !progress.sending.is_in_flight()
                && (!is_reachable(peer) || needs_nothing(node, peer, progress))
        };
        self.transfer.is_none()
            && self.requested_change.is_none()
            && self.reads.is_empty()
            && membership.is_voter(id)
            && membership.has_quorum(|voter| voter == id || is_reachable(voter))
            && self.replication.progress.iter().all(is_idle)
    }
}

/// Whether a follower has the whole log, and waits for neither a promotion nor the leadership.
fn needs_nothing(node: &Node, peer: NodeId, progress: &Progress) -> bool {
    let is_waiting = match node.memberships.current().member(peer).map(|member| member.role) {
        Some(MemberRole::Learner { promotion }) => promotion != Promotion::ByHand,
        _ => node.config.priority < progress.report.priority && !progress.is_witness(),
    };
    !is_waiting
        && progress.match_index() == node.log.last().index
        && progress.corrupt.is_none()
        && progress.readmission().is_none()
        && progress.report.needs_snapshot.is_none()
}
