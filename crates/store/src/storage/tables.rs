//! The lease table and the metadata table, and their encoding in frame trailers.
//!
//! A frame's trailer lists the entries that its commands changed. The first frame of a segment,
//! and the first frame after a checkpoint starts, list both tables in full. Earlier trailers are
//! then obsolete, so compaction drops them. `docs/internals/store-format.md` specifies the
//! encoding.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

use bytes::Bytes;
use kontiki_disk::ByteReader;

use crate::{
    leases::Lease,
    mvcc::hash::{lease_hash, metadata_hash},
    storage::{
        frame::{FRAME_ALIGN, FRAME_HEADER_BYTES},
        record::ParseError,
    },
};

/// The encoded size of a lease entry, and of a `RESET` entry.
pub(crate) const LEASE_ENTRY_BYTES: usize = 32;

/// The kind, key length and value length of a metadata entry.
const METADATA_HEADER_BYTES: usize = 16;

/// Clears both tables. A full listing follows.
const RESET: u8 = 1;
const PUT_LEASE: u8 = 2;
const DELETE_LEASE: u8 = 3;
const PUT_METADATA: u8 = 4;
const DELETE_METADATA: u8 = 5;

/// The replicated state that has no history.
#[derive(Debug, Default)]
pub(crate) struct Tables {
    leases: BTreeMap<i64, Lease>,
    metadata: BTreeMap<Bytes, Bytes>,
    /// The encoded size of `metadata`.
    metadata_bytes: usize,
    /// The wrapping sum of the hashes of all entries.
    hash: u64,
    changed: Changed,
    are_used: bool,
    had_metadata: bool,
    /// The next trailer must be a full listing.
    must_repeat: bool,
}

/// The entries that changed since the last frame.
#[derive(Debug, Default)]
struct Changed {
    leases: BTreeSet<i64>,
    metadata: BTreeSet<Bytes>,
    /// An upper bound on their encoded size.
    bytes: usize,
}

impl Tables {
    pub(crate) fn leases(&self) -> &BTreeMap<i64, Lease> {
        &self.leases
    }

    pub(crate) fn metadata(&self) -> &BTreeMap<Bytes, Bytes> {
        &self.metadata
    }

    /// The encoded size of the metadata records.
    pub(crate) fn metadata_bytes(&self) -> usize {
        self.metadata_bytes
    }

    pub(crate) fn hash(&self) -> u64 {
        self.hash
    }

    /// Whether either table has ever had an entry. Until then, frames have no trailer.
    pub(crate) fn are_used(&self) -> bool {
        self.are_used
    }

    /// Whether any metadata entry was written or replayed.
    pub(crate) fn had_metadata(&self) -> bool {
        self.had_metadata
    }

    /// Stores or deletes a lease, and records the change for the next trailer.
    pub(crate) fn set_lease(&mut self, id: i64, lease: Option<Lease>) {
        self.replace_lease(id, lease);
        self.changed.leases.insert(id);
        self.changed.bytes += LEASE_ENTRY_BYTES;
        self.are_used = true;
    }

    /// Stores or deletes a metadata record, and records the change for the next trailer.
    pub(crate) fn set_metadata(&mut self, key: &Bytes, value: Option<&[u8]>) {
        if self.metadata.get(key).map(Bytes::as_ref) == value {
            return;
        }
        self.replace_metadata(key, value);
        self.changed.metadata.insert(key.clone());
        self.changed.bytes += metadata_entry_bytes(key, value.unwrap_or_default());
        self.are_used = true;
    }

    fn replace_lease(&mut self, id: i64, lease: Option<Lease>) {
        let old = match lease {
            Some(lease) => self.leases.insert(id, lease),
            None => self.leases.remove(&id),
        };
        let hash = |lease: Option<Lease>| lease.map_or(0, lease_hash);
        self.hash = self.hash.wrapping_sub(hash(old)).wrapping_add(hash(lease));
    }

