//! Replays records during recovery to rebuild the state of the log.

use std::sync::Arc;

use kontiki_disk::{
    ByteReader, DiskError, DiskFile, Frame, SEGMENT_HEADER_BYTES, Scan, SegmentHeader,
};
use kontiki_raft::{EntryId, HardState, Index, Membership};

use crate::{
    LogError,
    entries::Entries,
    record::{self, Head, Location, PAYLOAD_AT, Record, StoredEntry},
    recover::{RecoveryReport, Seal, SegmentEnd},
    segment::{Segment, SegmentStart},
};

/// A position between two records. Everything before it is intact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordBoundary {
    pub(crate) segment: u32,
    pub(crate) offset: u64,
    /// The sequence number and checksum of the preceding record.
    pub(crate) seq: u64,
    pub(crate) crc: u32,
}

/// The state of the log after the records replayed so far.
#[derive(Debug)]
pub(crate) struct Replay {
    pub(crate) entries: Entries,
    pub(crate) hard_state: HardState,
    /// While this is false, the segments before the first remaining one may be either purged or
    /// lost. A later start or reset record resolves that.
    pub(crate) is_start_known: bool,
    /// The first segment needed when that record was written. Earlier ones are leftovers. Later
    /// ones are kept even if they have no live entries, because the record may rely on them.
    pub(crate) start_segment: Option<u32>,
    /// The position after the last replayed record, excluding a seal. `None` until a valid segment
    /// header has been read.
    pub(crate) intact_end: Option<RecordBoundary>,
    pub(crate) report: RecoveryReport,
}

impl Replay {
    /// Creates the initial state for a cluster with the given bootstrap membership.
    pub(crate) fn new(genesis: Arc<Membership>, is_start_known: bool) -> Self {
        Self {
            entries: Entries::new(EntryId::ZERO, (EntryId::ZERO, genesis)),
            hard_state: HardState::default(),
            is_start_known,
            start_segment: None,
            intact_end: None,
            report: RecoveryReport::default(),
        }
    }

    /// Initializes the state from the header of the first segment.
    pub(crate) fn begin(
        &mut self,
        segment: &Segment,
        header: &SegmentHeader,
    ) -> Result<(), LogError> {
        let start = SegmentStart::decode(&header.user);
        let start =
            start.ok_or_else(|| LogError::damaged(&segment.path, 0, "invalid segment header"))?;
        let genesis = self.entries.membership_at(Index::ZERO);
        self.entries.start_at(start.last, genesis);
        self.hard_state = start.hard_state;
        self.intact_end = Some(RecordBoundary {
            segment: segment.number,
            offset: SEGMENT_HEADER_BYTES,
            seq: header.prev_frame_seq,
            crc: header.prev_frame_crc,
        });
        Ok(())
    }

    pub(crate) fn segment(
        &mut self,
        segment: Arc<Segment>,
        bytes: u64,
        header: &SegmentHeader,
    ) -> Result<SegmentEnd, LogError> {
        let (file, path): (&dyn DiskFile, _) = (&*segment.file, &segment.path);
        let mut is_sealed = false;
        let mut last_frame = None;
        let mut scan = Scan::new(file, path, header);
        let at_end = |replay: &Self, error: DiskError| {
            LogError::from(error).at(replay.entries.last().index.next())
        };
        while let Some(frame) = scan.next_frame().map_err(|error| at_end(self, error))? {
            last_frame = Some(frame.offset);
            if is_sealed {
                return Err(LogError::damaged(
                    path,
                    frame.offset,
                    "unexpected record after the seal",
                ));
            }
            is_sealed = frame.spec.kind == record::SEAL;
            let next = self.entries.last().index.next();
            self.record(&frame, segment.number)
                .map_err(|what| LogError::damaged(path, frame.offset, what).at(next))?;
            if !is_sealed {
                self.intact_end = Some(RecordBoundary {
                    segment: segment.number,
                    offset: frame.offset + (PAYLOAD_AT + frame.payload.len()) as u64,
                    seq: frame.spec.seq,
                    crc: frame.crc,
                });
            }
            self.report.records += 1;
            self.report.bytes += (PAYLOAD_AT + frame.payload.len()) as u64;
        }
        let tail = scan.finish().map_err(|error| at_end(self, error))?;
        self.entries.segments.insert(segment.number, segment.raw());
        let next_index = self.entries.last().index.next();
        let seal = (!is_sealed).then(|| Seal::new(&segment, &tail, self.hard_state, next_index));
        Ok(SegmentEnd { segment, bytes, tail, is_sealed, last_frame, seal })
    }

