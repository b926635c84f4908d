//! The kinds of state machine, which differ in how they store their state.

use std::fmt;

/// A kind of state machine. A backup can only be restored into the kind that wrote it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StateKind {
    /// A [`StateMachine`](crate::StateMachine) that keeps its state in memory.
    InMemory,
    /// A state machine that implements [`durable_applied`](crate::StateMachine::durable_applied).
    Persistent,
    /// A typed application.
    Typed,
    /// A typed application on a database.
    Database,
}

impl StateKind {
    /// `has_extension` is whether an adapter has configured the builder, which only typed ones do.
    pub(crate) const fn of(has_extension: bool, is_persistent: bool) -> Self {
        match (has_extension, is_persistent) {
            (true, false) => Self::Typed,
            (true, true) => Self::Database,
            (false, true) => Self::Persistent,
            (false, false) => Self::InMemory,
        }
    }
}

impl fmt::Display for StateKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::InMemory => "an in-memory state machine",
            Self::Persistent => "a persistent state machine",
            Self::Typed => "a typed application",
            Self::Database => "a typed application on a database",
        })
    }
}