    /// Copies the key and value, so that the table never keeps a larger buffer alive.
    fn replace_metadata(&mut self, key: &[u8], value: Option<&[u8]>) {
        self.had_metadata = true;
        if let Some(old) = self.metadata.remove(key) {
            self.hash = self.hash.wrapping_sub(metadata_hash(key, &old));
            self.metadata_bytes -= metadata_entry_bytes(key, &old);
        }
        if let Some(value) = value {
            self.hash = self.hash.wrapping_add(metadata_hash(key, value));
            self.metadata_bytes += metadata_entry_bytes(key, value);
            self.metadata.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
        }
    }

    /// Makes the next trailer a full listing, for a reader that skips the earlier frames.
    pub(crate) fn repeat(&mut self) {
        self.must_repeat = self.are_used;
    }

    /// The encoded size of a full listing.
    pub(crate) fn listing_bytes(&self) -> u64 {
        ((self.leases.len() + 1) * LEASE_ENTRY_BYTES + self.metadata_bytes) as u64
    }

    /// An upper bound on the encoded size of the changes since the last frame.
    pub(crate) fn changed_bytes(&self) -> u64 {
        self.changed.bytes as u64
    }

    /// The size of the frame that [`repeat`](Self::repeat) causes.
    pub(crate) fn repeated_bytes(&self) -> u64 {
        if self.are_used { FRAME_HEADER_BYTES as u64 + self.listing_bytes() } else { 0 }
    }

    /// Returns the trailer of the next frame.
    pub(crate) fn take_entries(&mut self, begins_segment: bool) -> Vec<u8> {
        let mut out = Vec::new();
        let changed = mem::take(&mut self.changed);
        if self.are_used && (begins_segment || self.must_repeat) {
            self.must_repeat = false;
            push_lease(&mut out, RESET, &Lease { id: 0, ttl: 0, renewed_at: 0 });
            self.leases.values().for_each(|lease| push_lease(&mut out, PUT_LEASE, lease));
            for (key, value) in &self.metadata {
                push_metadata(&mut out, PUT_METADATA, key, value);
            }
            return out;
        }
        for id in changed.leases {
            match self.leases.get(&id) {
                Some(lease) => push_lease(&mut out, PUT_LEASE, lease),
                None => push_lease(&mut out, DELETE_LEASE, &Lease { id, ttl: 0, renewed_at: 0 }),
            }
        }
        for key in changed.metadata {
            match self.metadata.get(&key) {
                Some(value) => push_metadata(&mut out, PUT_METADATA, &key, value),
                None => push_metadata(&mut out, DELETE_METADATA, &key, &[]),
            }
        }
        out
    }

    /// Applies the entries of one or more trailers.
    pub(crate) fn replay(&mut self, entries: &[u8]) -> Result<(), ParseError> {
        for entry in parse(entries) {
            match entry? {
                Entry::Reset => *self = Self { had_metadata: self.had_metadata, ..Self::default() },
                Entry::Lease(id, lease) => self.replace_lease(id, lease),
                Entry::Metadata(key, value) => self.replace_metadata(key, value),
            }
            self.are_used = true;
        }
        Ok(())
    }
}

/// An entry of a trailer. `None` is a deletion.
pub(crate) enum Entry<'a> {
    Reset,
    Lease(i64, Option<Lease>),
    Metadata(&'a [u8], Option<&'a [u8]>),
}

/// Decodes one or more trailers. The caller must stop at the first error.
pub(crate) fn parse(entries: &[u8]) -> impl Iterator<Item = Result<Entry<'_>, ParseError>> {
    let mut reader = ByteReader::new(entries);
    std::iter::from_fn(move || (!reader.rest().is_empty()).then(|| read_entry(&mut reader)))
}

/// Returns the length of the whole entries that `bytes` begins with.
pub(crate) fn whole_entries_len(bytes: &[u8]) -> usize {
    let mut reader = ByteReader::new(bytes);
    let mut len = 0;
    while read_entry(&mut reader).is_ok() {
        len = bytes.len() - reader.rest().len();
    }
    len
}

