//! Combines the disk-full reports of the log, log maintenance and the state machine.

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

    /// Returns whether the disk is full.
    pub fn is_full(&self) -> bool {
        self.is_full.contains(&true)
    }
}
