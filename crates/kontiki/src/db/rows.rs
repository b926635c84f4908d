//! The library's rows in a database.
//!
//! ```text
//!   "state"     1 │ applied index (8) │ version (4) │ is the initial version decided (1)
//!               With later rules than the first, the version is FFFFFFFF, so that Kontiki 0.1.3 asks
//!               for an upgrade. The row then continues with: version (4) │ rules (4)
//!   "owner"     store ID (8)
//!   "outvoted"  index of the comparison (8) │ node ID (8) of each member of the majority
//!               It exists until the repair, and is in no snapshot.
//!   16 bytes    a row of the session table
//! ```
//!
//! Integers are little-endian.

use std::io;

use kontiki_disk::ByteReader;
use kontiki_raft::{Index, NodeId, StoreId};

use super::{DatabaseError, Rows, Rules, control::verdict::Majority};
use crate::machine::sessions::SessionRows;

const STATE: &[u8] = b"state";
const OWNER: &[u8] = b"owner";
const OUTVOTED: &[u8] = b"outvoted";
const FORMAT: u8 = 1;
const EXTENDED: u32 = u32::MAX;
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
    pub(super) rules: Rules,
}

impl State {
    pub(super) fn encode(self) -> Vec<u8> {
        let is_extended = Rules::FIRST < self.rules;
        let mut bytes = vec![FORMAT];
        bytes.extend(self.applied.get().to_le_bytes());
        bytes.extend(if is_extended { EXTENDED } else { self.version }.to_le_bytes());
        bytes.push(self.is_decided.into());
        if is_extended {
            bytes.extend(self.version.to_le_bytes());
            bytes.extend(self.rules.0.to_le_bytes());
        }
        bytes
    }

    pub(super) fn read(from: &mut dyn io::Read) -> Result<Self, DatabaseError> {
        fn take<const N: usize>(from: &mut dyn io::Read) -> io::Result<[u8; N]> {
            let mut bytes = [0; N];
            from.read_exact(&mut bytes).map(|()| bytes)
        }
        if take(from)? != [FORMAT] {
            return Err(DatabaseError::Corrupt);
        }
        let mut state = Self {
            applied: Index(u64::from_le_bytes(take(from)?)),
            version: u32::from_le_bytes(take(from)?),
            is_decided: take(from)? != [0],
            rules: Rules::FIRST,
        };
        if state.version == EXTENDED {
            state.version = u32::from_le_bytes(take(from)?);
            state.rules = Rules(u32::from_le_bytes(take(from)?));
        }
        Ok(state)
    }

    pub(super) fn row(self) -> RowChange {
        (STATE.to_vec(), Some(self.encode()))
    }
}

pub(super) fn owner_row(owner: Option<StoreId>) -> RowChange {
    (OWNER.to_vec(), owner.map(|it| it.0.to_le_bytes().to_vec()))
}

pub(super) fn outvoted_row(majority: Option<&Majority>) -> RowChange {
    let encode = |Majority { at, members }: &Majority| {
        let members = members.iter().map(|id| id.get());
        [at.get()].into_iter().chain(members).flat_map(u64::to_le_bytes).collect()
    };
    (OUTVOTED.to_vec(), majority.map(encode))
}

/// The decoded rows.
#[derive(Default)]
pub(super) struct Stored {
    pub(super) state: Option<State>,
    pub(super) owner: Option<StoreId>,
    pub(super) outvoted_by: Option<Majority>,
    pub(super) sessions: SessionRows,
}

impl Stored {
    pub(super) fn decode(rows: Rows) -> Result<Self, DatabaseError> {
        let mut stored = Self::default();
        for (key, value) in rows {
            match &key[..] {
                STATE => {
                    stored.state =
                        Some(State::read(&mut &value[..]).map_err(|_| DatabaseError::Corrupt)?);
                }
                OWNER => {
                    let owner = ByteReader::new(&value).u64().ok_or(DatabaseError::Corrupt)?;
                    stored.owner = Some(StoreId(owner));
                }
                OUTVOTED => {
                    let mut reader = ByteReader::new(&value);
                    let at = Index(reader.u64().ok_or(DatabaseError::Corrupt)?);
                    let members = std::iter::from_fn(|| reader.u64()).map(NodeId).collect();
                    stored.outvoted_by = Some(Majority { at, members });
                }
                _ if key.len() == SESSION_KEY_BYTES => stored.sessions.push((key, value)),
                _ => return Err(DatabaseError::Corrupt),
            }
        }
        Ok(stored)
    }
}
