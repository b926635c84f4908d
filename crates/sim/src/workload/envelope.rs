//! The envelope of an application's command.
//!
//! An application's command travels as the padding of an [`Action::Note`]. The built-in checkers
//! therefore track it like any other request, and the application's checkers can trace each
//! committed entry back to its proposer.

use kontiki_raft::Bytes;

use super::command::{Action, Command};

/// The value of a note that carries a command.
pub(crate) const ENVELOPE: u64 = u64::MAX;

/// Like [`ENVELOPE`], for a command that is accepted on a full disk.
pub(crate) const ENVELOPE_WITHOUT_SPACE: u64 = u64::MAX - 1;

/// Like [`ENVELOPE`], for a command that may commit with a single copy.
pub(crate) const ENVELOPE_EXEMPT: u64 = u64::MAX - 2;

/// Both exempt and accepted on a full disk. This is the lowest value of an envelope.
pub(crate) const ENVELOPE_EXEMPT_WITHOUT_SPACE: u64 = u64::MAX - 3;

/// Returns the request number and the application's command, if `data` carries one.
pub(crate) fn open_envelope(data: &Bytes) -> Option<(u64, Bytes)> {
    let Command { request, action, .. } = Command::decode(data)?;
    let Action::Note { value: ENVELOPE_EXEMPT_WITHOUT_SPACE.., padding } = action else {
        return None;
    };
    Some((request, data.slice(data.len() - padding..)))
}
