//! Decides when the process has no room for writes, although the data has not reached the capacity.
//!
//! Deleted keys can leave gaps that new keys cannot use. The last three eighths of the reserve must stay
//! free for the code, socket buffers and the pages that are not written back yet.

use std::time::Duration;

use super::Ledger;

/// The allocator returns freed memory within this time.
const ALLOCATOR_TIME: Duration = Duration::from_secs(2);

/// A process that reaches its limit again within this time gets no further wait. Refusing writes frees
/// their buffers, so it could otherwise grow in bursts.
const RELAPSE_TIME: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct Exhaustion {
    at_limit_since: Option<Duration>,
    last_exhausted: Option<Duration>,
    /// The data when the member last began to refuse writes.
    data_at_start: Option<u64>,
}

#[derive(Debug)]
pub(crate) struct Verdict {
    /// The member must refuse writes that add data.
    pub(crate) is_exhausted: bool,
    /// If peers keep accepting them, it must stop applying before its data exceeds this.
    pub(crate) ceiling: Option<u64>,
}

impl Exhaustion {
    pub(crate) fn judge(&mut self, ledger: &Ledger, now: Duration) -> Verdict {
        let capacity = ledger.limits.capacity();
        // A deletion may use most of the reserve, and returns it.
        let resident = ledger.resident.unwrap_or(0).saturating_sub(ledger.temporary());
        let is_critical = capacity.with_eighths(6) < resident;
        self.at_limit_since =
            self.at_limit_since.or(Some(now)).filter(|_| capacity.with_eighths(5) < resident);
        let is_relapse = self.last_exhausted.is_some_and(|last| now < last + RELAPSE_TIME);
        let wait = if is_critical || is_relapse { Duration::ZERO } else { ALLOCATOR_TIME };
        let is_exhausted = self.at_limit_since.is_some_and(|since| since + wait <= now);
        if is_exhausted {
            self.last_exhausted = Some(now);
        }
        self.data_at_start = self.data_at_start.or(Some(ledger.data)).filter(|_| is_exhausted);
        // The margin covers the writes in flight, so the member that has accepted them is not blocked.
        let ceiling = self.data_at_start.map(|data| data + capacity.queue_bytes());
        Verdict { is_exhausted, ceiling: ceiling.filter(|_| is_critical) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::MemoryBudget;

    #[test]
    fn writes_are_refused_only_while_the_process_stays_at_its_limit() {
        let ledger = MemoryBudget::with_spare(92).ledger();
        let mut exhaustion = Exhaustion::default();
        for (second, resident, is_exhausted, ceiling) in [
            (0, 235, false, None),
            (1, 230, false, None),
            (2, 235, false, None),
            (4, 235, true, None),
            (5, 230, false, None),
            (6, 235, true, None),
            (7, 230, false, None),
            (20, 235, false, None),
            (21, 241, true, Some(104 << 20)),
            (22, 230, false, None),
        ] {
            let ledger = Ledger { resident: Some(resident << 20), ..ledger };
            let verdict = exhaustion.judge(&ledger, Duration::from_secs(second));
            assert_eq!(
                (verdict.is_exhausted, verdict.ceiling),
                (is_exhausted, ceiling),
                "at {second} s"
            );
        }
    }
}
