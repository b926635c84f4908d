//! A point-in-time view of the store's events in revision order: the durable part of each segment,
//! followed by the unflushed chunks.
//!
//! The view holds its files open, so they stay readable if a concurrent compaction deletes them.

use std::{ops::ControlFlow, sync::Arc};

use crate::{
    error::{Fatal, StoreError},
    mvcc::state::State,
    storage::{
        frame::{FrameHeader, HeaderAt, Position},
        record::{Event, Revision, Version},
        segment::{
            SEGMENT_HEADER_BYTES, Segment, SegmentHeader,
            pieces::{Piece, ScanPosition},
        },
        tail::Chunk,
    },
    store::Store,
};

/// An immutable view. Creating one takes microseconds, because it only references the segments and
/// chunks.
#[derive(Clone, Debug)]
pub(crate) struct History {
    pub(crate) position: Position,
    pub(crate) parts: Vec<Part>,
}

/// The durable and unflushed frames of one segment.
#[derive(Clone, Debug)]
pub(crate) struct Part {
    pub(crate) header: SegmentHeader,
    /// The file and its durable length.
    pub(crate) file: Option<(Arc<Segment>, u64)>,
    /// The unflushed frames that follow.
    pub(crate) chunks: Vec<Arc<Chunk>>,
}

/// The segment and file offset of a frame.
pub(crate) type FrameAt = (SegmentHeader, u64);

/// A callback that receives a frame's location, header and bytes, and can stop the iteration.
type UntilFrame<'a> =
    dyn FnMut(FrameAt, &FrameHeader, &[u8]) -> Result<ControlFlow<()>, Fatal> + 'a;

/// The position of a piece of a frame, at which a later scan can resume.
#[derive(Clone, Debug)]
pub(crate) struct PieceAt {
    pub(crate) segment: SegmentHeader,
    pub(crate) position: ScanPosition,
}

/// A callback that receives a piece of a frame, and can stop the iteration.
type UntilPiece<'a> = dyn FnMut(&PieceAt, &Piece<'_>) -> Result<ControlFlow<()>, Fatal> + 'a;

/// A put or deletion in the store's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoredEvent<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The value. Empty for a deletion.
    pub value: &'a [u8],
    /// The revision of the event.
    pub mod_revision: i64,
    /// The revision that created the key. Zero for a deletion.
    pub create_revision: i64,
    /// The number of puts since the key was created. Zero for a deletion.
    pub version: i64,
    /// The ID of the attached lease, or zero.
    pub lease: i64,
}

impl<'a> StoredEvent<'a> {
    /// Returns a put event that creates `key` at `revision`.
    #[must_use]
    pub const fn new(key: &'a [u8], value: &'a [u8], revision: i64) -> Self {
        let (mod_revision, create_revision) = (revision, revision);
        Self { key, value, mod_revision, create_revision, version: 1, lease: 0 }
    }

    /// Sets the create revision and the version.
    #[must_use]
    pub const fn with_history(self, create_revision: i64, version: i64) -> Self {
        Self { create_revision, version, ..self }
    }

    /// Sets the lease ID.
    #[must_use]
    pub const fn with_lease(self, lease: i64) -> Self {
        Self { lease, ..self }
    }

    /// Converts a stored event. `buf` holds its value if that is compressed.
    pub(crate) fn decode(event: Event<'a>, buf: &'a mut Vec<u8>) -> Result<Self, Fatal> {
        let Event { version, key, value, .. } = event.decompressed(buf)?;
        let Version { at, create_revision, version, lease } = version;
        Ok(Self { key, value, mod_revision: at.main, create_revision, version, lease })
    }

    /// Returns the event to store with the sub revision `sub`.
    pub(crate) fn at(self, sub: u32) -> Event<'a> {
        let Self { key, value, mod_revision: main, create_revision, version, lease } = self;
        Event::plain(
            Version { at: Revision { main, sub }, create_revision, version, lease },
            key,
            value,
        )
    }
}

