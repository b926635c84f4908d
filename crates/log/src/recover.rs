//! Crash recovery: reads every record of every segment, in order.
//!
//! Nothing is modified until the whole log has been read and validated, so a rejected log is left
//! untouched. Recovery then completes any interrupted segment rotation, wipes a torn record, and
//! syncs the last record, which may exist only in the page cache. Each step is idempotent. See
//! `docs/internals/log-format.md`, "Recovery".

use std::{
    collections::BTreeMap,
    mem,
    ops::RangeInclusive,
    path::{Path, PathBuf},
    sync::Arc,
};

use kontiki_disk::{
    Disk, DiskError, Erasure, FRAME_ALIGN, RecycledFile, Scan, SegmentHeader, Tail,
};
use kontiki_raft::{HardState, Index, Membership, StoreId};

use crate::{
    LogError,
    end::LogEnd,
    entries::Entries,
    record,
    recycling::Unerased,
    replay::Replay,
    segment::{self, MAGIC, Segment},
};

/// A summary of log recovery, for logging and diagnostics.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecoveryReport {
    /// Whether the log was newly created.
    pub is_new: bool,
    /// The number of segment files.
    pub segments: usize,
    /// The number of recycled segments that still have old contents.
    pub recycled_segments: usize,
    /// The number of intact records, including those whose entries were later overwritten.
    pub records: u64,
    /// The number of entries in the log.
    pub entries: usize,
    /// The total size of the records in bytes.
    pub bytes: u64,
    /// The torn write that recovery discarded, if any. A torn write was never acknowledged.
    pub torn_tail: Option<TornTail>,
    /// Whether recovery completed an interrupted segment rotation by sealing the previous segment.
    pub completed_roll: bool,
    /// The corruption that this recovery detected and quarantined, if any.
    #[doc(alias = "corruption")]
    pub damage: Option<DamageReport>,
}

/// Describes log corruption and the files that were quarantined.
#[doc(alias = "CorruptionReport")]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DamageReport {
    /// The first file in which corruption was detected.
    pub path: PathBuf,
    /// The byte offset of the corruption.
    pub offset: u64,
    /// A description of the corruption.
    pub what: String,
    /// The range of entries that were lost or may have been lost.
    pub entries: RangeInclusive<Index>,
    /// The new paths of the quarantined files. Kontiki never reads or deletes them.
    #[doc(alias = "quarantined")]
    pub set_aside: Vec<PathBuf>,
}

/// The location of a partially written record that recovery discarded.
#[doc(alias = "torn_write")]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTail {
    /// The path of the segment.
    pub path: PathBuf,
    /// The byte offset of the record.
    pub offset: u64,
    /// The number of bytes discarded, up to the record's last nonzero byte.
    pub bytes: u64,
}

/// The recovered state that the writer continues from.
#[derive(Debug)]
pub(crate) struct Recovery {
    pub(crate) entries: Entries,
    pub(crate) hard_state: HardState,
    pub(crate) current: Arc<Segment>,
    pub(crate) current_bytes: u64,
    pub(crate) tail: Tail,
    /// The recycled segments that have old contents.
    pub(crate) unerased: BTreeMap<u32, Unerased>,
    pub(crate) report: RecoveryReport,
}

/// The reason that a log cannot be opened without repair.
#[derive(Debug)]
pub(crate) struct RecoveryFailure {
    pub(crate) error: LogError,
    /// The intact state before the corruption, if the error can be handled by quarantine.
    pub(crate) before: Option<Box<Replay>>,
}

impl From<LogError> for RecoveryFailure {
    fn from(error: LogError) -> Self {
        Self { error, before: None }
    }
}

