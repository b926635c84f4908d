//! A frame's directory: its own manifest, followed by repeated manifests of earlier frames.
//!
//! A manifest lists the sections of one frame. It is repeated once, by the first frame that starts
//! in a later disk block, so that one bad block cannot destroy both copies.

use kontiki_disk::{ByteReader, FRAME_ALIGN, FRAME_USER_BYTES};

use super::GroupId;
use crate::codec::{put_len, put_u32, put_u64};

/// The largest unit that a disk is assumed to lose at once.
pub(super) const BLOCK_BYTES: u64 = 4096;

const MANIFEST_HEADER_BYTES: usize = 24;
const LISTING_BYTES: usize = 16;

/// One section in a manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Listing {
    pub(super) group: GroupId,
    pub(super) len: u32,
    pub(super) crc: u32,
}

/// The sections of one frame, in file order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Manifest {
    pub(super) seq: u64,
    /// The segment offset of the first section, which is also the end of the frame's directory.
    pub(super) offset: u32,
    /// The frame's payload mask.
    pub(super) mask: u8,
    pub(super) listings: Vec<Listing>,
}

impl Manifest {
    /// The encoded size of a manifest with this many sections.
    pub(super) const fn len_with(sections: usize) -> usize {
        MANIFEST_HEADER_BYTES + sections * LISTING_BYTES
    }

    pub(super) fn encoded_len(&self) -> usize {
        Self::len_with(self.listings.len())
    }

    /// Whether a frame at `offset` is far enough away to hold the second copy.
    pub(super) fn is_repeated_at(&self, offset: u64) -> bool {
        u64::from(self.offset).next_multiple_of(BLOCK_BYTES) <= offset
    }

    /// Returns each listing with its segment offset.
    pub(super) fn sections(&self) -> impl Iterator<Item = (u32, Listing)> {
        self.listings.iter().scan(self.offset, |next, &listing| {
            let offset = std::mem::replace(next, next.saturating_add(listing.len));
            Some((offset, listing))
        })
    }

    pub(super) fn encode(&self, buf: &mut Vec<u8>) {
        put_u64(buf, self.seq);
        put_u32(buf, self.offset);
        put_len(buf, self.listings.len());
        put_u64(buf, self.mask.into());
        for listing in &self.listings {
            put_u64(buf, listing.group.0);
            put_u32(buf, listing.len);
            put_u32(buf, listing.crc);
        }
    }

    fn decode(reader: &mut ByteReader<'_>) -> Option<Self> {
        let (seq, offset, count) = (reader.u64()?, reader.u32()?, reader.u32()?);
        let mask = reader.u64()?.try_into().ok()?;
        let listing = |_| {
            Some(Listing { group: GroupId(reader.u64()?), len: reader.u32()?, crc: reader.u32()? })
        };
        Some(Self { seq, offset, mask, listings: (0..count).map(listing).collect::<Option<_>>()? })
    }
}

/// Returns the frame header bytes that describe an encoded directory.
pub(super) fn describe(directory: &[u8]) -> [u8; FRAME_USER_BYTES] {
    let mut user = Vec::with_capacity(FRAME_USER_BYTES);
    put_len(&mut user, directory.len());
    put_u32(&mut user, crc32c::crc32c(directory));
    user.resize(FRAME_USER_BYTES, 0);
    user.try_into().expect("the length was set above")
}

/// Returns the length of a frame's header and directory.
pub(super) fn end_in_frame(user: &[u8; FRAME_USER_BYTES]) -> usize {
    FRAME_ALIGN + ByteReader::new(user).u32().unwrap_or_default() as usize
}

/// Decodes the directory at the front of an unmasked payload. The frame's own manifest comes first.
/// Returns `None` if the directory is corrupt.
pub(super) fn decode(
    user: &[u8; FRAME_USER_BYTES],
    mask: u8,
    payload: &[u8],
) -> Option<Vec<Manifest>> {
    let directory = payload.get(..end_in_frame(user) - FRAME_ALIGN)?;
    if describe(directory) != *user {
        return None;
    }
    let mut reader = ByteReader::new(directory);
    // The mask is chosen after the payload is encoded, so only the header has it.
    let mut manifests = vec![Manifest { mask, ..Manifest::decode(&mut reader)? }];
    while !reader.rest().is_empty() {
        manifests.push(Manifest::decode(&mut reader)?);
    }
    Some(manifests)
}
