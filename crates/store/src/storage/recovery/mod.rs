//! Recovery: selects the current segments, finds their ends, and rebuilds the index.
//!
//! Frames are read and verified in order, starting after the latest checkpoint or at the beginning.
//! The first invalid frame is classified. If it is known to have been durable, it is corrupt, and
//! the store does not open. If it is at the end of the history, where a crash may have torn it, it
//! is truncated. The Raft log still contains the truncated commands.
//!
//! Recovery needs little more memory than the index had while it was served. It first finds the
//! final compact revision, so that it never keeps an obsolete version. The checkpoint is decoded
//! straight into the index, and the later records follow in small batches (see [`rebuild`]).

mod rebuild;

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use kontiki_disk::{DiskFile, read_around};

use self::rebuild::{Action, Halves, REWRITTEN, Rebuild};
use crate::{
    error::{Fatal, OpenError},
    index::KeyIndex,
    leases::LeaseKeys,
    maintenance::{
        checkpoint::{Loaded, load},
        writer::Flushed,
    },
    mvcc::{capacity::WriteLimits, state::State},
    storage::{
        files::{DurableMark, Files, Format, Found},
        frame::{FRAME_ALIGN, FRAME_HEADER_BYTES, FrameHeader, Position, find_proof},
        segment::{
            SEGMENT_HEADER_BYTES, Segment, UNREADABLE,
            pieces::{PieceStep, ScanPosition},
        },
        segments::{SegmentUsage, Segments},
        tables::Tables,
        tail::Tail,
    },
    store::{StoreOptions, Torn},
    watch::PendingEvents,
};

/// The read size when searching for valid frames after an invalid one.
const SEARCH_BYTES: u64 = 4 << 20;

/// A recovered store that is not in use yet.
#[derive(Debug)]
pub(crate) struct Opened {
    pub(crate) files: Files,
    pub(crate) state: State,
    pub(crate) flushed: Flushed,
    /// The index contains no version that is obsolete at this compact revision.
    pub(crate) walked: i64,
    pub(crate) options: StoreOptions,
    /// The torn write that was truncated, if any.
    pub(crate) torn: Option<Torn>,
}

/// The result of one attempt to rebuild the state.
type Built = (State, Flushed, Option<Torn>);

/// Rebuilds the state from the files.
pub(crate) fn recover(found: Found, options: StoreOptions) -> Result<Opened, OpenError> {
    let chain = Chain::choose(&found)?;
    let Found { files, mark, format, checkpoints, .. } = found;
    let mut older = checkpoints.values();
    let newest = older.next_back();
    // A crash can leave the previous checkpoint behind. Recovery may need its space.
    older.try_for_each(|path| remove(&files, path))?;
    let loaded = newest.and_then(|path| load(&files, path));
    // The records that a checkpoint refers to were durable, even if `STATE` does not cover them.
    let mark = loaded.as_ref().map_or(mark, |loaded| mark.max(loaded.durable_mark()));
    let attempt =
        |loaded, compact_revision| chain.build(mark, &files, loaded, compact_revision, &options);
    let mut built = None;
    if let Some(loaded) = &loaded {
        built = attempt(Some(loaded), chain.last_compact_revision(Some(loaded)))?;
    }
    if built.is_none() {
        built = attempt(None, chain.last_compact_revision(None))?;
    }
    if built.is_none() {
        // The frame with that compact revision was readable only once.
        built = attempt(None, Position::default().compact_revision)?;
    }
    let (state, flushed, torn) = built.expect("every loaded event has a location");
    let flushed = Flushed { format, ..flushed };
    if let Some(unfinished) = &chain.unfinished {
        remove(&files, &unfinished.path)?;
    }
    let walked = state.position.compact_revision;
    Ok(Opened { files, state, flushed, walked, options, torn })
}

/// The current segments, in sequence order.
#[derive(Debug)]
struct Chain {
    segments: Vec<Arc<Segment>>,
    /// A final segment without a valid header, whose creation a crash may have interrupted.
    unfinished: Option<Unfinished>,
}

/// A segment file without a valid header.
#[derive(Debug)]
struct Unfinished {
    path: PathBuf,
    /// The salt of any frames that it contains.
    salt: u32,
}

