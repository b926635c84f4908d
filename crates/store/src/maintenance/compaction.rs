//! Reclaims the space of compacted history.
//!
//! Compaction has two passes, and both run in small steps to keep lock hold times short. The first
//! walks the keys in order and removes obsolete versions from the index. It writes nothing. The
//! second copies the live records of mostly obsolete segments into new segments (see
//! [`rewrite`](crate::maintenance::rewrite)) and deletes the old files.
//!
//! A defragmentation repeats the second pass with a strict [`Tolerance`].

use std::sync::atomic::Ordering;

use parking_lot::RwLockWriteGuard;

use crate::{
    error::Fatal,
    index::key::Key,
    maintenance::{
        rewrite::{Planned, Progress, Rewrite, STEP_BYTES, Tolerance},
        schedule::CompactionWork,
        write_times::Stopwatch,
    },
    mvcc::state::State,
    storage::{files::DurableMark, segments::SegmentUsage},
    store::{Shared, Store},
};

/// The number of keys per step, which holds the lock for about 50 µs.
const STEP_KEYS: usize = 500;

/// What a step over the keys counts in compaction's turn. A turn then covers more than a whole pass.
const STEP_KEYS_BYTES: u64 = 8 * STEP_KEYS as u64;

/// An active segment below this size is not sealed early, even if it is mostly obsolete.
const EARLY_SEAL_BYTES_MIN: u64 = 1 << 20;

/// A defragmentation does not seal an active segment below this size, which is one disk block.
const DEFRAGMENTED_BYTES_MIN: u64 = 4 << 10;

/// A rewrite that found the disk full is retried once this many frames have become durable.
const STALLED_FRAMES: u64 = 64;

/// It is also retried after this many steps, because a full cluster accepts no writes. An idle
/// writer thread takes one step per flush interval, so the default backoff is two seconds.
const STALLED_STEPS: u32 = 20;

/// The progress of compaction.
#[derive(Debug)]
pub(crate) struct Compaction {
    /// The index contains no version that is obsolete at this compact revision.
    walked: i64,
    /// All segment rewrites for this compact revision are complete.
    done: i64,
    /// A segment that was sealed early because it is mostly obsolete, and has no durable successor
    /// yet.
    sealed_seq: Option<u64>,
    walk: Option<Walk>,
    rewrite: Option<Rewrite>,
    stall: Option<Stall>,
    defragmentation: Option<Defragmentation>,
    pub(crate) work: CompactionWork,
    times: Stopwatches,
}

#[derive(Debug, Default)]
struct Stopwatches {
    compaction: Stopwatch,
    defragmentation: Stopwatch,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Defragmentation {
    Requested,
    /// Covers the segments before this one, so that concurrent writes cannot prolong it.
    Before(u64),
}

/// The backoff after a rewrite found the disk full. Each attempt competes with flushes for space.
#[derive(Debug)]
struct Stall {
    until_frame: u64,
    steps_left: u32,
}

impl Stall {
    fn after(frame_seq: u64) -> Self {
        Self { until_frame: frame_seq + STALLED_FRAMES, steps_left: STALLED_STEPS }
    }

    /// Counts a step, given the last durable frame. Returns `true` if the backoff has ended.
    fn step(&mut self, frame_seq: u64) -> bool {
        self.steps_left -= 1;
        self.steps_left == 0 || self.until_frame <= frame_seq
    }
}

#[derive(Debug)]
struct Walk {
    /// The compact revision of this pass.
    revision: i64,
    /// The last key visited, or `None` before the first step.
    cursor: Option<Key>,
}

impl Compaction {
    /// The index must contain no version that is obsolete at `walked`.
    pub(crate) fn new(walked: i64) -> Self {
        let (sealed_seq, walk, rewrite, stall, defragmentation, work, times) = Default::default();
        Self {
            walked,
            done: walked,
            sealed_seq,
            walk,
            rewrite,
            stall,
            defragmentation,
            work,
            times,
        }
    }

    pub(crate) fn done(&self) -> i64 {
        self.done
    }

    /// Whether the compaction that began last has ended.
    pub(crate) fn is_complete(&self) -> bool {
        self.walk.is_none() && self.walked <= self.done
    }

    /// Whether a segment rewrite is in progress.
    pub(crate) fn is_rewriting(&self) -> bool {
        self.rewrite.is_some()
    }

    /// Marks all compaction as complete, after the state was replaced.
    pub(crate) fn abandon(&mut self) {
        *self = Self::new(i64::MAX);
    }
}

impl State {
    /// Removes the obsolete versions of the next keys of `pass`, and returns their number.
    fn remove_obsolete(&mut self, pass: &mut Walk) -> u64 {
        let mut count = 0;
        pass.cursor =
            self.index.compact(pass.cursor.as_deref(), STEP_KEYS, pass.revision, |obsolete| {
                self.segments.subtract_live(obsolete);
                count += 1;
            });
        count
    }

