//! A section: one group's part of a frame.
//!
//! Every section repeats the replica's hard state and corruption status, and records where its log
//! ends. A later section therefore replaces everything but the entries of a lost one.

use std::{ops::RangeInclusive, sync::Arc};

use kontiki_disk::ByteReader;
use kontiki_raft::{Entry, EntryId, HardState, Index, Membership, NodeId, Payload, Term};

use crate::{
    codec::{put_len, put_u32, put_u64},
    record::{Start, StoredEntry, encode_entry, put_hard_state, read_hard_state, read_index},
};

const IS_CHECKPOINT: u32 = 1;
const HAS_START: u32 = 2;
const IS_DAMAGED: u32 = 4;

/// A run ends once it has this size, which bounds the overhead of reading one entry.
const RUN_BYTES: u32 = 64 << 10;

/// The fields that precede a section's entries.
#[derive(Clone, Debug)]
pub(super) struct Head {
    pub(super) node: NodeId,
    pub(super) hard_state: HardState,
    pub(super) damaged: Option<RangeInclusive<Index>>,
    /// Whether the section holds the replica's whole log, and so replaces all earlier sections.
    pub(super) is_checkpoint: bool,
    /// The start of the log, if it moves or is re-appended. Always present in a checkpoint.
    pub(super) start: Option<Start>,
    /// The index of the first entry. Existing entries from this index on are removed.
    pub(super) first: Index,
}

/// Consecutive entries of one term that are adjacent on disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct Run {
    pub(super) first: Index,
    pub(super) term: Term,
    pub(super) count: u32,
    pub(super) len: u32,
    /// The offset is relative to the section until the run is added to the index.
    pub(super) location: PayloadLocation,
}

/// A position in a frame's payload.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct PayloadLocation {
    pub(super) segment: u32,
    pub(super) offset: u32,
    pub(super) mask: u8,
}

impl Run {
    /// The index after the last entry.
    pub(super) fn end(&self) -> Index {
        Index(self.first.get() + u64::from(self.count))
    }

    /// Makes the run's offset absolute, given the position of its section.
    pub(super) fn in_section_at(self, section: PayloadLocation) -> Self {
        let offset = section.offset.saturating_add(self.location.offset);
        Self { location: PayloadLocation { offset, ..section }, ..self }
    }

    /// Removes the entries from `from` on, which must follow the first entry.
    pub(super) fn truncate(&mut self, from: Index) {
        let kept = u32::try_from(from.get() - self.first.get()).unwrap_or(u32::MAX);
        self.count = self.count.min(kept);
    }
}

/// The metadata of a section that the index needs.
#[derive(Debug)]
pub(super) struct Section {
    pub(super) head: Head,
    pub(super) runs: Vec<Run>,
    pub(super) memberships: Vec<(EntryId, Arc<Membership>)>,
}

impl Section {
    /// Appends a section to `buf`, whose length must be a multiple of 8.
    pub(super) fn encode(head: Head, entries: &[&Entry], buf: &mut Vec<u8>) -> Self {
        let begin = buf.len();
        put_u64(buf, head.node.get());
        put_hard_state(buf, head.hard_state);
        put_u64(buf, head.first.get());
        put_len(buf, entries.len());
        let flag = |is_set: bool, bit: u32| if is_set { bit } else { 0 };
        put_u32(
            buf,
            flag(head.is_checkpoint, IS_CHECKPOINT)
                | flag(head.start.is_some(), HAS_START)
                | flag(head.damaged.is_some(), IS_DAMAGED),
        );
        if let Some(damaged) = &head.damaged {
            put_u64(buf, damaged.start().get());
            put_u64(buf, damaged.end().get());
        }
        if let Some(start) = &head.start {
            start.encode_before_entries(buf);
        }
        let mut section = Self { head, runs: Vec::new(), memberships: Vec::new() };
        for entry in entries {
            let offset = buf.len() - begin;
            encode_entry(entry, buf);
            section.add(entry.id, offset, buf.len() - begin);
            if let Payload::Membership(membership) = &entry.payload {
                section.memberships.push((entry.id, Arc::clone(membership)));
            }
        }
        section
    }

    /// Returns `None` if `bytes` is not a valid section. Does not verify the entries' data.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = ByteReader::new(bytes);
        let (node, hard_state) = (NodeId(reader.u64()?), read_hard_state(&mut reader)?);
        let first = read_index(&mut reader).filter(|&first| Index::ZERO < first)?;
        let (count, flags) = (reader.u32()?, reader.u32()?);
        let (mut damaged, mut start) = (None, None);
        if flags & IS_DAMAGED != 0 {
            damaged = Some(read_index(&mut reader)?..=read_index(&mut reader)?);
        }
        if flags & HAS_START != 0 {
            start = Some(Start::decode_before_entries(&mut reader)?);
        }
        let is_checkpoint = flags & IS_CHECKPOINT != 0;
        let head = Head { node, hard_state, damaged, is_checkpoint, start, first };
        let mut section = Self { head, runs: Vec::new(), memberships: Vec::new() };
        for index in (first.get()..).take(count as usize).map(Index) {
            let offset = bytes.len() - reader.rest().len();
            let entry = StoredEntry::decode(index, &mut reader)?;
            entry.skip_padding(&mut reader)?;
            section.add(entry.id, offset, bytes.len() - reader.rest().len());
            section.memberships.extend(entry.membership()?.map(|found| (entry.id, found)));
        }
        reader.rest().is_empty().then_some(section)
    }

    /// Records an entry that occupies the bytes from `from` to `to` of the section.
    fn add(&mut self, id: EntryId, from: usize, to: usize) {
        // A larger frame is rejected before its sections are used.
        let [offset, len] = [from, to - from].map(|bytes| u32::try_from(bytes).unwrap_or(u32::MAX));
        match self.runs.last_mut() {
            Some(run) if run.term == id.term && run.len < RUN_BYTES => {
                run.count += 1;
                run.len = run.len.saturating_add(len);
            }
            _ => {
                let location = PayloadLocation { offset, ..PayloadLocation::default() };
                self.runs.push(Run { first: id.index, term: id.term, count: 1, len, location });
            }
        }
    }
}