impl Chain {
    /// Selects the current segments, and removes those that a rewrite has superseded.
    fn choose(found: &Found) -> Result<Self, OpenError> {
        let Found { files, mark, segments: paths, .. } = found;
        let mut newest: BTreeMap<u64, (u32, &PathBuf)> = BTreeMap::new();
        let mut former = Vec::new();
        for ((seq, generation), path) in paths {
            former.extend(newest.insert(*seq, (*generation, path)).map(|(_, path)| path));
        }
        let mut chain = Self { segments: Vec::new(), unfinished: None };
        let last = newest.keys().next_back().copied();
        for (seq, (generation, path)) in newest {
            let covered_to = chain.segments.last().map_or(0, |before| before.header.last_seq);
            if seq <= covered_to {
                former.push(path);
                continue;
            }
            match Segment::open(&*files.disk, path)? {
                Some(segment) => chain.push(segment, files.epoch, seq)?,
                // A crash interrupted its creation, unless one of its frames proves otherwise. This
                // cannot apply to a rewritten segment, which is renamed only once it is durable.
                None if Some(seq) == last && mark.segment_seq < seq && generation == 0 => {
                    let salt = files.header(seq, 0).salt;
                    chain.unfinished = Some(Unfinished { path: path.clone(), salt });
                }
                None => {
                    return Err(OpenError::damaged(path, 0, "segment header is invalid"));
                }
            }
        }
        // Only segments with a successor are rewritten.
        if let Some(copy) = chain.segments.last().filter(|last| 0 < last.header.generation) {
            let missing = files.segment_path(&files.header(copy.header.last_seq + 1, 0));
            return Err(OpenError::damaged(&missing, 0, "segment is missing"));
        }
        for path in former {
            remove(files, path)?;
        }
        Ok(chain)
    }

    /// Adds the next segment, which must follow the last one.
    fn push(&mut self, segment: Segment, epoch: u64, seq: u64) -> Result<(), OpenError> {
        let header = segment.header;
        let before = self.segments.last().map_or(0, |before| before.header.last_seq);
        let reject = |what: &str| Err(OpenError::damaged(&segment.path, 0, what));
        if header.epoch != epoch || header.seq != seq {
            return reject("segment header does not match the file name");
        }
        if header.seq != before + 1 {
            return reject("the previous segment is missing");
        }
        self.segments.push(Arc::new(segment));
        Ok(())
    }

    /// Returns the number of the segment if it has this generation and at least this length,
    /// [`REWRITTEN`] if a copy has replaced it, or else 0.
    fn number(&self, seq: u64, generation: u32, end: u64) -> u32 {
        let at = self.segments.partition_point(|segment| segment.header.last_seq < seq);
        let Some(segment) = self.segments.get(at) else { return 0 };
        if generation < segment.header.generation {
            return REWRITTEN;
        }
        let is_long_enough = segment.file.len().is_ok_and(|len| end <= len);
        let is_same = segment.header.seq == seq && segment.header.generation == generation;
        if is_same && is_long_enough { number_of(at) } else { 0 }
    }

    /// Returns the compact revision of the last intact frame. Errors are left to the full scan.
    fn last_compact_revision(&self, loaded: Option<&Loaded>) -> i64 {
        let last_in = |at| {
            let Job { segment, from, .. } = self.job(at, loaded);
            let mut frames = segment.pieces(ScanPosition::at(from?), segment.file.len().ok()?);
            std::iter::from_fn(|| frames.skip_frame().ok()?).last()
        };
        // Only the last segment can be without frames.
        let last = (0..self.segments.len()).rev().take(2).find_map(last_in);
        let covered = loaded.map(|loaded| loaded.position).unwrap_or_default();
        covered.compact_revision.max(last.map_or(-1, |last| last.position.compact_revision))
    }

    /// Builds the state without the versions that are obsolete at `compact_revision`. Returns `None`
    /// if the checkpoint is unusable, or if that revision turns out not to be compacted.
    fn build(
        &self,
        mark: DurableMark,
        files: &Files,
        loaded: Option<&Loaded>,
        compact_revision: i64,
        options: &StoreOptions,
    ) -> Result<Option<Built>, OpenError> {
        let number = |seq, generation, end| self.number(seq, generation, end);
        let halves = match loaded {
            Some(loaded) => loaded.decode(compact_revision, options.background, &number),
            None => Some([KeyIndex::new(0), KeyIndex::new(0)]),
        };
        let Some(halves) = halves.map(Halves::new) else { return Ok(None) };
        let (read, mut index) = halves.rebuild(compact_revision, options.background, |rebuild| {
            self.read(mark, files, loaded, rebuild)
        });
        let read = read?;
        if read.position.compact_revision < compact_revision {
            return Ok(None);
        }
        if compact_revision < read.position.compact_revision {
            index.compact_all(read.position.compact_revision);
        }
        index.set_cache_limit(options.value_cache_bytes);
        Ok(read.open(files, options, index))
    }

