//! What earlier [`Rules`] do differently for every database. A node that joins replays old entries, so
//! none of this can be removed or changed. Each adapter lists its own differences.

use super::Rules;

#[derive(Clone, Copy, Debug)]
pub(super) enum Quirk {
    /// Each cached response has a row of its own.
    UnpackedRows,
    /// Invalid input counts as an error of the database.
    InputAsDatabaseError,
    /// A local failure that the application has wrapped aborts its command.
    WrappedFailures,
    /// Entries carry no time and no seed.
    NoStamps,
    /// A panic in a function that the database calls is an ordinary error.
    UnwatchedPanics,
    /// No entry can record an abort in place of its command.
    NoRefusals,
}

impl Quirk {
    pub(super) fn is_in(self, rules: Rules) -> bool {
        let removed_by = match self {
            Self::UnpackedRows
            | Self::InputAsDatabaseError
            | Self::WrappedFailures
            | Self::NoStamps => Rules::SECOND,
            Self::UnwatchedPanics | Self::NoRefusals => Rules::FOURTH,
        };
        rules < removed_by
    }
}
