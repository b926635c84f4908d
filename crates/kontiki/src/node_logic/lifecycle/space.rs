//! How a node divides its disk, and when the disk counts as full.
//!
//! The sizes come from [`kontiki_log::reserve`], which the logs also call. This module adds the
//! decisions that depend on commands and on the state machine.

use std::time::Duration;

pub use kontiki_log::reserve::{LogSpace, PurgeNeed, Watermarks, reserve_bytes, segment_limit};
use kontiki_raft::{Bytes, Payload, WriteBatch};

use crate::machine::sessions::{SessionCommand, SessionPolicy};

/// The interval between purge requests while the disk is full or a required purge is pending.
pub(crate) const REMINDER_INTERVAL: Duration = Duration::from_secs(1);

/// Snapshots have the rest of the reserve to themselves for this long after the disk has filled up.
pub(crate) const CATCH_UP_AFTER: Duration = Duration::from_secs(2);

/// A write with entries takes at most this fraction of a segment from the reserve, or one block.
const RESERVED_WRITE_DIVISOR: u64 = 16;
const RESERVED_WRITE_BYTES_MIN: u64 = 4 << 10;

/// Uncommitted entries may take this fraction of the space outside the reserve.
const WINDOW_DIVISOR: u64 = 2;

/// A smaller window would reject the few requests of a quiet group, which any reserve can take.
const WINDOW_BYTES_MIN: usize = 64 << 10;

/// A larger window is no limit, so that it does not change with each write to a large disk.
const WINDOW_BYTES_MAX: usize = 1 << 30;

/// Returns the limit on a leader's uncommitted entries. The proposals of one turn form a batch that
/// cannot be split, so one that exceeded the remaining space could never be written.
pub(crate) fn write_window(admission_bytes: u64) -> Option<usize> {
    let bytes = usize::try_from(admission_bytes / WINDOW_DIVISOR).ok()?;
    (bytes < WINDOW_BYTES_MAX).then_some(bytes.max(WINDOW_BYTES_MIN))
}

/// The size up to which an [urgent](is_urgent) write may use the last of the reserve.
pub(crate) fn reserved_write_bytes(space: &LogSpace) -> u64 {
    (space.segment_bytes / RESERVED_WRITE_DIVISOR).max(RESERVED_WRITE_BYTES_MIN)
}

/// Whether a session entry may use the reserve. A client that wants to free space may have to open a
/// session first. Opening or closing one takes only a few bytes.
pub(crate) fn session_needs_no_space(content: &Bytes, needs_no_space: fn(&Bytes) -> bool) -> bool {
    match SessionCommand::decode(content) {
        Some(SessionCommand::Command { command, .. }) => needs_no_space(&command),
        Some(SessionCommand::Open | SessionCommand::Close { .. }) => true,
        None => SessionPolicy::decode_open(content).is_some(),
    }
}

/// Whether a group needs these entries to serve reads, to be deleted or to free space.
pub(crate) fn is_urgent(batch: &WriteBatch, needs_no_space: Option<fn(&Bytes) -> bool>) -> bool {
    batch.entries.iter().any(|entry| match &entry.payload {
        // The leader's no-op entry follows those of earlier terms.
        _ if batch.hard_state.is_some_and(|state| entry.id.term < state.term) => true,
        Payload::Blank | Payload::Membership(_) => true,
        payload => needs_no_space.is_some_and(|test| frees_space(payload, test)),
    })
}

/// Whether an entry is a command that the state machine accepts on a full disk, or serves one.
pub(crate) fn frees_space(payload: &Payload, needs_no_space: fn(&Bytes) -> bool) -> bool {
    match payload {
        Payload::Command(command) => needs_no_space(command),
        Payload::Session(content) => session_needs_no_space(content, needs_no_space),
        Payload::Blank | Payload::Membership(_) => false,
    }
}

/// A component that can report a full disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "`SpaceSources` tracks every variant")]
pub enum SpaceSource {
    /// The log cannot write entries.
    Log,
    /// Log maintenance cannot preallocate a segment, so writes will soon fail.
    Upkeep,
    /// The state machine cannot persist its state, so applying will soon stall.
    Machine,
}

/// The combined disk-full state. The disk is full if any source reports it.
#[derive(Clone, Copy, Debug, Default)]
pub struct SpaceSources {
    is_full: [bool; 3],
}

impl SpaceSources {
    /// Updates one source. Returns the combined state if it changed.
    pub fn set(&mut self, source: SpaceSource, is_full: bool) -> Option<bool> {
        let before = self.is_full();
        let [log, upkeep, machine] = &mut self.is_full;
        match source {
            SpaceSource::Log => *log = is_full,
            SpaceSource::Upkeep => *upkeep = is_full,
            SpaceSource::Machine => *machine = is_full,
        }
        Some(self.is_full()).filter(|&now| now != before)
    }

    /// Returns whether log maintenance has found the disk full.
    pub(crate) fn is_upkeep_full(&self) -> bool {
        let [_, upkeep, _] = self.is_full;
        upkeep
    }

    /// Returns whether the disk is full.
    pub fn is_full(&self) -> bool {
        self.is_full.contains(&true)
    }
}
