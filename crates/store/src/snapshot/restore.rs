//! Restores a snapshot: builds the new state alongside the current one, and switches atomically.
//!
//! ```text
//!   snapshot ─► segments of the next epoch, index in memory ─► all of it verified, synced
//!            ─► STATE names the next epoch ─► swap
//! ```
//!
//! A crash before `STATE` is replaced leaves the old state, and a crash after it leaves the new
//! one. In-flight reads complete on the old state, whose files stay open until they finish. The
//! snapshot is untrusted input, and the old state remains visible until all of it is verified.
//!
//! Values stay on disk until they are read, so a restore needs only the memory of the index. The
//! index is built in event order. Sorting the events first would be faster, but would hold them in
//! memory twice. Each segment is copied in blocks, and then verified and indexed from its file while
//! the next one is copied.

use std::{io, sync::Arc};

use kontiki_disk::BackgroundSync;

use crate::{
    error::Fatal,
    index::KeyIndex,
    leases::LeaseKeys,
    maintenance::writer::Flushed,
    memory::{LEASED_KEY_BYTES, allocated},
    mvcc::{capacity::WriteLimits, state::State},
    snapshot::{END, HEADER_BYTES, MAGIC, SEGMENT, VERSION, empty, indexer::Indexer},
    storage::{
        files::{DurableMark, Files, Format},
        frame::{FRAME_HEADER_BYTES, FrameHeader, HeaderAt, Position},
        location::Location,
        parallel,
        record::{Event, Revision, decode},
        recovery::Opened,
        segment::{
            SEGMENT_HEADER_BYTES, Segment, SegmentHeader, UNREADABLE,
            pieces::{Piece, PieceStep, ScanPosition},
        },
        segments::{SegmentUsage, Segments},
        tables::Tables,
        tail::Tail,
    },
    store::{Shared, Store, StoreOptions},
    watch::PendingEvents,
};

/// The size of each write.
const WRITE_BYTES: usize = 1 << 20;

/// The number of writes between syncs. It is small enough not to delay other syncs for long.
const SYNC_WRITES: u64 = 8;

/// The maximum number of segments, which is far more than any disk holds.
const SEGMENTS_MAX: u32 = 1 << 20;

/// The highest accepted revision. It leaves enough headroom that later commands cannot overflow.
pub(super) const REVISION_MAX: i64 = i64::MAX / 2;

/// The highest accepted segment number, frame number and generation, for the same reason.
const NUMBER_MAX: u64 = u64::MAX / 2;
const GENERATION_MAX: u32 = u32::MAX / 2;

