//! The log, from the write of an entry to its purge, and the driver's controls for it.

pub(crate) mod apply;
pub(crate) mod early;
pub(crate) mod retention;
pub(crate) mod sizes;
pub(crate) mod view;
pub(crate) mod writes;

use std::sync::Arc;

use crate::{EntryId, Index, Membership, RaftCore, Term, health::liveness};

/// Log queries.
impl RaftCore {
    /// Returns the term of the entry at `index`, if it is in the log or is the last compacted
    /// entry.
    #[must_use]
    pub fn term_at(&self, index: Index) -> Option<Term> {
        self.node.log.term_at(index)
    }

    /// Returns whether a committed membership change has removed this node.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        self.node.memberships.current_at().index <= self.node.commit_index()
            && self.node.memberships.current().has_removed(self.node.config.id)
    }

    /// Returns the memberships in the log with their entry IDs, in ascending order. The first is
    /// the membership at the start of the log. The last may be uncommitted.
    pub fn memberships(&self) -> impl Iterator<Item = (EntryId, &Arc<Membership>)> {
        self.node.memberships.iter()
    }

    /// Returns the membership as of the committed `index`, and the entry that introduced it.
    ///
    /// Returns `None` if `index` is uncommitted or compacted, or if unrepaired corruption at or
    /// before `index` may hide a later membership.
    #[must_use]
    pub fn committed_membership(&self, index: Index) -> Option<(EntryId, Arc<Membership>)> {
        let is_certain = self
            .node
            .corruption
            .as_ref()
            .is_none_or(|corruption| index < *corruption.range().start());
        let is_held = self.node.log.start().index <= index && index <= self.node.commit_index();
        if is_certain && is_held { self.node.memberships.at(index) } else { None }
    }

    /// Returns the index up to which no replica is known to need this node's entries.
    ///
    /// A leader that is sending a snapshot needs its whole log, because the receiver continues from
    /// the end of that snapshot.
    #[must_use]
    pub fn unneeded_index(&self) -> Index {
        if self.node.is_witness {
            return self.node.commit_index();
        }
        let leading = self.state.leading().into_iter();
        let followers = leading.flat_map(|leading| leading.replication.progress.iter());
        followers
            .filter(|&(&id, progress)| {
                !progress.is_witness() && !liveness::is_silent_learner(&self.node, id, progress)
            })
            .map(
                |(_, progress)| {
                    if progress.sending.is_in_flight() {
                        Index::ZERO
                    } else {
                        progress.match_index()
                    }
                },
            )
            .fold(self.node.held_by_all(), Index::min)
    }
}

/// Applying and purging.
impl RaftCore {
    /// Handles the report that the state machine has applied all entries up to `upto`.
    pub(crate) fn on_applied(&mut self, upto: Index, durable: Index) {
        self.node.applying.on_applied(upto, durable);
        if let Some((from, meta)) = self.node.applying.take_held() {
            self.on_snapshot_received(from, meta);
        }
    }

    /// Purges the log up to `upto` as soon as the state machine has made those entries durable,
    /// regardless of the retention settings. A follower that still needs them receives a snapshot.
    ///
    /// A leader waits for up to one election timeout for the acknowledgement of entries in flight.
    pub fn request_purge(&mut self, upto: Index) {
        self.retention.request_purge(upto);
    }

    /// Reports the size of the snapshot that is being sent. Until its receiver has caught up, the
    /// log may exceed `log_bytes_max` by three times that size. It never does without this call.
    pub fn set_snapshot_bytes(&mut self, bytes: u64) {
        self.retention.set_snapshot_bytes(bytes);
    }

    /// Suspends or resumes [applying early](crate::Options::needs_durable_log), so that the log can
    /// catch up with the state machine.
    pub fn pause_early_apply(&mut self, is_paused: bool) {
        self.node.applying.pause_early(is_paused);
    }

    /// Returns the last index that is both committed and durable on this node. It never decreases.
    #[must_use]
    pub fn settled_index(&self) -> Index {
        self.node.settled_index()
    }

    /// Returns whether entries that were [emitted early](crate::Options::needs_durable_log) are not durable yet.
    #[must_use]
    pub fn is_apply_ahead(&self) -> bool {
        early::is_apply_ahead(&self.node)
    }
}

/// Memory accounting, for hosts that share one budget between many nodes.
impl RaftCore {
    /// Returns the size of the cached entries and of those that wait for the state machine.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.node.log.cache_bytes() + self.node.applying.outstanding_bytes()
    }

    /// Limits the node's memory use while its host is over budget.
    ///
    /// A throttled node rejects proposals with [`Busy`](crate::Rejection::Busy), and keeps at most
    /// one write and one batch for the state machine in flight. The leader resends what it drops.
    pub fn throttle(&mut self, is_throttled: bool) {
        self.node.is_throttled = is_throttled;
    }

    /// Evicts all entries that can be read back from the log, and frees unused buffer capacity.
    pub fn release_memory(&mut self) {
        let node = &mut self.node;
        // A leader keeps its uncommitted entries, which it still has to send.
        let upto = self.state.leading().map_or(node.log.last().index, |_| node.commit_index());
        node.evict_entries(0, node.writes.durable_index().min(upto));
        node.shrink_log_cache();
        node.outbox.shrink_to_fit();
        self.lead(|leading, _| leading.shrink_to_fit());
    }
}
