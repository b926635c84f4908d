//! When leases end, by the clock of one server.
//!
//! A server that has applied a renewal knows that the time of the lease is not over before a whole TTL
//! has passed: the command was committed before. So each server has an account of its own, none is
//! early, and whoever leads next goes on with his.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
    time::Duration,
};

use super::Lease;

/// The extra time that a lease lives beyond its TTL, so that renewals can be coalesced.
///
/// For this long after a renewal is proposed, further renewals of the same lease need no new
/// command, because the pending deadline already guarantees them a full TTL.
pub const RENEWAL_SLACK: Duration = Duration::from_millis(500);

/// When leases end. Times are those of any clock that only goes forward.
#[derive(Debug, Default)]
pub(super) struct LeaseDeadlines {
    leases: BTreeMap<i64, Deadline>,
    /// When to look at a lease. What is not that time any more does not count.
    queue: BinaryHeap<Reverse<(Duration, i64)>>,
}

#[derive(Clone, Copy, Debug)]
struct Deadline {
    renewed_at: u64,
    ends: Duration,
    /// When it is told of next, if it is not renewed.
    look_at: Duration,
}

impl LeaseDeadlines {
    /// A lease is so, or is gone. To be told whenever a command may have changed it, when that is
    /// applied.
    pub(super) fn follow(&mut self, now: Duration, id: i64, lease: Option<Lease>) {
        let Some(lease) = lease else {
            self.leases.remove(&id);
            return;
        };
        if self.leases.get(&id).is_some_and(|known| known.renewed_at == lease.renewed_at) {
            return;
        }
        let ttl = Duration::from_secs(u64::try_from(lease.ttl).unwrap_or_default());
        let ends = now.saturating_add(ttl);
        let look_at = ends.saturating_add(RENEWAL_SLACK);
        let deadline = Deadline { renewed_at: lease.renewed_at, ends, look_at };
        self.leases.insert(id, deadline);
        self.queue.push(Reverse((look_at, id)));
        if 4 * self.leases.len() + 1_024 < self.queue.len() {
            let leases = &self.leases;
            self.queue.retain(|Reverse((at, id))| {
                leases.get(id).is_some_and(|deadline| deadline.look_at == *at)
            });
        }
    }

    pub(super) fn shorten(&mut self, id: i64, renewed_at: u64, ends: Duration) {
        if let Some(deadline) = self.leases.get_mut(&id)
            && deadline.renewed_at == renewed_at
            && ends < deadline.ends
        {
            *deadline = Deadline { renewed_at, ends, look_at: ends.saturating_add(RENEWAL_SLACK) };
            self.queue.push(Reverse((deadline.look_at, id)));
        }
    }

    pub(super) fn renewed_at(&self, id: i64) -> Option<u64> {
        self.leases.get(&id).map(|deadline| deadline.renewed_at)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    /// Forgets all leases but these.
    pub(super) fn keep(&mut self, is_there: impl Fn(i64) -> bool) {
        self.leases.retain(|id, _| is_there(*id));
    }

    /// How long a lease lives on.
    pub(super) fn remaining(&self, now: Duration, id: i64) -> Option<Duration> {
        self.leases.get(&id).map(|deadline| deadline.ends.saturating_sub(now))
    }

    /// Leases whose time is over, `count_max` at most, each with the command that has renewed it last.
    /// They are told of again after `pause`, unless they are gone by then.
    pub(super) fn due(
        &mut self,
        now: Duration,
        count_max: usize,
        pause: Duration,
    ) -> Vec<(i64, u64)> {
        let mut due = Vec::new();
        while due.len() < count_max
            && let Some(Reverse((at, id))) = self.queue.peek().copied()
            && at <= now
        {
            self.queue.pop();
            let deadline = self.leases.get_mut(&id).filter(|deadline| deadline.look_at == at);
            if let Some(deadline) = deadline {
                due.push((id, deadline.renewed_at));
                deadline.look_at = now.saturating_add(pause);
                self.queue.push(Reverse((deadline.look_at, id)));
            }
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn a_lease_ends_a_whole_ttl_after_its_last_renewal() {
        let mut deadlines = LeaseDeadlines::default();
        let lease = |id, renewed_at| Some(Lease { id, ttl: 10, renewed_at });
        deadlines.follow(at(0), 1, lease(1, 5));
        deadlines.follow(at(1), 2, lease(2, 6));
        deadlines.follow(at(7), 1, lease(1, 8));
        deadlines.follow(at(9), 1, lease(1, 8)); // no news
        assert_eq!(deadlines.remaining(at(9), 1), Some(at(8)));
        assert_eq!(
            deadlines.due(at(11), 9, at(2)),
            [],
            "it may have been renewed without a command"
        );
        assert_eq!(deadlines.due(at(11) + RENEWAL_SLACK, 9, at(2)), [(2, 6)]);
        // Nobody has carried it out, so it is told of again.
        assert_eq!(deadlines.due(at(12), 9, at(2)), []);
        assert_eq!(deadlines.due(at(20), 1, at(2)), [(2, 6)]);
        deadlines.follow(at(20), 2, None);
        assert_eq!(deadlines.due(at(30), 9, at(2)), [(1, 8)]);
        assert_eq!(deadlines.remaining(at(30), 2), None);
    }

    #[test]
    fn renewals_leave_nothing_behind() {
        let mut deadlines = LeaseDeadlines::default();
        for index in 0..100_000 {
            deadlines.follow(at(index), 1, Some(Lease { id: 1, ttl: 10, renewed_at: index }));
        }
        assert!(deadlines.queue.len() < 2_000);
    }
}