fn read_entry<'a>(reader: &mut ByteReader<'a>) -> Result<Entry<'a>, ParseError> {
    const TRUNCATED: ParseError = "a lease or metadata entry is truncated";
    let [kind, ..] = reader.array::<8>().ok_or(TRUNCATED)?;
    if matches!(kind, PUT_METADATA | DELETE_METADATA) {
        let (key, value) = read_metadata(reader).ok_or(TRUNCATED)?;
        return Ok(Entry::Metadata(key, (kind == PUT_METADATA).then_some(value)));
    }
    let lease = read_lease(reader).ok_or(TRUNCATED)?;
    match kind {
        RESET => Ok(Entry::Reset),
        PUT_LEASE if lease.id != 0 && 0 < lease.ttl => Ok(Entry::Lease(lease.id, Some(lease))),
        DELETE_LEASE => Ok(Entry::Lease(lease.id, None)),
        _ => Err("a lease or metadata entry is invalid"),
    }
}

/// The encoded size of a metadata entry.
pub(crate) fn metadata_entry_bytes(key: &[u8], value: &[u8]) -> usize {
    (METADATA_HEADER_BYTES + key.len() + value.len()).next_multiple_of(FRAME_ALIGN)
}

fn push_lease(out: &mut Vec<u8>, kind: u8, lease: &Lease) {
    out.extend_from_slice(&u64::from(kind).to_le_bytes());
    out.extend_from_slice(&lease.id.to_le_bytes());
    out.extend_from_slice(&lease.ttl.to_le_bytes());
    out.extend_from_slice(&lease.renewed_at.to_le_bytes());
}

fn read_lease(reader: &mut ByteReader<'_>) -> Option<Lease> {
    let (id, ttl) = (reader.u64()?.cast_signed(), reader.u64()?.cast_signed());
    Some(Lease { id, ttl, renewed_at: reader.u64()? })
}

fn push_metadata(out: &mut Vec<u8>, kind: u8, key: &[u8], value: &[u8]) {
    let end = out.len() + metadata_entry_bytes(key, value);
    out.extend_from_slice(&u64::from(kind).to_le_bytes());
    for field in [key, value] {
        let len = u32::try_from(field.len()).expect("the tables fit in a frame");
        out.extend_from_slice(&len.to_le_bytes());
    }
    out.extend_from_slice(key);
    out.extend_from_slice(value);
    out.resize(end, 0);
}

fn read_metadata<'a>(reader: &mut ByteReader<'a>) -> Option<(&'a [u8], &'a [u8])> {
    let key_len = usize::try_from(reader.u32()?).ok()?;
    let value_len = usize::try_from(reader.u32()?).ok()?;
    let (key, value) = (reader.bytes(key_len)?, reader.bytes(value_len)?);
    let padding = metadata_entry_bytes(key, value) - METADATA_HEADER_BYTES - key_len - value_len;
    reader.bytes(padding).map(|_| (key, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_entries_have_a_stable_encoding() {
        let mut tables = Tables::default();
        tables.set_metadata(&"key".into(), Some(b"v"));
        let put = tables.take_entries(false);
        assert_eq!(put, b"\x04\0\0\0\0\0\0\0\x03\0\0\0\x01\0\0\0keyv\0\0\0\0");
        assert_eq!(tables.take_entries(true).len() as u64, tables.listing_bytes());
        tables.set_metadata(&"key".into(), None);
        let delete = tables.take_entries(false);
        assert_eq!(delete, b"\x05\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0key\0\0\0\0\0");
        for len in 1..put.len() {
            assert!(Tables::default().replay(&put[..len]).is_err(), "truncated to {len}");
        }
        assert!(Tables::default().replay(&[6; 32]).is_err(), "unknown kind");
    }
}
