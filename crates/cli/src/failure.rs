//! Fatal errors: one line on stderr and an exit code.

use std::{fmt, io};

pub(crate) use kontiki_server::with_causes;

/// The failure of a command.
#[derive(Debug)]
pub(crate) struct Failure {
    /// The cause and, where useful, the remedy. `None` if it has already been reported.
    message: Option<String>,
    code: u8,
}

impl Failure {
    /// A server rejected the request or was unreachable, or a check failed. The exit code is 1.
    pub(crate) fn new(message: impl fmt::Display) -> Self {
        Self { message: Some(message.to_string()), code: 1 }
    }

    /// The command line is invalid. The exit code is 2, as for clap's errors.
    pub(crate) fn usage(message: impl fmt::Display) -> Self {
        Self { message: Some(message.to_string()), code: 2 }
    }

    /// The input on stdin is invalid. The exit code is 3, as in etcdctl.
    pub(crate) fn input(message: impl fmt::Display) -> Self {
        Self { message: Some(message.to_string()), code: 3 }
    }

    /// `safe-to-stop` has found that the cluster needs the member. The exit code is 4.
    pub(crate) fn unsafe_to_stop(message: impl fmt::Display) -> Self {
        Self { message: Some(message.to_string()), code: 4 }
    }

    /// A failure that has already been reported. The exit code is 1.
    pub(crate) const fn reported() -> Self {
        Self { message: None, code: 1 }
    }

    /// Propagates the exit code of another command, which has reported its own error.
    pub(crate) const fn with_code(code: u8) -> Self {
        Self { message: None, code }
    }

    /// A signal ended the operation. As in a shell, the exit code is 128 plus the signal number.
    pub(crate) fn signalled(signal: i32) -> Self {
        Self::with_code(u8::try_from(128 + signal).unwrap_or(1))
    }

    /// Keeps the exit code and replaces the message.
    pub(crate) fn with_message(self, message: impl fmt::Display) -> Self {
        Self { message: Some(message.to_string()), code: self.code }
    }

    /// Keeps the exit code and drops the message, once it has been reported.
    pub(crate) fn into_reported(self) -> Self {
        Self { message: None, code: self.code }
    }

    pub(crate) const fn is_usage(&self) -> bool {
        self.code == 2
    }

    pub(crate) const fn is_input(&self) -> bool {
        self.code == 3
    }

    pub(crate) const fn code(&self) -> u8 {
        self.code
    }

    pub(crate) fn message(&self) -> Option<&str> {
        self.message.as_deref()
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.message().unwrap_or("failed"))
    }
}

/// A failed write to stdout. A closed pipe, as in `kontiki get … | head -1`, is not reported.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe { Self::reported() } else { Self::new(error) }
    }
}