/// Recovers the log from the segments in `dir`.
pub(crate) fn recover(
    disk: &dyn Disk,
    dir: &Path,
    store: StoreId,
    genesis: Arc<Membership>,
) -> Result<Recovery, RecoveryFailure> {
    let numbers = segment::numbers(&disk.list(dir).map_err(LogError::io("list", dir))?);
    let Some(&first) = numbers.first() else {
        // Never quarantined: the whole log is missing, possibly because a volume is not mounted.
        return Err(LogError::damaged(dir, 0, "all log segments are missing").into());
    };
    let mut replay = Replay::new(genesis, first == 1);
    replay.report.segments = numbers.len();
    let ends = match read(disk, dir, store, &numbers, &mut replay) {
        Err(error) if error.is_damage() => {
            return Err(RecoveryFailure { error, before: Some(Box::new(replay)) });
        }
        ends => ends?,
    };
    // The previous process may have crashed before it synced the directory. A seal must not be
    // written until the next segment's name is durable.
    disk.sync_dir(dir).map_err(LogError::io("sync", dir))?;
    let start_segment = replay.start_segment;
    let mut recovery = complete(replay, ends)?;
    if let Some(start_segment) = start_segment {
        recovery.remove_leftovers(disk, dir, start_segment)?;
    }
    Ok(recovery)
}

/// Reads and validates all segments without modifying them.
fn read(
    disk: &dyn Disk,
    dir: &Path,
    store: StoreId,
    numbers: &[u32],
    replay: &mut Replay,
) -> Result<Vec<SegmentEnd>, LogError> {
    let mut ends: Vec<SegmentEnd> = Vec::new();
    for (at, &number) in numbers.iter().enumerate() {
        let is_last = at + 1 == numbers.len();
        if let Some(end) = ends.last()
            && end.segment.number + 1 != number
        {
            let missing = segment::path(dir, end.segment.number + 1);
            return Err(LogError::damaged(&missing, 0, "segment is missing"));
        }
        let (segment, header) = open_segment(disk, dir, number, store)?;
        match ends.last() {
            None => replay.begin(&segment, &header)?,
            Some(end) => {
                end.check_is_followed_by(&header, is_last)?;
                if !end.is_sealed && is_in_use(&segment, &header) {
                    let what = "segment is not sealed, but a later segment is in use";
                    return Err(LogError::damaged(&end.segment.path, end.tail.offset, what));
                }
            }
        }
        ends.push(replay.segment(segment, header.bytes, &header)?);
    }
    let last = ends.last().expect("at least one segment exists");
    if !replay.is_start_known {
        let path = &ends.first().unwrap_or(last).segment.path;
        return Err(LogError::damaged(path, 0, "earlier segments are missing"));
    }
    if last.is_sealed {
        let what = "segment is sealed, but the next segment is missing";
        let next = replay.entries.last().index.next();
        return Err(LogError::damaged(&last.segment.path, last.tail.offset, what).at(next));
    }
    if let Some(recorded) = LogEnd::read(disk, dir, store)
        && last.tail.seq < recorded.seq
    {
        let what = format!(
            "the log ends at record {}, but it was durable up to record {}",
            last.tail.seq, recorded.seq
        );
        let next = replay.entries.last().index.next();
        return Err(LogError::damaged(&last.segment.path, last.tail.offset, what).at(next));
    }
    Ok(ends)
}

/// Returns whether the segment has a first record, even a corrupt one.
fn is_in_use(segment: &Segment, header: &SegmentHeader) -> bool {
    let mut scan = Scan::new(&*segment.file, &segment.path, header);
    !matches!(scan.next_frame(), Ok(None))
}

impl Recovery {
    /// Removes the segments that an interrupted purge or reset left behind.
    fn remove_leftovers(
        &mut self,
        disk: &dyn Disk,
        dir: &Path,
        start_segment: u32,
    ) -> Result<(), LogError> {
        self.unerased = self.unerased.split_off(&start_segment);
        let entries = &mut self.entries;
        let kept = entries.segments.split_off(&start_segment);
        let leftovers = mem::replace(&mut entries.segments, kept);
        for segment in leftovers.values() {
            disk.remove(&segment.path).map_err(DiskError::making("remove", &segment.path))?;
        }
        if !leftovers.is_empty() {
            disk.sync_dir(dir).map_err(LogError::io("sync", dir))?;
        }
        Ok(())
    }
}

