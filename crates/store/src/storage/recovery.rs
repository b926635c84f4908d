//! Recovery: selects the current segments, finds their ends, and rebuilds the index.
//!
//! Frames are read and verified in order, starting after the latest checkpoint or at the beginning.
//! The first invalid frame is classified. If it is known to have been durable, it is corrupt, and
//! the store does not open. If it is at the end of the history, where a crash may have torn it, it
//! is truncated. The Raft log still contains the truncated commands.
//!
//! Events are stored in revision order, but the index is in key order. Recovery therefore collects
//! the events, sorts them on two threads, and bulk-loads the index.

use std::{
    collections::BTreeMap,
    iter::Peekable,
    mem,
    path::{Path, PathBuf},
    sync::Arc,
    thread, vec,
};

use kontiki_disk::{DiskFile, read_around};
use parking_lot::Mutex;

use crate::{
    error::{Fatal, OpenError},
    index::{KeyEntry, KeyIndex, Older, key::Key},
    leases::LeaseKeys,
    maintenance::{
        checkpoint::{Loaded, load},
        writer::Flushed,
    },
    mvcc::{capacity::WriteLimits, state::State},
    storage::{
        files::{DurableMark, Files, Format, Found},
        frame::{FRAME_ALIGN, FRAME_HEADER_BYTES, FrameHeader, Position, find_proof},
        location::Location,
        parallel::{Task, spawn_or_run},
        record::Version,
        segment::{SEGMENT_HEADER_BYTES, Segment, Step, UNREADABLE},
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

/// A version of a key, and its location.
type Collected = (Key, Version, Location);

/// Rebuilds the state from the files.
pub(crate) fn recover(found: Found, options: StoreOptions) -> Result<Opened, OpenError> {
    let chain = Chain::choose(&found)?;
    let threads = if options.background { 2 } else { 1 };
    let Found { files, mark, format, checkpoints, .. } = found;
    let mut older = checkpoints.values();
    let newest = older.next_back();
    // A crash can leave the previous checkpoint behind. Recovery may need its space.
    older.try_for_each(|path| remove(&files, path))?;
    let loaded = newest.and_then(|path| {
        load(&files, path, threads, &|seq, generation, end| chain.number(seq, generation, end))
    });
    // The records that a checkpoint refers to were durable, even if `STATE` does not cover them.
    let mark = loaded.as_ref().map_or(mark, |loaded| mark.max(loaded.durable_mark()));
    let with_checkpoint = match loaded {
        Some(mut loaded) => {
            let entries = mem::take(&mut loaded.entries);
            let read = chain.read(mark, &files, Some(&loaded), threads)?;
            read.open(&files, &options, Some(entries))
        }
        None => None,
    };
    let built = match with_checkpoint {
        Some(built) => Some(built),
        None => chain.read(mark, &files, None, threads)?.open(&files, &options, None),
    };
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

    /// Returns the number of the segment if it has this generation and at least this length, or
    /// else 0.
    fn number(&self, seq: u64, generation: u32, end: u64) -> u32 {
        let found = self.segments.binary_search_by_key(&seq, |segment| segment.header.seq);
        let Ok(at) = found else { return 0 };
        let segment = &self.segments[at];
        let is_long_enough = segment.file.len().is_ok_and(|len| end <= len);
        let is_match = segment.header.generation == generation && is_long_enough;
        if is_match { number_of(at) } else { 0 }
    }

    /// Reads all frames that the checkpoint does not cover.
    fn read(
        &self,
        mark: DurableMark,
        files: &Files,
        loaded: Option<&Loaded>,
        threads: usize,
    ) -> Result<Read, OpenError> {
        let end = self.segments.last().map_or(0, |last| last.header.last_seq);
        if end < mark.segment_seq {
            let missing = files.segment_path(&files.header(end + 1, 0));
            return Err(OpenError::damaged(&missing, 0, "segment is missing"));
        }
        let jobs: Vec<Job<'_>> = (0..self.segments.len()).map(|at| self.job(at, loaded)).collect();
        let scanned = scan_all(&jobs, threads);
        let begin = loaded.map(|loaded| (loaded.mark.frame_seq, loaded.position));
        let (frame_seq, position) = begin.unwrap_or_default();
        let mut read = Read { frame_seq, position, ..Read::default() };
        let mut before = Some(0);
        let count = jobs.len();
        for (at, (job, scanned)) in jobs.into_iter().zip(scanned).enumerate() {
            let segment = job.segment;
            if before.is_some_and(|before| before != segment.header.prev_frame_seq) {
                return Err(OpenError::damaged(
                    &segment.path,
                    0,
                    "frames before this segment are missing",
                ));
            }
            let scanned = scanned.map_err(|e| OpenError::from_fatal(&segment.path, e))?;
            before = scanned.last.map(|(seq, _)| seq).or(job.after_seq);
            read.scanned_bytes += job.from.map_or(0, |from| scanned.len.saturating_sub(from));
            read.add(segment, scanned, at + 1 == count, mark, files)?;
        }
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
        };
        let Some(loaded) = loaded else { return whole };
        let known = loaded.segments.get(&header.seq);
        let is_known = known.is_some_and(|(generation, _)| *generation == header.generation);
        let Loaded { mark, .. } = loaded;
        if !is_known || mark.segment_seq < header.seq {
            whole
        } else if mark.segment_seq <= header.last_seq {
            Job { from: Some(mark.offset), after_seq: Some(mark.frame_seq), ..whole }
        } else {
            Job { from: None, after_seq: None, ..whole }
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
}

/// The result of scanning a segment.
#[derive(Debug, Default)]
struct Scanned {
    versions: Vec<Collected>,
    /// The trailers of its frames, concatenated.
    trailers: Vec<u8>,
    /// The last intact frame, and the position after it.
    last: Option<(u64, Position)>,
    len: u64,
    /// The offset of the first invalid frame, and the reason.
    broken: Option<(u64, &'static str)>,
}

/// Scans the segments on up to `threads` threads.
fn scan_all(jobs: &[Job<'_>], threads: usize) -> Vec<Result<Scanned, Fatal>> {
    let share = jobs.len().div_ceil(threads).max(1);
    if threads <= 1 || jobs.len() <= 1 {
        return jobs.iter().map(Job::scan).collect();
    }
    thread::scope(|scope| {
        let running: Vec<_> = jobs
            .chunks(share)
            .map(|jobs| spawn_or_run(scope, || jobs.iter().map(Job::scan).collect::<Vec<_>>()))
            .collect();
        running.into_iter().flat_map(Task::join).collect()
    })
}

impl Job<'_> {
    fn scan(&self) -> Result<Scanned, Fatal> {
        let segment = self.segment;
        let len = segment.file.len().map_err(|error| segment.unreadable(0, &error))?;
        let mut scanned = Scanned { len, ..Scanned::default() };
        let Some(from) = self.from else { return Ok(scanned) };
        let mut last = self.after_seq.unwrap_or_default();
        let mut scan = segment.scan(from, len);
        loop {
            match scan.step()? {
                Step::Frame(offset, header, frame) => {
                    if header.seq <= last {
                        return Err(segment.damaged(offset, "frame is out of order"));
                    }
                    last = header.seq;
                    scanned.last = Some((last, header.position));
                    scanned.collect(segment, (self.number, offset), &header, frame)?;
                }
                Step::End => return Ok(scanned),
                Step::Broken(offset, what) => {
                    scanned.broken = Some((offset, what));
                    return Ok(scanned);
                }
            }
        }
    }
}

impl Scanned {
    fn collect(
        &mut self,
        segment: &Segment,
        (number, offset): (u32, u64),
        header: &FrameHeader,
        frame: &[u8],
    ) -> Result<(), Fatal> {
        let mut at = offset + FRAME_HEADER_BYTES as u64;
        for item in header.records(frame) {
            let (event, record) = item.map_err(|what| segment.damaged(at, what))?;
            let location = Location::of(number, at, &event);
            let location =
                location.ok_or_else(|| segment.damaged(at, "record offset is out of range"))?;
            self.versions.push((event.key.into(), event.version, location));
            at += record.len() as u64;
        }
        self.trailers.extend_from_slice(header.trailer(frame));
        Ok(())
    }
}

/// The combined result of all scans.
#[derive(Debug, Default)]
struct Read {
    /// The segments and their lengths.
    segments: Vec<(Arc<Segment>, u64)>,
    /// The versions of each segment, in revision order.
    versions: Vec<Vec<Collected>>,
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
        let Scanned { versions, trailers, last, len, broken } = scanned;
        let invalid_frame = |what| fatal(segment.damaged(0, what));
        self.tables.replay(&trailers).map_err(invalid_frame)?;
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
        self.versions.push(versions);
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

    /// Builds the state on top of the checkpoint's entries. Returns `None` if the checkpoint refers
    /// to missing data.
    fn open(
        self,
        files: &Files,
        options: &StoreOptions,
        entries: Option<Vec<Vec<(Key, KeyEntry)>>>,
    ) -> Option<(State, Flushed, Option<Torn>)> {
        let Self { segments: read, versions, frame_seq, position, scanned_bytes, torn, .. } = self;
        let tables = self.tables;
        let cache = options.value_cache_bytes;
        let mut index = match entries {
            Some(entries) => {
                let mut index = KeyIndex::from_sorted(entries.into_iter().flatten(), cache);
                for (key, version, location) in versions.iter().flatten() {
                    index.replay(key, version, *location);
                }
                index
            }
            None => KeyIndex::from_sorted(sorted(versions, options.background), cache),
        };
        index.compact_all(position.compact_revision);
        let mut segments = Segments::default();
        for (at, (segment, end)) in read.iter().enumerate() {
            segments.insert(number_of(at), SegmentUsage::on_disk(Arc::clone(segment), *end));
        }
        let mut is_complete = true;
        index.locations(&mut |location| match location.segment {
            0 => is_complete = false,
            _ => segments.add_live(location),
        });
        if !is_complete {
            return None;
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
    is_zero(first) || rest.chunks_exact(SECTOR).any(is_zero)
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
    let io = |error| Fatal::io("repair the tail of", error);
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

/// Sorts the versions of all segments into index entries.
fn sorted(
    mut segments: Vec<Vec<Collected>>,
    may_use_threads: bool,
) -> impl Iterator<Item = (Key, KeyEntry)> {
    let second: Vec<Collected> =
        segments.split_off(segments.len() / 2).into_iter().flatten().collect();
    let first: Vec<Collected> = segments.into_iter().flatten().collect();
    let (first, second) = if may_use_threads {
        let first = Mutex::new(first);
        thread::scope(|scope| {
            let first = spawn_or_run(scope, || sort(mem::take(&mut *first.lock())));
            (sort(second), first.join())
        })
    } else {
        (sort(first), sort(second))
    };
    Entries { first: first.into_iter().peekable(), second: second.into_iter().peekable() }
}

/// Sorts by key and revision.
fn sort(mut versions: Vec<Collected>) -> Vec<Collected> {
    versions.sort_unstable_by(|a, b| order(a).cmp(&order(b)));
    versions
}

fn order((key, version, _): &Collected) -> (&Key, crate::storage::record::Revision) {
    (key, version.at)
}

/// Merges two sorted lists of versions into index entries.
struct Entries {
    first: Peekable<vec::IntoIter<Collected>>,
    second: Peekable<vec::IntoIter<Collected>>,
}

impl Entries {
    fn next_version(&mut self, key: Option<&Key>) -> Option<Collected> {
        let from = match (self.first.peek(), self.second.peek()) {
            (Some(a), Some(b)) if order(b) < order(a) => &mut self.second,
            (Some(_), _) => &mut self.first,
            (None, _) => &mut self.second,
        };
        from.next_if(|(next, ..)| key.is_none_or(|key| next == key))
    }
}

impl Iterator for Entries {
    type Item = (Key, KeyEntry);

    fn next(&mut self) -> Option<Self::Item> {
        let (key, mut newest, mut location) = self.next_version(None)?;
        let mut older = Vec::new();
        while let Some((_, version, at)) = self.next_version(Some(&key)) {
            older.push(Older::new(newest.at, location, newest.is_tombstone()));
            (newest, location) = (version, at);
        }
        Some((key, KeyEntry::restored(&newest, location, older)))
    }
}
