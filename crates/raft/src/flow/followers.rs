//! The leader's set of followers: who belongs to it, and who keeps up.

use super::progress::Progress;
use crate::{
    Index, NodeId, ProgressState, ProgressStatus, Round,
    consensus::{node::Node, replicate::Replication},
    health::liveness,
    log::retention,
};

impl Replication {
    /// Updates the progress map after a membership change. A new member gets a new session, so that
    /// replies from an earlier session are ignored (pitfall M5). Replication to a removed member
    /// continues briefly, so that it learns of its removal.
    pub(crate) fn sync_progress(&mut self, node: &Node) {
        // Replication to a new member starts with the entry that adds it.
        let before = node.log.last().index.prev();

        let replicas = node.memberships.current().replicas();
        let leaves_at = node.now + node.config.election_timeout;

        for (peer, progress) in &mut self.progress {
            progress.leaves_at = (!replicas.contains(peer)).then_some(leaves_at);
        }
        for peer in replicas {
            if peer != node.config.id && !self.progress.contains_key(&peer) {
                let session = self.next_session.take_next();
                self.progress.insert(peer, Progress::new(session, before, Round::default()));
            }
        }
        self.classify_followers(node);
    }

    /// Records which members are witnesses.
    pub(crate) fn classify_followers(&mut self, node: &Node) {
        for member in &node.memberships.current().members {
            if let Some(progress) = self.progress.get_mut(&member.id) {
                progress.is_witness = Some(member.is_witness());
            }
        }
    }

    /// Resumes replication to a removed member. A node that was down or partitioned during its
    /// removal would otherwise consider itself a member forever. If `is_unaware` is set, the node
    /// is known to have missed its removal, and also receives a snapshot if it needs one.
    pub(crate) fn remind_removed(&mut self, node: &Node, id: NodeId, is_unaware: bool) {
        if !node.memberships.current().has_removed(id) {
            return;
        }
        let last = node.log.last().index;
        let Self { progress, next_session, .. } = self;
        let new = || Progress::new(next_session.take_next(), last, Round::default());
        let progress = progress.entry(id).or_insert_with(new);
        progress.leaves_at = Some(node.now + node.config.election_timeout);
        progress.is_unaware |= is_unaware;
    }

    /// Drops the progress of removed members that have learned of their removal or have timed out.
    /// Returns their IDs.
    pub(crate) fn forget_removed(&mut self, node: &mut Node) -> Vec<NodeId> {
        let at = node.memberships.current_at().index;
        let should_drop = |progress: &Progress| {
            let is_over = |leaves_at| leaves_at <= node.now && !progress.sending.is_in_flight();
            let leaves_at = progress.leaves_at;
            leaves_at.is_some_and(|at_last| is_over(at_last) || progress.knows_committed(at))
        };
        let progress = self.progress.iter();
        let gone: Vec<NodeId> =
            progress.filter(|(_, progress)| should_drop(progress)).map(|(&id, _)| id).collect();
        for &id in &gone {
            if let Some(progress) = self.progress.remove(&id) {
                node.outbox.snapshots.extend(progress.sending.cancel(id));
            }
        }
        gone
    }

    /// Stops waiting for a follower until it replies.
    pub(crate) fn presume_down(&mut self, id: NodeId) {
        if let Some(progress) = self.progress.get_mut(&id) {
            progress.is_presumed_down = true;
        }
    }

    /// Records the end of a heartbeat interval. A follower's next reply resets its count.
    pub(crate) fn count_heartbeat(&mut self, node: &Node) {
        for progress in self.progress.values_mut() {
            let (matched, replies) = (progress.match_index(), &mut progress.replies);
            let is_fruitless = matched == replies.matched && matched < node.commit_index();
            replies.missed = replies.missed.saturating_add(1);
            replies.fruitless = if is_fruitless { replies.fruitless.saturating_add(1) } else { 0 };
            replies.matched = matched;
        }
    }

    /// Updates which followers are caught up: responsive, intact, and with all missing entries in
    /// flight. A witness is sent only the entries up to `released`.
    pub(crate) fn note_caught_up(&mut self, node: &Node, released: Index) {
        let last = node.log.last().index;
        for progress in self.progress.values_mut() {
            let sendable = if progress.is_witness() { released } else { last };
            let is_caught_up = liveness::is_responsive(node, progress)
                && progress.state() == ProgressState::Replicate
                && sendable < progress.next_index()
                && progress.report.damaged.is_none();
            let since = progress.caught_up_since.unwrap_or(node.now);
            progress.caught_up_since = is_caught_up.then_some(since);
        }
    }

    /// Returns the index after which entries are retained for followers that are catching up.
    pub(crate) fn catch_up_floor(&mut self, node: &Node) -> Option<Index> {
        let floors = self.progress.values_mut().filter_map(|progress| {
            let floor = progress.catch_up_after?.max(progress.match_index());
            if progress.state() == ProgressState::Replicate
                && retention::size_limit_index(node) <= floor
            {
                progress.catch_up_after = None;
                return None;
            }
            let is_responsive = liveness::deserves_retention(node, progress);
            (is_responsive && !progress.report.is_full).then_some(floor)
        });
        floors.min()
    }

    /// Returns the index after which a data follower is about to acknowledge entries.
    pub(crate) fn delivery_floor(&self, node: &Node) -> Option<Index> {
        let receiving = self
            .progress
            .values()
            .filter(|progress| !progress.is_witness() && liveness::is_keeping_up(node, progress));
        receiving.map(Progress::match_index).min()
    }

    /// Returns whether the entries that all followers are acknowledging replace a heartbeat.
    pub(crate) fn can_skip_heartbeat(&self, node: &Node) -> bool {
        node.options.skips_heartbeats
            && node.now < self.progressed_at + node.config.heartbeat_interval
            && self.progress.values().all(|progress| {
                progress.state() == ProgressState::Replicate
                    && liveness::can_miss_heartbeat(node, progress)
            })
    }

    /// Returns whether follower `id` was within one window of the leader's log at the last poll.
    pub(crate) fn is_caught_up(&self, id: NodeId) -> bool {
        self.progress.get(&id).is_some_and(|progress| progress.caught_up_since.is_some())
    }

    pub(crate) fn progress_status(&self) -> Vec<ProgressStatus> {
        self.progress.iter().map(|(&id, progress)| progress.status(id)).collect()
    }

    /// Returns the followers that are data voters.
    pub(crate) fn data_voters(&self, node: &Node) -> impl Iterator<Item = (NodeId, &Progress)> {
        let membership = node.memberships.current();
        let followers = self.progress.iter().map(|(&id, progress)| (id, progress));
        followers.filter(|&(id, _)| membership.is_voter(id) && !membership.is_witness(id))
    }

    pub(crate) fn shrink_to_fit(&mut self) {
        self.uncommitted.shrink_to_fit();
        self.progress.values_mut().for_each(Progress::shrink_to_fit);
    }
}