/// An error restoring a snapshot. The store is unchanged, except possibly after
/// [`Fatal`](Self::Fatal).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// Reading the snapshot failed.
    #[error("cannot read the snapshot")]
    Read(#[source] io::Error),
    /// The snapshot ended unexpectedly.
    #[error("the snapshot is truncated")]
    Truncated,
    /// The snapshot has a format version that this release does not support.
    #[error("unsupported snapshot format version {found}; this release supports version {VERSION}")]
    Version {
        /// The format version of the snapshot.
        found: u32,
    },
    /// The input is corrupt or is not a snapshot.
    #[doc(alias = "corrupt", alias = "corruption")]
    #[error("the snapshot is corrupt: {0}")]
    Damaged(&'static str),
    /// The state in the snapshot needs more memory than [`Store::restore_within`] allows.
    #[error("the snapshot needs more than the {bytes_max} bytes of memory that are available")]
    #[non_exhaustive]
    NeedsMemory {
        /// The limit.
        bytes_max: u64,
    },
    /// The disk failed. The store remains usable if the failure occurred before the final switch to
    /// the new state; call [`check`](Store::check) to find out.
    #[error(transparent)]
    Fatal(#[from] Fatal),
}

/// Preserves the error kind so that a full disk is recognized, and wraps [`Fatal`] directly so that
/// it can be downcast.
impl From<RestoreError> for io::Error {
    fn from(error: RestoreError) -> Self {
        let RestoreError::Fatal(fatal) = error else { return Self::other(error) };
        let kind = match &fatal {
            Fatal::Io { source, .. } => source.downcast_ref().map(Self::kind),
            _ => None,
        };
        Self::new(kind.unwrap_or(io::ErrorKind::Other), fatal)
    }
}

impl RestoreError {
    pub(super) const fn check_memory(bytes: u64, bytes_max: u64) -> Result<(), Self> {
        if bytes_max < bytes { Err(Self::NeedsMemory { bytes_max }) } else { Ok(()) }
    }
}

impl Store {
    /// Replaces the entire state with a snapshot that covers the log up to `at`, an `(index, term)`
    /// pair. On success, the new state is durable and [`applied`](Self::applied) returns `at`.
    ///
    /// Blocks until the restore completes. Concurrent reads are served from the old state.
    ///
    /// # Errors
    ///
    /// Returns [`RestoreError`] if the snapshot is invalid or the disk fails.
    pub fn restore(&self, at: (u64, u64), from: &mut dyn io::Read) -> Result<(), RestoreError> {
        self.restore_within(at, from, u64::MAX)
    }

    /// Like [`restore`](Self::restore), but limits the [memory](Self::memory_bytes) of the new state.
    /// While it runs, the restore takes at most a few MiB more, in addition to the old state.
    ///
    /// # Errors
    ///
    /// Returns [`RestoreError::NeedsMemory`] as soon as it is certain that the new state would
    /// exceed `memory_bytes_max`. Otherwise, same as [`restore`](Self::restore).
    pub fn restore_within(
        &self,
        at: (u64, u64),
        from: &mut dyn io::Read,
        memory_bytes_max: u64,
    ) -> Result<(), RestoreError> {
        self.install(at, from, 0, memory_bytes_max)
    }

    /// Atomically deletes the entire state. Afterwards, [`applied`](Self::applied) returns `(0,
    /// 0)`.
    ///
    /// # Errors
    ///
    /// Returns [`RestoreError::Fatal`] if the disk fails or is full.
    pub fn clear(&self) -> Result<(), RestoreError> {
        let snapshot = empty::encode(&Position::default(), Tables::default());
        self.restore((0, 0), &mut &snapshot.map_err(RestoreError::Read)?[..])
    }

    /// Like [`restore`](Self::restore), but the hash of changes continues from `changes`.
    pub(crate) fn restore_with(
        &self,
        at: (u64, u64),
        from: &mut dyn io::Read,
        changes: u64,
    ) -> Result<(), RestoreError> {
        self.install(at, from, changes, u64::MAX)
    }

    fn install(
        &self,
        at: (u64, u64),
        from: &mut dyn io::Read,
        changes: u64,
        memory_bytes_max: u64,
    ) -> Result<(), RestoreError> {
        let old = self.shared();
        old.check()?;
        let mut opened = build(&old, at, from, memory_bytes_max)?;
        opened.state.tail.set_changes(changes);
        let is_written = {
            // The lock keeps the old state from overwriting `STATE` with its own epoch.
            let mut flushed = old.flushed.lock();
            let is_written = opened.files.write_state(opened.flushed.mark, opened.flushed.format);
            // After an error, it is unknown which epoch a restart would find.
            flushed.is_replaced = is_written.map_err(|fatal| old.fail(fatal))?;
            flushed.is_replaced
        };
        if !is_written {
            drop(opened.files.remove_all());
            let full = io::Error::from(io::ErrorKind::StorageFull);
            return Err(Fatal::io("restore", full).into());
        }
        let former = old.files.clone();
        self.replace(opened).map_err(|error| old.fail(Fatal::io("restore", error)))?;
        if old.survives_corrupt_reads.load(std::sync::atomic::Ordering::Relaxed) {
            self.survive_corrupt_reads();
        }
        // If this fails, the next start removes the files.
        drop(former.remove_all());
        Ok(())
    }
}

/// Builds the new state and makes it durable, without affecting the old one.
fn build(
    old: &Shared,
    at: (u64, u64),
    from: &mut dyn io::Read,
    memory_bytes_max: u64,
) -> Result<Opened, RestoreError> {
    let mut input = Input { from, crc: 0 };
    let (position, count) = input.header()?;
    if at < (position.applied_index, position.applied_term) {
        return Err(RestoreError::Damaged("applied position is later than expected"));
    }
    let files = old.files.next_epoch();
    files.remove_all().map_err(failed)?;
    let index = KeyIndex::new(old.options.value_cache_bytes);
    let mut builder = Builder {
        files: files.clone(),
        indexer: Indexer::new(index, position.compact_revision, memory_bytes_max),
        memory_bytes_max,
        tables: Tables::default(),
        segments: Segments::default(),
        upto: position,
        last: Revision::default(),
        last_seq: 0,
        frame_seq: 0,
        position: Position::default(),
        frames: 0,
        has_compressed: false,
    };
    let built = builder
        .read_all(&mut input, count, old.options.background)
        .and_then(|()| builder.index_remaining_keys())
        .and_then(|()| builder.finish((position, at), old.options.clone()));
    if built.is_err() {
        // If this fails, the next start removes the files.
        drop(files.remove_all());
    }
    built
}

fn failed(error: io::Error) -> Fatal {
    Fatal::io("restore", error)
}

/// Converts the error of a scan that has stopped at `offset`.
fn scan_failed(segment: &Segment, offset: u64, fatal: Fatal) -> RestoreError {
    let mut head = [0; FRAME_HEADER_BYTES];
    let read = segment.file.read_at(offset, &mut head);
    match read.map(|()| FrameHeader::read(&head, segment.header.salt)) {
        Ok(HeaderAt::Version(found)) => RestoreError::Version { found: found.into() },
        // The new file is corrupt, which must not be taken for corruption of the current state.
        _ => Fatal::io("restore", fatal).into(),
    }
}

/// The snapshot stream.
struct Input<'a> {
    from: &'a mut dyn io::Read,
    /// The checksum of all bytes read so far.
    crc: u32,
}

impl Input<'_> {
    fn fill(&mut self, bytes: &mut [u8]) -> Result<(), RestoreError> {
        self.from.read_exact(bytes).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => RestoreError::Truncated,
            _ => RestoreError::Read(error),
        })?;
        self.crc = crc32c::crc32c_append(self.crc, bytes);
        Ok(())
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], RestoreError> {
        let mut bytes = [0; N];
        self.fill(&mut bytes)?;
        Ok(bytes)
    }

    fn header(&mut self) -> Result<(Position, u32), RestoreError> {
        let header: [u8; HEADER_BYTES] = self.array()?;
        let mut fields = Fields(&header);
        let what = "header checksum mismatch";
        if fields.take::<8>()? != MAGIC {
            return Err(RestoreError::Damaged("wrong magic number"));
        }
        let version = u32::from_le_bytes(fields.take()?);
        if version != VERSION {
            return Err(RestoreError::Version { found: version });
        }
        let position = Position {
            applied_index: u64::from_le_bytes(fields.take()?),
            applied_term: u64::from_le_bytes(fields.take()?),
            revision: i64::from_le_bytes(fields.take()?),
            compact_revision: i64::from_le_bytes(fields.take()?),
        };
        let segments = u32::from_le_bytes(fields.take()?);
        let covered = header.split_last_chunk::<4>().map(|(covered, _)| covered);
        if covered.map(crc32c::crc32c) != Some(u32::from_le_bytes(fields.take()?)) {
            return Err(RestoreError::Damaged(what));
        }
        let is_valid = (1..=REVISION_MAX).contains(&position.revision)
            && (-1..=position.revision).contains(&position.compact_revision);
        if !is_valid {
            return Err(RestoreError::Damaged("invalid revisions in the header"));
        }
        if SEGMENTS_MAX < segments {
            return Err(RestoreError::Damaged("too many segments"));
        }
        Ok((position, segments))
    }

    /// Checks that the stream has ended.
    fn end(&mut self) -> Result<(), RestoreError> {
        match self.fill(&mut [0]) {
            Err(RestoreError::Truncated) => Ok(()),
            Err(error) => Err(error),
            Ok(()) => Err(RestoreError::Damaged("unexpected trailing bytes")),
        }
    }
}

