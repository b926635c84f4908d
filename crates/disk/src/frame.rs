//! Frames: the checksummed records of a segment.
//!
//! `docs/internals/log-format.md`, "Frame", specifies the layout and its rationale. This module
//! encodes frames and classifies the bytes at one offset. [`Scan`](crate::Scan) also considers the
//! bytes that follow, to distinguish a torn write from corruption.
//!
//! That distinction relies on three properties, which the encoder establishes:
//!
//! - The first word of a frame has at least two bits set. A single bit flip therefore cannot make a
//!   frame look unwritten.
//! - The same holds for its last word, and for the last word of each 512-byte sector that it fills.
//!   The encoder chooses the payload mask to achieve this. A zero word there identifies a sector
//!   that was not written to its end, and a single bit flip cannot produce one.
//! - The header checksum is seeded with the segment's secret salt. A client therefore cannot store
//!   a value that parses as a frame header.

use crate::ByteReader;

/// The alignment of frames in bytes, which is also the header size. A header therefore never
/// crosses a sector boundary.
pub const FRAME_ALIGN: usize = 64;

/// The number of caller-defined bytes in a frame header.
pub const FRAME_USER_BYTES: usize = 40;

/// The unit of a disk write. After a crash, a sector holds a prefix of the write in multiples of 8
/// bytes, which may be empty or complete.
pub(crate) const SECTOR: u64 = 512;

/// The encoder makes each tail word differ from zero in this many bits, and from the old word of its
/// sector in a recycled segment. Two would do for zero, but a sector that ends with such a word must be
/// zeroed before its segment is recycled.
pub(crate) const DISTANCE_MIN: u32 = 3;

const WORD: usize = 8;
pub(crate) const FRAME_VERSION: u8 = 1;
const PADDING: u8 = 0xA5;

/// The caller-supplied fields of a frame header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameSpec {
    /// The frame type. Must not be zero.
    pub kind: u8,
    /// Caller-defined flags.
    pub flags: u8,
    /// The sequence number, one greater than that of the previous frame.
    pub seq: u64,
    /// Caller-defined header bytes.
    pub user: [u8; FRAME_USER_BYTES],
}

/// A frame that was read from a segment and passed its checksums.
#[derive(Clone, Copy, Debug)]
pub struct Frame<'a> {
    /// The byte offset of the frame in its segment.
    pub offset: u64,
    /// The frame's checksum, which seeds the checksum of the next frame.
    pub crc: u32,
    /// The payload mask. Pass it to [`unmask`] when rereading part of the payload.
    pub mask: u8,
    /// The header fields.
    pub spec: FrameSpec,
    /// The unmasked payload, including padding.
    pub payload: &'a [u8],
}

/// The checksum and mask that [`encode_frame`] computed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Encoded {
    /// The frame's checksum, which seeds the checksum of the next frame.
    pub crc: u32,
    /// The mask that was applied to the payload.
    pub mask: u8,
}

/// Returns the total length of a frame with a payload of `payload_len` bytes.
#[must_use]
pub const fn frame_len(payload_len: usize) -> usize {
    (FRAME_ALIGN + payload_len).next_multiple_of(FRAME_ALIGN)
}

/// Encodes a frame in place. `buf` must contain [`FRAME_ALIGN`] placeholder bytes for the header,
/// followed by the payload.
///
/// `offset` is the position where the frame will be written, `chain` is the checksum of the
/// previous frame, and `salt` is the segment's salt.
///
/// # Panics
///
/// Panics if `spec.kind` is zero, or if `buf` is shorter than a header or at least 4 GiB long.
pub fn encode_frame(
    spec: &FrameSpec,
    offset: u64,
    chain: u32,
    salt: u32,
    buf: &mut Vec<u8>,
) -> Encoded {
    // If the client does not know the salt, the probability that no mask fits is below 2^-60. The
    // frame is still valid then, but its corruption may be mistaken for a torn write.
    try_encode_frame(spec, offset, chain, salt, &[], buf)
        .unwrap_or_else(|| apply_mask(spec, chain, salt, u8::MAX, buf))
}

/// Encodes a frame with the lowest mask that fits, for a segment whose sectors have `old_words`. If
/// there is none, the payload is only padded.
pub(crate) fn try_encode_frame(
    spec: &FrameSpec,
    offset: u64,
    chain: u32,
    salt: u32,
    old_words: &[u64],
    buf: &mut Vec<u8>,
) -> Option<Encoded> {
    assert!(spec.kind != 0, "frame kind 0 is reserved for unwritten space");
    let len = buf.len().next_multiple_of(FRAME_ALIGN);
    buf.resize(len, PADDING);
    let len_bytes = u32::try_from(len).expect("a frame is shorter than 4 GiB").to_le_bytes();
    buf[0..4].copy_from_slice(&len_bytes);
    buf[8..16].copy_from_slice(&spec.seq.to_le_bytes());
    buf[16..56].copy_from_slice(&spec.user);

    (0..=u8::MAX).find_map(|mask| {
        if !has_distinct_tails(buf, offset, pattern(salt, mask), old_words) {
            return None;
        }
        let encoded = apply_mask(spec, chain, salt, mask, buf);
        let header_tail = word_at(buf, FRAME_ALIGN - WORD);
        // With a zero checksum, the first word could have only one bit set.
        if encoded.crc != 0 && is_new(header_tail, offset + FRAME_ALIGN as u64, old_words) {
            return Some(encoded);
        }
        unmask(salt, mask, &mut buf[FRAME_ALIGN..]);
        None
    })
}

