//! Giving back the space of history that nobody may read any more.
//!
//! Two passes, in steps so small that neither readers nor writers notice. The first walks the
//! keys in order and forgets the dead versions: that is all that compaction means, and nothing
//! is written. The second copies what is left of segments that are mostly dead into new ones
//! (see [`rewrite`](crate::rewrite)), and removes the old files.

use parking_lot::RwLockWriteGuard;

use crate::{
    error::Fatal,
    key::Key,
    rewrite::{Planned, Progress, Rewrite},
    segments::Held,
    state::State,
    store::Shared,
};

/// How many keys a step looks at: about 50 µs under the lock.
const STEP_KEYS: usize = 500;

/// What is dead in a segment that still grows is left there if it is less than this.
const LEFT_BYTES_MIN: u64 = 1 << 20;

/// A rewrite that found the disk full is retried once this many frames have become durable.
const STALLED_FRAMES: u64 = 64;

/// It is also retried after this many steps, because a full cluster accepts no writes. An idle
/// writer thread takes one step per flush interval, so the default backoff is two seconds.
const STALLED_STEPS: u32 = 20;

/// Where compaction is.
#[derive(Debug)]
pub(crate) struct Compaction {
    /// Up to this compact revision no version in memory is dead,
    walked: i64,
    /// and up to this one no segment is worth to be rewritten.
    done: i64,
    /// This segment was ended for what is dead in it, and nothing durable follows it yet.
    left_seq: Option<u64>,
    walk: Option<Walk>,
    rewrite: Option<Rewrite>,
    stall: Option<Stall>,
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
    /// The last key that was looked at, or none before the first.
    cursor: Option<Key>,
}

impl Compaction {
    /// To begin with: up to `walked` no version in memory is dead.
    pub(crate) fn new(walked: i64) -> Self {
        let left_seq = None;
        Self { walked, done: walked, left_seq, walk: None, rewrite: None, stall: None }
    }

    pub(crate) fn done(&self) -> i64 {
        self.done
    }

    /// Whether records are moving.
    pub(crate) fn is_rewriting(&self) -> bool {
        self.rewrite.is_some()
    }

    /// The state was replaced: nothing of it remains to be compacted.
    pub(crate) fn give_up(&mut self) {
        *self = Self::new(i64::MAX);
    }
}

impl State {
    /// Forgets the dead versions of the next keys. Returns where to go on.
    pub(crate) fn forget_dead(&mut self, cursor: Option<&[u8]>, revision: i64) -> Option<Key> {
        let mut dead = Vec::new();
        let next = self.index.compact(cursor, STEP_KEYS, revision, &mut dead);
        dead.into_iter().for_each(|place| self.segments.bury(place));
        next
    }

    /// The segment that grows is never rewritten. If most of it is dead, it ends here, so that a disk
    /// gets its space back though nobody writes any more. Tells which one it was.
    fn leave_dead_segment(&mut self) -> Option<u64> {
        let (number, header) = self.tail.segment();
        let held = self.segments.get(number);
        let is_dead = |held: &Held| LEFT_BYTES_MIN <= held.end && held.live_bytes < held.end / 2;
        if !held.is_some_and(is_dead) {
            return None;
        }
        self.tail.roll();
        let trailer = self.tables.take_entries(self.tail.is_at_segment_start());
        self.tail.begin();
        self.tail.seal_frame(&self.position, self.durable_frame, &trailer);
        Some(header.last_seq)
    }
}

impl Shared {
    /// Does a little of the compaction that is due. Returns whether there was anything to do.
    pub(crate) fn compact_step(&self) -> Result<bool, Fatal> {
        self.check()?;
        if self.is_checkpointing() {
            return Ok(false); // which relies on places
        }
        // Nothing is removed before the revision that allows it is on disk, or a crash would
        // bring back a store that promises history it has lost (etcd #17780). And `STATE` has to
        // say so, or damage at the end would be taken for torn, and do the same. Nor is a segment
        // copied, without its trailers, before `STATE` knows of a later one that lists the tables.
        let has_tables = self.state.read().tables.are_used();
        let (due, mark, complete_seq) = {
            let mut flushed = self.flushed.lock();
            let is_begun =
                has_tables && flushed.told.last_frame_segment() < flushed.mark.last_frame_segment();
            if is_begun || flushed.told_compact_revision < flushed.position.compact_revision {
                self.tell(&mut flushed).map_err(|fatal| self.fail(fatal))?;
                if flushed.told != flushed.mark && !flushed.is_replaced {
                    self.retry_compaction();
                }
            }
            let complete_seq = if has_tables {
                flushed.told.last_frame_segment()
            } else {
                flushed.mark.segment_seq
            };
            (flushed.told_compact_revision, flushed.mark, complete_seq)
        };
        let due = self.pins.limit(due);
        let mut compaction = self.compaction.lock();
        let Compaction { walked, done, left_seq, walk, rewrite, stall } = &mut *compaction;
        stall.take_if(|stall| stall.step(mark.frame_seq));
        if walk.is_none() && rewrite.is_none() && *walked < due {
            *walk = Some(Walk { revision: due, cursor: None });
        }
        if let Some(pass) = walk {
            let mut state = self.state.write();
            pass.cursor = state.forget_dead(pass.cursor.as_deref(), pass.revision);
            if pass.cursor.is_none()
                && let Some(seq) = state.leave_dead_segment()
            {
                *left_seq = Some(seq);
                self.wake_writer(0);
            }
            RwLockWriteGuard::unlock_fair(state);
            if pass.cursor.is_none() {
                *walked = pass.revision;
                *walk = None;
                *stall = None;
            }
            return Ok(true);
        }
        if rewrite.is_none() && stall.is_none() && *walked <= due {
            let planned = self.plan_rewrite(complete_seq, *walked);
            match planned.map_err(|fatal| self.fail(fatal))? {
                Planned::Rewrite(planned) => *rewrite = Some(*planned),
                Planned::Nothing => {}
                Planned::NoSpace => *stall = Some(Stall::after(mark.frame_seq)),
            }
        }
        if let Some(step) = rewrite {
            match step.step(self).map_err(|fatal| self.fail(fatal))? {
                Progress::More => {}
                Progress::Done => *rewrite = None,
                Progress::NoSpace => {
                    *rewrite = None;
                    *stall = Some(Stall::after(mark.frame_seq));
                }
            }
            return Ok(true);
        }
        if stall.is_some() {
            self.retry_compaction();
        }
        left_seq.take_if(|left| *left < complete_seq);
        if *done < *walked && left_seq.is_none() && stall.is_none() {
            *done = *walked;
            self.compacted.notify_all();
            return Ok(true);
        }
        Ok(false)
    }

    /// Frees what it can after compaction found the disk full, and schedules another step. The
    /// writer thread would otherwise sleep until the next command.
    fn retry_compaction(&self) {
        self.remove_checkpoints();
        self.wake_writer(0);
    }
}
