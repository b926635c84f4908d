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

use super::structure;
use crate::LevelStatement;

const MAGIC: u8 = 0xc1;
const COMMAND: u8 = 1;
const STATEMENT: u8 = 2;
const RAISE: u8 = 3;
const SNAPSHOT: u8 = 4;

/// Most commands fit, which avoids reallocation.
const CAPACITY: usize = 512;

/// Decoding is recursive, and a committed command that overflowed the stack would abort every node.
const DEPTH_MAX: usize = 128;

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
    write(&mut bytes, value).map(|()| bytes)
}

/// Types such as `IpAddr` must use their readable form, because serde expects that inside tagged,
/// untagged and flattened types.
fn write(to: impl io::Write, value: &impl Serialize) -> io::Result<()> {
    let mut serializer = rmp_serde::Serializer::new(to).with_struct_map().with_human_readable();
    value.serialize(&mut serializer).map_err(invalid)
}

/// Encodes a value with one allocation if it is small.
pub(super) fn encode(value: &impl Serialize) -> io::Result<Bytes> {
    let mut small = io::Cursor::new([0; 128]);
    match write(&mut small, value).ok().and_then(|()| usize::try_from(small.position()).ok()) {
        Some(length) => Ok(Bytes::copy_from_slice(&small.get_ref()[..length])),
        None => append(Vec::new(), value).map(Bytes::from),
    }
}

/// Decodes a value, and ignores unknown fields.
pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    let mut deserializer = rmp_serde::Deserializer::from_read_ref(bytes).with_human_readable();
    T::deserialize(&mut deserializer).map_err(invalid)
}

/// Decodes a command, and rejects unknown fields. A node that ignored one would apply a different
/// command than its peers. serde does not report them, so the command is encoded again.
pub(super) fn decode_strictly<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    let (value, mut expected) = (decode(bytes)?, Expected(Some(bytes)));
    write(&mut expected, &value)?;
    if expected.0.is_none_or(|rest| !rest.is_empty())
        && let Some(field) = structure::lost_field(bytes, &append(Vec::new(), &value)?)
    {
        return Err(invalid(format!("unknown field `{field}`")));
    }
    Ok(value)
}

/// Rejects a command that is nested too deeply.
pub(super) fn check_depth(bytes: &[u8]) -> io::Result<()> {
    if bytes.len() <= DEPTH_MAX || structure::depth(bytes).is_some_and(|it| it <= DEPTH_MAX) {
        return Ok(());
    }
    Err(invalid(format!("the command is malformed, or nested more than {DEPTH_MAX} levels deep")))
}

/// The bytes that remain to be written, or `None` after a difference.
struct Expected<'a>(Option<&'a [u8]>);

impl io::Write for Expected<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 = self.0.and_then(|rest| rest.strip_prefix(bytes));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(super) fn invalid(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

#[cfg(test)]
mod tests {
    use std::{
        collections::{BTreeMap, HashMap, HashSet},
        net::IpAddr,
    };

    use serde::Deserialize;

    use super::*;

    #[derive(Serialize, Deserialize)]
    #[serde(tag = "kind")]
    enum Old {
        Add { to: IpAddr, note: Option<u8> },
    }

    #[derive(Serialize)]
    #[serde(tag = "kind")]
    enum New {
        Add { times: Option<u8>, to: IpAddr },
    }

    #[test]
    fn an_unknown_field_is_detected_inside_tagged_enums_and_maps_with_tuple_keys() {
        let read = |times| {
            let new = BTreeMap::from([((1, 2), New::Add { times, to: [127, 0, 0, 1].into() })]);
            decode_strictly::<BTreeMap<(u8, u8), Old>>(&encode(&new).unwrap()).map(drop)
        };
        read(None).unwrap();
        assert_eq!(read(Some(5)).unwrap_err().to_string(), "unknown field `times`");
    }

    #[test]
    fn hash_map_order_is_ignored() {
        type Value = HashMap<String, (HashSet<i64>, f64)>;
        let value: Value = (0..300)
            .map(|n| (n.to_string(), ((-n..n << 20).step_by(1 << 24).collect(), 0.5)))
            .collect();
        assert_eq!(decode_strictly::<Value>(&encode(&value).unwrap()).unwrap(), value);
        assert_eq!(structure::depth(&encode(&value).unwrap()), Some(3));
    }

    #[test]
    fn deep_or_truncated_commands_are_rejected() {
        let nested = |depth| [vec![0x91; depth], vec![0xc0]].concat();
        check_depth(&nested(DEPTH_MAX)).unwrap();
        check_depth(&nested(DEPTH_MAX + 1)).unwrap_err();
        check_depth(&[0xdd; 200]).unwrap_err();
    }
}
