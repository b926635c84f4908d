//! Garbage collection: frees the oldest segment by moving or purging the data that pins it.
//!
//! A small log is copied forward as one checkpoint. The writer builds the copy from its current
//! index, so the copy cannot undo a truncation or a deletion. A larger group receives a request to
//! purge the entries that no replica needs. If the segment stays pinned, the segments are
//! [rewritten](super::rewrite) instead. Segments are deleted oldest first, and only after their
//! replacements are durable.

use std::ops::RangeInclusive;

use kontiki_disk::FileRemoval;
use kontiki_raft::Entry;

use super::{
    GroupId, GroupReader, PurgeRequest,
    directory::BLOCK_BYTES,
    frames::{Body, FrameWriter, SegmentMaker},
    index::{GroupLog, SharedIndex},
    layout::ignore_missing,
    rewrite::{self, Progress, Rewrite},
    section::Head,
};
use crate::LogError;

/// The largest log that is copied in preference to a snapshot.
const COPY_BYTES_MAX: u64 = 256 << 10;

/// The size of the copies in one frame. It bounds the delay for other writes.
const STEP_BYTES_MAX: u64 = 1 << 20;

/// While the log exceeds its limit, collection takes this many steps for each step's worth of new
/// data. It may have to rewrite all live data before it frees any, and must finish in time.
const STEPS_PER_WRITTEN_STEP: u64 = 4;

/// An upper bound of the header, padding and seal of a rewritten segment.
const REWRITE_OVERHEAD_BYTES: u64 = 3 * BLOCK_BYTES;

/// A conservative estimate of the space needed to re-append one group's log start.
const RESTATEMENT_BYTES: u64 = 512;

/// Rewritten segments are merged once their count exceeds the count expected for their total size
/// by more than this.
const SPARSE_SEGMENTS_MAX: u64 = 16;

/// The lowest possible pin.
const FIRST: (u32, GroupId) = (0, GroupId(0));

/// The space limits of the log.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pressure {
    /// The size limit of the log.
    pub(super) limit: u64,
    pub(super) is_disk_full: bool,
    /// The file system's free space, if it is known.
    pub(super) free_bytes: Option<u64>,
}

#[derive(Debug)]
pub(super) struct Collector {
    index: SharedIndex,
    pass: Option<Pass>,
    rewrite: Option<Rewrite>,
    /// While rewritten segments are being merged, the one that is filled next.
    merge_into: Option<u32>,
    /// The current segment at the last check for sparse segments.
    merge_checked_in: u32,
    /// The written part of the segments when the last call ended. `None` until then, because the
    /// recovered segments are not new writes.
    written_before: Option<u64>,
}

/// One pass over all groups that pin the oldest segment.
#[derive(Clone, Copy, Debug)]
struct Pass {
    oldest: u32,
    /// The current segment when the pass began.
    began_in: u32,
    /// The next pin to visit, or `None` at the end.
    next: Option<(u32, GroupId)>,
    /// Whether segments are rewritten after the pass, because purges alone do not free enough
    /// space.
    may_rewrite: bool,
}

impl Collector {
    pub(super) fn new(index: SharedIndex) -> Self {
        Self {
            index,
            pass: None,
            rewrite: None,
            merge_into: None,
            merge_checked_in: 0,
            written_before: None,
        }
    }

    /// Performs one step, or enough to outpace the writes since the last call if the log exceeds
    /// its limit. Returns whether more work is ready.
    pub(super) fn run(
        &mut self,
        frames: &mut FrameWriter,
        pressure: Pressure,
        requests: &mut Vec<PurgeRequest>,
    ) -> Result<bool, LogError> {
        // A power failure can lose the last spare, and other files would then take its space.
        let spare_bytes = frames.position.segment_bytes.min(frames.maker.size_limit);
        if pressure.is_disk_full
            && self.rewrite.is_none()
            && !frames.is_unfinished()
            && Some(spare_bytes) <= pressure.free_bytes
        {
            restore_spare(frames);
        }
        let written = self.written_bytes(frames);
        let new_bytes = self.written_before.map_or(0, |before| written.saturating_sub(before));
        let mut has_more = self.step(frames, pressure, requests)?;
        for _ in 0..new_bytes.div_ceil(STEP_BYTES_MAX) * STEPS_PER_WRITTEN_STEP {
            if !has_more || self.index.lock().file_bytes() <= pressure.limit {
                break;
            }
            has_more = self.step(frames, pressure, requests)?;
        }
        self.written_before = Some(self.written_bytes(frames));
        Ok(has_more)
    }

