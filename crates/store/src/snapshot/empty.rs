//! Encodes a snapshot without keys, which replaces the state when the store is cleared or reset.

use std::io;

use crate::{
    snapshot::{END, SEGMENT, encode_header, loader::check_size},
    storage::{
        frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind, Position},
        segment::SegmentHeader,
        tables::Tables,
    },
};

/// The checksum seed of the segment. A restore assigns a new salt to each file.
const SALT: u32 = 1;

/// Returns one segment with one frame, whose trailer holds `tables`.
pub(crate) fn encode(position: &Position, mut tables: Tables) -> io::Result<Vec<u8>> {
    check_size("the lease table", tables.listing_bytes())?;
    let mut frame = vec![0; FRAME_HEADER_BYTES];
    let trailer = tables.take_entries(true);
    FrameHeader::seal_with(&mut frame, 0, SALT, (FrameKind::Batch, 1, 0), position, (0, &trailer));
    let segment = SegmentHeader {
        salt: SALT,
        epoch: 0,
        seq: 1,
        last_seq: 1,
        generation: 0,
        prev_frame_seq: 0,
    };

    let mut snapshot = encode_header(position, 1)?;
    snapshot.push(SEGMENT);
    snapshot.extend(segment.encode());
    snapshot.extend((frame.len() as u64).to_le_bytes());
    snapshot.extend(frame);
    snapshot.push(END);
    snapshot.extend(1_u64.to_le_bytes());
    snapshot.extend(crc32c::crc32c(&snapshot).to_le_bytes());
    Ok(snapshot)
}
