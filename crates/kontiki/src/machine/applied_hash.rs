//! Hashes of the applied log and state, which members compare to detect divergence.
//!
//! Entries are hashed in windows that end at fixed indexes, so members can compare hashes even if
//! they started from different snapshots:
//!
//! ```text
//!   n1   0 ├──────────┼──────────┼──────────┼────►      complete first window
//!   n2            snapshot ├─────┼──────────┼────►      partial first window: no history hash
//! ```
//!
//! The state hash at an index does not depend on how the node reached it.

use kontiki_raft::{Entry, Index, Payload};

use crate::machine::StateHash;

/// A node's hashes at one applied index. Members with the same log and state produce the same
/// hashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_structs, reason = "a codec must handle every field")]
pub struct AppliedHash {
    /// The last applied index.
    pub at: Index,
    /// The state machine's [`StateHash::scheme`], or 0 if it provides no hash. Hashes of different
    /// schemes are not comparable.
    pub scheme: u32,
    /// The hash of the state.
    pub state: u64,
    /// The hash of the current window's entries and their changes. `None` if this node did not
    /// apply the window from its start.
    pub history: Option<u64>,
}

/// The hash state of the current window.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HashWindow {
    /// Windows end at multiples of this length.
    length: u64,
    /// Whether this node has applied the window from its start.
    is_complete: bool,
    /// The hash of the window's entries, or 0 if there are none yet.
    entries: u64,
    /// The value of [`StateHash::changes`] at the start of the window, if there was a state hash.
    changes: Option<u64>,
}

impl HashWindow {
    /// The number of entries in a window. It should be large, because a batch ends at each window
    /// boundary, but small enough that a mostly idle cluster completes a few windows per hour. The
    /// value is an estimate.
    pub(crate) const LENGTH: u64 = 1024;

    /// Resumes hashing after `applied`. `state` is the state machine's hash at that index.
    pub(crate) fn after(applied: Index, length: u64, state: Option<StateHash>) -> Self {
        let is_complete = applied.get().is_multiple_of(length);
        Self { length, is_complete, entries: 0, changes: state.map(|state| state.changes) }
    }

    pub(crate) fn length(&self) -> u64 {
        self.length
    }

    /// Returns how many entries from `first` on belong to this window.
    pub(crate) fn remaining(&self, first: Index) -> usize {
        let before = first.get().saturating_sub(1) % self.length;
        usize::try_from(self.length - before).unwrap_or(usize::MAX)
    }

    /// Adds applied entries to the hash.
    pub(crate) fn add(&mut self, entries: &[Entry]) {
        for Entry { id, payload, checksum } in entries {
            let kind: u64 = match payload {
                Payload::Blank => 0,
                Payload::Command(_) => 1,
                Payload::Session(_) => 2,
                Payload::Membership(_) => 3,
            };
            // The checksum has just been verified against the command.
            let content = u64::from(*checksum) << 2 | kind;
            self.entries = mix(self.entries ^ id.index.get());
            self.entries = mix(self.entries ^ id.term.get());
            self.entries = mix(self.entries ^ content);
        }
    }

    /// Returns the hashes at index `at`, given the state machine's hash there.
    pub(crate) fn hash(&self, at: Index, state: Option<StateHash>) -> AppliedHash {
        // A state machine that has failed within the window has made an unknown part of its changes.
        let is_comparable = state.is_some() == self.changes.is_some();
        let StateHash { scheme, state, changes } = state.unwrap_or_default();
        let history = mix(self.entries ^ mix(changes.wrapping_sub(self.changes.unwrap_or(0))));
        // Report the history of the window that ends at `at`, never of the empty window after it.
        let has_history = self.is_complete && self.entries != 0 && is_comparable;
        AppliedHash { at, scheme, state, history: has_history.then_some(history) }
    }
}

/// The splitmix64 finalizer. Its output is compared across releases, so it must not change.
pub(crate) fn mix(value: u64) -> u64 {
    let value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

#[cfg(test)]
mod tests {
    use kontiki_raft::EntryId;

    use super::*;

    #[test]
    fn a_window_in_which_the_state_machine_fails_has_no_history() {
        let history = |start, end| {
            let mut window = HashWindow::after(Index(0), 16, start);
            window.add(&[Entry::new(EntryId::new(1, 1), Payload::Blank)]);
            window.hash(Index(1), end).history
        };
        let healthy = Some(StateHash::new(1, 2).with_changes(3));
        assert_eq!(history(healthy, None), None, "it would differ from one that failed earlier");
        assert!(history(None, None).is_some() && history(healthy, healthy).is_some());
    }
}
