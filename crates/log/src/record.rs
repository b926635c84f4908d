//! Log records: the meaning of a frame's kind, user bytes and payload.
//!
//! Layouts: `docs/internals/log-format.md`, "Records". A record is one group commit, so its hard
//! state and entries are persisted atomically (pitfall B5).

use std::sync::Arc;

use kontiki_disk::{ByteReader, FRAME_ALIGN, FRAME_USER_BYTES, Frame, FrameSpec};
use kontiki_raft::{
    Bytes, Entry, EntryId, HardState, Index, Membership, NodeId, Payload, SnapshotMeta, Term,
    WriteBatch,
};

use crate::codec::{decode_membership, encode_membership, put_len, put_u32, put_u64};

/// Entries, with an optional hard state.
pub(crate) const ENTRIES: u8 = 1;
/// A hard state without entries.
pub(crate) const HARD_STATE: u8 = 2;
/// A purge, which advances the start of the log.
pub(crate) const START: u8 = 3;
/// The end of a segment.
pub(crate) const SEAL: u8 = 4;
/// Discards the whole log and restarts it, optionally with entries.
pub(crate) const RESET: u8 = 5;
/// Truncates the log at an index, because the following records were corrupt.
pub(crate) const CUT: u8 = 6;

/// Set if the hard state in the user bytes is a new one.
const HAS_HARD_STATE: u8 = 1;

/// The size of the header that precedes an entry's data.
pub(crate) const ENTRY_HEADER_BYTES: usize = 24;

/// The part of that header before its checksum.
const COVERED_BYTES: usize = ENTRY_HEADER_BYTES - 4;

const NOOP: u8 = 1;
const COMMAND: u8 = 2;
const MEMBERSHIP: u8 = 3;
const SESSION: u8 = 4;

/// The user bytes of a frame.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Head {
    /// The index of the record's first entry, or the next index if it has no entries.
    pub(crate) first_index: Index,
    pub(crate) hard_state: HardState,
    pub(crate) count: u32,
}

impl Head {
    pub(crate) fn encode(&self) -> [u8; FRAME_USER_BYTES] {
        let mut user = Vec::with_capacity(FRAME_USER_BYTES);
        put_u64(&mut user, self.first_index.get());
        put_hard_state(&mut user, self.hard_state);
        put_u32(&mut user, self.count);
        put_u32(&mut user, 0); // the group ID, unused in this log
        user.try_into().expect("the fields fill the user bytes")
    }

    pub(crate) fn decode(user: &[u8; FRAME_USER_BYTES]) -> Option<Self> {
        let mut reader = ByteReader::new(user);
        Some(Self {
            first_index: read_index(&mut reader)?,
            hard_state: read_hard_state(&mut reader)?,
            count: reader.u32()?,
        })
    }
}

pub(crate) fn put_hard_state(buf: &mut Vec<u8>, state: HardState) {
    put_u64(buf, state.term.get());
    put_u64(buf, state.voted_for.map_or(0, NodeId::get)); // ids start at 1
    put_u64(buf, state.commit.get());
}

/// Reads an index, and rejects values of 2⁶² or more so that arithmetic cannot overflow.
pub(crate) fn read_index(reader: &mut ByteReader<'_>) -> Option<Index> {
    Some(Index(reader.u64()?)).filter(|index| index.get() < 1 << 62)
}

pub(crate) fn read_id(reader: &mut ByteReader<'_>) -> Option<EntryId> {
    Some(EntryId { index: read_index(reader)?, term: Term(reader.u64()?) })
}

pub(crate) fn read_hard_state(reader: &mut ByteReader<'_>) -> Option<HardState> {
    let term = Term(reader.u64()?);
    let voted_for = Some(NodeId(reader.u64()?)).filter(|id| id.get() != 0);
    let commit = Index(reader.u64()?);
    Some(HardState { term, voted_for, commit })
}

/// Several batches, merged into one equivalent update.
#[derive(Debug, Default)]
pub(crate) struct Merged<'a> {
    pub(crate) hard_state: Option<HardState>,
    pub(crate) entries: Vec<&'a Entry>,
    pub(crate) reset_to: Option<&'a SnapshotMeta>,
    pub(crate) is_repaired: bool,
}