    /// Points the checkpoint's entries to the copies of the segments that were rewritten since, and
    /// removes those that were not copied. This precedes the replay, so that keys which are long gone
    /// take no memory beside the new ones.
    /// Returns the scans of the copies, by their index.
    fn relocate(
        &self,
        loaded: &Loaded,
        rebuild: &mut Rebuild<'_>,
    ) -> Result<BTreeMap<usize, Scanned>, OpenError> {
        let last_seq = loaded.durable_mark().segment_seq;
        let mut copies = BTreeMap::new();
        for (at, segment) in self.segments.iter().enumerate() {
            let header = &segment.header;
            let job = self.job(at, Some(loaded));
            if header.generation == 0 || last_seq < header.seq || job.is_known {
                continue;
            }
            let fatal = |fatal| OpenError::from_fatal(&segment.path, fatal);
            let scanned =
                job.scan(&mut Tables::default(), rebuild, Action::Relocate).map_err(fatal)?;
            if let Some((offset, what)) = scanned.broken {
                return Err(fatal(segment.damaged(offset, what)));
            }
            copies.insert(at, scanned);
        }
        if !copies.is_empty() {
            rebuild.apply(Action::Relocate);
            rebuild.apply(Action::RemoveUncopied);
        }
        Ok(copies)
    }

    /// Reads all frames that the checkpoint does not cover.
    fn read(
        &self,
        mark: DurableMark,
        files: &Files,
        loaded: Option<&Loaded>,
        rebuild: &mut Rebuild<'_>,
    ) -> Result<Read, OpenError> {
        let end = self.segments.last().map_or(0, |last| last.header.last_seq);
        if end < mark.segment_seq {
            let missing = files.segment_path(&files.header(end + 1, 0));
            return Err(OpenError::damaged(&missing, 0, "segment is missing"));
        }
        let copies = loaded.map(|loaded| self.relocate(loaded, rebuild)).transpose()?;
        let begin = loaded.map(|loaded| (loaded.mark.frame_seq, loaded.position));
        let (frame_seq, position) = begin.unwrap_or_default();
        let mut read = Read { frame_seq, position, ..Read::default() };
        let mut before = Some(0);
        let count = self.segments.len();
        for (at, segment) in self.segments.iter().enumerate() {
            let job = self.job(at, loaded);
            if before.is_some_and(|before| before != segment.header.prev_frame_seq) {
                return Err(OpenError::damaged(
                    &segment.path,
                    0,
                    "frames before this segment are missing",
                ));
            }
            // A copy that reaches the checkpoint's mark has later records, and so have all after it.
            let is_covered = loaded.is_some_and(|it| segment.header.last_seq < it.mark.segment_seq);
            let scanned = match copies.as_ref().and_then(|copies| copies.get(&at)) {
                Some(scanned) if is_covered => Ok(*scanned),
                _ => job.scan(&mut read.tables, rebuild, Action::Replay),
            };
            let scanned = scanned.map_err(|e| OpenError::from_fatal(&segment.path, e))?;
            before = scanned.last.map(|(seq, _)| seq).or(job.after_seq);
            read.scanned_bytes += job.from.map_or(0, |from| scanned.len.saturating_sub(from));
            read.add(segment, scanned, at + 1 == count, mark, files)?;
        }
        rebuild.apply(Action::Replay);
        if read.frame_seq < mark.frame_seq {
            let path = read.segments.last().map_or_else(PathBuf::new, |last| last.0.path.clone());
            return Err(OpenError::damaged(&path, 0, "durable frames are missing"));
        }
        if let Some(unfinished) = &self.unfinished {
            unfinished.check_not_durable(files, read.frame_seq)?;
        }
        Ok(read)
    }

