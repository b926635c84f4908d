//! The limit that a deletion carries in the log.
//!
//! The proposer computes it from its own store, which can be far behind by the time the deletion is
//! applied. A limit that is too high would block all members at the same entry. Each member therefore
//! lowers it by the growth since then, which it derives from replicated state alone.
//!
//! Replicas must reach the same result, so the formula must not change between releases.

use kontiki_store::Store;

/// Covers the history, leases and deleted keys of an entry: 128 puts that add 256 bytes each.
const ENTRY_GROWTH_BYTES: u64 = 32 << 10;

/// A key takes at most this many times the size of its tombstone in the index.
const KEY_GROWTH_FACTOR: u64 = 2;

/// How large the tombstones of a deletion may be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DeletionLimit {
    /// What fits on all members in the state `basis`.
    pub(crate) bytes: u64,
    /// What fits in any state.
    pub(crate) bytes_min: u64,
    pub(crate) basis: Extent,
}

/// Measures of a store that are equal on all members that have applied the same entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Extent {
    pub(crate) applied_index: u64,
    pub(crate) deletable_bytes: u64,
}

impl Extent {
    pub(super) fn of(store: &Store) -> Self {
        Self { applied_index: store.applied_index(), deletable_bytes: store.deletable_bytes() }
    }
}

impl DeletionLimit {
    /// The limit for a store that has applied all entries before the deletion.
    pub(crate) fn bytes_at(self, now: Extent) -> u64 {
        let entries = now.applied_index.saturating_sub(self.basis.applied_index);
        let keys = now.deletable_bytes.saturating_sub(self.basis.deletable_bytes);
        self.bytes
            .saturating_sub(entries.saturating_mul(ENTRY_GROWTH_BYTES))
            .saturating_sub(keys.saturating_mul(KEY_GROWTH_FACTOR))
            .max(self.bytes_min)
    }

    pub(crate) fn encode(self) -> Vec<u8> {
        let Self { bytes, bytes_min, basis: Extent { applied_index, deletable_bytes } } = self;
        [bytes, bytes_min, applied_index, deletable_bytes].map(u64::to_le_bytes).concat()
    }

    /// Returns the limit at the start of `encoded`, and the remaining bytes.
    pub(crate) fn decode(encoded: &[u8]) -> Option<(Self, &[u8])> {
        let (bytes, rest) = encoded.split_first_chunk()?;
        let (bytes_min, rest) = rest.split_first_chunk()?;
        let (applied_index, rest) = rest.split_first_chunk()?;
        let (deletable_bytes, rest) = rest.split_first_chunk()?;
        let [bytes, bytes_min, applied_index, deletable_bytes] =
            [*bytes, *bytes_min, *applied_index, *deletable_bytes].map(u64::from_le_bytes);
        Some((Self { bytes, bytes_min, basis: Extent { applied_index, deletable_bytes } }, rest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_since_the_proposal_lowers_the_limit_to_its_minimum() {
        let basis = Extent { applied_index: 1_000, deletable_bytes: 50 << 20 };
        let limit = DeletionLimit { bytes: 100 << 20, bytes_min: 4 << 20, basis };
        let mebibytes = |applied_index, deletable: u64| {
            limit.bytes_at(Extent { applied_index, deletable_bytes: deletable << 20 }) >> 20
        };
        assert_eq!(mebibytes(1_000, 50), 100);
        assert_eq!(mebibytes(1_000, 0), 100, "deleted keys take memory until they are compacted");
        assert_eq!(mebibytes(1_032, 60), 79);
        assert_eq!(mebibytes(1_000, 100), 4);
        assert_eq!(mebibytes(u64::MAX, 50), 4);
    }
}
