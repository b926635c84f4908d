//! Decides when a checkpoint is due, and shares the writer thread between it and compaction.
//!
//! The two exclude each other, and a checkpoint takes time in proportion to the index. The interval
//! therefore grows with the index, and compaction has a turn of several intervals after each checkpoint.
//!
//! An interval of about the checkpoint's size makes the replay as fast as loading the checkpoint,
//! and at most doubles the writes. With a fixed interval, a large index would starve compaction.

use crate::{error::Fatal, mvcc::state::State, store::Shared};

/// A checkpoint is about this many times smaller than the index in memory.
const MEMORY_PER_CHECKPOINT_BYTE: u64 = 3;

/// Compaction's turn, in checkpoint intervals. It must cover the writes during the checkpoint and
/// during the turn itself, and a rewrite reads more than it reclaims.
const TURN_INTERVALS: u64 = 4;

/// The memory of an almost empty index, which says nothing about the size of its checkpoint.
const EMPTY_INDEX_BYTES: u64 = 64 << 10;

/// Recovery holds the keys that were compacted since the checkpoint until it reads their deletion.
/// A new one is due once they took this much memory, and this fraction of what remains.
const RELEASED_BYTES_MIN: u64 = 8 << 20;
const RELEASED_DIVISOR: u64 = 8;

/// What compaction has done since the last checkpoint began.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CompactionWork {
    /// The size of the rewritten segments, which recovery must read.
    pub(crate) copied_bytes: u64,
    /// The memory that was removed from the index.
    pub(crate) released_bytes: u64,
    /// The work that takes priority over the next checkpoint, in bytes of equivalent disk traffic.
    pub(crate) turn_bytes: u64,
}

impl CompactionWork {
    pub(crate) fn use_turn(&mut self, bytes: u64) {
        self.turn_bytes = self.turn_bytes.saturating_sub(bytes);
    }
}

impl Shared {
    /// Performs one maintenance step. Returns whether there was any work.
    pub(crate) fn maintenance_step(&self) -> Result<bool, Fatal> {
        if !self.is_checkpointing() && 0 < self.compaction.lock().work.turn_bytes {
            if self.compact_step()? {
                return Ok(true);
            }
            self.compaction.lock().work.turn_bytes = 0;
        }
        Ok(self.checkpoint_step()? || self.compact_step()?)
    }

    /// The number of bytes that recovery would read besides the checkpoint.
    pub(crate) fn bytes_since_checkpoint(&self) -> u64 {
        let written = self.flushed.lock().since_checkpoint;
        written + self.compaction.lock().work.copied_bytes
    }

    pub(crate) fn is_checkpoint_due(&self) -> bool {
        let since = self.bytes_since_checkpoint();
        let released = {
            // Compaction comes first, because it frees the disk space.
            let compaction = self.compaction.lock();
            if compaction.is_complete() { compaction.work.released_bytes } else { 0 }
        };
        let state = self.state.read();
        let memory = state.index.allocated_bytes() as u64;
        // Each checkpoint causes the tables to be rewritten, which must not trigger the next one.
        self.checkpoint_interval(&state).saturating_add(state.tables.repeated_bytes()) <= since
            || RELEASED_BYTES_MIN.max(memory / RELEASED_DIVISOR) <= released
    }

    /// Starts a new interval, in which compaction has the first turn.
    pub(crate) fn begin_checkpoint_interval(&self) {
        let turn_bytes =
            self.checkpoint_interval(&self.state.read()).saturating_mul(TURN_INTERVALS);
        self.compaction.lock().work = CompactionWork { turn_bytes, ..CompactionWork::default() };
    }

    /// Checkpoints write about as much as the events between them, at most. Replaying those events
    /// takes about as long as loading the checkpoint.
    fn checkpoint_interval(&self, state: &State) -> u64 {
        let memory = (state.index.allocated_bytes() as u64).saturating_sub(EMPTY_INDEX_BYTES);
        self.options.checkpoint_bytes.max(memory / MEMORY_PER_CHECKPOINT_BYTE)
    }
}
