//! The sequence of segment sizes in a growing log.
//!
//! Each size is half of the next, and the last is the configured size. The size of a new segment
//! depends only on the current segment, so growth needs no state of its own on disk.

use std::iter;

use crate::FRAME_ALIGN;

/// The first segment is at most this fraction of the configured size.
const FIRST_DIVISOR: u64 = 16;

/// The upper limit of the first segment, whatever the configured size.
const FIRST_BYTES_MAX: u64 = 4 << 20;

/// Halving stops here, because the header would take most of a smaller segment.
const HALF_BYTES_MIN: u64 = 8 << 10;

/// Returns the size of the first segment of a log whose segments grow to `segment_bytes`.
#[must_use]
pub fn first_segment_bytes(segment_bytes: u64) -> u64 {
    Sizes::up_to(segment_bytes).first()
}

/// The regular segment sizes. Only a record that exceeds the largest, or the limit for a small
/// disk, gets a different size.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sizes {
    max: u64,
}

impl Sizes {
    pub(crate) const fn up_to(max: u64) -> Self {
        Self { max }
    }

    pub(crate) fn first(self) -> u64 {
        self.descending().last().unwrap_or(self.max)
    }

    pub(crate) fn contains(self, bytes: u64) -> bool {
        self.descending().any(|size| size == bytes)
    }

    /// The largest size up to `bytes`, or the first size if there is none.
    pub(crate) fn round_down(self, bytes: u64) -> u64 {
        self.descending().find(|&size| size <= bytes).unwrap_or_else(|| self.first())
    }

    /// The smallest size of at least `bytes`, or `bytes` if there is none.
    pub(crate) fn round_up(self, bytes: u64) -> u64 {
        self.descending().take_while(|&size| bytes <= size).last().unwrap_or(bytes)
    }

    /// The size that follows `bytes`, or the largest size if there is none.
    pub(crate) fn after(self, bytes: u64) -> u64 {
        self.round_up(bytes + 1).min(self.max)
    }

    fn descending(self) -> impl Iterator<Item = u64> {
        let first_max = FIRST_BYTES_MAX.min(self.max / FIRST_DIVISOR);
        iter::successors(Some(self.max), move |&size| {
            let half = size / 2 - size / 2 % FRAME_ALIGN as u64;
            (first_max < size && HALF_BYTES_MIN <= half).then_some(half)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_configured_size_is_reached_in_aligned_steps() {
        for max in [5 << 10, 8 << 10, 16 << 10, 56_320, 1_000_000, 100_000_000, 2 << 30] {
            let sizes = Sizes::up_to(max);
            let mut size = sizes.first();
            assert!(size <= FIRST_BYTES_MAX && max.min(HALF_BYTES_MIN) <= size, "{max}");
            while size < max {
                assert!(sizes.contains(size) && size.is_multiple_of(FRAME_ALIGN as u64), "{max}");
                let next = sizes.after(size);
                assert_eq!((sizes.round_down(next - 1), sizes.round_up(size + 1)), (size, next));
                size = next;
            }
            assert_eq!((size, sizes.after(max), sizes.round_up(max + 64)), (max, max, max + 64));
        }
    }
}
