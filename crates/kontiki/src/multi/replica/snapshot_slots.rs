//! Limits the snapshots that a host captures and writes concurrently.
//!
//! A captured state may be as large as its state machine. A group therefore waits for a slot before
//! the capture, and each slot has a thread that writes the state immediately.

use std::collections::VecDeque;

use kontiki_log::shared::GroupId;

use crate::{multi::engine::Input, runtime::mailbox::Mailbox};

/// The maximum number of captured states on a host.
pub(crate) const SNAPSHOTS_MAX: usize = 4;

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
