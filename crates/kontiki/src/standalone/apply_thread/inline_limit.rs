//! Limits the size of a batch that the event loop applies inline.

use std::time::Duration;

use kontiki_raft::Entry;

/// About the cost of waking the apply thread and then the event loop.
const BUDGET: Duration = Duration::from_micros(50);

/// Batches up to this size need no measurement.
pub(super) const COMMANDS_MIN: usize = 4;

/// These bound the stall if commands suddenly become slower.
const COMMANDS_MAX: usize = 512;
const BYTES_MAX: usize = 64 << 10;

/// The number of commands that fit into [`BUDGET`] at the speed of the last batch.
#[derive(Debug, Default)]
pub(crate) struct InlineLimit(usize);

impl InlineLimit {
    pub(super) fn allows(&self, entries: &[Entry]) -> bool {
        let bytes = || entries.iter().map(Entry::byte_len).sum::<usize>();
        entries.len() <= COMMANDS_MIN || (entries.len() <= self.0 && bytes() <= BYTES_MAX)
    }

    pub(super) fn record(&mut self, commands: usize, took: Duration) {
        if commands != 0 {
            let fitting = BUDGET.as_nanos() * commands as u128 / took.as_nanos().max(1);
            self.0 = usize::try_from(fitting).unwrap_or(usize::MAX).min(COMMANDS_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use kontiki_raft::{EntryId, Payload};

    use super::*;

    #[test]
    fn the_limit_follows_the_last_batch() {
        let largest = |limit: &InlineLimit, bytes: usize| {
            let batch =
                vec![Entry::new(EntryId::ZERO, Payload::Command(vec![0; bytes].into())); 999];
            (1..batch.len()).take_while(|count| limit.allows(&batch[..*count])).count()
        };
        let mut limit = InlineLimit::default();
        assert_eq!(largest(&limit, 0), COMMANDS_MIN);
        limit.record(100, Duration::from_micros(200));
        limit.record(0, Duration::from_secs(1));
        assert_eq!(largest(&limit, 0), 25);
        limit.record(100, Duration::ZERO);
        assert_eq!((largest(&limit, 0), largest(&limit, 8000)), (COMMANDS_MAX, 8));
        limit.record(100, Duration::from_millis(20));
        assert_eq!(largest(&limit, 0), COMMANDS_MIN);
    }
}
