//! Caches responses to entries that may belong to forwarded proposals.
//!
//! ```text
//!   follower   propose ──►                     apply 7 ──► response kept     answer the client
//!   leader                append as 7 ──► commit 7 ──►        "yours is 7" ──►
//! ```
//!
//! The leader's reply and the entry can arrive in either order. An entry may also hold an identical
//! command from another node, in which case its response is never claimed.

use std::collections::BTreeMap;

use kontiki_raft::{EntryId, Index, Term, Timestamp};

/// Responses and their expiry times, keyed by entry ID.
#[derive(Debug)]
pub(crate) struct Unclaimed<R>(BTreeMap<(Index, Term), (Timestamp, R)>);

/// Cache capacity, equal to that of the request queue. The oldest responses are evicted first, and
/// their requests end with an unknown outcome.
const RESPONSES_MAX: usize = 65_536;

impl<R> Unclaimed<R> {
    pub(crate) fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// Caches a response until `deadline`, by which time any request that could claim it has ended.
    pub(crate) fn keep(&mut self, deadline: Timestamp, at: EntryId, response: R) {
        self.0.insert((at.index, at.term), (deadline, response));
        if RESPONSES_MAX < self.0.len() {
            self.0.pop_first();
        }
    }

    /// Removes and returns the cached response to the entry `at`.
    pub(crate) fn take(&mut self, at: EntryId) -> Option<R> {
        self.0.remove(&(at.index, at.term)).map(|(_, response)| response)
    }

    /// Drops the responses whose deadline has passed. Entries are applied in order, so the first are
    /// the oldest.
    pub(crate) fn expire(&mut self, now: Timestamp) {
        while let Some(oldest) = self.0.first_entry()
            && oldest.get().0 <= now
        {
            oldest.remove();
        }
    }

    /// Drops all cached responses.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_oldest_responses_are_evicted_first() {
        let mut unclaimed = Unclaimed::new();
        let at =
            |index: usize| EntryId { index: Index(u64::try_from(index).unwrap()), term: Term(1) };
        for index in 0..=RESPONSES_MAX {
            unclaimed.keep(Timestamp(0), at(index), index);
        }
        assert_eq!(unclaimed.take(at(0)), None);
        assert_eq!(unclaimed.take(at(1)), Some(1));
        assert_eq!(unclaimed.take(at(1)), None, "a response can be claimed only once");
        assert_eq!(unclaimed.take(at(RESPONSES_MAX)), Some(RESPONSES_MAX));
    }

    #[test]
    fn a_response_expires_at_its_deadline() {
        let mut unclaimed = Unclaimed::new();
        let at = |index| EntryId { index: Index(index), term: Term(1) };
        let after = |seconds| Timestamp(0) + Duration::from_secs(seconds);
        unclaimed.keep(after(5), at(1), "theirs");
        unclaimed.keep(after(6), at(2), "ours");
        unclaimed.expire(after(5));
        assert_eq!(unclaimed.take(at(1)), None);
        assert_eq!(unclaimed.take(at(2)), Some("ours"));
    }
}