impl<'a> Merged<'a> {
    /// # Panics
    ///
    /// Panics if the entries of a batch are not consecutive, or leave a gap after the previous
    /// batch.
    pub(crate) fn new(batches: &'a [WriteBatch]) -> Self {
        let mut merged = Self::default();
        for batch in batches {
            merged.hard_state = batch.hard_state.or(merged.hard_state);
            merged.is_repaired |= batch.is_repaired;
            if let Some(meta) = &batch.reset_to {
                merged.entries.clear(); // dropped before they were ever written
                merged.reset_to = Some(meta);
            }
            merged.put(&batch.entries);
        }
        merged
    }

    fn put(&mut self, entries: &'a [Entry]) {
        let Some(first) = entries.first() else { return };
        // A batch overwrites the entries of earlier batches from its first index on (§5.3).
        let kept = self.entries.partition_point(|entry| entry.id.index < first.id.index);
        self.entries.truncate(kept);
        for entry in entries {
            if let Some(last) = self.entries.last() {
                assert!(
                    entry.id.index == last.id.index.next() && last.id.term <= entry.id.term,
                    "entries must be consecutive: {} then {}",
                    last.id,
                    entry.id,
                );
            }
            self.entries.push(entry);
        }
    }

    pub(crate) const fn has_record(&self) -> bool {
        self.hard_state.is_some() || !self.entries.is_empty() || self.reset_to.is_some()
    }

    /// Returns the record's frame header, given the state before it.
    pub(crate) fn spec(&self, seq: u64, hard_state: HardState, next_index: Index) -> FrameSpec {
        let head = Head {
            first_index: self.entries.first().map_or(next_index, |entry| entry.id.index),
            hard_state: self.hard_state.unwrap_or(hard_state),
            count: u32::try_from(self.entries.len()).expect("the entry count fits in u32"),
        };
        FrameSpec {
            kind: match (self.reset_to, self.entries.is_empty()) {
                (Some(_), _) => RESET,
                (None, true) => HARD_STATE,
                (None, false) => ENTRIES,
            },
            flags: if self.hard_state.is_some() { HAS_HARD_STATE } else { 0 },
            seq,
            user: head.encode(),
        }
    }
}

/// The location of an entry in its segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Location {
    pub(crate) term: Term,
    pub(crate) segment: u32,
    /// The offset of the entry's header.
    pub(crate) offset: u32,
    /// The length of the entry's data.
    pub(crate) len: u32,
    pub(crate) kind: u8,
    /// The mask of the entry's frame.
    pub(crate) mask: u8,
}

impl Location {
    /// Returns the location of a written entry, and its membership if it has one.
    pub(crate) fn of(
        entry: &Entry,
        segment: u32,
        offset: u32,
        len: u32,
        mask: u8,
    ) -> (Self, Option<Arc<Membership>>) {
        let (kind, membership) = match &entry.payload {
            Payload::Blank => (NOOP, None),
            Payload::Command(_) => (COMMAND, None),
            Payload::Session(_) => (SESSION, None),
            Payload::Membership(membership) => (MEMBERSHIP, Some(Arc::clone(membership))),
        };
        (Self { term: entry.id.term, segment, offset, len, kind, mask }, membership)
    }

    /// Returns the size of the header and data on disk.
    pub(crate) fn stored_bytes(&self) -> u64 {
        ENTRY_HEADER_BYTES as u64 + u64::from(self.len)
    }
}

