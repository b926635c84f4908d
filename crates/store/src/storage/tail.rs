//! The write buffer: frames that are applied but not yet durable, in their on-disk encoding. The
//! Raft log protects them against a crash, and reads find their records here.
//!
//! ```text
//!   on disk │ sealed chunks: a flush may be writing them │ open: still growing
//! ──────────┴────────────────────────────────────────────┴──────────────────► segment, offset
//! ```
//!
//! Segments have a single writer, so the location of a record is known when it is created. The
//! index refers to that location at once, and applying never waits for the disk.

use std::{collections::VecDeque, mem, sync::Arc};

use crate::{
    error::Fatal,
    mvcc::hash::record_hash,
    storage::{
        files::Files,
        frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind, HeaderAt, Position},
        location::Location,
        record::{Event, decode},
        segment::{SEGMENT_HEADER_BYTES, SegmentHeader},
    },
};

/// The size at which a chunk is sealed. It amortizes the cost of a write without large allocations.
const CHUNK_BYTES: usize = 1 << 20;

/// Consecutive complete frames of one segment.
#[derive(Debug)]
pub(crate) struct Chunk {
    /// The number of the segment.
    pub(crate) segment: u32,
    pub(crate) header: SegmentHeader,
    /// The file offset of the first frame.
    pub(crate) start: u32,
    pub(crate) bytes: Vec<u8>,
    /// The number of the last frame, and the position after it.
    pub(crate) last_frame: u64,
    pub(crate) position: Position,
}

impl Chunk {
    /// The file offset after the last frame.
    pub(crate) fn end(&self) -> u64 {
        u64::from(self.start) + self.bytes.len() as u64
    }

    /// Returns the header of the frame that begins `at` bytes into this chunk.
    fn frame_at(&self, at: usize) -> Option<FrameHeader> {
        match FrameHeader::read(self.bytes.get(at..)?, self.header.salt) {
            HeaderAt::Intact(frame) => Some(frame),
            HeaderAt::Version(_) | HeaderAt::Broken => None,
        }
    }

    /// Returns the frames up to log index `limit` and the later ones, unless there are none of the former.
    fn split(&self, limit: u64) -> Option<[Self; 2]> {
        let (mut len, mut last) = (0, None);
        while let Some(frame) = self.frame_at(len).filter(|it| it.position.applied_index <= limit) {
            len += frame.frame_len();
            last = Some(frame);
        }
        let last = last?;
        let (earlier, later) = self.bytes.split_at(len);
        let start = self.start + u32::try_from(len).expect("space in the segment was reserved");
        Some([
            Self {
                bytes: earlier.to_vec(),
                last_frame: last.seq,
                position: last.position,
                ..*self
            },
            Self { bytes: later.to_vec(), start, ..*self },
        ])
    }
}

/// The frames that are not durable yet.
#[derive(Debug)]
pub(crate) struct Tail {
    sealed: VecDeque<Arc<Chunk>>,
    open: Chunk,
    /// The start of the open frame in `open`, and its record count.
    frame_start: usize,
    frame_count: u32,
    /// The sum of the hashes of all appended records.
    changes: u64,
    had_compressed: bool,
    /// The total size of the buffered frames.
    bytes: usize,
    segment_bytes: u64,
    /// The size at which the active segment is sealed.
    complete_at: u64,
    next_segment: u32,
    files: Files,
}

impl Tail {
    /// Continues the segment `header` with the number `segment`, at offset `end` and after frame
    /// `last_frame`.
    pub(crate) fn new(
        files: Files,
        (segment, header, end): (u32, SegmentHeader, u32),
        (last_frame, position): (u64, Position),
        segment_bytes: u64,
    ) -> Self {
        let bytes = Vec::new();
        let open = Chunk { segment, header, start: end, bytes, last_frame, position };
        Self {
            sealed: VecDeque::new(),
            open,
            frame_start: 0,
            frame_count: 0,
            changes: 0,
            had_compressed: false,
            bytes: 0,
            segment_bytes,
            complete_at: segment_bytes,
            next_segment: segment + 1,
            files,
        }
    }

    /// Starts with a new segment that follows `last_seq`.
    pub(crate) fn fresh(
        files: Files,
        (last_seq, next_segment): (u64, u32),
        (last_frame, position): (u64, Position),
        segment_bytes: u64,
    ) -> Self {
        let header = files.header(last_seq + 1, last_frame);
        let end = u32::try_from(SEGMENT_HEADER_BYTES).expect("the header size fits in u32");
        Self::new(files, (next_segment, header, end), (last_frame, position), segment_bytes)
    }

