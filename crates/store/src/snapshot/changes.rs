//! Reads the changes to keys, leases and metadata in apply order, for incremental backups.
//!
//! Events are exact. Leases and metadata change once per apply batch, and compaction may merge
//! their changes into a later full listing.

use std::ops::ControlFlow::{self, Break, Continue};

use crate::{
    error::{Fatal, StoreError},
    snapshot::StoreSnapshot,
    storage::{
        frame::{FrameKind, Position},
        history::{FrameAt, History, PieceAt, StoredEvent},
        segment::pieces::{Piece, ScanPosition},
        tables::{self, Entry},
    },
};

/// One change to a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "a backup must not ignore a new kind of change")]
pub enum Change<'a> {
    /// A put or deletion, and its position among the writes of its revision.
    Event(StoredEvent<'a>, u32),
    /// The ID and TTL of a lease, or `None` if it has ended. A TTL may be repeated.
    Lease(i64, Option<i64>),
    /// A metadata record, or `None` if it was deleted.
    Metadata(&'a [u8], Option<&'a [u8]>),
    /// Clears all leases and metadata. A full listing follows.
    Reset,
    /// Compaction has removed the changes to leases and metadata, if there were any, from here to the
    /// next `Reset`.
    Stale,
}

/// A position among the changes of a store. It is valid on every replica.
#[derive(Clone, Copy, Debug)]
pub struct ChangeCursor {
    /// The log index, and the revision at that index, up to which leases and metadata were read.
    pub tables: (u64, i64),
    /// The main and sub revision of the next event.
    pub next_event: (i64, u32),
    /// The last frame read on this replica. Lease renewals add frames without advancing the
    /// revision, so a search by revision could read them again and again.
    frame: Option<FrameAt>,
}

impl ChangeCursor {
    /// Recreates a cursor from its public fields.
    #[must_use]
    pub const fn new(tables: (u64, i64), next_event: (i64, u32)) -> Self {
        Self { tables, next_event, frame: None }
    }

    const fn after(position: Position) -> Self {
        Self::new((position.applied_index, position.revision), (position.revision + 1, 0))
    }
}

impl StoreSnapshot {
    /// Returns the position after the last change in the snapshot.
    #[must_use]
    pub fn end(&self) -> ChangeCursor {
        ChangeCursor::after(self.history.position)
    }

    /// Passes about `bytes_max` of changes to `each`, and advances `cursor`. `each` also receives a log
    /// index by which the change was applied. Returns whether the end of the snapshot was reached.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::Compacted`] if the next event is compacted,
    /// [`StoreError::FutureRevision`] if the cursor is past the end, and [`StoreError::Fatal`] if the
    /// store is corrupt.
    pub fn read_changes(
        &self,
        cursor: &mut ChangeCursor,
        bytes_max: usize,
        each: &mut dyn FnMut(u64, Change<'_>),
    ) -> Result<bool, StoreError> {
        let end = self.end();
        if end.tables < cursor.tables || end.next_event < cursor.next_event {
            return Err(StoreError::FutureRevision);
        }
        if cursor.next_event.0 <= self.compact_revision() {
            return Err(StoreError::Compacted);
        }
        let revision = cursor.tables.1;
        let start = cursor
            .frame
            .map(|(segment, offset)| PieceAt { segment, position: ScanPosition::at(offset) });
        let mut reader = Reader {
            history: &self.history,
            cursor,
            bytes_left: bytes_max,
            buf: Vec::new(),
            has_sent_grants: false,
            each,
        };
        let mut flow = Continue(());
        self.history.pieces_from(revision, start.as_ref(), &mut |at, piece| {
            reader.cursor.frame = Some((at.segment, piece.frame_offset));
            flow = reader.read(at, piece)?;
            Ok(flow)
        })?;
        if flow.is_continue() {
            *cursor = ChangeCursor { frame: cursor.frame, ..end };
        }
        Ok(flow.is_continue())
    }
}

struct Reader<'a> {
    history: &'a History,
    cursor: &'a mut ChangeCursor,
    bytes_left: usize,
    buf: Vec<u8>,
    /// Whether the leases in the trailer of the current frame were sent ahead of its events.
    has_sent_grants: bool,
    each: &'a mut dyn FnMut(u64, Change<'_>),
}

impl Reader<'_> {
    fn read(&mut self, start: &PieceAt, piece: &Piece<'_>) -> Result<ControlFlow<()>, Fatal> {
        let header = &piece.header;
        let index = header.position.applied_index;
        let trailer_bytes = header.frame_len() - header.trailer_start();
        if index <= self.cursor.tables.0 {
            return Ok(Continue(()));
        }
        if piece.is_first() {
            if self.bytes_left == 0 && 0 < trailer_bytes {
                return Ok(Break(()));
            }
            if header.kind == FrameKind::Rewritten {
                (self.each)(index, Change::Stale);
            }
            self.has_sent_grants = trailer_bytes == 0;
            if piece.is_last() && 0 < header.count {
                self.send_grants(piece)?;
            }
        }
        let invalid = |what| Fatal::invalid_frame(header.seq, what);
        for item in piece.records() {
            let (event, record) = item.map_err(invalid)?;
            let at = event.version.at;
            if (at.main, at.sub) < self.cursor.next_event {
                continue;
            }
            if self.bytes_left == 0 {
                self.cursor.next_event = (at.main, at.sub);
                return Ok(Break(()));
            }
            // The trailer of a large frame takes another scan, which deletions can do without.
            if event.version.lease != 0 && !self.has_sent_grants {
                self.history.pieces_from(
                    header.position.revision,
                    Some(start),
                    &mut |_, later| {
                        self.send_grants(later)?;
                        Ok(if later.is_last() { Break(()) } else { Continue(()) })
                    },
                )?;
            }
            let event = StoredEvent::decode(event, &mut self.buf)?;
            self.bytes_left = self.bytes_left.saturating_sub(record.len().max(event.value.len()));
            (self.each)(index, Change::Event(event, at.sub));
            self.cursor.next_event = (at.main, at.sub + 1);
        }
        for entry in tables::parse(piece.trailer) {
            let change = match entry.map_err(invalid)? {
                Entry::Reset => Change::Reset,
                Entry::Lease(id, lease) => Change::Lease(id, lease.map(|lease| lease.ttl)),
                Entry::Metadata(key, value) => Change::Metadata(key, value),
            };
            (self.each)(index, change);
        }
        // Compaction drops trailers, so a frame without one does not prove that nothing has changed.
        if piece.is_last() && 0 < trailer_bytes {
            let after = ChangeCursor::after(header.position);
            self.cursor.tables = after.tables;
            self.cursor.next_event = self.cursor.next_event.max(after.next_event);
            self.bytes_left = self.bytes_left.saturating_sub(trailer_bytes);
        }
        Ok(Continue(()))
    }

    /// Sends the leases of a trailer, because the events before it may refer to them.
    fn send_grants(&mut self, piece: &Piece<'_>) -> Result<(), Fatal> {
        for entry in tables::parse(piece.trailer) {
            let entry = entry.map_err(|what| Fatal::invalid_frame(piece.header.seq, what))?;
            if let Entry::Lease(id, Some(lease)) = entry {
                (self.each)(
                    piece.header.position.applied_index,
                    Change::Lease(id, Some(lease.ttl)),
                );
            }
        }
        self.has_sent_grants = true;
        Ok(())
    }
}
