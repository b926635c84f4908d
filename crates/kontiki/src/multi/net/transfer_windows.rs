//! Divides a host's memory for snapshot chunks between its transfers in one direction.
//!
//! Every transfer has a small window of its own, so a stalled one cannot block the others. They share
//! further chunks, with which a single transfer is as fast as that of a standalone node.

use crate::node_logic::transfer::{WINDOW, WINDOW_MIN};

/// The window that every transfer has.
const OWN_CHUNKS: u64 = WINDOW_MIN;

/// Each shared chunk of 1 MiB requires this much memory budget.
const BUDGET_BYTES_PER_CHUNK: u64 = 16 << 20;

#[derive(Clone, Copy, Debug)]
pub(crate) struct TransferWindows {
    shared_chunks: u64,
}

impl TransferWindows {
    pub(crate) fn new(memory_budget: usize) -> Self {
        let affordable = memory_budget as u64 / BUDGET_BYTES_PER_CHUNK;
        Self { shared_chunks: affordable.min(WINDOW - OWN_CHUNKS) }
    }

    /// Returns the window of a transfer, given the unwritten chunks of each of the others.
    pub(super) fn beside(self, others: impl Iterator<Item = u64>) -> u64 {
        let mut count = 1;
        let mut unused = self.shared_chunks;
        for chunks in others {
            count += 1;
            unused = unused.saturating_sub(chunks.saturating_sub(OWN_CHUNKS));
        }
        // An earlier transfer returns what exceeds its share only as its chunks are written.
        OWN_CHUNKS + unused.min(self.shared_chunks / count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_of_a_single_transfer_follows_the_memory_budget() {
        let window = |budget| TransferWindows::new(budget).beside([].into_iter());
        assert_eq!([0, 64 << 20, 256 << 20, usize::MAX].map(window), [4, 8, 16, 16]);
    }

    #[test]
    fn a_transfer_gets_its_share_once_the_others_have_released_it() {
        let window =
            |others: &[u64]| TransferWindows::new(256 << 20).beside(others.iter().copied());
        assert_eq!([16, 13, 10, 0].map(|other| window(&[other])), [4, 7, 10, 10]);
        assert_eq!(window(&[10, 10]), 4);
        assert_eq!(window(&[4; 7]), 5);
    }
}
