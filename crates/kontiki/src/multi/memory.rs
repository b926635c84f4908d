//! The memory budget that the groups of a host share. Commands and entries are checked against it
//! before they are accepted, so the bound does not depend on the number of groups.
//!
//! | Account | Size | Who may use it |
//! | --- | --- | --- |
//! | Budget | all of the budget | Any group |
//! | Reserve | half of it | A group whose total stays within half of the unused reserve |
//! | Transit | a quarter of it | Followers, for entries that they evict as soon as they are durable |
//!
//! The reserve keeps an overloaded group from affecting quiet ones. The transit account prevents a
//! deadlock between hosts whose leaders hold all other memory while they wait for their followers:
//! only the local disk is needed to free it. The budget and the transit account can each be
//! exceeded by one message.

use crate::node_logic::Allowance;

/// The memory of one group, or of all groups.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Charge {
    bytes: usize,
    /// The part of `bytes` that is charged to the reserve.
    reserved: usize,
    /// The part of `bytes` that is charged to the transit account.
    in_transit: usize,
}

impl Charge {
    /// Whether the group must evict its durable entries before they reach the state machine.
    pub(super) fn is_in_transit(&self) -> bool {
        0 < self.in_transit
    }
}

/// The accounts that pay for a group's growth.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Account {
    /// The budget, and then the reserve.
    Shared,
    Transit,
}

#[derive(Debug)]
pub(super) struct MemoryBudget {
    limit: usize,
    total: Charge,
}

impl MemoryBudget {
    pub(super) fn new(limit: usize) -> Self {
        Self { limit, total: Charge::default() }
    }

    pub(super) fn used(&self) -> usize {
        self.total.bytes
    }

    /// Returns the memory that a group may add to `own`.
    pub(super) fn allowance(&self, own: &Charge) -> Allowance {
        let unused_reserve = (self.limit / 2).saturating_sub(self.total.reserved);
        Allowance {
            free: self.limit.saturating_sub(self.total.bytes),
            reserve: (unused_reserve / 2).saturating_sub(own.bytes),
        }
    }

    /// Returns the account for entries that a follower receives, or `None` if it must drop them.
    pub(super) fn admit_entries(&self, own: &Charge, bytes: usize) -> Option<Account> {
        if self.allowance(own).take(bytes) {
            return Some(Account::Shared);
        }
        (self.total.in_transit <= self.limit / 4).then_some(Account::Transit)
    }

    /// Whether a group whose memory has changed to `bytes` must evict its cache.
    pub(super) fn must_evict(&self, own: &Charge, bytes: usize) -> bool {
        self.limit <= self.total.bytes - own.bytes + bytes && own.reserved < bytes
    }

    /// Records that a group now uses `bytes`.
    pub(super) fn update(&mut self, own: &mut Charge, bytes: usize, account: Account) {
        let (grown, freed) = (bytes.saturating_sub(own.bytes), own.bytes.saturating_sub(bytes));
        let mut new = Charge {
            bytes,
            reserved: own.reserved.saturating_sub(freed.saturating_sub(own.in_transit)),
            in_transit: own.in_transit.saturating_sub(freed),
        };
        match (account, self.allowance(own)) {
            (Account::Transit, _) => new.in_transit += grown,
            (Account::Shared, Allowance { free, reserve }) => {
                new.reserved += grown.saturating_sub(free).min(reserve);
            }
        }
        let (old, total) = (std::mem::replace(own, new), &mut self.total);
        total.bytes = total.bytes + new.bytes - old.bytes;
        total.reserved = total.reserved + new.reserved - old.reserved;
        total.in_transit = total.in_transit + new.in_transit - old.in_transit;
    }
}
