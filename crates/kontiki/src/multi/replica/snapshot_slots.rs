//! Limits the snapshots that a host captures and writes concurrently.
//!
//! A captured state may be as large as its state machine. A group therefore waits for a slot before
//! the capture, and each slot has a thread that writes the state immediately.
//!
//! A state machine keeps applying entries while it waits, and may block in any of them. No entries
//! are applied with a slot, and a slot waits only briefly for a state machine that is busy.

use std::{collections::VecDeque, time::Duration};

use kontiki_log::shared::GroupId;
use kontiki_raft::Timestamp;

use crate::{multi::engine::Input, runtime::mailbox::Mailbox};

/// The maximum number of captured states on a host.
pub(crate) const SNAPSHOTS_MAX: usize = 4;

/// A group first gives up its slot if its state machine has been busy with one job for this long.
const BUSY_TIMEOUT: Duration = Duration::from_secs(1);

/// The permission to capture and write one snapshot. Dropping it frees the slot.
pub(crate) struct SnapshotSlot(Mailbox<Input>);

impl Drop for SnapshotSlot {
    fn drop(&mut self) {
        self.0.push(Input::SnapshotSlotFreed);
    }
}

pub(crate) struct SnapshotSlots {
    inbox: Mailbox<Input>,
    free: usize,
    /// May contain groups that have stopped.
    waiting: VecDeque<GroupId>,
}

impl SnapshotSlots {
    pub(crate) fn new(inbox: Mailbox<Input>) -> Self {
        Self { inbox, free: SNAPSHOTS_MAX, waiting: VecDeque::new() }
    }

    pub(crate) fn request(&mut self, group: GroupId) {
        self.waiting.push_back(group);
    }

    /// Returns a free slot and the group that has waited longest.
    pub(crate) fn grant(&mut self) -> Option<(GroupId, SnapshotSlot)> {
        let free = self.free.checked_sub(1)?;
        let group = self.waiting.pop_front()?;
        self.free = free;
        Some((group, SnapshotSlot(self.inbox.clone())))
    }

    pub(crate) fn on_freed(&mut self) {
        self.free += 1;
    }
}

/// The progress of a snapshot that a group's node has requested, up to its capture.
pub(super) struct Capture {
    stage: Stage,
    /// Doubles whenever it expires, so that a state machine that is only slow gets its snapshot.
    busy_timeout: Duration,
}

enum Stage {
    NotDue,
    /// No slot is requested until the state machine is idle, because it may be blocked.
    Due,
    Waiting,
    Granted(SnapshotSlot),
}

/// What an idle state machine does next for its snapshot.
pub(super) enum CaptureStep {
    None,
    RequestSlot,
    Capture(SnapshotSlot),
}

impl Capture {
    pub(super) const NOT_DUE: Self = Self { stage: Stage::NotDue, busy_timeout: BUSY_TIMEOUT };
    pub(super) const DUE: Self = Self { stage: Stage::Due, busy_timeout: BUSY_TIMEOUT };

    pub(super) fn on_slot(&mut self, slot: SnapshotSlot) {
        // An earlier incarnation of the replica may have requested the slot.
        if matches!(self.stage, Stage::Waiting) {
            self.stage = Stage::Granted(slot);
        }
    }

    /// Takes the next step while the state machine is idle.
    ///
    /// A capture is impossible before a restore, which may wait for disk space indefinitely.
    pub(super) fn on_idle(&mut self, is_possible: bool) -> CaptureStep {
        let step;
        (self.stage, step) = match std::mem::replace(&mut self.stage, Stage::NotDue) {
            Stage::Granted(slot) if is_possible => (Stage::NotDue, CaptureStep::Capture(slot)),
            Stage::Granted(_) => (Stage::Due, CaptureStep::None),
            Stage::Due if is_possible => (Stage::Waiting, CaptureStep::RequestSlot),
            unchanged => (unchanged, CaptureStep::None),
        };
        step
    }

    /// Frees the slot if the state machine's current job has taken too long.
    pub(super) fn on_busy(&mut self, now: Timestamp, busy_since: Timestamp) {
        if self.deadline(busy_since).is_some_and(|deadline| deadline <= now) {
            self.stage = Stage::Due;
            self.busy_timeout *= 2;
        }
    }

    /// When the group gives up its slot, if it has one.
    pub(super) fn deadline(&self, busy_since: Timestamp) -> Option<Timestamp> {
        matches!(self.stage, Stage::Granted(_)).then(|| busy_since + self.busy_timeout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many jobs of this duration a state machine runs in a row before its capture.
    fn jobs_before_capture(job: Duration) -> u32 {
        let mut capture = Capture::DUE;
        let mut jobs = 0;
        while let CaptureStep::RequestSlot = capture.on_idle(true) {
            capture.on_slot(SnapshotSlot(Mailbox::default()));
            let busy_since = Timestamp(0) + job * jobs;
            capture.on_busy(busy_since + job, busy_since);
            jobs += 1;
        }
        jobs
    }

    #[test]
    fn a_state_machine_that_is_always_busy_gets_its_snapshot() {
        assert_eq!(jobs_before_capture(Duration::from_millis(999)), 1);
        assert_eq!(jobs_before_capture(Duration::from_secs(1)), 2);
        assert_eq!(jobs_before_capture(Duration::from_secs(60)), 7);
    }
}
