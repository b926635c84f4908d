//! Frames. A frame holds the writes of one applied batch, and the log position after it.
//!
//! ```text
//!    0     4            8     12     13        14     16    24            32       40     48         56
//!   │ crc │ header crc │ len │ kind │ version │ zero │ seq │ durable seq │ index  │ term │ revision │ compact revision │
//!   64      68     72
//!   │ count │ trailer len │ records, padded with zeros to a multiple of 8 │ trailer │
//! ```
//!
//! Integers are little-endian. `crc` is the CRC-32C of everything from byte 8 on, and `header crc`
//! covers bytes 8 to 72. Both are seeded with the segment's salt, so that neither a frame from
//! another file nor a client's value can be mistaken for a frame. `seq` numbers frames across all
//! segments. `durable seq` is the last frame known to be durable when this one was created, which
//! lets recovery distinguish a torn tail from corruption. `docs/internals/store-format.md`
//! specifies every byte.
//!
//! The position and the data share one frame and one checksum, so they are atomic (pitfall D9).
#![cfg_attr(not(test), warn(clippy::indexing_slicing, clippy::arithmetic_side_effects))]

use kontiki_disk::ByteReader;

#[cfg(test)]
use crate::storage::record::Records;

/// The size of the header that precedes the records.
pub(crate) const FRAME_HEADER_BYTES: usize = 72;

/// The two checksums at the start of a frame, which neither of them covers.
pub(crate) const UNCOVERED_BYTES: usize = 8;

/// The alignment of frames.
pub(crate) const FRAME_ALIGN: usize = 8;

/// The latest supported frame version.
pub(crate) const FRAME_VERSION: u8 = 1;

/// The log position and revisions of the state. It is always written in the same frame as the
/// events, because storing it separately caused data inconsistency in etcd (#13766).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Position {
    /// The log index of the last applied command.
    pub(crate) applied_index: u64,
    /// The term of that command.
    pub(crate) applied_term: u64,
    /// The current revision. It is stored because compaction may have removed the last event.
    pub(crate) revision: i64,
    /// The oldest readable revision, even if older events are still on disk. Initially -1.
    pub(crate) compact_revision: i64,
}

impl Default for Position {
    /// An empty store, which has revision 1, as in etcd.
    fn default() -> Self {
        Self { applied_index: 0, applied_term: 0, revision: 1, compact_revision: -1 }
    }
}

/// The reason a frame was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FrameKind {
    /// A batch was applied, or the position advanced.
    Batch,
    /// Compaction copied the live records of older frames.
    Rewritten,
}

/// The header of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FrameHeader {
    /// The length of the whole frame, including padding.
    pub(crate) len: u32,
    pub(crate) kind: FrameKind,
    /// The frame's sequence number. Numbers are consecutive, except where rewriting leaves gaps.
    pub(crate) seq: u64,
    /// The last frame that was known to be durable.
    pub(crate) durable_seq: u64,
    /// The state after this frame.
    pub(crate) position: Position,
    /// The number of records.
    pub(crate) count: u32,
    /// The length of the trailer, which holds entries of the [tables](crate::storage::tables).
    trailer_len: u32,
    crc: u32,
}

/// The records of a frame that is too large to be completed in memory.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WrittenRecords {
    pub(crate) count: u32,
    pub(crate) len: usize,
    pub(crate) crc: u32,
}

/// The result of decoding a frame header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeaderAt {
    Intact(FrameHeader),
    /// An intact header with an unsupported version.
    Version(u8),
    /// Not a valid header for this segment.
    Broken,
}

impl FrameHeader {
    /// Completes the frame that begins at `start`, which has space for a header followed by the
    /// records.
    ///
    /// # Panics
    ///
    /// Panics if the frame is 4 GiB or larger, which [`capacity`](crate::mvcc::capacity) prevents.
    pub(crate) fn seal(
        frame: &mut Vec<u8>,
        start: usize,
        salt: u32,
        what: (FrameKind, u64, u64),
        position: &Position,
        count: u32,
    ) {
        Self::seal_with(frame, start, salt, what, position, (count, &[]));
    }

