//! The kinds of constraint that abort a command.

/// The kind of constraint that a command has violated.
///
/// It follows from the start of the reason for the abort, so it survives cached responses and remote
/// calls. Each variant lists that text, which is SQLite's. Other adapters and applications can use it too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Constraint {
    /// A unique index or a primary key: `UNIQUE constraint failed`.
    Unique,
    /// `FOREIGN KEY constraint failed`.
    ForeignKey,
    /// `NOT NULL constraint failed`.
    NotNull,
    /// `CHECK constraint failed`.
    Check,
}

impl Constraint {
    pub(crate) fn of(reason: &str) -> Option<Self> {
        match reason.split_once(" constraint failed")?.0 {
            "UNIQUE" => Some(Self::Unique),
            "FOREIGN KEY" => Some(Self::ForeignKey),
            "NOT NULL" => Some(Self::NotNull),
            "CHECK" => Some(Self::Check),
            _ => None,
        }
    }
}