/// Appends an entry to the frame that `buf` holds so far. Returns the length of its data.
pub(crate) fn encode_entry(entry: &Entry, buf: &mut Vec<u8>) -> usize {
    let start = buf.len();
    buf.extend_from_slice(&[0; ENTRY_HEADER_BYTES]); // filled in below
    let (kind, checksum) = match &entry.payload {
        Payload::Blank => (NOOP, 0),
        Payload::Command(command) => {
            buf.extend_from_slice(command);
            // Keep the leader's checksum, so that verification is end-to-end.
            (COMMAND, entry.checksum)
        }
        Payload::Session(command) => {
            buf.extend_from_slice(command);
            (SESSION, entry.checksum)
        }
        Payload::Membership(membership) => {
            encode_membership(membership, buf);
            (MEMBERSHIP, crc32c::crc32c(&buf[start + ENTRY_HEADER_BYTES..]))
        }
    };
    let len = buf.len() - start - ENTRY_HEADER_BYTES;
    buf.resize(buf.len().next_multiple_of(8), 0);

    let mut fields = [0; COVERED_BYTES];
    fields[..4].copy_from_slice(&u32::try_from(len).expect("an entry fits in u32").to_le_bytes());
    fields[4..8].copy_from_slice(&checksum.to_le_bytes());
    fields[8..16].copy_from_slice(&entry.id.term.get().to_le_bytes());
    fields[16] = kind;
    let (covered, check) = buf[start..start + ENTRY_HEADER_BYTES].split_at_mut(COVERED_BYTES);
    covered.copy_from_slice(&fields);
    check.copy_from_slice(&header_check(entry.id.index, &fields).to_le_bytes());
    len
}

/// Returns the checksum of an entry's header, which also covers its index.
fn header_check(index: Index, fields: &[u8; COVERED_BYTES]) -> u32 {
    /// The checksum processes unaligned bytes one by one.
    #[repr(align(8))]
    struct Aligned([u8; 8 + COVERED_BYTES]);
    let mut bytes = Aligned([0; 8 + COVERED_BYTES]);
    bytes.0[..8].copy_from_slice(&index.get().to_le_bytes());
    bytes.0[8..].copy_from_slice(fields);
    crc32c::crc32c(&bytes.0)
}

/// An entry in its stored form.
#[derive(Debug)]
pub(crate) struct StoredEntry<'a> {
    pub(crate) id: EntryId,
    pub(crate) kind: u8,
    checksum: u32,
    pub(crate) data: &'a [u8],
}

impl<'a> StoredEntry<'a> {
    /// Decodes the next entry. Returns `None` if it is malformed or its index is not `index`.
    pub(crate) fn decode(index: Index, reader: &mut ByteReader<'a>) -> Option<Self> {
        let header = reader.bytes(ENTRY_HEADER_BYTES)?;
        let (covered, check) = header.split_first_chunk()?;
        if check != header_check(index, covered).to_le_bytes() {
            return None;
        }
        let mut fields = ByteReader::new(covered);
        let len = usize::try_from(fields.u32()?).ok()?;
        let checksum = fields.u32()?;
        let term = Term(fields.u64()?);
        let kind = fields.u8()?;
        let data = reader.bytes(len)?;
        Some(Self { id: EntryId { index, term }, kind, checksum, data })
    }

    /// Skips the padding that aligns the data to 8 bytes.
    pub(crate) fn skip_padding(&self, reader: &mut ByteReader<'_>) -> Option<()> {
        reader.bytes(self.data.len().next_multiple_of(8) - self.data.len()).map(|_| ())
    }

    /// Decodes the entry's membership. Returns `Some(None)` if it has none, and `None` if it is
    /// invalid.
    pub(crate) fn membership(&self) -> Option<Option<Arc<Membership>>> {
        match self.kind {
            NOOP | COMMAND | SESSION => Some(None),
            MEMBERSHIP => decode_membership(self.data).map(|found| Some(Arc::new(found))),
            _ => None,
        }
    }

    /// Converts to an entry whose command shares `data`. Returns `None` if it is corrupt.
    pub(crate) fn into_entry(self, data: Bytes) -> Option<Entry> {
        if crc32c::crc32c(&data) != self.checksum {
            return None;
        }
        let payload = match self.kind {
            NOOP if data.is_empty() => Payload::Blank,
            COMMAND => Payload::Command(data),
            SESSION => Payload::Session(data),
            MEMBERSHIP => Payload::Membership(Arc::new(decode_membership(&data)?)),
            _ => return None,
        };
        let checksum = if matches!(self.kind, COMMAND | SESSION) { self.checksum } else { 0 };
        Some(Entry { id: self.id, payload, checksum })
    }
}