    /// Replays one record. The error describes why it is invalid.
    fn record(&mut self, frame: &Frame<'_>, segment: u32) -> Result<(), String> {
        let (record, hard_state) =
            record::decode(frame).ok_or("record has a valid checksum but invalid contents")?;
        match record {
            Record::Entries { head, entries } => self.entries(frame, segment, &head, entries)?,
            Record::HardState | Record::Seal => {}
            Record::Start(start) => self.start(start, segment)?,
            Record::Reset { start, head, entries } => {
                let known = self.entries.start();
                if self.is_start_known && start.at.index < known.index {
                    return Err(format!("reset to {} precedes the log start {known}", start.at));
                }
                if head.first_index != start.at.index.next() {
                    return Err(format!(
                        "first index {} does not follow the reset to {}",
                        head.first_index, start.at
                    ));
                }
                // The old entries are discarded, so the start is unknown until the whole record is
                // replayed.
                self.is_start_known = false;
                self.entries.reset(start.at, start.membership);
                self.entries(frame, segment, &head, entries)?;
                self.is_start_known = true;
                self.start_segment = Some(segment);
            }
            Record::Cut { first } => {
                self.rewind_to(first)?;
                self.entries.truncate(first);
            }
        }
        self.hard_state = hard_state.unwrap_or(self.hard_state);
        Ok(())
    }

    /// Handles a record that overwrites from `first`. While the start of the log is unknown, that
    /// index may precede the first remaining segment.
    fn rewind_to(&mut self, first: Index) -> Result<(), String> {
        let start = self.entries.start();
        if first <= start.index {
            if self.is_start_known || first == Index::ZERO {
                return Err(format!(
                    "record overwrites entry {first}, but the log starts after {start}"
                ));
            }
            self.entries.restart_at(first);
        }
        Ok(())
    }

    fn entries(
        &mut self,
        frame: &Frame<'_>,
        segment: u32,
        head: &Head,
        mut reader: ByteReader<'_>,
    ) -> Result<(), String> {
        let first = head.first_index;
        self.rewind_to(first)?;
        let last = self.entries.last();
        if last.index.next() < first {
            return Err(format!("entries between {last} and index {first} are missing"));
        }
        self.entries.truncate(first);
        let payload_len = frame.payload.len();
        for _ in 0..head.count {
            let last = self.entries.last();
            let index = last.index.next();
            let offset = PAYLOAD_AT + payload_len - reader.rest().len();
            let (entry, membership) = decode_entry(index, &mut reader)
                .ok_or_else(|| format!("cannot decode entry {index}"))?;
            if entry.id.term < last.term {
                return Err(format!(
                    "entry {} has a lower term than its predecessor {last}",
                    entry.id
                ));
            }
            let location = Location {
                term: entry.id.term,
                segment,
                offset: u32::try_from(frame.offset + offset as u64)
                    .map_err(|_| "segment size is 4 GiB or more")?,
                len: u32::try_from(entry.data.len()).map_err(|_| "entry size is 4 GiB or more")?,
                kind: entry.kind,
                mask: frame.mask,
            };
            self.entries.push(location, membership);
        }
        Ok(())
    }

    fn start(&mut self, start: record::Start, segment: u32) -> Result<(), String> {
        let known = self.entries.start();
        if start.at.index < known.index {
            if self.is_start_known {
                return Err(format!("start record {} precedes the log start {known}", start.at));
            }
            // A superseded start record. The entries that it kept were since overwritten or are
            // missing, and the latest start record determines which.
            return Ok(());
        }
        let is_placeholder = !self.is_start_known && start.at.index == known.index;
        if let Some(found) = self.entries.id(start.at.index)
            && found != start.at
            && !is_placeholder
        {
            return Err(format!("start record {} conflicts with log entry {found}", start.at));
        }
        self.entries.start_at(start.at, start.membership);
        self.is_start_known = true;
        self.start_segment = Some(self.entries.first_segment_after(start.at.index, segment));
        Ok(())
    }
}

