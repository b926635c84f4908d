//! Counters of the operations that the state machine has applied since startup.

use std::{
    ops::RangeInclusive,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::Duration,
};

use kontiki::Index;
use kontiki_store::{LeaseCommand, Outcome, Response, ResponseOp, StoreCommand, StoreError};

/// Each member counts every command that it applies, regardless of which member proposed it.
#[derive(Debug)]
pub(crate) struct ApplyCounts {
    pub(crate) puts: AtomicU64,
    pub(crate) deletions: AtomicU64,
    /// Ranges in write transactions. Read-only requests are counted by their handlers.
    pub(crate) ranges: AtomicU64,
    /// Transactions of more than one operation.
    pub(crate) transactions: AtomicU64,
    pub(crate) leases_granted: AtomicU64,
    pub(crate) leases_revoked: AtomicU64,
    /// Commands applied in slow batches.
    pub(crate) slow: AtomicU64,
    slow_after: Duration,
    /// The index range of the latest slow batch.
    slow_first: AtomicU64,
    slow_last: AtomicU64,
    /// Whether a snapshot is being installed.
    pub(crate) is_restoring: AtomicBool,
}

#[derive(Default)]
struct Tally {
    puts: u64,
    deletions: u64,
    ranges: u64,
    transactions: u64,
}

impl ApplyCounts {
    /// A batch that takes longer than `slow_after` is slow.
    pub(crate) fn new(slow_after: Duration) -> Self {
        Self {
            puts: AtomicU64::new(0),
            deletions: AtomicU64::new(0),
            ranges: AtomicU64::new(0),
            transactions: AtomicU64::new(0),
            leases_granted: AtomicU64::new(0),
            leases_revoked: AtomicU64::new(0),
            slow: AtomicU64::new(0),
            slow_after,
            slow_first: AtomicU64::new(u64::MAX),
            slow_last: AtomicU64::new(0),
            is_restoring: AtomicBool::new(false),
        }
    }

    /// Records an applied batch, its results and its total duration.
    pub(crate) fn note(
        &self,
        commands: &[(u64, u64, StoreCommand)],
        responses: &[Result<Outcome, StoreError>],
        took: Duration,
    ) {
        let mut tally = Tally::default();
        for ((.., command), response) in commands.iter().zip(responses) {
            match (command, response) {
                (_, Ok(Outcome::Response(response))) => tally.add(response),
                (_, Ok(Outcome::Unread(response))) => tally.add(response.response()),
                (StoreCommand::Lease(command), Ok(_)) => self.note_lease(command),
                _ => {}
            }
        }
        for (count, more) in [
            (&self.puts, tally.puts),
            (&self.deletions, tally.deletions),
            (&self.ranges, tally.ranges),
            (&self.transactions, tally.transactions),
        ] {
            if 0 < more {
                count.fetch_add(more, Ordering::Relaxed);
            }
        }
        if self.slow_after <= took
            && let (Some(first), Some(last)) = (commands.first(), commands.last())
        {
            self.slow.fetch_add(commands.len() as u64, Ordering::Relaxed);
            self.note_slow(first.0..=last.0);
        }
    }

    fn note_lease(&self, command: &LeaseCommand) {
        let (count, leases) = match command {
            LeaseCommand::Grant { .. } => (&self.leases_granted, 1),
            LeaseCommand::Revoke { .. } => (&self.leases_revoked, 1),
            LeaseCommand::Expire { leases } => (&self.leases_revoked, leases.len() as u64),
            _ => return,
        };
        count.fetch_add(leases, Ordering::Relaxed);
    }

    fn note_slow(&self, entries: RangeInclusive<u64>) {
        // A concurrent reader may see an empty range. This only affects logging.
        self.slow_last.store(0, Ordering::Relaxed);
        self.slow_first.store(*entries.start(), Ordering::Relaxed);
        self.slow_last.store(*entries.end(), Ordering::Relaxed);
    }

    /// Whether this entry was in the last slow batch.
    pub(crate) fn was_slow(&self, entry: Index) -> bool {
        let (first, last) = (&self.slow_first, &self.slow_last);
        (first.load(Ordering::Relaxed)..=last.load(Ordering::Relaxed)).contains(&entry.get())
    }
}

impl Tally {
    fn add(&mut self, response: &Response) {
        match response {
            Response::Put(_) => self.puts += 1,
            Response::DeleteRange(_) => self.deletions += 1,
            Response::Txn(response) => {
                self.transactions += u64::from(1 < self.add_all(&response.responses));
            }
            _ => {}
        }
    }

    /// Counts a transaction's operations recursively and returns their number.
    fn add_all(&mut self, responses: &[ResponseOp]) -> usize {
        let mut count = 0;
        for response in responses {
            let counted = match response {
                ResponseOp::Put(_) => &mut self.puts,
                ResponseOp::DeleteRange(_) => &mut self.deletions,
                ResponseOp::Range(_) => &mut self.ranges,
                ResponseOp::Txn(response) => {
                    count += self.add_all(&response.responses);
                    continue;
                }
            };
            *counted += 1;
            count += 1;
        }
        count
    }
}
