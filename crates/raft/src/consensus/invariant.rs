//! Invariants that are checked after every step, including in release builds (§5, Figure 3).
//!
//! A violation is a bug in the core. The node panics, because it could otherwise send incorrect
//! messages. No input from a peer, a client or the disk can cause a violation (pitfall D15),
//! because external data is validated on entry.

use super::core::{RaftCore, State};
use crate::{Index, Term, repair::corruption::Corruption};

impl RaftCore {
    /// Asserts that the term and the commit index have not decreased from these values (§5.1, §5.3).
    pub(super) fn assert_progressed(&self, term: Term, commit_index: Index) {
        assert!(term <= self.node.term, "term decreased from {term} to {}", self.node.term);
        assert!(
            commit_index <= self.node.commit_index,
            "commit index decreased from {commit_index} to {}",
            self.node.commit_index,
        );
    }

    pub(super) fn assert_invariants(&self) {
        let start = self.node.log.start().index;
        let last = self.node.log.last().index;
        let durable = self.node.writes.durable_index();
        let emitted = self.node.applying.emitted();
        // A corrupt log may end before the applied index.
        let known = self.node.corruption.as_ref().map_or(Index::ZERO, Corruption::applied);
        // Purged entries were dispatched, or are covered by a pending or awaited snapshot.
        let is_covered = start <= emitted
            || self.node.applying.installs().is_some_and(|last| start <= last.index)
            || self.node.applying.is_awaiting_snapshot();
        assert!(is_covered, "log is purged to {start} but dispatched only to {emitted}");
        assert!(
            emitted <= self.node.commit_index.max(known),
            "dispatched index {emitted} exceeds the commit index {}",
            self.node.commit_index,
        );
        assert!(
            emitted <= durable.max(known).max(self.node.applying.emitted_early()),
            "dispatched index {emitted} exceeds the durable index {durable}",
        );
        assert!(
            self.node.commit_index <= last,
            "commit index {} exceeds the last index {last}",
            self.node.commit_index,
        );
        assert!(durable <= last, "durable index {durable} exceeds the last index {last}");
        assert!(self.node.applying.applied() <= emitted, "applied an undispatched entry");
        assert!(self.node.log.last().term <= self.node.term, "log has an entry of a future term");
        let membership_at = self.node.memberships.current_at().index;
        assert!(
            membership_at <= last,
            "membership {membership_at} is beyond the last index {last}"
        );
        self.assert_role();
    }

    fn assert_role(&self) {
        let id = self.node.config.id;
        match &self.state {
            State::Leader(leading) => {
                let last = self.node.log.last().index;
                assert!(self.node.voted_for == Some(id), "a leader must have voted for itself");
                let mut replicas = self.node.memberships.current().replica_ids();
                assert!(
                    replicas
                        .all(|peer| peer == id || leading.replication.progress.contains_key(&peer)),
                    "the leader must track the progress of every replica",
                );
                assert!(
                    leading.replication.noop_index <= last,
                    "a leader must not truncate its log"
                );
                for (&peer, progress) in &leading.replication.progress {
                    progress.assert_invariants(peer, last);
                }
            }
            State::Candidate(_) => {
                assert!(self.node.voted_for == Some(id), "a candidate must vote for itself");
            }
            State::Follower(following) => {
                assert!(following.leader() != Some(id), "a node must not follow itself");
            }
            State::PreCandidate(_) | State::Stopped => {}
        }
    }
}