type Decoded<'a> = (StoredEntry<'a>, Option<Arc<Membership>>);

fn decode_entry<'a>(index: Index, reader: &mut ByteReader<'a>) -> Option<Decoded<'a>> {
    let entry = StoredEntry::decode(index, reader)?;
    entry.skip_padding(reader)?;
    let membership = entry.membership()?;
    Some((entry, membership))
}

#[cfg(test)]
mod tests {
    use kontiki_disk::FrameSpec;
    use kontiki_raft::{Entry, NodeId, Payload, SnapshotMeta, WriteBatch};

    use super::*;
    use crate::record::{
        CUT, ENTRIES, HARD_STATE, Merged, RESET, SEAL, START, Start, encode_entry, mark,
    };

    fn replay() -> Replay {
        let genesis = Arc::new(Membership::of_voters([(NodeId(1), "a")]));
        let mut replay = Replay::new(Arc::clone(&genesis), false);
        replay.entries = Entries::new(EntryId::new(2, 1), (EntryId::ZERO, genesis));
        replay
    }

    fn replayed(spec: FrameSpec, payload: &[u8]) -> Result<(), String> {
        replay().record(&Frame { offset: 4096, crc: 1, mask: 0, spec, payload }, 1)
    }

    /// Returns an entries record, a reset record and a start record.
    fn records() -> [(FrameSpec, Vec<u8>); 3] {
        let membership = Arc::new(Membership::of_voters([(NodeId(1), "a"), (NodeId(2), "b")]));
        let payloads = [
            Payload::Blank,
            Payload::Command(vec![7; 9].into()),
            Payload::Membership(Arc::clone(&membership)),
        ];
        let entries: Vec<Entry> = (3..)
            .zip(payloads)
            .map(|(index, payload)| Entry::new(EntryId::new(index, 4), payload))
            .collect();
        let mut encoded = Vec::new();
        for entry in &entries {
            encode_entry(entry, &mut encoded);
        }
        let batches = [WriteBatch { hard_state: None, entries, ..WriteBatch::default() }];
        let spec = Merged::new(&batches).spec(5, HardState::default(), Index(3));

        let mut start = Vec::new();
        let at = EntryId::new(9, 4);
        let entry = Start { at, membership: (EntryId::new(5, 4), membership) };
        entry.encode(&mut start);
        let mut reset = Vec::new();
        entry.encode_before_entries(&mut reset);
        let first = Entry::new(EntryId::new(10, 4), Payload::Blank);
        encode_entry(&first, &mut reset);
        let meta = SnapshotMeta { last: at, membership: entry.membership.1 };
        let batches =
            [WriteBatch { entries: vec![first], reset_to: Some(meta), ..WriteBatch::default() }];
        let reset_spec = Merged::new(&batches).spec(5, HardState::default(), Index(3));
        [
            (spec, encoded),
            (reset_spec, reset),
            (mark(START, 5, HardState::default(), Index(3)), start),
        ]
    }

    /// Pitfall D15, applied to disk contents. A valid checksum does not imply valid contents, and
    /// no record may cause a panic.
    #[test]
    fn invalid_records_with_valid_checksums_never_panic() {
        for (spec, payload) in records() {
            assert_eq!(replayed(spec, &payload), Ok(()));
            for kind in [ENTRIES, HARD_STATE, START, SEAL, RESET, CUT, 0, 99] {
                drop(replayed(FrameSpec { kind, ..spec }, &payload));
                for len in 0..payload.len() {
                    drop(replayed(FrameSpec { kind, ..spec }, &payload[..len]));
                }
            }
            for value in [0, 1, 0x7F, 0x80, 0xFF] {
                for at in 0..payload.len() {
                    let mut payload = payload.clone();
                    payload[at..].iter_mut().take(8).for_each(|byte| *byte = value);
                    drop(replayed(spec, &payload));
                }
                for at in 0..spec.user.len() {
                    let mut spec = spec;
                    spec.user[at..].iter_mut().take(8).for_each(|byte| *byte = value);
                    drop(replayed(spec, &payload));
                }
            }
        }
    }

    #[test]
    fn an_entry_checksum_covers_its_index() {
        let (mut spec, payload) = records()[0].clone();
        spec.user[0] = 2; // one lower
        assert!(replayed(spec, &payload).unwrap_err().contains("cannot decode entry 2"));
    }
}