/// Reads fixed-size fields from the start of a slice.
struct Fields<'a>(&'a [u8]);

impl Fields<'_> {
    fn take<const N: usize>(&mut self) -> Result<[u8; N], RestoreError> {
        let (field, rest) = self.0.split_first_chunk().ok_or(RestoreError::Truncated)?;
        self.0 = rest;
        Ok(*field)
    }
}

/// Copies the segments of a stream to new files.
struct Copier {
    files: Files,
    last_seq: u64,
    sync: BackgroundSync,
}

/// A segment whose frames are not verified yet.
struct Copied {
    number: u32,
    segment: Segment,
    end: u64,
}

impl Copier {
    fn segment(&mut self, input: &mut Input<'_>, number: u32) -> Result<Copied, RestoreError> {
        let [kind] = input.array()?;
        if kind != SEGMENT {
            return Err(RestoreError::Damaged("unknown section kind"));
        }
        let header: [u8; SEGMENT_HEADER_BYTES] = input.array()?;
        let header = SegmentHeader::decode(&header).map_err(|version| match version {
            Some(found) => RestoreError::Version { found },
            None => RestoreError::Damaged("segment header checksum mismatch"),
        })?;
        if header.seq != self.last_seq + 1 {
            return Err(RestoreError::Damaged("a segment is missing"));
        }
        if NUMBER_MAX < header.last_seq || GENERATION_MAX < header.generation {
            return Err(RestoreError::Damaged("segment number or generation is out of range"));
        }
        let header = SegmentHeader { epoch: self.files.epoch, ..header };
        let len = u64::from_le_bytes(input.array()?);
        let path = self.files.segment_path(&header);
        let segment = Segment::create(&*self.files.disk, path, header).map_err(failed)?;
        let end = self.copy(input, &segment, len)?;
        // The disk completes this segment while it is being indexed.
        self.sync.restart(&*segment.file).map_err(failed)?;
        self.last_seq = header.last_seq;
        Ok(Copied { number, segment, end })
    }

