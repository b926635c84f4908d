//! Decides whether an error of redb is the same on every node.

use std::{error, fmt, io};

use kontiki::db::DatabaseError;
use redb::{
    BackendError, CommitError, CursorError, Error, SavepointError, StorageError, TableError,
    TransactionError,
};

/// The adapter's own reason for an abort.
#[derive(Debug)]
struct Rejection(String);

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl error::Error for Rejection {}

pub(crate) fn rejection(reason: String) -> Error {
    Error::Backend(Box::new(Rejection(reason)))
}

/// Returns the reason for an abort if the command and the data have caused `error`.
pub(crate) fn abort_reason(error: &Error) -> Option<String> {
    match error {
        Error::ValueTooLarge(_)
        | Error::UnorderedKey
        | Error::TableTypeMismatch(_)
        | Error::TableIsMultimap(_)
        | Error::TableIsNotMultimap(_)
        | Error::TableDoesNotExist(_)
        | Error::TableExists(_)
        | Error::TableAlreadyOpen(..) => Some(error.to_string()),
        Error::Backend(cause) => cause.downcast_ref().map(Rejection::to_string),
        _ => None,
    }
}

/// redb's errors have no sources, so each type that a transaction returns is inspected.
pub(crate) fn is_storage_error(error: &(dyn error::Error + 'static)) -> bool {
    let storage = match (error.downcast_ref(), error.downcast_ref()) {
        (Some(TableError::Storage(cause)), _) | (_, Some(CursorError::Storage(cause))) => {
            Some(cause)
        }
        _ => error.downcast_ref(),
    };
    storage.is_some_and(|cause| !matches!(cause, StorageError::ValueTooLarge(_)))
        || error.downcast_ref().is_some_and(|error| abort_reason(error).is_none())
        || error.is::<BackendError>()
        || error.is::<CommitError>()
        || error.is::<SavepointError>()
        || error.is::<TransactionError>()
}

pub(crate) fn corrupt(evidence: String) -> io::Error {
    DatabaseError::CorruptFile(evidence).into()
}

pub(crate) fn to_io(error: impl Into<Error>) -> io::Error {
    match error.into() {
        Error::Io(error) => error,
        Error::Corrupted(evidence) => corrupt(evidence),
        error => io::Error::other(error),
    }
}
