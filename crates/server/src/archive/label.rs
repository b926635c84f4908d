//! The times in an archive, and what is known about their accuracy.

use prost::Message;

/// A time may go back by this many milliseconds, because the clocks of two leaders differ.
pub(crate) const SKEW_MILLIS: u64 = 2_000;

/// A Unix time in milliseconds by which some changes were applied.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Label {
    #[prost(uint64, tag = "1")]
    pub(crate) time: u64,
    /// Absent in [`legacy`](super::legacy) archives.
    #[prost(message, optional, tag = "2")]
    pub(crate) dating: Option<Dating>,
}

/// Qualifies a time.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Dating {
    /// No following change was applied before this time. It is 0 if nothing is known.
    #[prost(uint64, tag = "1")]
    pub(crate) not_before: u64,
    /// The members' clocks disagreed, so the time is a guess.
    #[prost(bool, tag = "2")]
    pub(crate) is_disputed: bool,
    /// Changes to a random number when the time jumps. It is 0 until a leader has seen a jump.
    #[prost(fixed64, tag = "3")]
    pub(crate) era: u64,
}

impl Label {
    pub(crate) fn is_disputed(self) -> bool {
        self.dating.is_some_and(|it| it.is_disputed)
    }

    pub(super) fn era(self) -> u64 {
        self.dating.unwrap_or_default().era
    }

    /// The lower bound for the following changes, or 0 if there is no reliable one.
    pub(crate) fn not_before(self) -> u64 {
        self.dating.filter(|it| !it.is_disputed).map_or(0, |it| it.not_before)
    }

    pub(crate) fn with_not_before(self, not_before: u64) -> Self {
        Self { dating: Some(Dating { not_before, ..self.dating.unwrap_or_default() }), ..self }
    }

    /// Whether a clock was set back between `previous` and this label.
    pub(crate) const fn goes_back_from(self, previous: u64) -> bool {
        self.time.saturating_add(SKEW_MILLIS) < previous
    }
}