    fn written_bytes(&self, frames: &FrameWriter) -> u64 {
        self.index.lock().file_bytes().saturating_sub(frames.free_bytes())
    }

    /// Returns whether more work is ready.
    fn step(
        &mut self,
        frames: &mut FrameWriter,
        pressure: Pressure,
        requests: &mut Vec<PurgeRequest>,
    ) -> Result<bool, LogError> {
        if self.rewrite.is_none() && self.delete_oldest(frames)? {
            if pressure.is_disk_full {
                restore_spare(frames); // a merge may have used it
            }
            return Ok(true);
        }
        frames.finish()?;
        if let Some(rewrite) = self.rewrite.take() {
            let result = self.continue_rewrite(rewrite, frames, requests);
            return self.after_rewrite_step(result, frames);
        }
        let Some(oldest) = self.segment_to_free(frames, pressure) else {
            self.pass.iter_mut().for_each(|pass| pass.may_rewrite = false);
            return self.merge(frames, pressure);
        };
        let current = frames.position.segment.number;
        let restart =
            |may_rewrite| Pass { oldest, began_in: current, next: Some(FIRST), may_rewrite };
        let mut pass = match self.pass.filter(|pass| pass.oldest == oldest) {
            None => {
                restart(pressure.is_disk_full || pressure.limit < self.index.lock().file_bytes())
            }
            Some(pass) if pass.next.is_some() || pass.may_rewrite => pass,
            Some(pass) if pass.began_in < current || pressure.is_disk_full => restart(true),
            Some(_) => return self.merge(frames, pressure),
        };
        let (mut body, segment_bytes) = (Body::default(), frames.maker.size_limit);
        // On a full disk, copies would use up the reserve.
        let copy_bytes_max = if pressure.is_disk_full { 0 } else { segment_bytes / 16 };
        while (body.len() as u64) < STEP_BYTES_MAX.min(segment_bytes / 8)
            && let Some(from) = pass.next
        {
            let pin = self.index.lock().pins().range(from..).next().copied();
            pass.next = pin.filter(|(segment, _)| *segment <= oldest).and_then(|pin| {
                requests.extend(self.release(pin.1, (oldest, copy_bytes_max), &mut body));
                Some((pin.0, GroupId(pin.1.0.checked_add(1)?)))
            });
        }
        if !body.is_empty() {
            let has_capacity = append_if_fits(frames, body)?;
            self.pass = if has_capacity { Some(pass) } else { self.pass };
            return Ok(has_capacity);
        }
        let target = pass.may_rewrite.then(|| self.segment_to_rewrite(frames, pressure)).flatten();
        self.pass = Some(Pass { may_rewrite: target.is_some(), ..pass });
        match target {
            Some(number) => self.begin_rewrite(number..=number, frames, pressure),
            None => self.merge(frames, pressure),
        }
    }

    /// Deletes the oldest segment if no group needs it, or keeps its file for a reuse.
    fn delete_oldest(&self, frames: &mut FrameWriter) -> Result<bool, LogError> {
        let mut index = self.index.lock();
        let needed = index.pins().first().map_or(u32::MAX, |(segment, _)| *segment);
        let needed = needed.min(frames.position.segment.number);
        let Some(oldest) = index.segments.first_entry().filter(|it| *it.key() < needed) else {
            return Ok(false);
        };
        let (segment, _) = oldest.remove();
        drop(index);
        let SegmentMaker { disk, dir, recycling, .. } = &mut frames.maker;
        let mut removal = FileRemoval::new(&**disk, dir);
        if !recycling.keep(&segment)? {
            removal.remove(&segment.path).map_err(LogError::io("remove", &segment.path))?;
        }
        let kept = segment.number + 1;
        drop(segment);
        // A later segment must not disappear before this one.
        let synced = removal.sync().map_err(LogError::io("sync", dir));
        recycling.on_removal(kept, synced.is_ok());
        synced.map(|()| true)
    }

