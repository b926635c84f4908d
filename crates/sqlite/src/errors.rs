//! Decides whether an error of SQLite is the same on every node.

use std::{io, iter};

use kontiki::db::DatabaseError;
use rusqlite::{Error, ErrorCode, ffi};

pub(crate) fn rejection(reason: &str) -> Error {
    Error::UserFunctionError(reason.into())
}

/// Whether the statement and the data have caused `error`, and not this machine.
pub(crate) fn is_deterministic(error: &Error) -> bool {
    use rusqlite::Error::{SqlInputError, SqliteFailure, UnwindingPanic};
    match error {
        // A command can cause this by deleting a row that a full-text index does not have.
        SqliteFailure(error, _) if raw_code(*error) == ffi::SQLITE_CORRUPT_VTAB => true,
        SqliteFailure(error, _) | SqlInputError { error, .. } => matches!(
            raw_code(*error) & 0xff,
            // SQLITE_ERROR stands for invalid SQL, a missing table or an overflow.
            ffi::SQLITE_ERROR
                | ffi::SQLITE_CONSTRAINT
                | ffi::SQLITE_TOOBIG
                | ffi::SQLITE_MISMATCH
                | ffi::SQLITE_RANGE
                | ffi::SQLITE_AUTH
        ),
        UnwindingPanic => false,
        // rusqlite's own checks of parameters, rows and types.
        _ => true,
    }
}

/// Whether the application has used its connection wrongly, as by dropping a table while it is reading.
/// SQLite reports a conflict with another connection as `SQLITE_BUSY` or `SQLITE_LOCKED_SHAREDCACHE`.
pub(crate) fn is_misuse(error: &Error) -> bool {
    matches!(
        extended_code(error),
        Some(ffi::SQLITE_LOCKED | ffi::SQLITE_LOCKED_VTAB | ffi::SQLITE_MISUSE)
    )
}

pub(crate) fn is_out_of_memory(error: &Error) -> bool {
    matches!(extended_code(error), Some(ffi::SQLITE_NOMEM | ffi::SQLITE_IOERR_NOMEM))
}

/// Whether `SQLITE_FULL` is among the causes of `error`.
pub(crate) fn is_full(error: &io::Error) -> bool {
    let first: &(dyn std::error::Error + 'static) = error;
    // The source of an `io::Error` skips its payload.
    let causes = iter::successors(Some(first), |&cause| match cause.downcast_ref::<io::Error>() {
        Some(wrapper) => wrapper.get_ref().map(|payload| payload as _),
        None => cause.source(),
    });
    causes.filter_map(|cause| cause.downcast_ref()).any(|code| raw_code(*code) == ffi::SQLITE_FULL)
}

pub(crate) fn extended_code(error: &Error) -> Option<i32> {
    let (Error::SqliteFailure(error, _) | Error::SqlInputError { error, .. }) = error else {
        return None;
    };
    Some(raw_code(*error))
}

pub(crate) fn corrupt(evidence: String) -> io::Error {
    DatabaseError::CorruptFile(evidence).into()
}

/// Returns the evidence if `error` comes from [`corrupt`].
pub(crate) fn corruption(error: &io::Error) -> Option<&String> {
    match DatabaseError::within(error)? {
        DatabaseError::CorruptFile(evidence) => Some(evidence),
        _ => None,
    }
}

pub(crate) fn to_io(error: Error) -> io::Error {
    // The application can cause this on every node, so only a verification is proof.
    if extended_code(&error) == Some(ffi::SQLITE_CORRUPT_INDEX) {
        return io::Error::new(io::ErrorKind::InvalidData, error);
    }
    let kind = match error.sqlite_error_code() {
        Some(ErrorCode::DiskFull) => io::ErrorKind::StorageFull,
        // The index of the write-ahead log could not grow.
        _ if extended_code(&error) == Some(ffi::SQLITE_IOERR_SHMSIZE) => io::ErrorKind::StorageFull,
        Some(ErrorCode::NotADatabase | ErrorCode::DatabaseCorrupt) if !is_deterministic(&error) => {
            return corrupt(error.to_string());
        }
        _ => io::ErrorKind::Other,
    };
    io::Error::new(kind, error)
}

/// The field is an `i32` in rusqlite 0.43, and a `NonZero` in 0.44.
fn raw_code(error: ffi::Error) -> i32 {
    error.extended_code.into()
}
