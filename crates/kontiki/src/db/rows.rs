//! The library's rows in a database.
//!
//! ```text
//!   "state"     1 │ applied index (8) │ version (4) │ is the initial version decided (1)
//!   "owner"     store ID (8)
//!   16 bytes    a row of the session table
//! ```
//!
//! Integers are little-endian.

use kontiki_disk::ByteReader;
use kontiki_raft::{Index, StoreId};

use super::{DatabaseError, Rows};
use crate::SessionRows;

const STATE: &[u8] = b"state";
const OWNER: &[u8] = b"owner";
const FORMAT: u8 = 1;
const SESSION_KEY_BYTES: usize = 16;

type RowChange = (Vec<u8>, Option<Vec<u8>>);

/// The position of a database in the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct State {
    pub(super) applied: Index,
    /// The version of the schema. It is 0 before the first migration.
    pub(super) version: u32,
    /// Whether a raise or a command was applied. Until then, a restart resumes the founding.
    pub(super) is_decided: bool,
}

impl State {
    pub(super) const BYTES: usize = 14;

    pub(super) fn encode(self) -> Vec<u8> {
        let applied = self.applied.get().to_le_bytes();
        [&[FORMAT], &applied[..], &self.version.to_le_bytes(), &[self.is_decided.into()]].concat()
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = ByteReader::new(bytes);
        reader.u8().filter(|format| *format == FORMAT)?;
        Some(Self {
            applied: Index(reader.u64()?),
            version: reader.u32()?,
            is_decided: reader.u8()? != 0,
        })
    }

    pub(super) fn row(self) -> RowChange {
        (STATE.to_vec(), Some(self.encode()))
    }
}

pub(super) fn owner_row(owner: Option<StoreId>) -> RowChange {
    (OWNER.to_vec(), owner.map(|it| it.0.to_le_bytes().to_vec()))
}

/// The decoded rows.
#[derive(Default)]
pub(super) struct Stored {
    pub(super) state: Option<State>,
    pub(super) owner: Option<StoreId>,
    pub(super) sessions: SessionRows,
}

impl Stored {
    pub(super) fn decode(rows: Rows) -> Result<Self, DatabaseError> {
        let mut stored = Self::default();
        for (key, value) in rows {
            match &key[..] {
                STATE => stored.state = Some(State::decode(&value).ok_or(DatabaseError::Corrupt)?),
                OWNER => {
                    let owner = ByteReader::new(&value).u64().ok_or(DatabaseError::Corrupt)?;
                    stored.owner = Some(StoreId(owner));
                }
                _ if key.len() == SESSION_KEY_BYTES => stored.sessions.push((key, value)),
                _ => return Err(DatabaseError::Corrupt),
            }
        }
        Ok(stored)
    }
}