/// Masks the payload, and writes the header fields that depend on the mask.
fn apply_mask(spec: &FrameSpec, chain: u32, salt: u32, mask: u8, buf: &mut [u8]) -> Encoded {
    unmask(salt, mask, &mut buf[FRAME_ALIGN..]);
    buf[56..60].copy_from_slice(&[spec.kind, spec.flags, mask, FRAME_VERSION]);
    let header_crc = header_crc(salt, buf);
    buf[60..64].copy_from_slice(&header_crc.to_le_bytes());
    let crc = crc32c::crc32c_append(chain, &buf[8..]);
    buf[4..8].copy_from_slice(&crc.to_le_bytes());
    Encoded { crc, mask }
}

/// Removes the mask from payload bytes. `bytes` must start at a multiple of 8 within the payload.
pub fn unmask(salt: u32, mask: u8, bytes: &mut [u8]) {
    let pattern = pattern(salt, mask);
    if pattern == 0 {
        return;
    }
    let (words, rest) = bytes.as_chunks_mut::<WORD>();
    for word in words {
        *word = (u64::from_le_bytes(*word) ^ pattern).to_le_bytes();
    }
    rest.iter_mut().zip(pattern.to_le_bytes()).for_each(|(byte, key)| *byte ^= key);
}

/// The value that is XORed with each payload word. Mask 0 leaves the payload unchanged.
fn pattern(salt: u32, mask: u8) -> u64 {
    if mask == 0 {
        return 0;
    }
    // The splitmix64 finalizer. A client that does not know the salt cannot predict the result.
    let mut z = (u64::from(salt) << 8 | u64::from(mask)).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    z ^ (z >> 31)
}

/// Returns whether every tail word of the payload would be far from zero and from its old word under
/// this pattern.
fn has_distinct_tails(frame: &[u8], offset: u64, pattern: u64, old_words: &[u64]) -> bool {
    tail_words(frame, offset)
        .filter(|&(at, _)| FRAME_ALIGN <= at) // a header's last word always has two bits set
        .map(|(at, word)| (word ^ pattern, offset + (at + WORD) as u64))
        .all(|(word, end)| DISTANCE_MIN <= word.count_ones() && is_new(word, end, old_words))
}

/// Returns whether the word that ends at the offset `end` leaves its sector visible.
fn is_new(word: u64, end: u64, old_words: &[u64]) -> bool {
    let sector = usize::try_from((end - 1) / SECTOR).ok().filter(|_| end.is_multiple_of(SECTOR));
    let old_word = sector.and_then(|sector| old_words.get(sector));
    old_word.is_none_or(|&old| old == 0 || DISTANCE_MIN <= (word ^ old).count_ones())
}

/// Returns whether a sector of this frame is unwritten or only partly written.
pub(crate) fn has_unwritten_sector(frame: &[u8], offset: u64) -> bool {
    tail_words(frame, offset).any(|(_, word)| word == 0)
}

/// The last word of each sector that ends within the frame, and the frame's own last word.
fn tail_words(frame: &[u8], offset: u64) -> impl Iterator<Item = (usize, u64)> {
    let into_sector = usize::try_from(offset % SECTOR).expect("a sector offset fits in usize");
    let sector = usize::try_from(SECTOR).expect("the sector size fits in usize");
    (sector - into_sector..frame.len())
        .step_by(sector)
        .chain(std::iter::once(frame.len()))
        .map(move |end| (end - WORD, word_at(frame, end - WORD)))
}

fn word_at(bytes: &[u8], at: usize) -> u64 {
    ByteReader::new(&bytes[at..]).u64().expect("the frame length is a multiple of 8")
}

fn header_crc(salt: u32, header: &[u8]) -> u32 {
    let len = crc32c::crc32c_append(salt, &header[0..4]);
    crc32c::crc32c_append(len, &header[8..60])
}

/// A frame header with a valid header checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FrameHeader {
    pub(crate) len: usize,
    pub(crate) crc: u32,
    pub(crate) mask: u8,
    pub(crate) version: u8,
    pub(crate) spec: FrameSpec,
}

/// The classification of the 64 bytes at a header's offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeaderAt {
    /// A valid header.
    Intact(FrameHeader),
    /// The first word is zero: the header was never written, or was erased.
    Unwritten,
    /// The last word is zero: the write was torn.
    Torn,
    /// The header was fully written and has since been corrupted.
    Corrupt,
}