    /// Determines which part of a segment must be read.
    fn job(&self, at: usize, loaded: Option<&Loaded>) -> Job<'_> {
        let segment = &self.segments[at];
        let header = &segment.header;
        let number = number_of(at);
        let whole = Job {
            segment,
            number,
            from: Some(SEGMENT_HEADER_BYTES as u64),
            after_seq: Some(header.prev_frame_seq),
            is_known: false,
        };
        let Some(loaded) = loaded else { return whole };
        let known = loaded.segments.get(&header.seq);
        let is_known = known.is_some_and(|(generation, _)| *generation == header.generation);
        let Loaded { mark, .. } = loaded;
        if !is_known || mark.segment_seq < header.seq {
            whole
        } else if mark.segment_seq <= header.last_seq {
            Job { from: Some(mark.offset), after_seq: Some(mark.frame_seq), is_known, ..whole }
        } else {
            Job { from: None, after_seq: None, is_known, ..whole }
        }
    }
}

fn number_of(at: usize) -> u32 {
    u32::try_from(at).expect("the segment count fits in u32") + 1
}

/// A segment to scan.
#[derive(Clone, Copy, Debug)]
struct Job<'a> {
    segment: &'a Arc<Segment>,
    number: u32,
    /// The start offset, or `None` if the checkpoint covers the whole segment.
    from: Option<u64>,
    /// The last frame before that offset, if it is known.
    after_seq: Option<u64>,
    /// The checkpoint covers at least a part of this very file.
    is_known: bool,
}

/// The result of scanning a segment.
#[derive(Clone, Copy, Debug, Default)]
struct Scanned {
    /// The last intact frame, and the position after it.
    last: Option<(u64, Position)>,
    len: u64,
    /// The offset of the first invalid frame, and the reason.
    broken: Option<(u64, &'static str)>,
}

impl Job<'_> {
    /// Replays the trailers of the intact frames into `tables`, and passes their records to `rebuild`.
    fn scan(
        &self,
        tables: &mut Tables,
        rebuild: &mut Rebuild<'_>,
        action: Action,
    ) -> Result<Scanned, Fatal> {
        let segment = self.segment;
        let len = segment.file.len().map_err(|error| segment.unreadable(0, &error))?;
        let mut scanned = Scanned { len, ..Scanned::default() };
        let Some(from) = self.from else { return Ok(scanned) };
        let mut last = self.after_seq.unwrap_or_default();
        let mut pieces = segment.pieces(ScanPosition::at(from), len);
        loop {
            let piece = match pieces.step()? {
                PieceStep::Piece(piece) => piece,
                PieceStep::End => return Ok(scanned),
                PieceStep::Broken(offset, what) => {
                    scanned.broken = Some((offset, what));
                    return Ok(scanned);
                }
            };
            if piece.is_first() && piece.header.seq <= last {
                return Err(segment.damaged(piece.offset, "frame is out of order"));
            }
            last = piece.header.seq;
            scanned.last = Some((last, piece.header.position));
            for item in piece.located(segment, self.number) {
                let (event, _, location) = item?;
                rebuild.push(action, &event, location);
            }
            tables
                .replay(piece.trailer)
                .map_err(|what| segment.damaged(piece.frame_offset, what))?;
        }
    }
}

/// The combined result of all scans.
#[derive(Debug, Default)]
struct Read {
    /// The segments and their lengths.
    segments: Vec<(Arc<Segment>, u64)>,
    tables: Tables,
    /// The last frame, and the position after it.
    frame_seq: u64,
    position: Position,
    /// The number of bytes that no checkpoint covered.
    scanned_bytes: u64,
    torn: Option<Torn>,
}

impl Read {
    /// Adds the next segment, and classifies its invalid frame as torn or corrupt.
    fn add(
        &mut self,
        segment: &Arc<Segment>,
        scanned: Scanned,
        is_last: bool,
        mark: DurableMark,
        files: &Files,
    ) -> Result<(), OpenError> {
        let fatal = |fatal| OpenError::from_fatal(&segment.path, fatal);
        let Scanned { last, len, broken } = scanned;
        if let Some((seq, position)) = last.filter(|(seq, _)| self.frame_seq < *seq) {
            (self.frame_seq, self.position) = (seq, position);
        }
        let header = &segment.header;
        let end = broken.map_or(len, |(offset, _)| offset);
        let durable_end = match mark.segment_seq {
            seq if seq == header.last_seq => mark.offset,
            seq if header.last_seq < seq => u64::MAX,
            _ => 0,
        };
        if let Some((offset, what)) = broken {
            if !is_last || offset < durable_end {
                return Err(fatal(segment.damaged(offset, what)));
            }
            self.check_not_durable(segment, offset, len, what)?;
        } else if header.generation == 0 && header.last_seq == mark.segment_seq && len < mark.offset
        {
            // A checkpoint may cover the missing frames, but a snapshot still needs them.
            return Err(fatal(segment.damaged(len, "segment ends before its durable offset")));
        }
        if is_last && (end < len || durable_end < end) {
            truncate_and_sync(segment, durable_end.min(end), end, files).map_err(fatal)?;
            let bytes = len - end;
            self.torn =
                (0 < bytes).then(|| Torn { path: segment.path.clone(), offset: end, bytes });
        }
        self.segments.push((Arc::clone(segment), end));
        Ok(())
    }

