//! The commands of simulated clients. Each is unique, so that the checker can track it.

use kontiki::session::SessionCommand;
use kontiki_raft::{Bytes, Entry, Payload};
#[cfg(feature = "store")]
use kontiki_store::{LeaseCommand, StoreCommand};

/// A simulated client's command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Command {
    /// The ID of the request, which is unique to this command.
    pub(crate) request: u64,
    /// The operation that this is an attempt of, if the client retries.
    pub(crate) stamp: Option<Stamp>,
    /// A transaction makes the operation idempotent, because a store has no client sessions.
    pub(crate) is_guarded: bool,
    /// The effect on the state machine.
    pub(crate) action: Action,
}

/// Identifies a client's operation across retries (thesis §6.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stamp {
    /// The session ID.
    pub session: u64,
    /// The operation's sequence number within the session, starting at 1.
    pub sequence: u64,
}

/// The effect of a command on the state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "a state machine must handle every action")]
pub enum Action {
    /// A no-op with a value and padding.
    Note {
        /// The value.
        value: u64,
        /// The number of padding bytes.
        padding: usize,
    },
    /// Sets the value of a key.
    Put {
        /// The key.
        key: u64,
        /// The value.
        value: Bytes,
    },
    /// Appends to the value of a key.
    Append {
        /// The key.
        key: u64,
        /// The bytes to append.
        value: Bytes,
    },
    /// Deletes a key.
    Delete {
        /// The key.
        key: u64,
    },
    /// Compacts the history, if the state machine has one.
    Compact {
        /// The number of recent revisions to keep.
        keep: u64,
    },
    /// Puts a key with a lease. Requires a store.
    PutWithLease {
        /// The key.
        key: u64,
        /// The value.
        value: Bytes,
        /// The lease ID, or 0 for none. The command has no effect if the lease does not exist.
        lease: i64,
    },
    /// A lease command. Requires a store.
    #[cfg(feature = "store")]
    Lease(LeaseCommand),
    /// Puts a key with a lease unless the key exists. Requires a store.
    Lock {
        /// The key.
        key: u64,
        /// The value.
        value: Bytes,
        /// The lease ID. The command has no effect if the lease does not exist.
        lease: i64,
    },
}

const STAMPED: u8 = 0x10;
const GUARDED: u8 = 0x20;
const UNIQUE: u8 = 0x40;
const FLAGS: u8 = STAMPED | GUARDED | UNIQUE;
/// The tag follows the request ID.
const TAG_OFFSET: usize = 8;
const NOTE: u8 = 0;
const PUT: u8 = 1;
const APPEND: u8 = 2;
const COMPACT: u8 = 3;
const DELETE: u8 = 4;
const PUT_WITH_LEASE: u8 = 5;
#[cfg(feature = "store")]
const LEASE: u8 = 6;
const LOCK: u8 = 7;

impl Command {
    /// Encodes the command with the result that [`is_unique`](Self::is_unique) returns for it.
    pub(crate) fn encode_as(&self, is_unique: bool) -> Bytes {
        let mut bytes = Vec::from(self.encode());
        bytes[TAG_OFFSET] |= if is_unique { UNIQUE } else { 0 };
        bytes.into()
    }

