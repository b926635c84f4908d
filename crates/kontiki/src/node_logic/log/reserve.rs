//! Keeps a standalone node's log out of the [disk reserve](crate::node_logic::lifecycle::space).
//!
//! As the disk fills up, the node purges its log early, then rejects proposals. Accepted entries then
//! wait for space, except those that let the node serve reads or free space.
//!
//! The disk is measured once per quarter of a segment and once per [`REMINDER_INTERVAL`]. Any other
//! write only costs a subtraction.

use std::time::Duration;

use kontiki_raft::{Bytes, WriteBatch};

use super::queue::batch_bytes;
use crate::node_logic::lifecycle::space::{
    self, CATCH_UP_AFTER, LogSpace, PurgeNeed, REMINDER_INTERVAL,
};

/// The log writes at most this fraction of a segment between two measurements.
const MEASURE_DIVISOR: u64 = 4;

/// A purge frees only whole segments, so it leaves up to this many.
const UNPURGEABLE_SEGMENTS: u64 = 2;

/// What the log's disk requires of the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpacePressure {
    /// The limit on uncommitted entries, which keeps a burst of proposals out of the reserve.
    pub(crate) window_bytes: Option<usize>,
    pub(crate) purge: PurgeNeed,
}

#[derive(Debug)]
pub(crate) struct LogReserve {
    needs_no_space: fn(&Bytes) -> bool,
    /// The latest measurement.
    space: Option<LogSpace>,
    /// The size of the entries that may be written before the next measurement.
    credit_bytes: u64,
    /// For how long the written and the queued entries have reached the reserve.
    reached_for: Option<Duration>,
    reported_window: Option<usize>,
}

impl LogReserve {
    pub(crate) fn new(needs_no_space: fn(&Bytes) -> bool) -> Self {
        Self {
            needs_no_space,
            space: None,
            credit_bytes: 0,
            reached_for: None,
            reported_window: None,
        }
    }

    /// Whether proposals that need space must be rejected.
    pub(crate) fn is_reached(&self) -> bool {
        self.reached_for.is_some()
    }

    /// Whether the disk must be measured before `queued_bytes` are written.
    pub(crate) fn needs_measurement(&self, queued_bytes: u64) -> bool {
        self.credit_bytes < queued_bytes
    }

    /// Records that a [`REMINDER_INTERVAL`] has passed.
    pub(crate) fn on_interval(&mut self) {
        self.reached_for = self.reached_for.map(|it| it + REMINDER_INTERVAL);
    }

    /// Records a measurement, and returns what the node must be told. `has_failed` means that a
    /// write or a preallocation has found the disk full, which not every disk reports in advance.
    pub(crate) fn on_measured(
        &mut self,
        space: LogSpace,
        queued_bytes: u64,
        has_failed: bool,
    ) -> Option<SpacePressure> {
        self.space = Some(space);
        self.credit_bytes = space.entry_bytes.min(space.segment_bytes / MEASURE_DIVISOR);
        let is_reached = space.is_full(queued_bytes, self.is_reached());
        self.reached_for = is_reached.then(|| self.reached_for.unwrap_or_default());
        let purge = if is_reached || has_failed { PurgeNeed::Required } else { space.purge_need() };
        let window_bytes = space::write_window(space.admission_bytes);
        let has_changed =
            std::mem::replace(&mut self.reported_window, window_bytes) != window_bytes;
        (has_changed || purge != PurgeNeed::None).then_some(SpacePressure { window_bytes, purge })
    }

    /// Returns whether `batches` may be written now. They start a queue of `queued_bytes`.
    pub(crate) fn admit(&mut self, batches: &[WriteBatch], queued_bytes: u64) -> bool {
        if let Some(left) = self.credit_bytes.checked_sub(queued_bytes) {
            self.credit_bytes = left;
            return true;
        }
        self.credit_bytes = 0;
        let Some(space) = &self.space else { return true };
        let bytes = batches.iter().map(batch_bytes).sum::<usize>() as u64;
        // A reset frees the whole log.
        if bytes <= space.entry_bytes || batches.iter().any(|batch| batch.reset_to.is_some()) {
            return true;
        }
        let may_catch_up = self.reached_for.is_some_and(|it| CATCH_UP_AFTER <= it);
        // A batch cannot be split, and no purge would make room for it.
        let is_futile_to_wait =
            batches.len() == 1 && space.written_bytes <= UNPURGEABLE_SEGMENTS * space.segment_bytes;
        if may_catch_up && is_futile_to_wait {
            return true;
        }
        let catch_up_bytes = if may_catch_up { space.catch_up_bytes } else { 0 };
        bytes <= catch_up_bytes.max(space::reserved_write_bytes(space))
            && batches.iter().any(|batch| space::is_urgent(batch, Some(self.needs_no_space)))
    }
}