/// Cleans up after a crash, and makes the recovered state durable.
fn complete(mut replay: Replay, mut ends: Vec<SegmentEnd>) -> Result<Recovery, LogError> {
    let last = ends.pop().expect("at least one segment exists");
    let sealed = ends.iter().filter_map(|end| end.unerased(Some(end.seal_end())));
    let unerased: BTreeMap<_, _> = sealed.chain(last.unerased(None)).collect();
    replay.report.recycled_segments = unerased.len();
    if let Some(end) = ends.last().filter(|end| !end.is_sealed) {
        wipe(&end.segment, &end.tail)?;
        let seal = end.seal.as_ref().expect("an unsealed segment has a computed seal");
        write_durably(&end.segment, end.tail.offset, &seal.bytes)?;
        replay.report.completed_roll = true;
    } else {
        let with_frames = std::iter::once(&last).chain(ends.last()).find(|end| end.has_frames());
        with_frames.map_or(Ok(()), SegmentEnd::make_last_frame_durable)?;
    }
    if last.tail.offset < last.tail.remains_end {
        replay.report.torn_tail = Some(TornTail {
            path: last.segment.path.clone(),
            offset: last.tail.offset,
            bytes: last.tail.remains_end - last.tail.offset,
        });
        wipe(&last.segment, &last.tail)?;
    }
    replay.report.entries = replay.entries.len();
    Ok(Recovery {
        entries: replay.entries,
        hard_state: replay.hard_state,
        current: last.segment,
        current_bytes: last.bytes,
        tail: last.tail,
        unerased,
        report: replay.report,
    })
}

fn open_segment(
    disk: &dyn Disk,
    dir: &Path,
    number: u32,
    store: StoreId,
) -> Result<(Arc<Segment>, SegmentHeader), LogError> {
    let path = segment::path(dir, number);
    let file = disk.open(&path).map_err(LogError::io("open", &path))?;
    let (header, table_crc) = SegmentHeader::read_recyclable(&*file, &path, MAGIC)?;
    segment::check_identity(&header, &path, number, store)?;
    if u32::try_from(header.bytes).is_err() {
        return Err(LogError::damaged(&path, 0, "segment exceeds the maximum size"));
    }
    let segment = match table_crc {
        Some(table_crc) => {
            let view = RecycledFile::load(file, &path, &header, table_crc)?;
            Segment::recycled(number, path, view, header.salt)
        }
        None => Segment::new(number, path, file, header.salt),
    };
    Ok((Arc::new(segment), header))
}

/// The state at the end of a segment.
#[derive(Debug)]
pub(crate) struct SegmentEnd {
    pub(crate) segment: Arc<Segment>,
    pub(crate) bytes: u64,
    pub(crate) tail: Tail,
    pub(crate) is_sealed: bool,
    /// The offset of the last frame.
    pub(crate) last_frame: Option<u64>,
    /// For an unsealed segment, the seal that would be written next.
    pub(crate) seal: Option<Seal>,
}

/// The record that ends a segment.
#[derive(Debug)]
pub(crate) struct Seal {
    pub(crate) bytes: Vec<u8>,
    pub(crate) seq: u64,
    pub(crate) crc: u32,
}

impl Seal {
    /// Builds the seal that follows `tail`. It depends only on the preceding log, so recovery can
    /// recompute a missing seal.
    pub(crate) fn new(
        segment: &Segment,
        tail: &Tail,
        hard_state: HardState,
        next_index: Index,
    ) -> Self {
        let seq = tail.seq + 1;
        let spec = record::mark(record::SEAL, seq, hard_state, next_index);
        let mut bytes = vec![0; FRAME_ALIGN];
        let encoded = segment.encode(&spec, tail, &mut bytes).expect("a seal has no payload");
        Self { bytes, seq, crc: encoded.crc }
    }
}

