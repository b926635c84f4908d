//! Locates the frames of a corrupt segment, for formats that can verify parts of a payload.

use std::path::Path;

use crate::{
    DiskError, DiskFile, FRAME_ALIGN, FrameSpec, SEGMENT_HEADER_BYTES,
    frame::{HeaderAt, has_unwritten_sector},
    read_around,
};

/// Replaces unreadable bytes. Zeros would look like a write that never completed.
const UNREADABLE: u8 = 0xFF;

/// The contents of a segment, and every intact frame header in it.
#[derive(Debug)]
#[non_exhaustive]
pub struct Salvage {
    /// The whole file. Payloads are still masked.
    pub bytes: Vec<u8>,
    /// The frames in file order. Their payloads are not verified.
    pub frames: Vec<SalvagedFrame>,
    /// Whether a corrupt header follows the last frame, so that more frames may have existed.
    pub is_tail_corrupt: bool,
}

/// A frame whose header is intact.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct SalvagedFrame {
    /// The byte offset of the frame in its segment.
    pub offset: usize,
    /// The length of the frame. It may extend past the end of a truncated file.
    pub len: usize,
    /// The payload mask.
    pub mask: u8,
    /// The header fields.
    pub spec: FrameSpec,
    /// Whether one of its sectors looks unwritten, as after a torn write.
    pub is_unfinished: bool,
}

impl Salvage {
    /// Reads a segment into memory and searches it for frames. Does not use the segment header.
    ///
    /// # Errors
    ///
    /// Fails if the file length cannot be determined or exceeds 4 GiB.
    pub fn read(file: &dyn DiskFile, path: &Path, salt: u32) -> Result<Self, DiskError> {
        let len = file.len().map_err(DiskError::io("stat", path))?;
        let len =
            u32::try_from(len).map_err(|_| DiskError::damaged(path, 0, "file is too large"))?;
        let mut bytes = vec![0; len as usize];
        let position = |offset: u64| usize::try_from(offset).unwrap_or(usize::MAX);
        for range in read_around(file, 0, &mut bytes) {
            bytes[position(range.start)..position(range.end)].fill(UNREADABLE);
        }
        let header_at = |at: usize| Some(HeaderAt::read(bytes.get(at..)?.first_chunk()?, salt));
        let mut frames: Vec<SalvagedFrame> = Vec::new();
        let mut at = position(SEGMENT_HEADER_BYTES);
        let mut end = at;
        while let Some(found) = header_at(at) {
            let is_next = |seq: u64| frames.last().is_none_or(|last| last.spec.seq < seq);
            match found {
                HeaderAt::Intact(header) if is_next(header.spec.seq) => {
                    let (len, mask, spec) = (header.len, header.mask, header.spec);
                    let is_unfinished = bytes
                        .get(at..at + len)
                        .is_some_and(|frame| has_unwritten_sector(frame, at as u64));
                    frames.push(SalvagedFrame { offset: at, len, mask, spec, is_unfinished });
                    at += len;
                    end = at;
                }
                _ => at += FRAME_ALIGN,
            }
        }
        let is_tail_corrupt = !matches!(header_at(end), Some(HeaderAt::Unwritten | HeaderAt::Torn));
        Ok(Self { bytes, frames, is_tail_corrupt })
    }
}