    /// The sum of the hashes of all records appended since this buffer was created. It does not
    /// depend on batching.
    pub(crate) fn changes(&self) -> u64 {
        self.changes
    }

    pub(crate) fn set_changes(&mut self, changes: u64) {
        self.changes = changes;
    }

    /// The number of unflushed bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The end of the current segment, including the open frame.
    pub(crate) fn offset(&self) -> u64 {
        self.open.end()
    }

    /// The size of the open frame so far.
    pub(crate) fn frame_bytes(&self) -> u64 {
        (self.open.bytes.len() - self.frame_start) as u64
    }

    /// The active segment.
    pub(crate) fn segment(&self) -> (u32, SegmentHeader) {
        (self.open.segment, self.open.header)
    }

    /// Allocates an unused segment number.
    pub(crate) fn allocate(&mut self) -> u32 {
        let number = self.next_segment;
        self.next_segment = number.checked_add(1).expect("the segment number cannot overflow");
        number
    }

    /// Makes the next frame the first of a chunk with this capacity. No frame may be open.
    pub(crate) fn start_chunk(&mut self, capacity: usize) {
        self.seal_chunk();
        self.open.bytes = Vec::with_capacity(capacity);
    }

    /// Begins the frame of a batch.
    pub(crate) fn begin(&mut self) {
        let open = &mut self.open;
        if open.bytes.is_empty() {
            open.bytes.reserve(CHUNK_BYTES + CHUNK_BYTES / 8);
        }
        self.frame_start = open.bytes.len();
        self.frame_count = 0;
        open.bytes.resize(self.frame_start + FRAME_HEADER_BYTES, 0);
    }

    /// Appends an event to the open frame. Returns the location that its record will have.
    pub(crate) fn push(&mut self, event: &Event<'_>) -> Location {
        let location = Location::of(self.open.segment, self.open.end(), event);
        let before = self.open.bytes.len();
        self.had_compressed |= event.is_compressed;
        event.encode(&mut self.open.bytes);
        let record = self.open.bytes.get(before..).unwrap_or_default();
        self.changes = self.changes.wrapping_add(record_hash(record));
        self.frame_count += 1;
        location.expect("space in the segment was reserved, and a record is below 1.75 GiB")
    }

    /// Whether a compressed record was appended since this buffer was created.
    pub(crate) fn had_compressed(&self) -> bool {
        self.had_compressed
    }

    /// Whether the open frame is the first of its segment.
    pub(crate) fn begins_segment(&self) -> bool {
        self.frame_start == 0 && self.begins_with_segment()
    }

    /// Whether the active segment is empty.
    pub(crate) fn is_at_segment_start(&self) -> bool {
        self.open.bytes.is_empty() && self.begins_with_segment()
    }

    fn begins_with_segment(&self) -> bool {
        usize::try_from(self.open.start) == Ok(SEGMENT_HEADER_BYTES)
    }

    /// Seals the open frame, or discards it if it has neither records nor a trailer. Returns the
    /// size of its records.
    pub(crate) fn end(&mut self, position: &Position, durable_frame: u64, trailer: &[u8]) -> usize {
        if self.frame_count == 0 && trailer.is_empty() {
            self.open.bytes.truncate(self.frame_start);
            return 0;
        }
        let records = self.open.bytes.len() - self.frame_start - FRAME_HEADER_BYTES;
        self.seal_frame(position, durable_frame, trailer);
        records
    }

    /// Appends a frame without records, if the position has changed since the last frame or there
    /// is a trailer to write.
    pub(crate) fn mark(&mut self, position: &Position, durable_frame: u64, trailer: &[u8]) {
        if self.open.position != *position || !trailer.is_empty() {
            self.begin();
            self.seal_frame(position, durable_frame, trailer);
        }
    }

