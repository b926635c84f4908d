//! Rewrites segments that are mostly obsolete, to reclaim their space.
//!
//! ```text
//!   choose adjacent segments ─► copy live records to a .tmp ─► sync, rename, sync ─► read the
//!   copy, and point the index to its records ─► delete the old files
//! ```
//!
//! Readers do not need an obsolete tombstone, but recovery may. If an older segment still contains
//! an obsolete put of the key, replaying the segments without the tombstone would resurrect the
//! key. The tombstone is therefore *retained*, unless all older segments were rewritten after it
//! became obsolete, or a later version supersedes both. When retained tombstones take too much
//! space, the older segments are rewritten, oldest first, so that the tombstones can be dropped.
//!
//! A crash before the rename leaves the old files. A crash after it leaves both, and recovery
//! prefers the higher generation. The last source frame keeps its number and position even if it
//! has no live records, because it may be the last frame of the store.

use std::{ops::Range, path::PathBuf, sync::Arc};

use parking_lot::{RwLockReadGuard, RwLockWriteGuard};

use crate::{
    error::Fatal,
    index::KeyEntry,
    maintenance::writer::{SYNC_BYTES, full},
    storage::{
        frame::{
            FRAME_ALIGN, FRAME_HEADER_BYTES, FrameHeader, FrameKind, Position, WrittenRecords,
        },
        record::Event,
        segment::{
            Marks, SEGMENT_HEADER_BYTES, Segment,
            pieces::{Piece, ScanPosition},
        },
        segments::{RetainedTombstones, SegmentUsage},
    },
    store::Shared,
};

/// How much unused space is left in place.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tolerance {
    /// A segment is rewritten if its fraction of live records is below this.
    live_ratio: f64,
    /// Retained tombstones are purged once they exceed both `tombstone_bytes` and this fraction of
    /// the live bytes. In the worst case, a purge reads the whole store.
    tombstones_divisor: u64,
    tombstone_bytes: u64,
}

impl Tolerance {
    /// For a requested defragmentation.
    pub(crate) const STRICT: Self =
        Self { live_ratio: 0.98, tombstones_divisor: 100, tombstone_bytes: 0 };

    /// For automatic compaction, which bounds write amplification. The values are estimates.
    pub(crate) fn automatic(segment_bytes: u64) -> Self {
        Self { live_ratio: 0.7, tombstones_divisor: 4, tombstone_bytes: segment_bytes }
    }

    /// Whether `bytes` that hold `kept_bytes` of records are worth rewriting.
    pub(crate) fn is_sparse(self, kept_bytes: u64, bytes: u64) -> bool {
        ratio(kept_bytes, bytes) < self.live_ratio
    }
}

#[expect(clippy::cast_precision_loss, reason = "a ratio")]
fn ratio(kept_bytes: u64, bytes: u64) -> f64 {
    kept_bytes as f64 / bytes.max(1) as f64
}

/// A segment is oversized if it exceeds the configured size by this factor.
const OVERSIZED_FACTOR: u64 = 2;

/// The maximum number of segments that are merged into one.
const RUN_MAX: usize = 8;

/// The maximum total size of merged segments. It bounds the copy, whose offsets have 32 bits.
const RUN_BYTES: u64 = 3 << 30;

/// The number of bytes read per step.
pub(crate) const STEP_BYTES: usize = 512 << 10;

/// The number of records that are looked up per lock acquisition.
const LOCKED_RECORDS: usize = 500;

/// The target size of a rewritten frame.
const FRAME_BYTES: usize = 256 << 10;

/// The outcome of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    More,
    Done,
    /// The disk is full. The rewrite was abandoned without any effect.
    NoSpace,
}

/// A rewrite of adjacent segments into one.
#[derive(Debug)]
pub(crate) struct Rewrite {
    sources: Vec<(u32, SegmentUsage)>,
    /// The index of the source being read, and the position in it. After the last source, it is the
    /// position in the copy.
    reading: usize,
    position: ScanPosition,
    /// The number, temporary file and final path of the new segment.
    number: u32,
    target: Segment,
    path: PathBuf,
    /// The file offset of `out`, and the number of unsynced bytes in the file.
    out_start: u64,
    unsynced: usize,
    out: Vec<u8>,
    /// The start and the record count of the open frame in `out`.
    frame_start: usize,
    frame_count: u32,
    /// The part of the open frame that is already in the file.
    spilled: Option<Spilled>,
    /// The last frame read, and the last frame written.
    last_read: (u64, Position),
    last_written: u64,
    /// The compact revision that determines which versions are obsolete, and the one up to which
    /// older segments contain no obsolete puts.
    walked: i64,
    floor: i64,
    tombstones: RetainedTombstones,
    has_dropped_records: bool,
    is_published: bool,
}