/// The start of a compacted log, and the membership in effect there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Start {
    pub(crate) at: EntryId,
    pub(crate) membership: (EntryId, Arc<Membership>),
}

impl Start {
    /// Returns the start of a log that continues after a snapshot.
    pub(crate) fn after(meta: &SnapshotMeta) -> Self {
        Self { at: meta.last, membership: (meta.last, Arc::clone(&meta.membership)) }
    }

    pub(crate) fn encode(&self, buf: &mut Vec<u8>) {
        for id in [self.at, self.membership.0] {
            put_u64(buf, id.index.get());
            put_u64(buf, id.term.get());
        }
        let start = buf.len();
        put_u32(buf, 0);
        encode_membership(&self.membership.1, buf);
        let mut len = Vec::with_capacity(4);
        put_len(&mut len, buf.len() - start - 4);
        buf[start..start + 4].copy_from_slice(&len);
    }

    /// Like [`encode`](Self::encode), but pads the frame in `buf` so that entries can follow.
    pub(crate) fn encode_before_entries(&self, buf: &mut Vec<u8>) {
        self.encode(buf);
        buf.resize(buf.len().next_multiple_of(8), 0);
    }

    pub(crate) fn decode(reader: &mut ByteReader<'_>) -> Option<Self> {
        let at = read_id(reader)?;
        let membership_at = read_id(reader)?;
        let len = usize::try_from(reader.u32()?).ok()?;
        let membership = decode_membership(reader.bytes(len)?)?;
        Some(Self { at, membership: (membership_at, Arc::new(membership)) })
    }

    pub(crate) fn decode_before_entries(reader: &mut ByteReader<'_>) -> Option<Self> {
        let before = reader.rest().len();
        let start = Self::decode(reader)?;
        let len = before - reader.rest().len();
        reader.bytes(len.next_multiple_of(8) - len)?;
        Some(start)
    }
}

/// Returns the header of a record that restarts a corrupt log. It always includes the hard state.
pub(crate) fn fresh(kind: u8, seq: u64, hard_state: HardState, next_index: Index) -> FrameSpec {
    FrameSpec { flags: HAS_HARD_STATE, ..mark(kind, seq, hard_state, next_index) }
}

/// Returns the header of a record without entries.
pub(crate) fn mark(kind: u8, seq: u64, hard_state: HardState, next_index: Index) -> FrameSpec {
    let head = Head { first_index: next_index, hard_state, count: 0 };
    FrameSpec { kind, flags: 0, seq, user: head.encode() }
}

/// A decoded record.
#[derive(Debug)]
pub(crate) enum Record<'a> {
    Entries { head: Head, entries: ByteReader<'a> },
    HardState,
    Start(Start),
    Reset { start: Start, head: Head, entries: ByteReader<'a> },
    Cut { first: Index },
    Seal,
}

/// Decodes a frame's record, and its hard state if that is new. Returns `None` if the frame has
/// invalid contents despite its valid checksum.
pub(crate) fn decode<'a>(frame: &Frame<'a>) -> Option<(Record<'a>, Option<HardState>)> {
    let head = Head::decode(&frame.spec.user)?;
    let record = match frame.spec.kind {
        ENTRIES => Record::Entries { head, entries: ByteReader::new(frame.payload) },
        HARD_STATE => Record::HardState,
        START => Record::Start(Start::decode(&mut ByteReader::new(frame.payload))?),
        RESET => {
            let mut entries = ByteReader::new(frame.payload);
            let start = Start::decode_before_entries(&mut entries)?;
            Record::Reset { start, head, entries }
        }
        SEAL => Record::Seal,
        CUT => Record::Cut { first: head.first_index },
        _ => return None,
    };
    let has_hard_state = frame.spec.flags & HAS_HARD_STATE != 0;
    Some((record, has_hard_state.then_some(head.hard_state)))
}

/// The offset of the payload within a frame.
pub(crate) const PAYLOAD_AT: usize = FRAME_ALIGN;