    /// Seals the active segment if it is mostly obsolete, and returns its sequence number. The
    /// active segment is never rewritten, so an idle store could not reclaim its space otherwise.
    fn seal_obsolete_segment(&mut self) -> Option<u64> {
        let (number, header) = self.tail.segment();
        let usage = self.segments.get(number);
        let is_obsolete = |usage: &SegmentUsage| {
            EARLY_SEAL_BYTES_MIN <= usage.end && usage.live_bytes < usage.end / 2
        };
        if !usage.is_some_and(is_obsolete) {
            return None;
        }
        self.tail.roll();
        self.begin_segment();
        Some(header.last_seq)
    }

    /// Seals the active segment if it has unused space. Returns the sequence number of the segment
    /// that is active afterwards.
    fn seal_fragmented_segment(&mut self) -> u64 {
        let live_bytes = self.segments.get(self.tail.segment().0).map_or(0, |it| it.live_bytes);
        let bytes = self.tail.offset();
        if DEFRAGMENTED_BYTES_MIN <= bytes && Tolerance::STRICT.is_sparse(live_bytes, bytes) {
            self.tail.roll();
        }
        if self.tail.is_at_segment_start() {
            self.begin_segment();
        }
        self.tail.segment().1.seq
    }

    /// Writes the first frame of the active segment. Its predecessor can be rewritten once that
    /// frame is durable.
    fn begin_segment(&mut self) {
        let trailer = self.tables.take_entries(true);
        self.tail.begin();
        self.tail.seal_frame(&self.position, self.durable_frame, &trailer);
    }
}

impl Store {
    /// Starts to reclaim the unused space that compaction leaves in place, which is up to 30% of a
    /// segment. About 2% remain. The work runs in the background like compaction, and ends early if
    /// the disk has no space for the copy of a segment.
    ///
    /// This method blocks, so do not call it from an async task.
    #[doc(alias = "defrag")]
    pub fn defragment(&self) {
        let shared = self.shared();
        let mut compaction = shared.compaction.lock();
        compaction.defragmentation = Some(Defragmentation::Requested);
        compaction.times.defragmentation.start();
        drop(compaction);
        shared.wake_writer(0);
    }

    /// Returns whether a [defragmentation](Self::defragment) is in progress. This method blocks.
    #[must_use]
    pub fn is_defragmenting(&self) -> bool {
        self.shared().compaction.lock().defragmentation.is_some()
    }
}

impl Shared {
    /// Performs one step of pending compaction. Returns whether there was any work.
    pub(crate) fn compact_step(&self) -> Result<bool, Fatal> {
        self.check()?;
        if self.is_checkpointing() {
            return Ok(false); // a checkpoint depends on record locations
        }
        let (due, mark, complete_seq) = self.durable_limits()?;
        let due = self.pins.limit(due);
        let mut compaction = self.compaction.lock();
        let Compaction {
            walked,
            done,
            sealed_seq,
            walk,
            rewrite,
            stall,
            defragmentation,
            work,
            times,
        } = &mut *compaction;
        stall.take_if(|stall| stall.step(mark.frame_seq));
        if walk.is_none() && rewrite.is_none() && *walked < due {
            *walk = Some(Walk { revision: due, cursor: None });
            times.compaction.start();
        }
        if let Some(pass) = walk {
            *sealed_seq = self.walk_step(pass, work).or(*sealed_seq);
            if pass.cursor.is_none() {
                *walked = pass.revision;
                *walk = None;
                *stall = None;
            }
            return Ok(true);
        }
        if rewrite.is_none() && stall.is_none() && *walked <= due {
            if *defragmentation == Some(Defragmentation::Requested) {
                let active_seq = self.state.write().seal_fragmented_segment();
                *defragmentation = Some(Defragmentation::Before(active_seq));
                self.wake_writer(0);
            }
            let planned = self.plan_next_rewrite(complete_seq, *walked, defragmentation);
            match planned.map_err(|fatal| self.fail(fatal))? {
                Planned::Rewrite(planned) => *rewrite = Some(*planned),
                Planned::Nothing => {}
                Planned::NoSpace => *stall = Some(Stall::after(mark.frame_seq)),
            }
            if defragmentation.is_none() {
                times.defragmentation.stop(&self.meters.defragmentations);
            }
        }
        if rewrite.is_some() {
            self.rewrite_step(&mut compaction, mark.frame_seq)?;
            return Ok(true);
        }
        if stall.is_some() {
            self.retry_compaction();
        }
        sealed_seq.take_if(|left| *left < complete_seq);
        if *done < *walked && sealed_seq.is_none() && stall.is_none() {
            *done = *walked;
            times.compaction.stop(&self.meters.compactions);
            self.compacted.notify_all();
            return Ok(true);
        }
        Ok(false)
    }