    /// Returns the oldest segment if the log has enough garbage to justify freeing it.
    fn segment_to_free(&self, frames: &FrameWriter, pressure: Pressure) -> Option<u32> {
        let index = self.index.lock();
        let (&oldest, _) = index.segments.first_key_value()?;
        let (live, segment_bytes) = (index.live_bytes(), frames.maker.size_limit);
        let garbage = (index.file_bytes() - frames.free_bytes()).saturating_sub(live);
        let below_limit = pressure.limit.saturating_sub(live + segment_bytes);
        let tolerated = match pressure.is_disk_full {
            // Re-appended log starts must not count as garbage, or they would be moved forever.
            true => RESTATEMENT_BYTES * index.groups().len() as u64 + segment_bytes / 4,
            false => live.min(below_limit).max(2 * segment_bytes),
        };
        (oldest < frames.position.segment.number && tolerated < garbage).then_some(oldest)
    }

    /// Adds the section that unpins segment `oldest` for `group`, or returns a purge request for
    /// the group.
    fn release(
        &self,
        group: GroupId,
        (oldest, copy_bytes_max): (u32, u64),
        body: &mut Body,
    ) -> Option<PurgeRequest> {
        let index = self.index.lock();
        let log = index.get(group)?;
        let head = start_head(log);
        let pinning = log.runs.iter().take_while(|run| run.location.segment <= oldest);
        let Some(upto) = pinning.last().map(|run| run.end().prev()) else {
            body.push(group, head, &[]); // only the start of the log is that old
            return None;
        };
        let (first, last) = (log.start.at.index.next(), log.next.prev());
        if first <= last && COPY_BYTES_MAX.min(copy_bytes_max) < log.bytes {
            return Some(PurgeRequest { group, upto, is_required: false });
        }
        let reader = GroupReader { index: self.index.clone(), group, node: log.node };
        drop(index);
        let read = if first <= last { reader.read(first..=last, usize::MAX) } else { Ok(vec![]) };
        // A snapshot also replaces entries that have become unreadable.
        let Ok(entries) = read else {
            return Some(PurgeRequest { group, upto, is_required: true });
        };
        let entries: Vec<&Entry> = entries.iter().collect();
        body.push(group, Head { is_checkpoint: true, first, ..head }, &entries);
        None
    }

    /// Returns the next segment to rewrite, if any segment would shrink by an eighth or space is
    /// [scarce](Self::is_scarce).
    fn segment_to_rewrite(&self, frames: &FrameWriter, pressure: Pressure) -> Option<u32> {
        let is_scarce = self.is_scarce(frames, pressure);
        let current = frames.position.segment.number;
        let index = self.index.lock();
        let copy_bytes = |number| index.live_bytes_in(number) + REWRITE_OVERHEAD_BYTES;
        let (&ordinary, (_, ordinary_bytes)) =
            index.segments.range(index.rewritten_upto + 1..).next()?;
        let mut closed = index.segments.range(..current);
        if let Some((&shrinking, _)) = closed.find(|(it, (_, len))| copy_bytes(**it) <= len / 8 * 7)
        {
            return Some(shrinking.min(ordinary));
        }
        // Segments are rewritten in order, and the next roll may take the space for this copy. No
        // later segment could then be freed, however much garbage it has.
        let is_last_chance = is_scarce && ordinary < current;
        // A copy that is larger than its source must not cost the spare.
        let bytes_max = ordinary_bytes + pressure.free_bytes.unwrap_or(0);
        (is_last_chance && copy_bytes(ordinary) <= bytes_max).then_some(ordinary)
    }

    /// Whether the disk is so full that one more segment would leave no space to rewrite the
    /// largest one.
    fn is_scarce(&self, frames: &FrameWriter, pressure: Pressure) -> bool {
        let Some(free) = pressure.free_bytes.filter(|_| pressure.is_disk_full) else {
            return false;
        };
        let largest = self.index.lock().segments.values().map(|(_, bytes)| *bytes).max();
        let needed = frames.maker.size_limit + largest.unwrap_or(0) + REWRITE_OVERHEAD_BYTES;
        free.saturating_add(frames.maker.spares.bytes()) < needed
    }

