//! Scrubbing: incrementally rereads all segments, to detect corruption in cold data while peers
//! still have an intact copy.

use crate::{
    error::Fatal,
    storage::segment::{SEGMENT_HEADER_BYTES, Segment, SegmentHeader, pieces::ScanPosition},
    store::{Store, random_u64},
};

/// The position at which [`Store::scrub`] continues. The default is the first segment.
#[derive(Clone, Debug, Default)]
pub struct ScrubCursor {
    /// The sequence number of the next segment.
    seq: u64,
    /// The partially scrubbed segment, and the offset reached.
    partial: Option<(SegmentHeader, u64)>,
}

impl Store {
    /// Reads and verifies about `bytes_max` bytes of segment data, starting at `cursor` and
    /// wrapping around after the last segment. Returns the number of bytes read. No lock is held
    /// during the reads.
    ///
    /// A scrub error does not close the store, so intact data remains readable. After an error, the
    /// cursor points to the next segment.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal::Corrupt`] if data is corrupt or unreadable.
    pub fn scrub(&self, cursor: &mut ScrubCursor, bytes_max: u64) -> Result<u64, Fatal> {
        let mut segments = self.shared().state.read().segments.in_order();
        let next = segments.partition_point(|(_, usage)| usage.header.last_seq < cursor.seq);
        segments.rotate_left(next);
        let mut read = 0;
        for (_, usage) in segments {
            let Some(segment) = usage.segment else { continue };
            // A segment that has since been rewritten is scrubbed from the start.
            let partial = cursor.partial.take().filter(|(header, _)| *header == usage.header);
            let offset = partial.map_or(0, |(_, offset)| offset);
            cursor.seq = usage.header.last_seq + 1;
            let upto = segment.verify(offset, usage.end, bytes_max - read)?;
            read += upto - offset;
            if upto < usage.end {
                cursor.seq = usage.header.seq;
                cursor.partial = Some((usage.header, upto));
            }
            if bytes_max <= read {
                break;
            }
        }
        Ok(read)
    }

    /// Returns a cursor at the start of a random segment. A random start ensures that all segments
    /// are eventually scrubbed, even if the process restarts frequently.
    #[doc(alias = "random_cursor")]
    #[must_use]
    pub fn scrub_anywhere(&self) -> ScrubCursor {
        let segments = self.shared().state.read().segments.in_order();
        let last = segments.last().map_or(0, |(_, usage)| usage.header.last_seq);
        ScrubCursor { seq: random_u64() % (last + 1), partial: None }
    }
}

impl Segment {
    /// Verifies about `bytes_max` bytes from `offset`, and returns the offset reached. An offset of
    /// 0 includes the header.
    fn verify(&self, offset: u64, end: u64, bytes_max: u64) -> Result<u64, Fatal> {
        let first = SEGMENT_HEADER_BYTES as u64;
        if offset < first {
            let mut header = [0; SEGMENT_HEADER_BYTES];
            self.file.read_at(0, &mut header).map_err(|error| self.unreadable(0, &error))?;
            if header != self.header.encode() {
                return Err(self.damaged(0, "segment header is invalid"));
            }
        }
        // Evict the range from the page cache, so that it is read from disk. Not every system can.
        drop(self.file.try_uncache(offset, bytes_max.min(end - offset)));
        let mut upto = offset.max(first);
        let mut frames = self.pieces(ScanPosition::at(upto), end);
        while upto - offset < bytes_max
            && let Some(header) = frames.skip_frame()?
        {
            upto += u64::from(header.len);
        }
        drop(self.file.try_uncache(offset, upto - offset));
        Ok(upto)
    }
}