    /// See [`kontiki::StateMachine::is_unique`].
    pub(crate) fn is_unique(bytes: &[u8]) -> bool {
        bytes.get(TAG_OFFSET).is_some_and(|tag| tag & UNIQUE != 0)
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(48);
        bytes.extend_from_slice(&self.request.to_le_bytes());
        let (tag, word) = match &self.action {
            Action::Note { value, .. } => (NOTE, *value),
            Action::Put { key, .. } => (PUT, *key),
            Action::Append { key, .. } => (APPEND, *key),
            Action::Compact { keep } => (COMPACT, *keep),
            Action::Delete { key } => (DELETE, *key),
            Action::PutWithLease { key, .. } => (PUT_WITH_LEASE, *key),
            #[cfg(feature = "store")]
            Action::Lease(_) => (LEASE, 0),
            Action::Lock { key, .. } => (LOCK, *key),
        };
        let stamped = if self.stamp.is_some() { STAMPED } else { 0 };
        bytes.push(tag | stamped | if self.is_guarded { GUARDED } else { 0 });
        if let Some(stamp) = self.stamp {
            bytes.extend_from_slice(&stamp.session.to_le_bytes());
            bytes.extend_from_slice(&stamp.sequence.to_le_bytes());
        }
        bytes.extend_from_slice(&word.to_le_bytes());
        match &self.action {
            Action::Note { padding, .. } => bytes.resize(bytes.len() + padding, 0x5a),
            Action::Put { value, .. } | Action::Append { value, .. } => {
                bytes.extend_from_slice(value);
            }
            Action::PutWithLease { value, lease, .. } | Action::Lock { value, lease, .. } => {
                bytes.extend_from_slice(&lease.to_le_bytes());
                bytes.extend_from_slice(value);
            }
            #[cfg(feature = "store")]
            Action::Lease(command) => bytes.extend_from_slice(&command.encode()),
            Action::Compact { .. } | Action::Delete { .. } => {}
        }
        bytes.into()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut rest = bytes;
        let request = take_word(&mut rest)?;
        let (&tag, after) = rest.split_first()?;
        rest = after;
        let stamp = if tag & STAMPED == 0 {
            None
        } else {
            Some(Stamp { session: take_word(&mut rest)?, sequence: take_word(&mut rest)? })
        };
        let word = take_word(&mut rest)?;
        let value = || Bytes::copy_from_slice(rest);
        let action = match tag & !FLAGS {
            NOTE => Action::Note { value: word, padding: rest.len() },
            PUT => Action::Put { key: word, value: value() },
            APPEND => Action::Append { key: word, value: value() },
            COMPACT => Action::Compact { keep: word },
            DELETE => Action::Delete { key: word },
            PUT_WITH_LEASE | LOCK => {
                let (lease, value) = rest.split_first_chunk()?;
                let (lease, value) = (i64::from_le_bytes(*lease), Bytes::copy_from_slice(value));
                match tag & !FLAGS {
                    LOCK => Action::Lock { key: word, value, lease },
                    _ => Action::PutWithLease { key: word, value, lease },
                }
            }
            #[cfg(feature = "store")]
            LEASE => match StoreCommand::decode(rest).ok()? {
                StoreCommand::Lease(command) => Action::Lease(command),
                _ => return None,
            },
            _ => return None,
        };
        Some(Self { request, stamp, is_guarded: tag & GUARDED != 0, action })
    }
}

/// Encodes a number as a value.
#[must_use]
pub fn number(value: u64) -> Bytes {
    Bytes::copy_from_slice(&value.to_le_bytes())
}

pub(crate) fn take_word(bytes: &mut &[u8]) -> Option<u64> {
    let (word, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(u64::from_le_bytes(*word))
}

/// Returns the command in an entry, with or without a session.
pub(crate) fn command_of(entry: &Entry) -> Option<Command> {
    match &entry.payload {
        Payload::Command(data) => Command::decode(data),
        Payload::Session(content) => match SessionCommand::decode(content)? {
            SessionCommand::Command { command, .. } => Command::decode(&command),
            SessionCommand::Open | SessionCommand::Close { .. } => None,
        },
        Payload::Blank | Payload::Membership(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_round_trips() {
        let value = Bytes::from_static(b"x");
        let actions = [
            Action::Note { value: 7, padding: 3 },
            Action::Put { key: 1, value: value.clone() },
            Action::Append { key: 2, value: value.clone() },
            Action::PutWithLease { key: 2, value: value.clone(), lease: 5 },
            Action::Lock { key: 2, value, lease: 5 },
            #[cfg(feature = "store")]
            Action::Lease(LeaseCommand::Expire { leases: vec![(5, 9)] }),
            Action::Compact { keep: 9 },
            Action::Delete { key: 3 },
        ];
        for action in actions {
            for stamp in [None, Some(Stamp { session: 3, sequence: 9 })] {
                let is_guarded = stamp.is_some();
                let command = Command { request: 5, stamp, is_guarded, action: action.clone() };
                assert_eq!(Command::decode(&command.encode()), Some(command));
            }
        }
        assert_eq!(Command::decode(b"short"), None);
    }
}
