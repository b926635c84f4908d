//! The format of typed log entries and snapshots.
//!
//! ```text
//!   command     C1 │ 1 │ version (4) │ value
//!   statement   C1 │ 2 │ version (4) │ node ID (8) │ answered query (8) │ is a query (1)
//!   raise       C1 │ 3 │ version (4)
//!   snapshot    C1 │ 4 │ version (4) │ value
//! ```
//!
//! Integers are little-endian. Values are MessagePack with the names of fields and variants, so
//! reordering them in the source does not change their meaning. The byte C1 starts neither valid
//! MessagePack nor UTF-8.

use std::io;

use kontiki_raft::{Bytes, Index, NodeId};
use serde::{Serialize, de::DeserializeOwned};

use crate::LevelStatement;

const MAGIC: u8 = 0xc1;
const COMMAND: u8 = 1;
const STATEMENT: u8 = 2;
const RAISE: u8 = 3;
const SNAPSHOT: u8 = 4;

/// Most commands fit, which avoids reallocation.
const CAPACITY: usize = 128;

/// A decoded header and its payload.
pub(super) enum Record<'a> {
    /// A command, and the version that it requires.
    Command(u32, &'a [u8]),
    /// A member reports the version that it supports.
    Statement(NodeId, LevelStatement),
    /// All members support this version.
    Raise(u32),
    /// The state, and the cluster's version.
    Snapshot(u32, &'a [u8]),
}

impl<'a> Record<'a> {
    pub(super) fn parse(bytes: &'a [u8]) -> Option<Self> {
        let [MAGIC, kind, rest @ ..] = bytes else { return None };
        let (version, rest) = rest.split_first_chunk()?;
        let version = u32::from_le_bytes(*version);
        match (*kind, rest.as_chunks()) {
            (COMMAND, _) => Some(Self::Command(version, rest)),
            (SNAPSHOT, _) => Some(Self::Snapshot(version, rest)),
            (RAISE, ([], [])) => Some(Self::Raise(version)),
            (STATEMENT, ([from, answers], [is_query])) => {
                let answers = Index(u64::from_le_bytes(*answers));
                let statement = LevelStatement::new(version.into(), answers, *is_query != 0);
                Some(Self::Statement(NodeId(u64::from_le_bytes(*from)), statement))
            }
            _ => None,
        }
    }
}

fn header(kind: u8, version: u32) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(CAPACITY);
    bytes.extend_from_slice(&[MAGIC, kind]);
    bytes.extend_from_slice(&version.to_le_bytes());
    bytes
}

pub(super) fn command(version: u32, command: &impl Serialize) -> io::Result<Vec<u8>> {
    append(header(COMMAND, version), command)
}

pub(super) fn snapshot(version: u32, state: &impl Serialize) -> io::Result<Vec<u8>> {
    append(header(SNAPSHOT, version), state)
}

pub(super) fn statement(from: NodeId, version: u32, statement: LevelStatement) -> Bytes {
    let mut bytes = header(STATEMENT, version);
    bytes.extend_from_slice(&from.get().to_le_bytes());
    bytes.extend_from_slice(&statement.answers.get().to_le_bytes());
    bytes.push(statement.is_question.into());
    bytes.into()
}

pub(super) fn raise(version: u32) -> Bytes {
    header(RAISE, version).into()
}

/// Appends the encoding of `value` to `bytes`.
pub(super) fn append(mut bytes: Vec<u8>, value: &impl Serialize) -> io::Result<Vec<u8>> {
    rmp_serde::encode::write_named(&mut bytes, value).map_err(invalid)?;
    Ok(bytes)
}

/// Decodes a value, and ignores unknown fields.
pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    rmp_serde::from_slice(bytes).map_err(invalid)
}

/// Decodes a value, and rejects unknown fields. A node that ignored one would apply a different
/// command than its peers.
pub(super) fn decode_strictly<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    let mut unknown = None;
    let mut deserializer = rmp_serde::Deserializer::from_read_ref(bytes);
    let value = serde_ignored::deserialize(&mut deserializer, |path| {
        unknown.get_or_insert_with(|| path.to_string());
    });
    match (unknown, value) {
        (Some(field), _) => Err(invalid(format!("unknown field `{field}`"))),
        (None, Ok(value)) => Ok(value),
        // `serde_ignored` also fails on map keys such as tuples. Compare the sizes instead, which
        // does not depend on the order of maps.
        (None, Err(_)) => {
            let value = decode(bytes)?;
            let is_complete = bytes.len() <= append(Vec::new(), &value)?.len();
            if is_complete { Ok(value) } else { Err(invalid("unknown field")) }
        }
    }
}

pub(super) fn invalid(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