impl SegmentEnd {
    /// Checks that `next` continues from the end of this segment. If `next` is the last segment,
    /// this one may lack its seal, because a rotation creates the next segment first.
    fn check_is_followed_by(&self, next: &SegmentHeader, is_last: bool) -> Result<(), LogError> {
        let (seq, crc) = match &self.seal {
            None => (self.tail.seq, self.tail.crc),
            Some(seal) if is_last => (seal.seq, seal.crc),
            Some(_) => {
                let what = "segment is not sealed, but later segments exist";
                return Err(LogError::damaged(&self.segment.path, self.tail.offset, what));
            }
        };
        if (next.prev_frame_seq, next.prev_frame_crc) != (seq, crc) {
            let what = format!(
                "the next segment starts after record {}, but this one ends at record {seq}",
                next.prev_frame_seq
            );
            return Err(LogError::damaged(&self.segment.path, self.tail.offset, what));
        }
        Ok(())
    }

    /// Returns where the seal ends, once a missing one has been written.
    fn seal_end(&self) -> u64 {
        self.tail.offset + self.seal.as_ref().map_or(0, |seal| seal.bytes.len() as u64)
    }

    fn unerased(&self, sealed_at: Option<u64>) -> Option<(u32, Unerased)> {
        let unerased = Unerased { erasure: Erasure::new(self.bytes), sealed_at };
        self.segment.recycled.is_some().then_some((self.segment.number, unerased))
    }

    const fn has_frames(&self) -> bool {
        self.last_frame.is_some()
    }

    /// Rewrites the last frame and syncs it. A successful read does not prove durability: the frame
    /// may exist only in the page cache, which can mark it clean after a failed `fdatasync`. All
    /// earlier frames were durable before it was written.
    fn make_last_frame_durable(&self) -> Result<(), LogError> {
        let Some(offset) = self.last_frame else { return Ok(()) };
        let len = usize::try_from(self.tail.offset - offset).expect("a frame fits in memory");
        let mut bytes = vec![0; len];
        let path = &self.segment.path;
        self.segment.file.read_at(offset, &mut bytes).map_err(LogError::io("read", path))?;
        write_durably(&self.segment, offset, &bytes)
    }
}

/// Zeroes the remains of a torn record.
///
/// The header is wiped first. While it exists, recovery interprets the rest according to it. Once
/// it is gone, any remaining bytes are ignored, so a crash at any point is safe.
pub(crate) fn wipe(segment: &Segment, tail: &Tail) -> Result<(), LogError> {
    let header_end = tail.remains_end.min(tail.offset + FRAME_ALIGN as u64);
    for (from, to) in [(tail.offset, header_end), (header_end, tail.remains_end)] {
        if from < to {
            zero_durably(segment, from, to)?;
        }
    }
    Ok(())
}

/// On a copy-on-write disk, the zeros need as much space as the record that did not fit. They are
/// then written in parts, each of which frees the blocks that it replaces.
fn zero_durably(segment: &Segment, from: u64, to: u64) -> Result<(), LogError> {
    const BLOCK_BYTES: u64 = 4096;
    let len = usize::try_from(to - from).expect("a segment fits in memory");
    let middle = (from / BLOCK_BYTES).midpoint(to.div_ceil(BLOCK_BYTES)) * BLOCK_BYTES;
    let result = write_durably(segment, from, &vec![0; len]);
    if matches!(result, Err(LogError::NoSpace { .. })) && from < middle {
        zero_durably(segment, from, middle)?;
        return zero_durably(segment, middle, to);
    }
    result
}

pub(crate) fn write_durably(segment: &Segment, offset: u64, bytes: &[u8]) -> Result<(), LogError> {
    let path = &segment.path;
    segment.file.write_at(offset, bytes).map_err(DiskError::making("write", path))?;
    Ok(segment.file.sync_data().map_err(DiskError::making("sync", path))?)
}