    pub(crate) fn seal_frame(&mut self, position: &Position, durable_frame: u64, trailer: &[u8]) {
        let seq = self.open.last_frame + 1;
        let open = &mut self.open;
        let what = (FrameKind::Batch, seq, durable_frame);
        let (start, salt) = (self.frame_start, open.header.salt);
        let content = (self.frame_count, trailer);
        if start == 0
            && usize::try_from(open.start) == Ok(SEGMENT_HEADER_BYTES)
            && !trailer.is_empty()
        {
            // This trailer lists the full tables, and so will the next segment's. Allow at least as
            // many bytes of other data in between.
            let least = SEGMENT_HEADER_BYTES + FRAME_HEADER_BYTES + trailer.len();
            self.complete_at = self.segment_bytes.max(2 * least as u64);
        }
        FrameHeader::seal_with(&mut open.bytes, start, salt, what, position, content);
        (open.last_frame, open.position) = (seq, *position);
        self.bytes += open.bytes.len() - self.frame_start;
        if self.complete_at <= open.end() {
            self.roll();
        } else if CHUNK_BYTES <= open.bytes.len() {
            self.seal_chunk();
        }
    }

    fn seal_chunk(&mut self) {
        let Chunk { segment, header, last_frame, position, .. } = self.open;
        if self.open.bytes.is_empty() {
            return;
        }
        let start = u32::try_from(self.open.end()).expect("space in the segment was reserved");
        let next = Chunk { segment, header, start, bytes: Vec::new(), last_frame, position };
        self.sealed.push_back(Arc::new(mem::replace(&mut self.open, next)));
    }

    /// Starts a new segment with the next frame.
    pub(crate) fn roll(&mut self) {
        self.seal_chunk();
        self.open.segment = self.allocate();
        self.complete_at = self.segment_bytes;
        self.open.header = self.files.header(self.open.header.last_seq + 1, self.open.last_frame);
        self.open.start = u32::try_from(SEGMENT_HEADER_BYTES).expect("the header size fits in u32");
    }

    /// Seals and returns all chunks. They stay buffered until [`release`](Self::release).
    pub(crate) fn seal(&mut self) -> Vec<Arc<Chunk>> {
        self.seal_chunk();
        self.sealed.iter().cloned().collect()
    }

    /// Like [`seal`](Self::seal), but returns only the frames up to log index `limit`.
    pub(crate) fn seal_upto(&mut self, limit: u64) -> Vec<Arc<Chunk>> {
        // While the log stalls, the open chunk keeps growing instead of leaving many small ones.
        if self.open.frame_at(0).is_none_or(|first| first.position.applied_index <= limit) {
            self.seal_chunk();
        }
        let mut count = self.sealed.partition_point(|chunk| chunk.position.applied_index <= limit);
        // The log may be waiting for the space that flushing the earlier frames would free.
        if let Some([earlier, later]) = self.sealed.get(count).and_then(|chunk| chunk.split(limit))
        {
            self.sealed[count] = Arc::new(later);
            self.sealed.insert(count, Arc::new(earlier));
            count += 1;
        }
        self.sealed.range(..count).cloned().collect()
    }

    /// The number of the last complete frame.
    pub(crate) fn last_frame(&self) -> u64 {
        self.open.last_frame
    }

    /// Removes the oldest `chunks`, which are durable. Returns them, so that the caller can free
    /// them after releasing the lock.
    pub(crate) fn release(&mut self, chunks: usize) -> Vec<Arc<Chunk>> {
        let forgotten: Vec<_> = self.sealed.drain(..chunks).collect();
        self.bytes -= forgotten.iter().map(|chunk| chunk.bytes.len()).sum::<usize>();
        forgotten
    }

    /// Returns the event at `location` if it is buffered, or `None` if it is in a file.
    pub(crate) fn find(&self, location: Location) -> Result<Option<Event<'_>>, Fatal> {
        let at = (location.segment, location.offset);
        let is_open = self.open.segment == location.segment && self.open.start <= location.offset;
        let chunk = if is_open {
            &self.open
        } else {
            let after = self.sealed.partition_point(|chunk| (chunk.segment, chunk.start) <= at);
            match after.checked_sub(1).and_then(|before| self.sealed.get(before)) {
                Some(chunk) if chunk.segment == location.segment => chunk,
                _ => return Ok(None),
            }
        };
        let from =
            usize::try_from(location.offset - chunk.start).expect("the offset fits in usize");
        let record = chunk.bytes.get(from..from + location.record_len());
        let event = record.map(decode).unwrap_or(Err("record offset is past the end"));
        event.map(Some).map_err(|what| Fatal::Corrupt {
            file: self.files.segment_path(&chunk.header),
            offset: u64::from(location.offset),
            what: format!("{what} in the write buffer"),
        })
    }
}