impl HeaderAt {
    pub(crate) fn read(bytes: &[u8; FRAME_ALIGN], salt: u32) -> Self {
        if word_at(bytes, 0) == 0 {
            return Self::Unwritten;
        }
        match FrameHeader::decode(bytes, salt) {
            Some(header) => Self::Intact(header),
            None if word_at(bytes, FRAME_ALIGN - WORD) == 0 => Self::Torn,
            None => Self::Corrupt,
        }
    }
}

impl FrameHeader {
    pub(crate) fn decode(bytes: &[u8; FRAME_ALIGN], salt: u32) -> Option<Self> {
        let mut reader = ByteReader::new(bytes);
        let len = usize::try_from(reader.u32()?).ok()?;
        let crc = reader.u32()?;
        let seq = reader.u64()?;
        let user = reader.array()?;
        let [kind, flags, mask, version] = reader.array()?;
        let stored_crc = reader.u32()?;
        let is_sane = FRAME_ALIGN <= len && len.is_multiple_of(FRAME_ALIGN) && kind != 0;
        (is_sane && stored_crc == header_crc(salt, bytes)).then_some(Self {
            len,
            crc,
            mask,
            version,
            spec: FrameSpec { kind, flags, seq, user },
        })
    }

    pub(crate) const fn is_supported(&self) -> bool {
        self.version == FRAME_VERSION
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    const SPEC: FrameSpec = FrameSpec { kind: 1, flags: 0, seq: 7, user: [0; 40] };

    fn encode(payload: &[u8], offset: u64) -> Vec<u8> {
        let mut buf = vec![0; FRAME_ALIGN];
        buf.extend_from_slice(payload);
        encode_frame(&SPEC, offset, 99, 0x5A17, &mut buf);
        buf
    }

    fn head(frame: &[u8]) -> &[u8; FRAME_ALIGN] {
        frame.first_chunk().unwrap()
    }

    #[test]
    fn a_frame_round_trips() {
        let frame = encode(b"hello", 4096);
        assert_eq!(frame.len(), 128);
        let HeaderAt::Intact(header) = HeaderAt::read(head(&frame), 0x5A17) else { panic!() };
        assert_eq!(header.spec, SPEC);
        assert_eq!(header.crc, crc32c::crc32c_append(99, &frame[8..]));
        assert_eq!(&frame[64..69], b"hello");
        assert_eq!(header.mask, 0, "an ordinary payload stays readable in a hex dump");
    }

    #[test]
    fn a_header_with_another_salt_is_invalid() {
        let frame = encode(b"hello", 4096);
        assert_eq!(HeaderAt::read(head(&frame), 0x5A18), HeaderAt::Corrupt);
    }

    #[test]
    fn a_payload_of_zeros_leaves_no_sector_that_looks_unwritten() {
        for payload in [vec![0; 5000], vec![0; 448], [1, 0, 0, 0, 0, 0, 0, 0].repeat(700)] {
            for offset in (4096..4608).step_by(64) {
                let mut frame = encode(&payload, offset);
                assert!(!has_unwritten_sector(&frame, offset));
                let HeaderAt::Intact(header) = HeaderAt::read(head(&frame), 0x5A17) else {
                    panic!()
                };
                unmask(0x5A17, header.mask, &mut frame[FRAME_ALIGN..]);
                assert_eq!(&frame[FRAME_ALIGN..][..payload.len()], payload);
            }
        }
    }

    #[test]
    fn no_flipped_bit_makes_a_frame_look_unwritten() {
        let mut frame = encode(&[0; 1500], 4096 + 448);
        for bit in 0..frame.len() * 8 {
            frame[bit / 8] ^= 1 << (bit % 8);
            assert!(!has_unwritten_sector(&frame, 4096 + 448), "bit {bit}");
            assert!(
                !matches!(
                    HeaderAt::read(head(&frame), 0x5A17),
                    HeaderAt::Unwritten | HeaderAt::Torn
                ),
                "bit {bit}"
            );
            frame[bit / 8] ^= 1 << (bit % 8);
        }
    }

    #[test]
    fn a_write_torn_at_any_word_is_detected() {
        let offset = 4096 + 320;
        let frame = encode(&[0; 1500], offset);
        let sectors = [0..192, 192..704, 704..1216, 1216..frame.len()];
        for Range { start: sector_start, end: sector_end } in sectors {
            for cut in (sector_start..sector_end).step_by(WORD) {
                let mut torn = frame.clone();
                torn[cut..sector_end].fill(0);
                let is_detected = has_unwritten_sector(&torn, offset)
                    || !matches!(HeaderAt::read(head(&torn), 0x5A17), HeaderAt::Intact(_));
                assert!(is_detected, "torn at {cut}");
            }
        }
    }
}
