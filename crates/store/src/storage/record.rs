//! The record format, which encodes one event.
//!
//! ```text
//!    0      4      8      9     12     16     24         32        40      48        52    52+k
//!   │ crc │ len │ kind │ zero │ sub │ main │ create │ version │ lease │ key_len │ key │ value │
//! ```
//!
//! Integers are little-endian. `len` is the length of the whole record, and `crc` is the CRC-32C of
//! everything after that field. `kind` is 1 for a put, 3 for a put with a compressed value, and 2
//! for a deletion, in which create, version and lease are zero and the value is empty. Records are
//! stored in frames, in revision order (see `frame`). Each has its own checksum, because most reads
//! access a single record.
#![warn(clippy::indexing_slicing, clippy::arithmetic_side_effects)]

use crate::{error::Fatal, storage::compression};

/// The position of a write in history: its transaction, and its index within the transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Revision {
    /// The revision that clients see. Always positive.
    pub(crate) main: i64,
    /// Counts the writes of one transaction from zero.
    pub(crate) sub: u32,
}

/// The metadata of one version of a key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Version {
    /// The write that created this version.
    pub(crate) at: Revision,
    /// The main revision that created the key; zero in a tombstone.
    pub(crate) create_revision: i64,
    /// Counts the puts since the creation from one; zero in a tombstone.
    pub(crate) version: i64,
    /// The lease, or zero.
    pub(crate) lease: i64,
}

impl Version {
    pub(crate) fn tombstone(at: Revision) -> Self {
        Self { at, create_revision: 0, version: 0, lease: 0 }
    }

    pub(crate) fn is_tombstone(&self) -> bool {
        self.version == 0
    }
}

/// One write to one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Event<'a> {
    pub(crate) version: Version,
    pub(crate) key: &'a [u8],
    /// The value as it is stored. Empty in a tombstone.
    pub(crate) value: &'a [u8],
    pub(crate) is_compressed: bool,
}

/// The size of the header that precedes the key.
pub(crate) const HEADER_BYTES: usize = 52;
const PUT: u8 = 1;
const DELETE: u8 = 2;
const COMPRESSED_PUT: u8 = 3;

impl<'a> Event<'a> {
    /// Creates an event whose value is not compressed.
    pub(crate) fn plain(version: Version, key: &'a [u8], value: &'a [u8]) -> Self {
        Self { version, key, value, is_compressed: false }
    }

    /// Returns the event with its original value, which `buf` holds if it was compressed.
    pub(crate) fn decompressed(self, buf: &'a mut Vec<u8>) -> Result<Self, Fatal> {
        if !self.is_compressed {
            return Ok(self);
        }
        let value = compression::decompress(self.value, buf).map_err(|what| Fatal::Corrupt {
            file: std::path::PathBuf::new(),
            offset: 0,
            what: format!("revision {}: {what}", self.version.at.main),
        })?;
        Ok(Self::plain(self.version, self.key, value))
    }

    fn kind(&self) -> u8 {
        match (self.version.is_tombstone(), self.is_compressed) {
            (true, _) => DELETE,
            (false, true) => COMPRESSED_PUT,
            (false, false) => PUT,
        }
    }

    /// Returns the number of bytes that [`encode`](Self::encode) appends.
    pub(crate) fn encoded_len(&self) -> usize {
        HEADER_BYTES.saturating_add(self.key.len()).saturating_add(self.value.len())
    }

    /// Appends the record of this event.
    ///
    /// # Panics
    ///
    /// Panics if the record would be 4 GiB or larger, which request limits prevent.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let len = u32::try_from(self.encoded_len()).expect("requests are far below 4 GiB");
        let key_len = u32::try_from(self.key.len()).expect("shorter than the record");
        let mut header = [0; HEADER_BYTES - 4];
        let fields: [&[u8]; 9] = [
            &len.to_le_bytes(),
            &[self.kind(), 0, 0, 0],
            &self.version.at.sub.to_le_bytes(),
            &self.version.at.main.to_le_bytes(),
            &self.version.create_revision.to_le_bytes(),
            &self.version.version.to_le_bytes(),
            &self.version.lease.to_le_bytes(),
            &key_len.to_le_bytes(),
            &[],
        ];
        let mut rest = header.as_mut_slice();
        for field in fields {
            let (location, after) = rest.split_at_mut(field.len());
            location.copy_from_slice(field);
            rest = after;
        }
        let start = out.len();
        out.reserve(self.encoded_len());
        out.extend_from_slice(&[0; 4]);
        out.extend_from_slice(&header);
        out.extend_from_slice(self.key);
        out.extend_from_slice(self.value);
        let (_, record) = out.split_at_mut(start);
        if let Some((crc, covered)) = record.split_first_chunk_mut::<4>() {
            *crc = crc32c::crc32c(covered).to_le_bytes();
        }
    }
}