impl Store {
    /// Calls `each` for every event from `revision` onward, in apply order, until it returns
    /// `Break`. Watchers use this to catch up.
    ///
    /// Events applied after the scan starts are not included.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::Compacted`] if `revision` is below the compact revision. If `revision`
    /// equals the compact revision, a concurrent compaction can also cause this error after some
    /// events were delivered.
    pub fn scan_events(
        &self,
        revision: i64,
        each: &mut dyn FnMut(StoredEvent<'_>) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        let mut buf = Vec::new();
        self.scan_stored(revision, &mut |event| Ok(each(StoredEvent::decode(event, &mut buf)?)))
    }

    /// Like [`scan_events`](Self::scan_events), without decompressing values.
    pub(crate) fn scan_stored(
        &self,
        revision: i64,
        each: &mut dyn FnMut(Event<'_>) -> Result<ControlFlow<()>, Fatal>,
    ) -> Result<(), StoreError> {
        let shared = self.shared();
        let history = {
            let mut state = shared.write_state()?;
            if revision < state.position.compact_revision {
                return Err(StoreError::Compacted);
            }
            History::of(&mut state)
        };
        // Events at the compact revision may be obsolete and must be checked. Later events are
        // always retained.
        let compact_revision = history.position.compact_revision;
        let mut is_overtaken = false;
        let scanned = history.pieces_from(revision, None, &mut |_, piece| {
            for item in piece.records() {
                let (event, _) = item.map_err(|it| Fatal::invalid_frame(piece.header.seq, it))?;
                let at = event.version.at;
                if at.main < revision {
                    continue;
                }
                if at.main <= compact_revision {
                    match shared.retains(&event, compact_revision)? {
                        Some(true) => {}
                        Some(false) => continue,
                        None => {
                            is_overtaken = true;
                            return Ok(ControlFlow::Break(()));
                        }
                    }
                }
                if each(event)?.is_break() {
                    return Ok(ControlFlow::Break(()));
                }
            }
            Ok(ControlFlow::Continue(()))
        });
        scanned.map_err(|fatal| shared.fail_read(fatal))?; // this triggers the store's repair
        if is_overtaken { Err(StoreError::Compacted) } else { Ok(()) }
    }
}

impl History {
    /// Captures the current events and position of `state`.
    pub(crate) fn of(state: &mut State) -> Self {
        let position = state.position;
        state.mark();
        let chunks = state.tail.seal();
        let mut parts: Vec<Part> = state
            .segments
            .in_order()
            .into_iter()
            .filter_map(|(_, usage)| {
                let file = (usage.segment?, usage.end);
                Some(Part::new(usage.header, Some(file)))
            })
            .collect();
        for chunk in chunks {
            match parts.last_mut().filter(|part| part.header == chunk.header) {
                Some(part) => part.chunks.push(chunk),
                None => {
                    let mut part = Part::new(chunk.header, None);
                    part.chunks.push(chunk);
                    parts.push(part);
                }
            }
        }
        Self { position, parts }
    }

    /// Calls `each` for the pieces of the frames that may contain events from `revision` onward, until
    /// it returns `Break`. Skips the pieces before `start`, unless its segment has been replaced.
    pub(crate) fn pieces_from(
        &self,
        revision: i64,
        start: Option<&PieceAt>,
        each: &mut UntilPiece<'_>,
    ) -> Result<(), Fatal> {
        for part in self.parts_from(revision, start.map(|it| it.segment))? {
            let start = start.filter(|it| it.segment == part.header).map(|it| it.position.clone());
            if part.pieces_from(revision, start, each)?.is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Omits the parts that end before `revision`, or precede the segment `start`.
    fn parts_from(&self, revision: i64, start: Option<SegmentHeader>) -> Result<&[Part], Fatal> {
        // If a part's first frame ends before `revision`, so do all earlier parts. The search
        // starts at the newest part, because most watchers are only slightly behind.
        for (at, part) in self.parts.iter().enumerate().skip(1).rev() {
            if start == Some(part.header)
                || part.first_revision()?.is_some_and(|ends| ends < revision)
            {
                return Ok(&self.parts[at..]);
            }
        }
        Ok(&self.parts)
    }
}

impl Part {
    fn new(header: SegmentHeader, file: Option<(Arc<Segment>, u64)>) -> Self {
        Self { header, file, chunks: Vec::new() }
    }

    /// Returns the total size of the frames.
    pub(crate) fn len(&self) -> u64 {
        let chunks: usize = self.chunks.iter().map(|chunk| chunk.bytes.len()).sum();
        let file = self.file.as_ref().map_or(0, |(_, end)| end - SEGMENT_HEADER_BYTES as u64);
        file + chunks as u64
    }

    /// Returns the store's revision after the first frame, if there is one.
    fn first_revision(&self) -> Result<Option<i64>, Fatal> {
        if let Some((segment, end)) = &self.file {
            if let Some(revision) = segment.marks.first_revision() {
                return Ok(Some(revision));
            }
            let start = SEGMENT_HEADER_BYTES as u64;
            if let Some(header) = segment.pieces(ScanPosition::at(start), *end).skip_frame()? {
                segment.marks.note(header.position.revision, start + u64::from(header.len));
                return Ok(Some(header.position.revision));
            }
        }
        let first =
            self.chunks.first().map(|chunk| FrameHeader::read(&chunk.bytes, self.header.salt));
        Ok(first.and_then(|header| match header {
            HeaderAt::Intact(header) => Some(header.position.revision),
            HeaderAt::Version(_) | HeaderAt::Broken => None,
        }))
    }

    /// Like [`History::pieces_from`], for this segment.
    pub(crate) fn pieces_from(
        &self,
        revision: i64,
        start: Option<ScanPosition>,
        each: &mut UntilPiece<'_>,
    ) -> Result<ControlFlow<()>, Fatal> {
        let offset = start.as_ref().map(ScanPosition::offset);
        let mut visit = |position, piece: &Piece<'_>| {
            if piece.header.position.revision < revision {
                return Ok(ControlFlow::Continue(()));
            }
            each(&PieceAt { segment: self.header, position }, piece)
        };
        if let Some((segment, end)) = &self.file {
            let mark = || segment.marks.before(revision).unwrap_or(SEGMENT_HEADER_BYTES as u64);
            let mut pieces =
                segment.pieces(start.unwrap_or_else(|| ScanPosition::at(mark())), *end);
            loop {
                let position = pieces.position();
                let Some(piece) = pieces.next_intact()? else { break };
                if piece.is_last() {
                    segment.marks.note(piece.header.position.revision, piece.end());
                }
                if visit(position, &piece)?.is_break() {
                    return Ok(ControlFlow::Break(()));
                }
            }
        }
        self.unflushed_frames(offset, &mut |(_, at), header, frame| {
            visit(ScanPosition::at(at), &Piece::whole(at, *header, frame))
        })
    }

    /// Calls `each` for the frames of the chunks from `offset` on, until it returns `Break`.
    fn unflushed_frames(
        &self,
        offset: Option<u64>,
        each: &mut UntilFrame<'_>,
    ) -> Result<ControlFlow<()>, Fatal> {
        for chunk in &self.chunks {
            let mut rest = &chunk.bytes[..];
            while !rest.is_empty() {
                let HeaderAt::Intact(header) = FrameHeader::read(rest, self.header.salt) else {
                    unreachable!("in-memory frames are valid")
                };
                let (frame, after) = rest.split_at(header.frame_len());
                let at = u64::from(chunk.start) + (chunk.bytes.len() - rest.len()) as u64;
                if offset <= Some(at) && each((self.header, at), &header, frame)?.is_break() {
                    return Ok(ControlFlow::Break(()));
                }
                rest = after;
            }
        }
        Ok(ControlFlow::Continue(()))
    }
}