    /// Writes the next `len` bytes of the stream to a new segment, and returns its end.
    fn copy(
        &mut self,
        input: &mut Input<'_>,
        segment: &Segment,
        len: u64,
    ) -> Result<u64, RestoreError> {
        let mut end = SEGMENT_HEADER_BYTES as u64;
        let mut block = Vec::new();
        for (writes, start) in (1_u64..).zip((0..len).step_by(WRITE_BYTES)) {
            block.resize(usize::try_from(len - start).unwrap_or(usize::MAX).min(WRITE_BYTES), 0);
            input.fill(&mut block)?;
            segment.file.write_at(end, &block).map_err(failed)?;
            end += block.len() as u64;
            if writes.is_multiple_of(SYNC_WRITES) {
                self.sync.pace(&*segment.file).map_err(failed)?;
            }
        }
        Ok(end)
    }
}

/// Builds a state from events in revision order.
struct Builder {
    files: Files,
    indexer: Indexer,
    memory_bytes_max: u64,
    tables: Tables,
    segments: Segments,
    /// The position at the end of the snapshot.
    upto: Position,
    last: Revision,
    /// The last segment and frame read, and the position after that frame.
    last_seq: u64,
    frame_seq: u64,
    position: Position,
    frames: u64,
    has_compressed: bool,
}

