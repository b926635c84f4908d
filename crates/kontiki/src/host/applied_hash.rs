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

use crate::StateHash;

/// A node's hashes at one applied index. Members with the same log and state produce the same
/// hashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_structs, reason = "a codec that overlooks a field must not compile")]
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

/// A window that is being applied.
#[derive(Clone, Copy, Debug)]
pub(super) struct HashWindow {
    /// Windows end at multiples of this.
    length: u64,
    /// Whether all of the window was applied here so far.
    is_whole: bool,
    /// Of the entries, or 0 if there are none yet.
    entries: u64,
    /// [`StateHash::changes`] when it began.
    changes: u64,
}

impl HashWindow {
    /// The entries of a window. A batch of the state machine ends with each, so there should be
    /// many; an hour of an idle cluster should not be fewer than a few. A guess.
    pub(super) const LENGTH: u64 = 1024;

    /// Goes on after `applied`, with a state machine that says `state`.
    pub(super) fn after(applied: Index, length: u64, state: Option<StateHash>) -> Self {
        let is_whole = applied.get().is_multiple_of(length);
        Self { length, is_whole, entries: 0, changes: state.map_or(0, |state| state.changes) }
    }

    pub(super) fn length(&self) -> u64 {
        self.length
    }

    /// How many entries from `first` on belong to this window.
    pub(super) fn room(&self, first: Index) -> usize {
        let before = first.get().saturating_sub(1) % self.length;
        usize::try_from(self.length - before).unwrap_or(usize::MAX)
    }

    /// These entries were applied.
    pub(super) fn add(&mut self, entries: &[Entry]) {
        for Entry { id, payload, checksum } in entries {
            let kind: u64 = match payload {
                Payload::Blank => 0,
                Payload::Command(_) => 1,
                Payload::Session(_) => 2,
                Payload::Membership(_) => 3,
            };
            // The checksum was compared with the command just before.
            let content = u64::from(*checksum) << 2 | kind;
            self.entries = mix(self.entries ^ id.index.get());
            self.entries = mix(self.entries ^ id.term.get());
            self.entries = mix(self.entries ^ content);
        }
    }

    /// What there is to say at `at`, where the state machine says `state`.
    pub(super) fn hash(&self, at: Index, state: Option<StateHash>) -> AppliedHash {
        let StateHash { scheme, state, changes } = state.unwrap_or_default();
        let history = mix(self.entries ^ mix(changes.wrapping_sub(self.changes)));
        // Of the window that ends at `at`, never of an empty one after it.
        let has_history = self.is_whole && self.entries != 0;
        AppliedHash { at, scheme, state, history: has_history.then_some(history) }
    }
}

/// The finalizer of splitmix64. What it makes is compared with other versions of this code.
fn mix(value: u64) -> u64 {
    let value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}