    /// Like [`seal`](Self::seal), but appends a trailer.
    pub(crate) fn seal_with(
        frame: &mut Vec<u8>,
        start: usize,
        salt: u32,
        (kind, seq, durable_seq): (FrameKind, u64, u64),
        position: &Position,
        (count, trailer): (u32, &[u8]),
    ) {
        let len = frame.len().saturating_sub(start).next_multiple_of(FRAME_ALIGN);
        frame.resize(start.saturating_add(len), 0);
        frame.extend_from_slice(trailer);
        let len = len.saturating_add(trailer.len());
        let len = u32::try_from(len).expect("space for the frame was reserved");
        let trailer_len = u32::try_from(trailer.len()).expect("shorter than the frame");
        let (_, frame) = frame.split_at_mut(start);
        let fields: [&[u8]; 10] = [
            &len.to_le_bytes(),
            &[if kind == FrameKind::Batch { 1 } else { 2 }, FRAME_VERSION, 0, 0],
            &seq.to_le_bytes(),
            &durable_seq.to_le_bytes(),
            &position.applied_index.to_le_bytes(),
            &position.applied_term.to_le_bytes(),
            &position.revision.to_le_bytes(),
            &position.compact_revision.to_le_bytes(),
            &count.to_le_bytes(),
            &trailer_len.to_le_bytes(),
        ];
        let (crcs, covered) = frame.split_at_mut(8);
        let mut rest = &mut *covered;
        for field in fields {
            let (location, after) = rest.split_at_mut(field.len());
            location.copy_from_slice(field);
            rest = after;
        }
        let (header, _) = covered.split_at(FRAME_HEADER_BYTES.saturating_sub(8));
        let header_crc = crc32c::crc32c_append(salt, header);
        let crc = crc32c::crc32c_append(salt, covered);
        let (first, second) = crcs.split_at_mut(4);
        first.copy_from_slice(&crc.to_le_bytes());
        second.copy_from_slice(&header_crc.to_le_bytes());
    }

    /// Returns the header for padded records that are already written, given their length and their
    /// unseeded checksum.
    pub(crate) fn seal_written(
        salt: u32,
        what: (FrameKind, u64, u64),
        position: &Position,
        records: WrittenRecords,
    ) -> Vec<u8> {
        let mut header = vec![0; FRAME_HEADER_BYTES];
        Self::seal(&mut header, 0, salt, what, position, records.count);
        let len = u32::try_from(records.len.saturating_add(FRAME_HEADER_BYTES));
        let len = len.expect("a copy is shorter than its sources");
        let (crcs, covered) = header.split_at_mut(UNCOVERED_BYTES);
        covered.split_at_mut(4).0.copy_from_slice(&len.to_le_bytes());
        let header_crc = crc32c::crc32c_append(salt, covered);
        let crc = crc32c::crc32c_combine(header_crc, records.crc, records.len);
        crcs.copy_from_slice(&[crc.to_le_bytes(), header_crc.to_le_bytes()].concat());
        header
    }

    /// Decodes a header without verifying the records.
    pub(crate) fn read(bytes: &[u8], salt: u32) -> HeaderAt {
        Self::decode(bytes, salt).unwrap_or(HeaderAt::Broken)
    }

    fn decode(bytes: &[u8], salt: u32) -> Option<HeaderAt> {
        let (header, _) = bytes.split_at_checked(FRAME_HEADER_BYTES)?;
        let mut reader = ByteReader::new(header);
        let (crc, header_crc) = (reader.u32()?, reader.u32()?);
        if crc32c::crc32c_append(salt, reader.rest()) != header_crc {
            return None;
        }
        let len = reader.u32()?;
        let [kind, version, ..] = reader.array::<4>()?;
        if version != FRAME_VERSION {
            return Some(HeaderAt::Version(version));
        }
        let kind = match kind {
            1 => FrameKind::Batch,
            2 => FrameKind::Rewritten,
            _ => return None,
        };
        let (seq, durable_seq) = (reader.u64()?, reader.u64()?);
        let position = Position {
            applied_index: reader.u64()?,
            applied_term: reader.u64()?,
            revision: reader.u64()?.cast_signed(),
            compact_revision: reader.u64()?.cast_signed(),
        };
        let (count, trailer_len) = (reader.u32()?, reader.u32()?);
        let least = u32::try_from(FRAME_HEADER_BYTES).ok()?;
        let is_sane = least <= len
            && trailer_len <= len.saturating_sub(least)
            && len.is_multiple_of(8)
            && durable_seq < seq
            && (1..i64::MAX / 2).contains(&position.revision)
            && (-1..=position.revision).contains(&position.compact_revision);
        let header = Self { len, kind, seq, durable_seq, position, count, trailer_len, crc };
        is_sane.then_some(HeaderAt::Intact(header))
    }

