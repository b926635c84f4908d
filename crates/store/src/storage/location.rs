//! The position and size of a record, as the index stores them.
//!
//! Memory and size limits need the length of a value before it is read. The index has no space for a
//! second length, so the length field of a compressed record includes its compression ratio:
//!
//! ```text
//!   bit 31   30   28           26           22                0
//!     │ 0 │ 1 1 1 │ exponent e │ mantissa m │ stored length │      ratio ≥ (1 + m / 16) · 2^e
//! ```

use crate::storage::{
    compression::{self, RECORD_BYTES_MAX},
    record::{Event, HEADER_BYTES},
};

/// Uncompressed records are smaller than this, which is 1.75 GiB.
const COMPRESSED: u32 = 0b111 << 28;
const RATIO_SHIFT: u32 = 22;
const MANTISSA_STEPS: usize = 16;

/// The location of a record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Location {
    /// The segment's in-process number.
    pub(crate) segment: u32,
    /// The record's offset in the file.
    pub(crate) offset: u32,
    /// The record's length and compression ratio. Use [`record_len`](Self::record_len).
    pub(crate) len: u32,
}

impl Location {
    /// Returns the location of an event's record, or `None` if its offset or length is out of range.
    pub(crate) fn of(segment: u32, offset: u64, event: &Event<'_>) -> Option<Self> {
        let stored = event.encoded_len();
        let mut len = u32::try_from(stored).ok().filter(|&len| len < COMPRESSED)?;
        if event.is_compressed {
            let value = compression::original_len(event.key, event.value).ok()?;
            // The header is not compressed, so the ratio is below 16 and the exponent below 4.
            let ratio = (HEADER_BYTES + event.key.len() + value) * MANTISSA_STEPS / stored;
            let exponent = (ratio / MANTISSA_STEPS).ilog2();
            let mantissa = u32::try_from((ratio >> exponent) - MANTISSA_STEPS).ok()?;
            len |= COMPRESSED | (exponent << 4 | mantissa) << RATIO_SHIFT;
        }
        Some(Self { segment, offset: u32::try_from(offset).ok()?, len })
    }

    pub(crate) fn is_compressed(self) -> bool {
        COMPRESSED <= self.len
    }

    /// The number of bytes that the record takes in its segment.
    pub(crate) fn record_len(self) -> usize {
        let len = self.len as usize;
        if self.is_compressed() { len & RECORD_BYTES_MAX } else { len }
    }

    /// The length of the value. It can be 6% too low if the record is compressed. Limits that reject
    /// commands use it, so that compression never causes a rejection.
    pub(crate) fn value_len_min(self, key: &[u8]) -> usize {
        self.value_len(key, 0)
    }

    /// The length of the value. It can be 6% too high if the record is compressed.
    pub(crate) fn value_len_max(self, key: &[u8]) -> usize {
        self.value_len(key, 1)
    }

    fn value_len(self, key: &[u8], rounding: usize) -> usize {
        let mut len = self.record_len();
        if self.is_compressed() {
            let code = ((self.len & !COMPRESSED) >> RATIO_SHIFT) as usize;
            let (exponent, mantissa) = (code / MANTISSA_STEPS % 4, code % MANTISSA_STEPS);
            len = len * ((MANTISSA_STEPS + mantissa + rounding) << exponent) / MANTISSA_STEPS;
        }
        len.saturating_sub(HEADER_BYTES + key.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::record::Version;

    #[test]
    fn the_length_of_a_compressed_value_is_bounded_closely() {
        let mut rng = fastrand::Rng::with_seed(1);
        for _ in 0..2_000 {
            let (key, len) = (vec![b'k'; rng.usize(..50)], rng.usize(1024..20_000));
            let mut value = vec![0; len];
            let random = rng.usize(..len * 3 / 4) >> rng.u8(..6);
            rng.fill(&mut value[..random]);
            let stored = compression::compress(&key, &value).unwrap();
            let event =
                Event { is_compressed: true, ..Event::plain(Version::default(), &key, &stored) };
            let location = Location::of(1, 64, &event).unwrap();
            assert_eq!(location.record_len(), event.encoded_len());
            let (min, max) = (location.value_len_min(&key), location.value_len_max(&key));
            assert!(min <= len && len <= max && max - min <= len / 14, "{min} {len} {max}");
        }
    }
}