impl Builder {
    /// Copies and indexes all segments, and makes their contents durable.
    fn read_all(
        &mut self,
        input: &mut Input<'_>,
        count: u32,
        has_threads: bool,
    ) -> Result<(), RestoreError> {
        let mut copier =
            Copier { files: self.files.clone(), last_seq: 0, sync: BackgroundSync::default() };
        let mut previous = None;
        for number in 1..=count {
            let (added, copied) = parallel::join(
                has_threads && previous.is_some(),
                || previous.map_or(Ok(()), |copied| self.add(copied)),
                || copier.segment(input, number),
            );
            // An earlier segment's error takes precedence, whichever thread is faster.
            added?;
            previous = Some(copied?);
        }
        previous.map_or(Ok(()), |copied| self.add(copied))?;
        let [kind] = input.array()?;
        if kind != END {
            return Err(RestoreError::Damaged("end marker is missing"));
        }
        if u64::from_le_bytes(input.array()?) != self.frames || self.position != self.upto {
            return Err(RestoreError::Damaged("frames are missing"));
        }
        let crc = input.crc;
        if u32::from_le_bytes(input.array()?) != crc {
            return Err(RestoreError::Damaged("checksum mismatch"));
        }
        input.end()?;
        Ok(copier.sync.wait().map_err(failed)?)
    }

    /// Verifies, indexes and adopts the next segment.
    fn add(&mut self, Copied { number, segment, end }: Copied) -> Result<(), RestoreError> {
        if segment.header.prev_frame_seq != self.frame_seq {
            return Err(RestoreError::Damaged("a segment is missing"));
        }
        self.scan(number, &segment, end)?;
        self.last_seq = segment.header.last_seq;
        self.segments.insert(number, SegmentUsage::on_disk(Arc::new(segment), end));
        Ok(())
    }

    /// Repeats the scan of all segments for the keys that the first pass had no memory for.
    fn index_remaining_keys(&mut self) -> Result<(), RestoreError> {
        while self.indexer.next_pass()? {
            self.tables = Tables::default();
            self.last = Revision::default();
            self.frame_seq = 0;
            self.position = Position::default();
            for (number, usage) in self.segments.in_order() {
                let segment = usage.segment.expect("the segment was written");
                self.scan(number, &segment, usage.end)?;
            }
        }
        Ok(())
    }

    /// Verifies and indexes a copied segment.
    fn scan(&mut self, number: u32, segment: &Segment, end: u64) -> Result<(), RestoreError> {
        let mut next = SEGMENT_HEADER_BYTES as u64;
        let mut pieces = segment.pieces(ScanPosition::at(next), end);
        loop {
            match pieces.step() {
                Ok(PieceStep::Piece(piece)) => {
                    if piece.is_first() {
                        self.begin_frame(&piece.header)?;
                    }
                    self.piece(number, &piece)?;
                    next = piece.end();
                }
                Ok(PieceStep::End) => return Ok(()),
                // The local disk is at fault, not the snapshot.
                Ok(PieceStep::Broken(_, UNREADABLE)) => {
                    return Err(failed(io::Error::other(UNREADABLE)).into());
                }
                Ok(PieceStep::Broken(_, what)) => return Err(RestoreError::Damaged(what)),
                Err(fatal) => return Err(scan_failed(segment, next, fatal)),
            }
        }
    }

    fn begin_frame(&mut self, header: &FrameHeader) -> Result<(), RestoreError> {
        let before = self.position;
        let is_later = self.frame_seq < header.seq
            && header.seq <= NUMBER_MAX
            && before.applied_index <= header.position.applied_index
            && before.revision <= header.position.revision
            && before.compact_revision <= header.position.compact_revision;
        if !is_later {
            return Err(RestoreError::Damaged("frame is out of order"));
        }
        self.frame_seq = header.seq;
        self.position = header.position;
        self.frames += 1;
        Ok(())
    }

    fn piece(&mut self, number: u32, piece: &Piece<'_>) -> Result<(), RestoreError> {
        let header = &piece.header;
        let mut at = piece.records_offset();
        for item in piece.records() {
            // The frame checksum only covers the transfer. Later reads verify the record checksum,
            // so it must be valid too.
            let (_, record) = item.map_err(RestoreError::Damaged)?;
            let event = decode(record).map_err(RestoreError::Damaged)?;
            if self.upto.revision < header.position.revision {
                return Err(RestoreError::Damaged("event is out of order"));
            }
            check_event(&event, self.last, header.position.revision)?;
            self.last = event.version.at;
            self.has_compressed |= event.is_compressed;
            let location = Location::of(number, at, &event);
            let location = location.ok_or(RestoreError::Damaged("segment is too large"))?;
            self.indexer.add(&event, location)?;
            at += record.len() as u64;
        }
        self.tables.replay(piece.trailer).map_err(RestoreError::Damaged)
    }

