//! The error of a [`Db`](crate::Db).

use kontiki::{
    ExecuteError, Fault, LeaveError, Retry, StartError,
    db::{Constraint, DatabaseError, MigrationFailure, QueryError},
    remote::ClientError,
};

use super::DecodeError;

/// The reason that a [`Db`](crate::Db) did not start, or that a request has no result.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// SQLite or a command has rejected the request, as for invalid SQL or a violated
    /// [constraint](Self::constraint). It had no effect.
    #[error("{0}")]
    Aborted(String),
    /// A parameter cannot be converted. The request was not sent.
    #[error("invalid parameter")]
    Parameter(#[source] rusqlite::Error),
    /// A row does not match the requested type.
    #[error("cannot decode a row: {0}")]
    Decode(DecodeError),
    /// One row was expected, but the result has this many.
    #[error("expected one row, but the result has {0}")]
    RowCount(usize),
    /// Other writes have changed what a transaction had read, this many times, until its timeout. It had
    /// no effect.
    #[error(
        "the transaction has conflicted with other writes {0} times; read fewer rows, or use a \
         `sql::Command`"
    )]
    Conflict(u32),
    /// The closure of a transaction has panicked with this message. It had no effect.
    #[error("the transaction panicked: {0}")]
    Panicked(String),
    /// The cluster did not adopt [`Rules::FOURTH`](kontiki::db::Rules::FOURTH) before the timeout. The
    /// transaction has not run.
    #[error(
        "transactions need kontiki 0.2.0 on all members, without `hold_rules` or `hold_version`; if \
         all are upgraded, check their logs for a lost quorum or a failed migration"
    )]
    Rules,
    /// A migration has failed, and was rolled back.
    #[error("the migration to version {version} failed: {reason}")]
    Migration {
        /// The version that the cluster has tried to reach.
        version: u32,
        /// The cause.
        reason: String,
    },
    /// The migration to this version differs from the one that the database has run.
    #[error(
        "migration {version} was edited after it ran; restore it, and append a new one. It was:\n{applied}"
    )]
    EditedMigration {
        /// Its position in the list, starting at 1.
        version: u32,
        /// The SQL that has run.
        applied: String,
    },
    /// The database cannot be opened.
    #[error(transparent)]
    Open(#[from] DatabaseError),
    /// An export has failed.
    #[error(transparent)]
    Export(#[from] crate::ExportError),
    /// The node cannot start.
    #[error(transparent)]
    Start(Box<StartError>),
    /// The node has stopped.
    #[error(transparent)]
    Stopped(#[from] Fault),
    /// The node has not left its cluster.
    #[error(transparent)]
    Leave(#[from] LeaveError),
    /// A command on this node has failed. See [`retry`](Self::retry).
    #[error(transparent)]
    Execute(ExecuteError),
    /// A query on this node has failed.
    #[error(transparent)]
    Query(QueryError),
    /// A request to other nodes has failed. See [`retry`](Self::retry).
    #[error(transparent)]
    Remote(ClientError),
    /// The server has responded as to another kind of request. A command may have been applied.
    #[error("the response does not match the request; check that the servers run this application")]
    Unexpected,
}

impl Error {
    /// Returns the kind of constraint whose violation has aborted the request, if that was the cause.
    #[must_use]
    pub fn constraint(&self) -> Option<Constraint> {
        let Self::Aborted(reason) = self else { return None };
        ExecuteError::Aborted(reason.clone()).constraint()
    }

    /// Returns whether it is safe to repeat the request. After [`Retry::AtRisk`], it may have been applied.
    #[must_use]
    pub fn retry(&self) -> Retry {
        match self {
            Self::Execute(error) => error.retry(),
            Self::Query(error) => error.retry(),
            Self::Remote(error) => error.retry(),
            Self::Conflict(_) | Self::Rules => Retry::Safe,
            Self::Unexpected => Retry::AtRisk,
            _ => Retry::No,
        }
    }
}

impl From<DecodeError> for Error {
    fn from(error: DecodeError) -> Self {
        Self::Decode(error)
    }
}

impl From<ExecuteError> for Error {
    fn from(error: ExecuteError) -> Self {
        match error {
            ExecuteError::Aborted(reason) => Self::Aborted(reason),
            ExecuteError::Migration(MigrationFailure { version, reason, .. }) => {
                Self::Migration { version, reason }
            }
            error => Self::Execute(error),
        }
    }
}

impl From<QueryError> for Error {
    fn from(error: QueryError) -> Self {
        match error {
            QueryError::Aborted(reason) => Self::Aborted(reason),
            QueryError::Migration(MigrationFailure { version, reason, .. }) => {
                Self::Migration { version, reason }
            }
            error => Self::Query(error),
        }
    }
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Self {
        if let ClientError::Aborted(reason) = error {
            Self::Aborted(reason)
        } else {
            Self::Remote(error)
        }
    }
}