/// The result of planning a rewrite.
pub(crate) enum Planned {
    Rewrite(Box<Rewrite>),
    Nothing,
    /// A rewrite is due, but the disk is full.
    NoSpace,
}

/// The start of a large frame. Frame numbers must ascend, so the copy of a frame cannot be split.
#[derive(Clone, Copy, Debug)]
struct Spilled {
    /// The file offset of the frame, whose header is written last.
    offset: u64,
    records: WrittenRecords,
}

impl Shared {
    /// Starts a rewrite if any segments qualify. Segments before `active_seq` are sealed. The index
    /// contains no version that is obsolete at the compact revision `walked`.
    pub(crate) fn plan_rewrite(
        &self,
        active_seq: u64,
        walked: i64,
        tolerance: Tolerance,
    ) -> Result<Planned, Fatal> {
        let mut complete = self.state.read().segments.in_order();
        complete.retain(|(_, usage)| usage.header.last_seq < active_seq);
        let Some(run) = choose(&complete, self.options.segment_bytes, tolerance) else {
            return Ok(Planned::Nothing);
        };
        let older = complete[..run.start].iter();
        let floor = older.map(|(_, usage)| usage.tombstones.clean_at).min().unwrap_or(i64::MAX);
        let sources = complete[run].to_vec();
        let (Some((_, first)), Some((_, last))) = (sources.first(), sources.last()) else {
            return Ok(Planned::Nothing);
        };
        let generation = sources.iter().map(|(_, usage)| usage.header.generation).max();
        let seqs = (first.header.seq, last.header.last_seq);
        let generation = generation.unwrap_or(0) + 1;
        let header = self.files.header_of(seqs, generation, first.header.prev_frame_seq);
        let path = self.files.segment_path(&header);
        let temporary = crate::storage::files::Files::temporary(&path);
        let made = Segment::create(&*self.files.disk, temporary.clone(), header);
        let Some(target) = full(made, "compact")? else {
            self.compaction_found_no_space(&temporary);
            return Ok(Planned::NoSpace);
        };
        let number = self.state.write().tail.allocate();
        let last_written = header.prev_frame_seq;
        Ok(Planned::Rewrite(Box::new(Rewrite {
            sources,
            reading: 0,
            position: ScanPosition::at(SEGMENT_HEADER_BYTES as u64),
            number,
            target,
            path,
            out_start: SEGMENT_HEADER_BYTES as u64,
            unsynced: 0,
            out: Vec::new(),
            frame_start: 0,
            frame_count: 0,
            last_read: (last_written, Position::default()),
            last_written,
            walked,
            floor,
            tombstones: RetainedTombstones { clean_at: walked, ..RetainedTombstones::default() },
            spilled: None,
            has_dropped_records: false,
            is_published: false,
        })))
    }

    /// Removes a partial copy to free its space. If that fails, the next start removes it.
    fn compaction_found_no_space(&self, temporary: &std::path::Path) {
        drop(self.files.remove(temporary));
    }
}