    /// Fails if a later frame proves that the invalid frame at `offset` was durable.
    fn check_not_durable(
        &self,
        segment: &Segment,
        offset: u64,
        len: u64,
        what: &str,
    ) -> Result<(), OpenError> {
        let salt = segment.header.salt;
        let is_unreadable = what == UNREADABLE;
        let proof =
            find_later_proof(&*segment.file, salt, (offset, len), self.frame_seq, is_unreadable);
        let proof = proof.map_err(|at| OpenError::damaged(&segment.path, at, UNREADABLE))?;
        proof.map_or(Ok(()), |later| {
            let what = format!("{what}, but frame {} shows that it was durable", later.seq);
            Err(OpenError::damaged(&segment.path, offset, what))
        })
    }

    /// Builds the state. Returns `None` if the index refers to missing data.
    fn open(self, files: &Files, options: &StoreOptions, index: KeyIndex) -> Option<Built> {
        let Self { segments: read, tables, frame_seq, position, scanned_bytes, torn } = self;
        let mut live_bytes = vec![0; read.len()];
        let mut is_complete = true;
        index.locations(&mut |location| {
            let at = (location.segment as usize).checked_sub(1);
            match at.and_then(|at| live_bytes.get_mut(at)) {
                Some(bytes) => *bytes += location.record_len() as u64,
                None => is_complete = false,
            }
        });
        if !is_complete {
            return None;
        }
        let mut segments = Segments::default();
        for (at, ((segment, end), live_bytes)) in read.iter().zip(live_bytes).enumerate() {
            let usage = SegmentUsage::on_disk(Arc::clone(segment), *end);
            segments.insert(number_of(at), SegmentUsage { live_bytes, ..usage });
        }
        let (tail, mark) = tail_after(files, &read, (frame_seq, position), options.segment_bytes);
        let leases = LeaseKeys::from_index(&index, &tables);
        let state = State {
            index,
            tail,
            segments,
            position,
            durable_frame: frame_seq,
            response_bytes_max: crate::mvcc::response_limit::RESPONSE_BYTES_MAX,
            limits: WriteLimits::default(),
            leases,
            tables,
            watch_events: PendingEvents::default(),
            deferred_reads: Vec::new(),
        };
        let flushed = Flushed {
            position,
            mark,
            persisted_mark: DurableMark::default(),
            persisted_compact_revision: Position::default().compact_revision,
            since_checkpoint: scanned_bytes,
            is_replaced: false,
            format: Format::Events,
        };
        Some((state, flushed, torn))
    }
}

impl Unfinished {
    /// Fails if one of its frames proves that a frame after `frame_seq` was durable.
    fn check_not_durable(&self, files: &Files, frame_seq: u64) -> Result<(), OpenError> {
        let io = |error| OpenError::Io { path: self.path.clone(), source: Arc::new(error) };
        let file = files.disk.open(&self.path).map_err(io)?;
        let len = file.len().map_err(io)?;
        // The search skips its start offset, so begin just before the first frame.
        let from = (SEGMENT_HEADER_BYTES - FRAME_ALIGN) as u64;
        if len < from {
            return Ok(());
        }
        let proof = find_later_proof(&*file, self.salt, (from, len), frame_seq, false);
        let proof = proof.map_err(|at| OpenError::damaged(&self.path, at, UNREADABLE))?;
        proof.map_or(Ok(()), |later| {
            let what = "segment header is invalid, but frame";
            Err(OpenError::damaged(
                &self.path,
                0,
                format!("{what} {} shows that it was durable", later.seq),
            ))
        })
    }
}