/// A description of why a record is invalid.
pub(crate) type ParseError = &'static str;

const SHORT: ParseError = "record is truncated";

/// An iterator over the records of a verified frame. It ends after the first invalid record.
#[derive(Clone, Debug)]
pub(crate) struct Records<'a> {
    rest: &'a [u8],
    /// The number of remaining records. Any bytes after them are not records.
    left: u32,
}

impl<'a> Records<'a> {
    pub(crate) fn new(bytes: &'a [u8], count: u32) -> Self {
        Self { rest: bytes, left: count }
    }

    /// Splits off the next record without parsing it.
    fn split(&mut self) -> Result<&'a [u8], ParseError> {
        let len = u32_at(self.rest, 4).ok_or(SHORT)?;
        let len = usize::try_from(len).map_err(|_| SHORT)?;
        if len < HEADER_BYTES {
            return Err("record is too short");
        }
        let (record, rest) = self.rest.split_at_checked(len).ok_or(SHORT)?;
        self.rest = rest;
        Ok(record)
    }
}

impl<'a> Iterator for Records<'a> {
    type Item = Result<(Event<'a>, &'a [u8]), ParseError>;

    /// Returns the next event and its raw record, which the frame's checksum has already verified.
    fn next(&mut self) -> Option<Self::Item> {
        self.left = self.left.checked_sub(1)?;
        let item = self.split().and_then(|record| parse(record).map(|event| (event, record)));
        if item.is_err() {
            self.left = 0;
        }
        Some(item)
    }
}

/// Returns the length and the number of the whole records that `bytes` begins with, up to `count_max`.
pub(crate) fn whole_records(bytes: &[u8], count_max: u32) -> (usize, u32) {
    let mut records = Records::new(bytes, count_max);
    let count = (0..count_max).find(|_| records.split().is_err()).unwrap_or(count_max);
    (bytes.len().saturating_sub(records.rest.len()), count)
}

fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    bytes.get(offset..)?.first_chunk().copied().map(u32::from_le_bytes)
}

fn i64_at(bytes: &[u8], offset: usize) -> Option<i64> {
    bytes.get(offset..)?.first_chunk().copied().map(i64::from_le_bytes)
}

fn revision_of(record: &[u8]) -> Option<Revision> {
    Some(Revision { main: i64_at(record, 16)?, sub: u32_at(record, 12)? })
}

/// Verifies a record's length and checksum, and decodes it.
pub(crate) fn decode(record: &[u8]) -> Result<Event<'_>, ParseError> {
    let covered = record.get(4..).ok_or(SHORT)?;
    if u32_at(record, 4).and_then(|len| usize::try_from(len).ok()) != Some(record.len()) {
        return Err("record length mismatch");
    }
    if u32_at(record, 0) != Some(crc32c::crc32c(covered)) {
        return Err("record checksum mismatch");
    }
    parse(record)
}

/// Decodes a record that has already been verified.
fn parse(record: &[u8]) -> Result<Event<'_>, ParseError> {
    let version = Version {
        at: revision_of(record).ok_or(SHORT)?,
        create_revision: i64_at(record, 24).ok_or(SHORT)?,
        version: i64_at(record, 32).ok_or(SHORT)?,
        lease: i64_at(record, 40).ok_or(SHORT)?,
    };
    let kind = *record.get(8).ok_or(SHORT)?;
    let key_len = usize::try_from(u32_at(record, 48).ok_or(SHORT)?).map_err(|_| SHORT)?;
    let content = record.get(HEADER_BYTES..).ok_or(SHORT)?;
    let (key, value) =
        content.split_at_checked(key_len).ok_or("key length exceeds record length")?;
    let event = Event { version, key, value, is_compressed: kind == COMPRESSED_PUT };
    if kind == event.kind() { Ok(event) } else { Err("unknown record kind") }
}