/// Chooses the adjacent segments whose rewrite reclaims the most space per byte copied.
fn choose(
    complete: &[(u32, SegmentUsage)],
    segment_bytes: u64,
    tolerance: Tolerance,
) -> Option<Range<usize>> {
    let len = |usage: &SegmentUsage| usage.end - SEGMENT_HEADER_BYTES as u64;
    let ratio = |usage: &SegmentUsage| ratio(usage.kept_bytes(), len(usage));
    let is_small = |usage: &SegmentUsage| usage.end <= segment_bytes / 4;
    let is_sparse = |usage: &SegmentUsage| tolerance.is_sparse(usage.kept_bytes(), len(usage));
    // A large deletion writes an oversized segment, and its copy may have to retain most of the
    // tombstones. Rewriting the other segments first frees the space for that copy.
    let is_oversized = |usage: &SegmentUsage| OVERSIZED_FACTOR * segment_bytes < usage.end;
    let order = |a: &SegmentUsage, b: &SegmentUsage| {
        is_oversized(a).cmp(&is_oversized(b)).then(ratio(a).total_cmp(&ratio(b)))
    };
    // A segment that cannot shrink never starts a run, but it may be merged into one.
    let worst = (0..complete.len())
        .filter(|&at| is_sparse(&complete[at].1) && can_shrink(&complete[at].1))
        .min_by(|&a, &b| order(&complete[a].1, &complete[b].1));
    // A small segment is worth rewriting only together with a small neighbor.
    let alone = worst.or_else(|| choose_for_tombstones(complete, tolerance));
    let start = alone.or_else(|| {
        (1..complete.len()).find(|&at| is_small(&complete[at - 1].1) && is_small(&complete[at].1))
    })?;
    let mut run = start..start + 1;
    let (mut kept, mut bytes) = (complete[start].1.kept_bytes(), complete[start].1.end);
    let mut joins = |usage: &SegmentUsage| {
        let (and_kept, and_bytes) = (kept + usage.kept_bytes(), bytes + usage.end);
        let fits = and_kept <= segment_bytes && and_bytes <= RUN_BYTES;
        let joins = fits && !is_oversized(usage) && (is_sparse(usage) || is_small(usage));
        if joins {
            (kept, bytes) = (and_kept, and_bytes);
        }
        joins
    };
    while run.len() < RUN_MAX && complete.get(run.end).is_some_and(|(_, usage)| joins(usage)) {
        run.end += 1;
    }
    while run.len() < RUN_MAX && 0 < run.start && joins(&complete[run.start - 1].1) {
        run.start -= 1;
    }
    (run.len() > 1 || alone.is_some()).then_some(run)
}

/// Returns the next segment to rewrite if too many tombstones are retained. That is the oldest
/// segment that may contain puts deleted by the oldest retained tombstones, or else the segment of
/// those tombstones. The set of such puts never grows, so this terminates.
fn choose_for_tombstones(complete: &[(u32, SegmentUsage)], tolerance: Tolerance) -> Option<usize> {
    let sum =
        |of: fn(&SegmentUsage) -> u64| complete.iter().map(|(_, usage)| of(usage)).sum::<u64>();
    let tombstones = sum(|usage| usage.tombstones.bytes);
    let share = sum(|usage| usage.live_bytes) / tolerance.tombstones_divisor;
    if tombstones <= tolerance.tombstone_bytes.max(share) {
        return None;
    }
    let first = complete.iter().position(|(_, usage)| 0 < usage.tombstones.bytes)?;
    let upto = complete[first].1.tombstones.upto;
    complete[..first].iter().position(|(_, usage)| usage.tombstones.clean_at < upto).or(Some(first))
}

/// Whether a copy would be smaller. A segment that holds little more than its last position would
/// otherwise be rewritten forever.
fn can_shrink(usage: &SegmentUsage) -> bool {
    let frame = (FRAME_HEADER_BYTES as u64 + usage.kept_bytes()).next_multiple_of(8);
    SEGMENT_HEADER_BYTES as u64 + frame < usage.end
}

impl Rewrite {
    /// Performs one step of the rewrite.
    pub(crate) fn step(&mut self, shared: &Shared) -> Result<Progress, Fatal> {
        let outcome = if self.reading < self.sources.len() {
            self.copy(shared)
        } else if !self.is_published {
            self.publish(shared)
        } else if self.position.offset() < self.out_start {
            self.update_index(shared).map(|()| true)
        } else {
            return self.clean_up(shared).map(|()| Progress::Done);
        }?;
        if !outcome {
            shared.compaction_found_no_space(&self.target.path);
            return Ok(Progress::NoSpace);
        }
        Ok(Progress::More)
    }

