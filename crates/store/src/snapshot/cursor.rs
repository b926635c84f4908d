//! Walks through the records of a snapshot in batches, whatever the size of its frames.

use std::io;

use crate::storage::{
    frame::{FRAME_HEADER_BYTES, FrameHeader, HeaderAt},
    history::History,
    record::{Records, whole_records},
    segment::{SEGMENT_HEADER_BYTES, pieces::ScanPosition},
    tail::Chunk,
};

/// A batch ends with the piece that reaches this size.
const BATCH_BYTES: usize = 1 << 20;

/// The read-ahead. What remains of it at the end of a batch is read again.
const WINDOW_BYTES: usize = 128 << 10;

/// A callback for consecutive records, and the trailer entries that follow them.
type EachPiece<'a> = dyn FnMut(Records<'_>, &[u8]) -> io::Result<()> + 'a;

/// A position between two records of a history.
#[derive(Debug, Default)]
pub(super) struct Cursor {
    part: usize,
    /// `None` before the first read of the part's file.
    in_file: Option<ScanPosition>,
    chunk: usize,
    in_chunk: ChunkPosition,
}

#[derive(Debug, Default)]
struct ChunkPosition {
    frame_start: usize,
    /// The number and the size of the frame's records that were read.
    records: u32,
    record_bytes: usize,
}

impl Cursor {
    /// Visits the next batch. Returns `false` at the end.
    pub(super) fn advance(
        &mut self,
        history: &History,
        each: &mut EachPiece<'_>,
    ) -> io::Result<bool> {
        let Some(part) = history.parts.get(self.part) else { return Ok(false) };
        let start = self.in_file.clone().unwrap_or(ScanPosition::at(SEGMENT_HEADER_BYTES as u64));
        if let Some((segment, end)) = part.file.as_ref().filter(|(_, end)| start.offset() < *end) {
            let limit = start.offset() + BATCH_BYTES as u64;
            let mut pieces = segment.pieces(start, *end).with_window(WINDOW_BYTES);
            while let Some(piece) = pieces.next_intact().map_err(io::Error::other)? {
                each(piece.records(), piece.trailer)?;
                if limit <= piece.end() {
                    break;
                }
            }
            self.in_file = Some(pieces.position());
        } else if let Some(chunk) = part.chunks.get(self.chunk) {
            let limit = self.in_chunk.offset() + BATCH_BYTES;
            while self.in_chunk.offset() < limit.min(chunk.bytes.len()) {
                self.in_chunk.advance(chunk, each)?;
            }
            if self.in_chunk.offset() == chunk.bytes.len() {
                self.chunk += 1;
                self.in_chunk = ChunkPosition::default();
            }
        } else {
            *self = Self { part: self.part + 1, ..Self::default() };
        }
        Ok(true)
    }
}

impl ChunkPosition {
    /// Increases with each step, and equals the length of the chunk at its end.
    const fn offset(&self) -> usize {
        self.frame_start + self.record_bytes
    }

    /// Visits the rest of the frame, or as much of it as a batch holds.
    fn advance(&mut self, chunk: &Chunk, each: &mut EachPiece<'_>) -> io::Result<()> {
        let (header, frame) = frame_in(chunk, self.frame_start);
        let rest = &frame[FRAME_HEADER_BYTES + self.record_bytes..];
        let left = header.count - self.records;
        let (len, count) = match whole_records(&rest[..rest.len().min(BATCH_BYTES)], left) {
            // One record may be larger than a batch.
            (_, 0) => whole_records(rest, left.min(1)),
            cut => cut,
        };
        if count < left {
            self.records += count;
            self.record_bytes += len;
            return each(Records::new(rest, count), &[]);
        }
        *self = Self { frame_start: self.frame_start + frame.len(), ..Self::default() };
        each(Records::new(rest, count), header.trailer(frame))
    }
}

/// Returns the frame that begins `start` bytes into a chunk.
pub(super) fn frame_in(chunk: &Chunk, start: usize) -> (FrameHeader, &[u8]) {
    let rest = &chunk.bytes[start..];
    let HeaderAt::Intact(header) = FrameHeader::read(rest, chunk.header.salt) else {
        unreachable!("in-memory frames are valid")
    };
    (header, &rest[..header.frame_len()])
}