    /// Returns the length of the frame as a `usize`.
    pub(crate) fn frame_len(&self) -> usize {
        usize::try_from(self.len).unwrap_or(usize::MAX)
    }

    /// Verifies the length and checksum of the whole frame that begins with this header.
    pub(crate) fn covers(&self, frame: &[u8], salt: u32) -> bool {
        frame.get(8..).is_some_and(|covered| crc32c::crc32c_append(salt, covered) == self.crc)
            && frame.len() == self.frame_len()
    }

    /// The checksum of the whole frame.
    pub(crate) fn checksum(&self) -> u32 {
        self.crc
    }

    /// The offset of the trailer in the frame.
    pub(crate) fn trailer_start(&self) -> usize {
        usize::try_from(self.len.saturating_sub(self.trailer_len)).unwrap_or(usize::MAX)
    }

    /// Returns the trailer of a complete frame.
    pub(crate) fn trailer<'a>(&self, frame: &'a [u8]) -> &'a [u8] {
        frame.get(self.trailer_start()..).unwrap_or_default()
    }

    /// Returns the records of a complete frame.
    #[cfg(test)]
    pub(crate) fn records<'a>(&self, frame: &'a [u8]) -> Records<'a> {
        Records::new(frame.get(FRAME_HEADER_BYTES..).unwrap_or_default(), self.count)
    }
}

/// Searches `bytes`, excluding offset 0, for an intact header that proves that the frame after
/// `frame_seq` was durable. Returns its offset and the header.
pub(crate) fn find_proof(bytes: &[u8], salt: u32, frame_seq: u64) -> Option<(usize, FrameHeader)> {
    (0..bytes.len()).step_by(FRAME_ALIGN).skip(1).find_map(|at| {
        match FrameHeader::read(bytes.get(at..)?, salt) {
            HeaderAt::Intact(header) if frame_seq < header.durable_seq => Some((at, header)),
            _ => None,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::record::{Event, Revision, Version};

    const SALT: u32 = 0x5A17;

    fn frame() -> Vec<u8> {
        let mut frame = vec![0; FRAME_HEADER_BYTES];
        let at = Revision { main: 7, sub: 0 };
        let version = Version { at, create_revision: 7, version: 1, lease: 0 };
        Event::plain(version, b"key", b"value").encode(&mut frame);
        let position =
            Position { applied_index: 9, applied_term: 2, revision: 7, compact_revision: 3 };
        FrameHeader::seal(&mut frame, 0, SALT, (FrameKind::Batch, 5, 4), &position, 1);
        frame
    }

    #[test]
    fn a_sealed_frame_round_trips() {
        let frame = frame();
        assert_eq!(frame.len() % FRAME_ALIGN, 0);
        let HeaderAt::Intact(header) = FrameHeader::read(&frame, SALT) else { panic!() };
        assert!(header.covers(&frame, SALT));
        assert_eq!((header.seq, header.durable_seq, header.count), (5, 4, 1));
        let (event, _) = header.records(&frame).next().unwrap().unwrap();
        assert_eq!((event.key, event.value), (&b"key"[..], &b"value"[..]));
    }

    #[test]
    fn every_flipped_bit_is_detected() {
        let frame = frame();
        for bit in 0..frame.len() * 8 {
            let mut damaged = frame.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            let is_valid = match FrameHeader::read(&damaged, SALT) {
                HeaderAt::Intact(header) => header.covers(&damaged, SALT),
                HeaderAt::Version(_) | HeaderAt::Broken => false,
            };
            assert!(!is_valid, "bit {bit}");
        }
    }

    #[test]
    fn a_frame_with_another_salt_is_rejected() {
        assert_eq!(FrameHeader::read(&frame(), SALT + 1), HeaderAt::Broken);
    }

    #[test]
    fn a_later_frame_proves_the_durability_of_earlier_ones() {
        let mut bytes = vec![0xEE; 24];
        bytes.extend_from_slice(&frame());
        let found = find_proof(&bytes, SALT, 3).map(|(at, header)| (at, header.seq));
        assert_eq!(found, Some((24, 5)));
        assert_eq!(find_proof(&bytes, SALT, 4), None, "only frame 4 was durable");
        assert_eq!(find_proof(&frame(), SALT, 0), None, "not the frame at the beginning");
    }
}