    /// Appends a frame with the log position of the snapshot, and makes the state durable.
    fn finish(
        mut self,
        (position, at): (Position, (u64, u64)),
        options: StoreOptions,
    ) -> Result<Opened, RestoreError> {
        let position = Position { applied_index: at.0, applied_term: at.1, ..position };
        let next = self.segments.iter().next_back().map_or(1, |(number, _)| number + 1);
        let last = (self.frame_seq, self.position);
        let after = (self.last_seq, next);
        let mut tail = Tail::fresh(self.files.clone(), after, last, options.segment_bytes);
        tail.mark(&position, self.frame_seq, &self.tables.take_entries(true));
        let mut mark = DurableMark {
            segment_seq: self.last_seq,
            offset: self.segments.iter().next_back().map_or(0, |(_, usage)| usage.end),
            frame_seq: self.frame_seq,
        };
        for chunk in tail.seal() {
            let path = self.files.segment_path(&chunk.header);
            let made = Segment::create(&*self.files.disk, path, chunk.header).map_err(failed)?;
            made.file.write_at(chunk.start.into(), &chunk.bytes).map_err(failed)?;
            made.file.sync_data().map_err(failed)?;
            self.segments.insert(chunk.segment, SegmentUsage::on_disk(Arc::new(made), chunk.end()));
            mark.segment_seq = chunk.header.seq;
            (mark.offset, mark.frame_seq) = (chunk.end(), chunk.last_frame);
            drop(tail.release(1));
        }
        self.files.sync_dir().map_err(failed)?;
        let compact_revision = position.compact_revision;
        let index = self.indexer.finish();
        index.locations(&mut |location| self.segments.add_live(location));
        let mut state = State {
            index,
            tail,
            segments: self.segments,
            position,
            durable_frame: mark.frame_seq,
            response_bytes_max: crate::mvcc::response_limit::RESPONSE_BYTES_MAX,
            limits: WriteLimits::default(),
            leases: LeaseKeys::default(),
            tables: self.tables,
            watch_events: PendingEvents::default(),
            deferred_reads: Vec::new(),
        };
        let bytes = state.memory_bytes() + leased_key_bytes(&state);
        RestoreError::check_memory(bytes, self.memory_bytes_max)?;
        state.leases = LeaseKeys::from_index(&state.index, &state.tables);
        let flushed = Flushed {
            position,
            mark,
            persisted_mark: mark,
            persisted_compact_revision: compact_revision,
            since_checkpoint: 0,
            is_replaced: false,
            format: Format::needed_for(state.tables.had_metadata(), self.has_compressed),
        };
        let (files, walked) = (self.files, compact_revision);
        Ok(Opened { files, state, flushed, walked, options, torn: None })
    }
}

/// Returns the memory that the state's [`LeaseKeys`] will take.
fn leased_key_bytes(state: &State) -> u64 {
    if state.tables.leases().is_empty() {
        return 0;
    }
    let entries = state.index.after(None);
    let leased = entries.filter(|(_, entry)| entry.live().is_some_and(|live| live.lease != 0));
    leased.map(|(key, _)| (LEASED_KEY_BYTES + allocated(key.len())) as u64).sum()
}

/// Rejects events that no store writes, and values that could overflow later.
pub(super) fn check_event(
    event: &Event<'_>,
    last: Revision,
    upto: i64,
) -> Result<(), RestoreError> {
    let version = event.version;
    if version.at <= last || upto < version.at.main {
        return Err(RestoreError::Damaged("event is out of order"));
    }
    let is_valid = if version.is_tombstone() {
        version.create_revision == 0 && event.value.is_empty()
    } else {
        (1..=version.at.main).contains(&version.create_revision)
            && (1..=version.at.main).contains(&version.version)
    };
    if !is_valid {
        return Err(RestoreError::Damaged("invalid event"));
    }
    Ok(())
}