    /// Returns the next segments to merge while the disk is full. Only the oldest segment can be
    /// deleted, so entries move into later, sparse segments. Each source is deleted or shrunk before
    /// the next merge, which therefore needs space for only one copy.
    fn next_merge_on_full_disk(
        &self,
        frames: &FrameWriter,
        pressure: Pressure,
    ) -> Option<RangeInclusive<u32>> {
        let free = pressure.free_bytes.filter(|_| pressure.is_disk_full)?;
        let maker = &frames.maker;
        let spare_bytes = maker.spares.bytes() / maker.spares.count().max(1) as u64;
        // Shrinking a source needs a file too.
        let available = (free + spare_bytes).checked_sub(2 * REWRITE_OVERHEAD_BYTES)?;
        let bytes_max = available.min(maker.size_limit);
        let index = self.index.lock();
        let rewritten = index.segments.range(..=index.rewritten_upto);
        // A source that is too small to shrink keeps its space until it is deleted. This is an upper bound.
        let small = rewritten.clone().filter(|(_, (_, len))| len / 8 * 7 < REWRITE_OVERHEAD_BYTES);
        let duplicated: u64 = small.map(|(&it, _)| index.live_bytes_in(it)).sum();
        let movable_max = available.saturating_sub(duplicated).min(bytes_max);
        // A merge after a segment that cannot move would free nothing, and could cost the spare.
        let mut live: Vec<_> = rewritten
            .map(|(&it, _)| (it, index.live_bytes_in(it)))
            .take_while(|(_, bytes)| *bytes <= movable_max)
            .collect();
        live.reverse();
        let sparse = live.iter().filter(|(_, bytes)| *bytes < REWRITE_OVERHEAD_BYTES).count();
        // All older entries may have to move, which a small gain does not justify.
        if sparse as u64 * REWRITE_OVERHEAD_BYTES < maker.size_limit / 8 {
            return None;
        }
        live.iter().enumerate().find_map(|(at, &(target, mut total))| {
            let fits = |(_, bytes): &&(u32, u64)| {
                total += bytes;
                total <= bytes_max
            };
            // Every merge moves some entry forward, so merging ends.
            let sources = live[at + 1..].iter().take_while(fits).filter(|(_, bytes)| 0 < *bytes);
            sources.last().map(|&(first, _)| first..=target)
        })
    }

    /// Nearly empty segments accumulate behind one that stays pinned. This moves the entries of the
    /// rewritten segments into the newest of them, so that the others can be deleted.
    fn merge(&mut self, frames: &mut FrameWriter, pressure: Pressure) -> Result<bool, LogError> {
        if let Some(sources) = self.next_merge_on_full_disk(frames, pressure) {
            return self.begin_rewrite(sources, frames, pressure);
        }
        let (index, segment_bytes) = (self.index.lock(), frames.maker.size_limit);
        let current = frames.position.segment.number;
        if std::mem::replace(&mut self.merge_checked_in, current) != current {
            let sizes = || index.segments.range(..=index.rewritten_upto).map(|(_, (_, it))| it);
            let (count, bytes) = (sizes().count() as u64, sizes().sum::<u64>());
            let dense_count =
                4 * bytes.saturating_sub(count * REWRITE_OVERHEAD_BYTES) / segment_bytes;
            // The old copies remain until the merge ends.
            let fits = pressure.free_bytes.is_none_or(|free| 2 * bytes < free);
            if SPARSE_SEGMENTS_MAX + dense_count < count && fits {
                self.merge_into.get_or_insert(index.rewritten_upto);
            }
        }
        let Some(upto) = self.merge_into.take().filter(|_| !pressure.is_disk_full) else {
            return Ok(false);
        };
        let mut numbers = index.segments.range(..=upto).rev().map(|(&number, _)| number);
        let Some(target) = numbers.next() else { return Ok(false) };
        let (mut first, mut bytes) = (target, index.live_bytes_in(target));
        for number in numbers {
            let more = index.live_bytes_in(number);
            if 0 < bytes && segment_bytes < bytes + more {
                break;
            }
            (first, bytes) = (number, bytes + more);
        }
        drop(index);
        self.merge_into = target.checked_sub(1);
        if first == target {
            Ok(true)
        } else {
            self.begin_rewrite(first..=target, frames, pressure)
        }
    }

