//! Memory accounting, for hosts that share one budget between many nodes.

use crate::RaftCore;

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

    /// Returns whether the node is [throttled](Self::throttle).
    #[must_use]
    pub fn is_throttled(&self) -> bool {
        self.node.is_throttled
    }

    /// Stops caching entries once all replicas have them and they were passed to the state machine.
    /// Only a new member would need them, and it is served from the log.
    pub fn evict_eagerly(&mut self) {
        self.node.evicts_eagerly = true;
    }

    /// Evicts all entries that can be read back from the log, and frees unused buffer capacity.
    pub fn release_memory(&mut self) {
        let node = &mut self.node;
        // A leader keeps its uncommitted entries, which it still has to send.
        let upto = self.state.leading().map_or(node.log.last().index, |_| node.commit_index);
        node.log.evict(0, node.writes.durable_index().min(upto));
        node.log.shrink_to_fit();
        node.ready.shrink_to_fit();
        node.proposal_outcomes.shrink_to_fit();
        node.read_outcomes.shrink_to_fit();
        self.lead(|leading, _| leading.shrink_to_fit());
    }
}
