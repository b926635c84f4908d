//! The errors of an application, and whether they may come from its node's disk.

use std::{any::type_name, error::Error, io, iter, panic::AssertUnwindSafe};

use super::{Database, ErrorClass, Never};
use crate::with_causes;

/// Rolls back a command or a migration, or ends a query.
///
/// `E` is the error of the database, which `?` converts. `R` is the response of a command. Each
/// adapter has an alias that sets `E`.
#[derive(Debug)]
#[non_exhaustive]
pub enum Abort<E, R = Never> {
    /// The caller receives this response.
    Reject(R),
    /// The caller receives an `Aborted` error with this message.
    Invalid(String),
    /// The request does not fit the schema. If it is a query or is being
    /// [rehearsed](super::Transactional::trial_timeout), it waits for the node's pending migrations, and
    /// runs again. Otherwise, this is like [`Invalid`](Self::Invalid).
    Outdated(String),
    /// An error of the database. The caller receives an `Aborted` error if it is the same on every
    /// node, such as a constraint violation. Otherwise, a command stops this node.
    Database(E),
    /// An [`io::Error`] that `?` has recognized as invalid input, such as the end of a byte slice. The
    /// caller receives an `Aborted` error.
    #[non_exhaustive]
    Input {
        /// The error's message.
        reason: String,
        /// The error as one of the database, which is how [`Rules::FIRST`](super::Rules::FIRST) treat it.
        converted: E,
    },
    /// See [`Abort::other`].
    Other(OtherError),
}

impl<E, R> Abort<E, R> {
    /// Aborts with any error or message, as in `text.parse::<u32>().map_err(Abort::other)?`. The
    /// caller receives an `Aborted` error.
    ///
    /// If the error or one of its [sources](Error::source) is a failure of the operating system or of
    /// the database's storage, a command stops this node instead.
    pub fn other(error: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self::Other(OtherError(AssertUnwindSafe(error.into())))
    }

    /// Converts the response of [`Reject`](Self::Reject), for a command that wraps another.
    pub fn map<T>(self, convert: impl FnOnce(R) -> T) -> Abort<E, T> {
        match self {
            Self::Reject(response) => Abort::Reject(convert(response)),
            Self::Invalid(reason) => Abort::Invalid(reason),
            Self::Outdated(reason) => Abort::Outdated(reason),
            Self::Database(error) => Abort::Database(error),
            Self::Input { reason, converted } => Abort::Input { reason, converted },
            Self::Other(error) => Abort::Other(error),
        }
    }
}

impl<E, R, F: Error + Into<E>> From<F> for Abort<E, R> {
    fn from(error: F) -> Self {
        if is_invalid_input(&error) {
            Self::Input { reason: error.to_string(), converted: error.into() }
        } else {
            Self::Database(error.into())
        }
    }
}

/// Whether `error` is an [`io::Error`] about data in memory. Its conversion would lose that.
///
/// `F` may borrow, so it cannot be downcast, and only its `Debug` output shows the kind and the payload.
/// Any output that is not listed here counts as a disk failure. That includes a custom message, which may
/// be the text of a storage error.
fn is_invalid_input<F: Error>(error: &F) -> bool {
    const KINDS: [&str; 4] = ["UnexpectedEof", "InvalidData", "InvalidInput", "WriteZero"];
    const PAYLOADS: [&str; 6] = [
        "FromUtf8Error",
        "ParseFloatError",
        "ParseIntError",
        "TryFromIntError",
        "TryFromSliceError",
        "Utf8Error {",
    ];
    if type_name::<F>() != type_name::<io::Error>() {
        return false;
    }
    let text = format!("{error:?}");
    KINDS.iter().any(|kind| {
        let payload = text.strip_prefix(&format!("Custom {{ kind: {kind}, error: "));
        text == format!("Kind({kind})")
            || text.starts_with(&format!("Error {{ kind: {kind}, "))
            || payload
                .is_some_and(|payload| PAYLOADS.iter().any(|start| payload.starts_with(start)))
    })
}

/// The error that was passed to [`Abort::other`].
#[derive(Debug)]
pub struct OtherError(AssertUnwindSafe<Box<dyn Error + Send + Sync>>);

impl OtherError {
    pub(super) fn classify<D: Database>(self) -> ErrorClass {
        let error = self.0.0;
        match local_failure::<D>(&*error) {
            Some(kind) => ErrorClass::Node(io::Error::new(kind, error)),
            None => ErrorClass::Command(with_causes(&*error)),
        }
    }
}

/// Finds a failure of the operating system or of the storage among `error` and its causes.
pub(super) fn local_failure<D: Database>(error: &(dyn Error + 'static)) -> Option<io::ErrorKind> {
    // The source of an `io::Error` skips its payload.
    let mut causes =
        iter::successors(Some(error), |&cause| match cause.downcast_ref::<io::Error>() {
            Some(wrapper) => wrapper.get_ref().map(|payload| payload as _),
            None => cause.source(),
        });
    causes.find_map(|cause| match cause.downcast_ref::<io::Error>() {
        Some(error) => error.raw_os_error().map(|_| error.kind()),
        None => D::is_storage_error(cause).then_some(io::ErrorKind::Other),
    })
}

#[cfg(test)]
mod tests {
    use std::io::{ErrorKind, Read as _};

    use super::*;

    #[test]
    fn only_errors_about_data_in_memory_are_invalid_input() {
        let invalid = [
            (&[0_u8][..]).read_exact(&mut [0; 2]).unwrap_err(),
            io::read_to_string(&[0xff_u8][..]).unwrap_err(),
            ErrorKind::InvalidInput.into(),
            io::Error::new(ErrorKind::InvalidData, "x".parse::<u8>().unwrap_err()),
        ];
        for error in invalid {
            assert!(is_invalid_input(&error), "{error:?}");
        }
        let wrapped = io::Error::new(ErrorKind::InvalidData, io::Error::from_raw_os_error(5));
        let unknown = [
            wrapped,
            io::Error::new(ErrorKind::InvalidData, "disk I/O error"),
            ErrorKind::StorageFull.into(),
        ];
        for error in (1..140).map(io::Error::from_raw_os_error).chain(unknown) {
            assert!(!is_invalid_input(&error), "{error:?}");
        }
    }
}
