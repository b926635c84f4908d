//! Deduplication of forwarded proposals on the leader.

use std::collections::{BTreeSet, VecDeque};

use crate::ProposalId;

/// The IDs of the proposals recently forwarded by one follower, so that a duplicated message is not
/// appended twice. The set is bounded, on the assumption that no network delivers a duplicate after
/// thousands of later proposals.
#[derive(Clone, Debug, Default)]
pub(crate) struct Seen {
    numbers: BTreeSet<ProposalId>,
    order: VecDeque<ProposalId>,
}

const SEEN_MAX: usize = 16_384;

impl Seen {
    /// Records an ID, and returns whether it is new.
    pub(crate) fn insert(&mut self, number: ProposalId) -> bool {
        if !self.numbers.insert(number) {
            return false;
        }
        self.order.push_back(number);
        if SEEN_MAX < self.order.len()
            && let Some(oldest) = self.order.pop_front()
        {
            self.numbers.remove(&oldest);
        }
        true
    }
}