    /// Copies the live records of the next frames. Returns `false` if the disk is full.
    fn copy(&mut self, shared: &Shared) -> Result<bool, Fatal> {
        let (number, source) = self.sources[self.reading].clone();
        let segment = source.segment.expect("complete segments are on disk");
        let until = self.position.offset() + STEP_BYTES as u64;
        let mut pieces = segment.pieces(self.position.clone(), source.end).with_window(STEP_BYTES);
        while let Some(piece) = pieces.next_intact()? {
            self.copy_records(shared, &piece, &segment, number)?;
            let is_full = FRAME_BYTES <= self.out.len() - self.frame_start;
            let has_space = if piece.is_last() {
                self.last_read = (piece.header.seq, piece.header.position);
                !(is_full || self.spilled.is_some()) || self.seal_frame()?
            } else {
                !is_full || self.spill()?
            };
            if !has_space {
                return Ok(false);
            }
            if until <= piece.end() {
                break;
            }
        }
        self.position = pieces.position();
        if source.end <= self.position.offset() {
            self.reading += 1;
            self.position = ScanPosition::at(SEGMENT_HEADER_BYTES as u64);
        }
        self.write_out(SYNC_BYTES / 4)
    }

    /// Copies the records of a piece that are still needed. `number` is that of `source`.
    fn copy_records(
        &mut self,
        shared: &Shared,
        piece: &Piece<'_>,
        source: &Segment,
        number: u32,
    ) -> Result<(), Fatal> {
        let mut state = shared.read_state()?;
        for (seen, item) in (1_usize..).zip(piece.located(source, number)) {
            let (event, record, location) = item?;
            let known = state.index.get(event.key);
            if known.and_then(|key| key.location_of(event.version.at)) == Some(location) {
                self.keep(record);
            } else if self.is_needed_tombstone(&event, known) {
                self.keep(record);
                self.tombstones.bytes += record.len() as u64;
                self.tombstones.upto = self.tombstones.upto.max(event.version.at.main);
            } else {
                self.has_dropped_records = true;
            }
            if seen.is_multiple_of(LOCKED_RECORDS) {
                RwLockReadGuard::bump(&mut state);
                shared.check()?;
            }
        }
        Ok(())
    }

    /// Whether `event` is an obsolete tombstone that recovery still needs.
    fn is_needed_tombstone(&self, event: &Event<'_>, known: Option<&KeyEntry>) -> bool {
        let at = event.version.at;
        event.version.is_tombstone()
            && self.floor < at.main
            && !known.is_some_and(|key| key.covers(at, self.walked))
    }

    /// Copies a record.
    fn keep(&mut self, record: &[u8]) {
        if self.frame_count == 0 {
            self.begin_frame();
        }
        self.out.extend_from_slice(record);
        self.frame_count += 1;
    }

    fn begin_frame(&mut self) {
        self.frame_start = self.out.len();
        self.out.resize(self.frame_start + FRAME_HEADER_BYTES, 0);
    }

    /// Writes the open frame so far. Returns `false` if the disk is full.
    fn spill(&mut self) -> Result<bool, Fatal> {
        let start = self.frame_start + if self.spilled.is_some() { 0 } else { FRAME_HEADER_BYTES };
        let offset = self.out_start + self.frame_start as u64;
        let spilled =
            self.spilled.get_or_insert(Spilled { offset, records: WrittenRecords::default() });
        let records = &mut spilled.records;
        records.count = self.frame_count;
        records.len += self.out.len() - start;
        records.crc = crc32c::crc32c_append(records.crc, &self.out[start..]);
        self.frame_start = self.out.len();
        self.write_out(0)
    }

    /// Completes the open frame. Returns `false` if the disk is full.
    fn seal_frame(&mut self) -> Result<bool, Fatal> {
        if self.frame_count == 0 {
            self.begin_frame();
        }
        if let Some(Spilled { records, .. }) = self.spilled {
            let len = (records.len + self.out.len()).next_multiple_of(FRAME_ALIGN);
            self.out.resize(len - records.len, 0);
            if !self.spill()? {
                return Ok(false);
            }
        }
        let (seq, position) = self.last_read;
        let what = (FrameKind::Rewritten, seq, seq - 1);
        let salt = self.target.header.salt;
        if let Some(Spilled { offset, records }) = self.spilled.take() {
            let header = FrameHeader::seal_written(salt, what, &position, records);
            if full(self.target.file.write_at(offset, &header), "compact")?.is_none() {
                return Ok(false);
            }
        } else {
            let start = self.frame_start;
            FrameHeader::seal(&mut self.out, start, salt, what, &position, self.frame_count);
        }
        self.frame_count = 0;
        self.frame_start = self.out.len();
        self.last_written = seq;
        Ok(true)
    }