    fn begin_rewrite(
        &mut self,
        sources: RangeInclusive<u32>,
        frames: &mut FrameWriter,
        pressure: Pressure,
    ) -> Result<bool, LogError> {
        let live: u64 = sources.clone().map(|it| self.index.lock().live_bytes_in(it)).sum();
        let bytes = live + REWRITE_OVERHEAD_BYTES;
        let lacks_space = pressure.free_bytes.map_or(pressure.is_disk_full, |free| free < bytes);
        let uses_spare = lacks_space && 0 < frames.maker.spares.count();
        // A copy that may not fit is tried first, or its metadata could use up the reserve in vain.
        let has_capacity = if lacks_space && !uses_spare {
            Ok(true)
        } else {
            self.reappend_metadata(*sources.end(), frames)
        };
        let result = has_capacity.and_then(|has_capacity| {
            if has_capacity {
                let index = self.index.clone();
                self.rewrite = Some(Rewrite::begin(index, &frames.maker, sources, uses_spare)?);
            }
            Ok(has_capacity)
        });
        self.after_rewrite_step(result, frames)
    }

    /// Returns `false` if the rewrite is abandoned.
    fn continue_rewrite(
        &mut self,
        mut rewrite: Rewrite,
        frames: &mut FrameWriter,
        requests: &mut Vec<PurgeRequest>,
    ) -> Result<bool, LogError> {
        match rewrite.step()? {
            Progress::More => self.rewrite = Some(rewrite),
            // Corruption may have been detected in a replica since the rewrite began.
            Progress::Done if self.reappend_metadata(rewrite.number(), frames)? => {
                rewrite.install(&mut frames.maker)?;
            }
            Progress::Done => return Ok(false),
            Progress::Unreadable(request) => {
                requests.push(request);
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Cleans up after an abandoned rewrite, and replaces the spare that a rewrite has used.
    fn after_rewrite_step(
        &mut self,
        result: Result<bool, LogError>,
        frames: &FrameWriter,
    ) -> Result<bool, LogError> {
        let maker = &frames.maker;
        if matches!(result, Ok(false) | Err(LogError::NoSpace { .. })) {
            self.pass.iter_mut().for_each(|pass| pass.may_rewrite = false);
            self.merge_into = None;
            let path = rewrite::temporary_path(&maker.dir);
            ignore_missing(maker.disk.remove(&path)).map_err(LogError::io("remove", &path))?;
        }
        if self.rewrite.is_none() {
            restore_spare(frames);
        }
        result
    }

    /// Re-appends the metadata that a rewrite of `segment` would discard. A rewrite keeps only
    /// entries. Returns `false` if the disk is too full.
    fn reappend_metadata(&self, segment: u32, frames: &mut FrameWriter) -> Result<bool, LogError> {
        // The truncation of a corrupt log may exist only in memory.
        let is_needed = |log: &GroupLog| log.start_segment <= segment || log.is_damaged();
        let index = self.index.lock();
        let needed = index.groups().iter().filter(|(_, log)| is_needed(log));
        let heads: Vec<_> = needed.map(|(&group, log)| (group, start_head(log))).collect();
        drop(index);
        let mut body = Body::default();
        for (group, head) in heads {
            body.push(group, head, &[]);
            let is_complete = STEP_BYTES_MAX.min(frames.maker.size_limit / 8) <= body.len() as u64;
            if is_complete && !append_if_fits(frames, std::mem::take(&mut body))? {
                return Ok(false);
            }
        }
        Ok(body.is_empty() || append_if_fits(frames, body)?)
    }
}

/// Preallocates a segment if the reserve lacks one.
fn restore_spare(frames: &FrameWriter) {
    if frames.maker.spares.count() == 0 || frames.needs_all_spares() {
        drop(frames.maker.spares.fill()); // the next write of entries tries again
    }
}

/// The head of a section that repeats the start of a log.
fn start_head(log: &GroupLog) -> Head {
    Head { start: Some(log.start.clone()), ..log.head() }
}

/// Returns `false`, without writing, if `body` would use the space that is reserved for votes.
fn append_if_fits(frames: &mut FrameWriter, body: Body) -> Result<bool, LogError> {
    let has_capacity = frames.has_capacity_for(&body, 0);
    if has_capacity {
        frames.append(body, true)?;
    }
    Ok(has_capacity)
}