    /// Copies the next part of the segment that is being rewritten. `frame_seq` is the last durable
    /// frame.
    fn rewrite_step(&self, compaction: &mut Compaction, frame_seq: u64) -> Result<(), Fatal> {
        let Compaction { rewrite, stall, defragmentation, work, times, .. } = compaction;
        let Some(step) = rewrite else { return Ok(()) };
        work.use_turn(STEP_BYTES as u64);
        match step.step(self).map_err(|fatal| self.fail(fatal))? {
            Progress::More => {}
            Progress::Done => {
                // The frame that a checkpoint appends can cause a merge of small segments, which
                // must not cause the next checkpoint.
                if step.has_dropped_records() || defragmentation.is_some() {
                    work.copied_bytes += step.copied_bytes();
                }
                *rewrite = None;
            }
            Progress::NoSpace => {
                (*rewrite, *defragmentation) = (None, None);
                times.defragmentation.stop(&self.meters.defragmentations);
                *stall = Some(Stall::after(frame_seq));
            }
        }
        Ok(())
    }

    /// Removes the obsolete versions of the next keys. After the last key, returns the sequence
    /// number of the active segment if it was sealed early.
    fn walk_step(&self, pass: &mut Walk, work: &mut CompactionWork) -> Option<u64> {
        let mut state = self.state.write();
        let memory_before = state.index.allocated_bytes();
        self.meters.compacted_versions.fetch_add(state.remove_obsolete(pass), Ordering::Relaxed);
        work.released_bytes += memory_before.saturating_sub(state.index.allocated_bytes()) as u64;
        work.use_turn(STEP_KEYS_BYTES);
        self.stats.update_memory(&state);
        let sealed_seq = if pass.cursor.is_none() { state.seal_obsolete_segment() } else { None };
        if sealed_seq.is_some() {
            self.wake_writer(0);
        }
        RwLockWriteGuard::unlock_fair(state);
        sealed_seq
    }

    /// Plans a rewrite for the defragmentation, or else for compaction. Ends a defragmentation that
    /// is complete or has no disk space.
    fn plan_next_rewrite(
        &self,
        complete_seq: u64,
        walked: i64,
        defragmentation: &mut Option<Defragmentation>,
    ) -> Result<Planned, Fatal> {
        if let Some(Defragmentation::Before(end_seq)) = *defragmentation {
            let planned =
                self.plan_rewrite(complete_seq.min(end_seq), walked, Tolerance::STRICT)?;
            match planned {
                Planned::Rewrite(_) => return Ok(planned),
                Planned::Nothing if complete_seq < end_seq => return Ok(planned),
                Planned::Nothing | Planned::NoSpace => *defragmentation = None,
            }
        }
        self.plan_rewrite(complete_seq, walked, Tolerance::automatic(self.options.segment_bytes))
    }

    /// Returns the compact revision that may be acted on, the durable position, and the first
    /// segment that may not be rewritten.
    ///
    /// Data is removed only after the compact revision is durable. Otherwise, a crash could restore
    /// an earlier compact revision whose history is gone (etcd #17780). `STATE` must cover that
    /// frame too, or recovery would truncate it as a torn write if it became corrupt. A rewrite
    /// drops trailers, so a segment is rewritten only once `STATE` refers to a later segment that
    /// lists the tables.
    fn durable_limits(&self) -> Result<(i64, DurableMark, u64), Fatal> {
        let has_tables = self.state.read().tables.are_used();
        let mut flushed = self.flushed.lock();
        let is_begun = has_tables
            && flushed.persisted_mark.last_frame_segment() < flushed.mark.last_frame_segment();
        if is_begun || flushed.persisted_compact_revision < flushed.position.compact_revision {
            self.persist_mark(&mut flushed).map_err(|fatal| self.fail(fatal))?;
            if flushed.persisted_mark != flushed.mark && !flushed.is_replaced {
                self.retry_compaction();
            }
        }
        let complete_seq = if has_tables {
            flushed.persisted_mark.last_frame_segment()
        } else {
            flushed.mark.segment_seq
        };
        Ok((flushed.persisted_compact_revision, flushed.mark, complete_seq))
    }

    /// Frees what it can after compaction found the disk full, and schedules another step. The
    /// writer thread would otherwise sleep until the next command.
    fn retry_compaction(&self) {
        self.remove_checkpoints();
        self.wake_writer(0);
    }
}
