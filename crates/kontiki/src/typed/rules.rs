//! The versions of the library's own rules for applying entries.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The rules by which the library and an adapter apply entries, such as which commands they abort.
///
/// A cluster switches to newer rules at a log position, once all members support them. Earlier entries
/// keep their results. This is independent of the application's version.
///
/// If one deployment also raises the application's version, the rules change together with its
/// migration. Both can be rolled back until that succeeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
#[doc(alias = "feature_level")]
pub struct Rules(pub(crate) u32);

impl Rules {
    /// The rules of Kontiki 0.1.3, with which every log starts.
    pub const FIRST: Self = Self(1);

    /// The rules of Kontiki 0.1.4. Invalid input aborts its command, migrations are tried first, and
    /// small cached responses share their rows.
    pub const SECOND: Self = Self(2);

    /// The rules of Kontiki 0.1.5. SQLite plans each command as a restarted node would, aborts a command
    /// that overflows a full-text index, and accepts more functions and migration scripts.
    pub const THIRD: Self = Self(3);

    /// The rules of Kontiki 0.2.0. A `Db` applies transactions, and never takes a name in double quotes
    /// for a string. A panic in a SQL function or a collation counts as a panic of its command.
    /// The log [recycles](crate::StateMachine::allows_log_recycling) its segments.
    pub const FOURTH: Self = Self(4);

    /// The newest rules that this release supports.
    pub const LATEST: Self = Self::FOURTH;
}

impl Default for Rules {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for Rules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