    /// Writes the sealed frames if they have at least `least` bytes.
    fn write_out(&mut self, least: usize) -> Result<bool, Fatal> {
        if self.frame_start < least.max(1) {
            return Ok(true);
        }
        let rest = self.out.split_off(self.frame_start);
        let whole = std::mem::replace(&mut self.out, rest);
        let written = self.target.file.write_at(self.out_start, &whole);
        if full(written, "compact")?.is_none() {
            return Ok(false);
        }
        self.out_start += whole.len() as u64;
        self.frame_start = 0;
        self.unsynced += whole.len();
        if SYNC_BYTES <= self.unsynced {
            self.unsynced = 0;
            return self.sync();
        }
        Ok(true)
    }

    /// Nothing depends on the copy yet, so a full disk is harmless here.
    fn sync(&self) -> Result<bool, Fatal> {
        full(self.target.file.sync_data(), "compact").map(|synced| synced.is_some())
    }

    /// Makes the copy durable under its final name.
    fn publish(&mut self, shared: &Shared) -> Result<bool, Fatal> {
        let is_open = 0 < self.frame_count || self.last_written < self.last_read.0;
        if is_open && !self.seal_frame()? {
            return Ok(false);
        }
        if !self.write_out(0)? || !self.sync()? {
            return Ok(false);
        }
        let files = &shared.files;
        if full(files.disk.rename(&self.target.path, &self.path), "compact")?.is_none() {
            return Ok(false);
        }
        if full(files.sync_dir(), "compact")?.is_none() {
            // Later rewrites may merge different segments, and this copy must not overlap them.
            files.remove(&self.path).map_err(|error| Fatal::io("compact", error))?;
            return Ok(false);
        }
        self.target.path.clone_from(&self.path);
        let Segment { file, header, .. } = &self.target;
        let (file, path, marks) = (Arc::clone(file), self.path.clone(), Marks::default());
        let segment = Segment { file, path, header: *header, marks };
        let tombstones = self.tombstones;
        let on_disk = SegmentUsage::on_disk(Arc::new(segment), self.out_start);
        let usage = SegmentUsage { is_copy: true, tombstones, ..on_disk };
        shared.state.write().segments.insert(self.number, usage);
        self.is_published = true;
        Ok(true)
    }

    /// Points the index to the next records of the copy. Reading them again takes no memory, unlike
    /// a list of all that were copied. Only retained tombstones are unknown to the index.
    fn update_index(&mut self, shared: &Shared) -> Result<(), Fatal> {
        let until = self.position.offset() + STEP_BYTES as u64;
        let copy = &self.target;
        let mut pieces = copy.pieces(self.position.clone(), self.out_start).with_window(STEP_BYTES);
        while let Some(piece) = pieces.next_intact()? {
            let mut state = shared.state.write();
            for (seen, item) in (1_usize..).zip(piece.located(copy, self.number)) {
                let (event, _, to) = item?;
                if let Some(from) = state.index.relocate(event.key, event.version.at, to) {
                    state.segments.subtract_live(from);
                    state.segments.add_live(to);
                }
                if seen.is_multiple_of(LOCKED_RECORDS) {
                    RwLockWriteGuard::bump(&mut state);
                }
            }
            RwLockWriteGuard::unlock_fair(state);
            if until <= piece.end() {
                break;
            }
        }
        self.position = pieces.position();
        Ok(())
    }

    pub(crate) fn has_dropped_records(&self) -> bool {
        self.has_dropped_records
    }

    /// The size of the copy so far.
    pub(crate) fn copied_bytes(&self) -> u64 {
        self.out_start
    }

    /// Deletes the source segments.
    fn clean_up(&mut self, shared: &Shared) -> Result<(), Fatal> {
        let sources = self.sources.iter().map(|(number, _)| *number);
        shared.state.write().segments.replace(sources, self.number);
        let paths = self.sources.iter().map(|(_, it)| shared.files.segment_path(&it.header));
        shared.files.retire(paths).map_err(|error| Fatal::io("compact", error))
    }
}
