//! Decides whether an error of SQLite is the same on every node.

use std::io;

use rusqlite::{Error, ErrorCode, ffi};

pub(crate) fn rejection(reason: &str) -> Error {
    Error::UserFunctionError(reason.into())
}

/// Whether the statement and the data have caused `error`, and not this machine.
pub(crate) fn is_deterministic(error: &Error) -> bool {
    use rusqlite::Error::{SqlInputError, SqliteFailure, UnwindingPanic};
    match error {
        // A command can cause this by deleting a row that a full-text index does not have.
        SqliteFailure(error, _) if error.extended_code.get() == ffi::SQLITE_CORRUPT_VTAB => true,
        SqliteFailure(error, _) | SqlInputError { error, .. } => matches!(
            error.code,
            // `Unknown` is SQLITE_ERROR, as for invalid SQL, a missing table or an overflow.
            ErrorCode::Unknown
                | ErrorCode::ConstraintViolation
                | ErrorCode::TooBig
                | ErrorCode::TypeMismatch
                | ErrorCode::ParameterOutOfRange
                | ErrorCode::AuthorizationForStatementDenied
        ),
        UnwindingPanic => false,
        // rusqlite's own checks of parameters, rows and types.
        _ => true,
    }
}

pub(crate) fn to_io(error: Error) -> io::Error {
    let kind = match error.sqlite_error_code() {
        Some(ErrorCode::DiskFull) => io::ErrorKind::StorageFull,
        Some(ErrorCode::NotADatabase | ErrorCode::DatabaseCorrupt) => io::ErrorKind::InvalidData,
        _ => io::ErrorKind::Other,
    };
    io::Error::new(kind, error)
}