/// Searches after offset `from` for a frame which proves that the frame after `frame_seq` was
/// durable.
///
/// An unreadable range could hide such a frame, so it causes an error with its offset. The
/// exception is a power failure, indicated by a start that `is_unreadable` or was never written.
/// One unreadable range is then tolerated as the sector that was being written.
fn find_later_proof(
    file: &dyn DiskFile,
    salt: u32,
    (from, end): (u64, u64),
    frame_seq: u64,
    is_unreadable: bool,
) -> Result<Option<FrameHeader>, u64> {
    let (mut at, mut buf) = (from, Vec::new());
    let mut torn_end = None;
    loop {
        let step = (end - at).min(SEARCH_BYTES);
        buf.resize(usize::try_from(step).expect("the step fits in usize"), 0);
        for bad in read_around(file, at, &mut buf) {
            let before = usize::try_from(bad.start - at).expect("the offset is inside the buffer");
            let is_torn = is_unreadable || (at == from && is_unwritten(at, &buf[..before]));
            if !is_torn || torn_end.is_some_and(|end| end < bad.start) {
                return Err(bad.start);
            }
            torn_end = Some(bad.end);
        }
        if let Some((_, later)) = find_proof(&buf, salt, frame_seq) {
            return Ok(Some(later));
        }
        if at + step == end {
            return Ok(None);
        }
        at += step - FRAME_HEADER_BYTES as u64; // a header may span two reads
    }
}

/// Whether any sector in `bytes`, including a partial first one, contains only zeros.
fn is_unwritten(offset: u64, bytes: &[u8]) -> bool {
    const SECTOR: usize = 512;
    let first =
        SECTOR - usize::try_from(offset % SECTOR as u64).expect("a sector offset fits in usize");
    let (first, rest) = bytes.split_at(first.min(bytes.len()));
    let is_zero = |sector: &[u8]| !sector.is_empty() && sector.iter().all(|&byte| byte == 0);
    is_zero(first) || rest.as_chunks::<SECTOR>().0.iter().any(|sector| is_zero(sector))
}

/// Removes an obsolete file.
fn remove(files: &Files, path: &Path) -> Result<(), OpenError> {
    let io = |error| OpenError::Io { path: path.to_owned(), source: Arc::new(error) };
    files.remove(path).map_err(io)
}

/// Creates the write buffer, which continues the last segment or starts a new one.
fn tail_after(
    files: &Files,
    read: &[(Arc<Segment>, u64)],
    last: (u64, Position),
    segment_bytes: u64,
) -> (Tail, DurableMark) {
    let frame_seq = last.0;
    let Some((segment, end)) = read.last() else {
        let mark = DurableMark { frame_seq, ..DurableMark::default() };
        return (Tail::fresh(files.clone(), (0, 1), last, segment_bytes), mark);
    };
    let header = segment.header;
    let mark = DurableMark { segment_seq: header.last_seq, offset: *end, frame_seq };
    let number = number_of(read.len() - 1);
    let is_open = header.generation == 0 && *end < segment_bytes;
    let tail = match u32::try_from(*end) {
        Ok(end) if is_open => Tail::new(files.clone(), (number, header, end), last, segment_bytes),
        _ => Tail::fresh(files.clone(), (header.last_seq, number + 1), last, segment_bytes),
    };
    (tail, mark)
}

/// Truncates the segment at `end`, and rewrites and syncs the range from `from`. After a failed
/// sync in an earlier process, that range may exist only in the page cache.
fn truncate_and_sync(segment: &Segment, from: u64, end: u64, files: &Files) -> Result<(), Fatal> {
    let io = |error| Fatal::io("repair the tail of", with_space_remedy(error, end - from));
    segment.file.set_len(end).map_err(io)?;
    let (mut at, mut buf) = (from, Vec::new());
    while at < end {
        let step = (end - at).min(SEARCH_BYTES);
        buf.resize(usize::try_from(step).expect("the step fits in usize"), 0);
        segment.file.read_at(at, &mut buf).map_err(|error| segment.unreadable(at, &error))?;
        segment.file.write_at(at, &buf).map_err(io)?;
        at += step;
    }
    segment.file.sync_data().map_err(io)?;
    files.sync_dir().map_err(io)
}

/// A copy-on-write file system needs free space even to overwrite `bytes` of a file.
fn with_space_remedy(error: io::Error, bytes: u64) -> io::Error {
    if !matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) {
        return error;
    }
    let text = format!(
        "{error}; recovery rewrites the last {bytes} bytes of this file, which needs free space on a \
         copy-on-write file system such as btrfs or ZFS; delete other files from the disk or enlarge \
         it, and start again"
    );
    io::Error::new(error.kind(), text)
}
