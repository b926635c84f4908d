//! Matches the core's outcomes and its committed entries to the pending requests.

use kontiki_raft::{Apply, Entry, Index, ProposalOutcome, ReadOutcome, SnapshotMeta};

use super::Node;
use crate::{
    StateMachine,
    node_logic::{Answer, RequestId},
};

impl<S: StateMachine, W> Node<S, W> {
    #[inline]
    pub(super) fn on_proposal_outcome(&mut self, outcome: ProposalOutcome) {
        match outcome {
            // The entry arrived before the leader's reply.
            ProposalOutcome::Appended { id, at } if at.index <= self.dispatched_index => {
                let id = RequestId(id.get());
                if self.core.term_at(at.index).is_some_and(|term| term != at.term) {
                    self.requests.close(id, Answer::Superseded { at });
                } else {
                    self.requests.on_overtaken(id, at, self.applying.applied_index());
                    self.settle_changes();
                }
            }
            ProposalOutcome::Appended { id, at } => {
                self.requests.on_appended(RequestId(id.get()), at);
            }
            ProposalOutcome::Rejected { id, why } => {
                self.requests.expand_submitted();
                self.requests.on_rejected(RequestId(id.get()), why);
            }
            ProposalOutcome::Unknown { id } => {
                // The proposal was forwarded in the term of the previous poll.
                self.requests.on_unanswered(RequestId(id.get()), self.soft_state.term);
            }
        }
    }

    pub(super) fn on_read_outcome(&mut self, outcome: ReadOutcome) {
        match outcome {
            ReadOutcome::Ready { id, index } if index <= self.applying.applied_index() => {
                self.requests.close(RequestId(id.get()), Answer::ReadReady { index });
            }
            ReadOutcome::Ready { id, index } => self.requests.on_ready(RequestId(id.get()), index),
            ReadOutcome::Rejected { id, why } => {
                self.requests.on_rejected(RequestId(id.get()), why);
            }
        }
    }

    /// Dispatches entries or a snapshot, together with the requests that wait for their responses.
    pub(super) fn on_committed(&mut self, what: Apply) {
        let waiters = match &what {
            Apply::Entries(entries) => {
                let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return };
                self.find_waiters(first.id.index, last.id.index, entries)
            }
            Apply::Stored(range) => self.find_waiters(*range.start(), *range.end(), &[]),
            Apply::Snapshot(meta) => {
                self.skip_to_snapshot(meta);
                Vec::new()
            }
        };
        self.settle_changes();
        // The entries may include a new leader's no-op entry, which unblocks waiting requests.
        self.retry_soon();
        self.dispatch(what, waiters);
    }

    /// Returns the requests for the entries from `first` to `last`, in index order. `entries` is
    /// empty if they are not in memory.
    fn find_waiters(
        &mut self,
        first: Index,
        last: Index,
        entries: &[Entry],
    ) -> Vec<(Index, RequestId)> {
        assert!(
            first == self.dispatched_index.next() && first <= last,
            "entries must be applied once and in order: {first} to {last} after {}",
            self.dispatched_index
        );
        self.dispatched_index = last;
        let mut waiters = self.requests.settle((first, last), |at| self.core.term_at(at));
        let own = self.requests.dispatch_runs((first, last), &mut waiters);
        self.requests.match_forwarded(entries, last, &mut waiters);
        // The leader commits the entries of its own term only with their required copies. Other
        // responses wait for theirs, except unclaimed ones, which have no deadline and are dropped.
        if own < waiters.len() {
            waiters.retain(|&(index, id)| {
                let nth = usize::try_from(index.get() - first.get()).ok();
                let entry = nth.and_then(|nth| entries.get(nth));
                self.core.has_required_copies(index, entry) || self.requests.await_copies(id)
            });
        }
        waiters
    }

    /// A snapshot skips the entries up to `meta.last`, so they produce no responses (pitfall M19).
    fn skip_to_snapshot(&mut self, meta: &SnapshotMeta) {
        assert!(
            self.dispatched_index < meta.last.index,
            "a snapshot must be newer than the applied index: {} after {}",
            meta.last,
            self.dispatched_index
        );
        self.dispatched_index = meta.last.index;
        self.requests.skip(meta.last);
        self.requests.match_forwarded(&[], meta.last.index, &mut Vec::new());
    }

    /// Decides the proposals that were forwarded in a term before that of the last dispatched entry.
    pub(super) fn resolve_forwarded(&mut self) {
        if let Some(term) = self.core.term_at(self.dispatched_index)
            && self.requests.resolve_before(term)
        {
            self.retry_soon();
        }
    }

    /// Completes the membership changes whose final step is committed.
    fn settle_changes(&mut self) {
        if self.requests.has_changing() {
            let committed =
                self.core.memberships().take_while(|(at, _)| at.index <= self.dispatched_index);
            for (at, membership) in committed {
                self.requests.on_membership(at, membership);
            }
        }
    }
}
