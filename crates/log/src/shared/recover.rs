//! Replays the segments, and attributes corruption to the groups that it affects.
//!
//! An intact segment is scanned like that of a standalone log. From its first error on, it is
//! salvaged instead: each section is located through either copy of its manifest, and verified
//! alone. If both copies are lost, every group may have lost a section.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use kontiki_disk::{
    Disk, Erasure, FRAME_ALIGN, RecycledFile, SEGMENT_HEADER_BYTES, Salvage, SalvagedFrame, Scan,
    SegmentHeader, Tail, frame_len, unmask,
};
use kontiki_raft::{StoreId, Term};

use super::{
    GroupId, Registration,
    directory::{self, BLOCK_BYTES, Listing, Manifest},
    frames::{MAGIC, Position, SEAL},
    index::{GroupLog, LogIndex},
    rewrite::is_rewritten,
    section::{PayloadLocation, Section},
};
use crate::{
    LogError,
    end::LogEnd,
    recover::{wipe, write_durably},
    recycling::Unerased,
    segment::{self, Segment},
};

/// The position at which the writer resumes.
#[derive(Debug)]
pub(super) enum End {
    /// Append to the last segment.
    Open(Position),
    /// Start a new segment with the given number, after the given frame.
    Closed(u32, u64),
}

/// A segment file. Its header is `None` if that or the table of a recycled segment is corrupt.
struct Opened {
    segment: Arc<Segment>,
    header: Option<SegmentHeader>,
    /// The number of the frame before the segment, if known.
    prev_seq: Option<u64>,
}

pub(super) struct Recovery<'a> {
    pub(super) index: &'a mut LogIndex,
    pub(super) registrations: &'a BTreeMap<GroupId, Registration>,
    pub(super) recorded_end: Option<LogEnd>,
    /// The corruption that was found.
    pub(super) corruption: Vec<LogError>,
    /// The intact segments that have old contents.
    pub(super) unerased: BTreeMap<u32, Unerased>,
}

impl Recovery<'_> {
    /// Replays the segments with these numbers, of which there is at least one.
    pub(super) fn run(
        &mut self,
        disk: &dyn Disk,
        dir: &Path,
        (store, seed): (StoreId, u64),
        numbers: &[u32],
    ) -> Result<End, LogError> {
        let open = |&number: &u32| self.open(disk, dir, (store, seed), number);
        let segments = numbers.iter().map(open).collect::<Result<Vec<_>, _>>()?;
        let (last, earlier) = segments.split_last().expect("at least one segment exists");
        for (opened, next) in earlier.iter().zip(&segments[1..]) {
            let is_adjacent = opened.segment.number + 1 == next.segment.number;
            if opened.prev_seq.is_some_and(is_rewritten) {
                self.replay_rewritten(opened)?;
            } else {
                let closed = self.replay(opened, next.prev_seq.filter(|_| is_adjacent))?;
                // After a failed sync, the disk can have old contents where the page cache has the
                // seal. The erasure would skip them, and then reveal them.
                if closed.is_sealed && self.unerased.contains_key(&opened.segment.number) {
                    closed.make_durable(&opened.segment)?;
                }
            }
            if !is_adjacent {
                self.lose_all(&opened.segment.path, "the next segment is missing");
            }
        }
        let mut replayed = self.replay(last, None)?;
        if is_rewritten(replayed.seq) {
            self.index.update_all(GroupLog::mark_rewritten);
            self.index.rewritten_upto = last.segment.number;
            (replayed.is_sealed, replayed.seq) = (true, 0);
        }
        let has_successor = self.recorded_end.is_some_and(|end| last.segment.number < end.segment);
        if replayed.is_sealed || has_successor {
            self.lose_all(&last.segment.path, "the next segment is missing");
            // The gap in the numbers lets later recoveries find the same loss.
            replayed.end = End::Closed(last.segment.number + 1, replayed.seq + 1);
        }
        self.index.update_all(GroupLog::finish_recovery);
        replayed.make_durable(&last.segment)?;
        if let End::Open(_) = replayed.end {
            self.unerased.entry(last.segment.number).and_modify(|open| open.sealed_at = None);
        }
        Ok(replayed.end)
    }

    fn open(
        &mut self,
        disk: &dyn Disk,
        dir: &Path,
        (store, seed): (StoreId, u64),
        number: u32,
    ) -> Result<Opened, LogError> {
        let path = segment::path(dir, number);
        let file = disk.open(&path).map_err(LogError::io("open", &path))?;
        let bytes = file.len().map_err(LogError::io("stat", &path))?;
        let salt = segment::salt(seed, store, number);
        let (mut header, table_crc, prev_seq) =
            match SegmentHeader::read_recyclable(&*file, &path, MAGIC) {
                Ok((header, table_crc)) => {
                    segment::check_identity(&header, &path, number, store)?;
                    let prev_seq = header.prev_frame_seq;
                    (Some(header), table_crc, Some(prev_seq))
                }
                Err(error) => {
                    self.record_corruption(error.into())?;
                    let first = Salvage::read(&*file, &path, salt)?.frames.into_iter().next();
                    let first = first.filter(|frame| frame.offset as u64 == SEGMENT_HEADER_BYTES);
                    (None, None, first.map(|frame| frame.spec.seq.saturating_sub(1)))
                }
            };
        let load = |(header, crc)| RecycledFile::load(Arc::clone(&file), &path, header, crc);
        let segment = match header.as_ref().zip(table_crc).map(load) {
            Some(Ok(view)) => Segment::recycled(number, path, view, salt),
            // Without the view, old contents count as corruption. Old headers have another salt.
            Some(Err(error)) => {
                self.record_corruption(error.into())?;
                header = None;
                Segment::new(number, path, file, salt)
            }
            None => Segment::new(number, path, file, salt),
        };
        let bytes = header.as_ref().map_or(bytes, |header| header.bytes);
        self.index.segments.insert(number, (segment.raw(), bytes));
        Ok(Opened { segment: Arc::new(segment), header, prev_seq })
    }

    /// Records corruption, and returns any other error.
    fn record_corruption(&mut self, error: LogError) -> Result<(), LogError> {
        if !error.is_damage() {
            return Err(error);
        }
        self.corruption.push(error);
        Ok(())
    }

    fn lose_all(&mut self, path: &Path, what: &str) {
        self.corruption.push(LogError::damaged(path, 0, what));
        self.index.update_all(GroupLog::lose_section);
    }

    /// The frame numbers of a rewritten segment are unrelated to those of the next segment, so only
    /// its seal shows that it is complete.
    fn replay_rewritten(&mut self, opened: &Opened) -> Result<(), LogError> {
        if !self.replay(opened, None)?.is_sealed {
            self.lose_all(&opened.segment.path, "the last frames of the segment are missing");
        }
        self.index.update_all(GroupLog::mark_rewritten);
        self.index.rewritten_upto = opened.segment.number;
        Ok(())
    }

    /// `end` is the number of the segment's last frame with sections, if the next segment has it.
    fn replay(&mut self, opened: &Opened, end: Option<u64>) -> Result<Replayed, LogError> {
        let Some(header) = &opened.header else {
            return self.salvage(&opened.segment, opened.prev_seq, end);
        };
        let mut position = Position {
            segment: Arc::clone(&opened.segment),
            segment_bytes: header.bytes,
            offset: SEGMENT_HEADER_BYTES,
            seq: header.prev_frame_seq,
            crc: header.prev_frame_crc,
            data_seq: header.prev_frame_seq,
            unrepeated: Vec::new(),
        };
        let (mut last_frame, mut is_sealed) = (None, false);
        let segment = &*opened.segment;
        let mut scan = Scan::new(&*segment.file, &segment.path, header);
        let scanned = loop {
            let frame = match scan.next_frame() {
                Ok(Some(frame)) => frame,
                Ok(None) => break scan.finish(),
                Err(error) => break Err(error),
            };
            let invalid = || LogError::damaged(&segment.path, frame.offset, "invalid frame");
            let manifests = directory::decode(&frame.spec.user, frame.mask, frame.payload);
            let manifest = manifests.and_then(|all| all.into_iter().next()).ok_or_else(invalid)?;
            let mut rest =
                &frame.payload[directory::end_in_frame(&frame.spec.user) - FRAME_ALIGN..];
            for (offset, listing) in manifest.sections() {
                let bytes = rest.split_off(..listing.len as usize).ok_or_else(invalid)?;
                let location =
                    PayloadLocation { segment: segment.number, offset, mask: frame.mask };
                let section = Section::decode(bytes).ok_or_else(invalid)?;
                self.apply(listing.group, section, location, segment)?;
            }
            let len = frame_len(frame.payload.len());
            (last_frame, is_sealed) = (Some((frame.offset, len)), frame.spec.kind == SEAL);
            position.advance(len, frame.crc, manifest);
        };
        let required = end.max(self.recorded_end_in(segment).map(|recorded| recorded.seq));
        match scanned {
            Ok(tail) if required.is_none_or(|required| required <= tail.seq) => {
                if segment.recycled.is_some() {
                    let (erasure, sealed_at) = (Erasure::new(header.bytes), Some(tail.offset));
                    self.unerased.insert(segment.number, Unerased { erasure, sealed_at });
                }
                let (seq, end, tail) = (position.seq, End::Open(position), Some(tail));
                return Ok(Replayed { end, seq, is_sealed, last_frame, tail });
            }
            Ok(tail) => {
                let what = "the last frames of the segment are missing";
                self.corruption.push(LogError::damaged(&segment.path, tail.offset, what));
            }
            Err(error) => self.record_corruption(error.into())?,
        }
        self.salvage(segment, Some(position.seq), end)
    }

    fn recorded_end_in(&self, segment: &Segment) -> Option<LogEnd> {
        self.recorded_end.filter(|recorded| recorded.segment == segment.number)
    }

    /// Salvages the intact sections of the frames after number `done`.
    fn salvage(
        &mut self,
        segment: &Segment,
        done: Option<u64>,
        end: Option<u64>,
    ) -> Result<Replayed, LogError> {
        let mut salvage = Salvage::read(&*segment.file, &segment.path, segment.salt)?;
        let recorded =
            self.recorded_end_in(segment).filter(|_| done.is_some_and(|done| !is_rewritten(done)));
        let exact = recorded.filter(|recorded| is_unwritten_from(recorded.offset, &salvage.bytes));
        let end = end.or(exact.map(|recorded| recorded.seq));
        let mut manifests = BTreeMap::new();
        for frame in &salvage.frames {
            let found = read_directory(&salvage, segment, frame).unwrap_or_default();
            manifests.extend(found.into_iter().map(|manifest| (manifest.seq, manifest)));
        }
        let mut last_seq = salvage.frames.last().map(|frame| frame.spec.seq);
        let is_torn = |frame: &SalvagedFrame| {
            let has_all = |manifest: &Manifest| {
                let read = |(at, listing)| read_section(&salvage, segment, manifest, at, listing);
                manifest.sections().map(read).all(|section| section.is_some())
            };
            frame.is_unfinished && !manifests.get(&frame.spec.seq).is_some_and(has_all)
        };
        if salvage.is_tail_corrupt {
            last_seq = last_seq.max(done).map(|seq| seq + 1);
        } else if salvage.frames.last().is_some_and(is_torn) {
            last_seq = salvage.frames.pop().map(|frame| frame.spec.seq.saturating_sub(1));
        }
        let end = end.or(last_seq).or(done).max(recorded.map(|recorded| recorded.seq)).unwrap_or(0);
        if done.is_none() && (salvage.is_tail_corrupt || !manifests.is_empty()) {
            self.lose_all(&segment.path, "the start of the segment is corrupt");
        }
        let mut next = done.map_or(0, |done| done + 1);
        for (&seq, manifest) in manifests.range(next..).take_while(|(seq, _)| **seq <= end) {
            if next < seq {
                self.lose_all(&segment.path, LOST_MANIFEST);
            }
            next = seq + 1;
            for (offset, listing) in manifest.sections() {
                let location =
                    PayloadLocation { segment: segment.number, offset, mask: manifest.mask };
                match read_section(&salvage, segment, manifest, offset, listing) {
                    Some(section) => self.apply(listing.group, section, location, segment)?,
                    None => self.index.update(listing.group, GroupLog::lose_section),
                }
            }
        }
        if next <= end {
            self.lose_all(&segment.path, LOST_MANIFEST);
        }
        let last = salvage.frames.last();
        Ok(Replayed {
            end: End::Closed(segment.number + 1, end),
            seq: end,
            is_sealed: last.is_some_and(|frame| frame.spec.kind == SEAL),
            last_frame: last.map(|frame| (frame.offset as u64, frame.len)),
            tail: None,
        })
    }

    fn apply(
        &mut self,
        group: GroupId,
        section: Section,
        location: PayloadLocation,
        segment: &Segment,
    ) -> Result<(), LogError> {
        // Only a replica's first checkpoint is written before it is registered.
        let registered = self.registrations.get(&group).map(|it| it.spec.node);
        if registered < Some(section.head.node) && section.head.hard_state.term != Term(0) {
            let what = format!("the registry has lost the record of a replica of {group}");
            return Err(LogError::damaged(&segment.path, location.offset.into(), what));
        }
        self.index.update(group, |log| log.apply(section, location));
        Ok(())
    }
}

const LOST_MANIFEST: &str = "a frame is lost together with its list of groups";

/// The result of replaying one segment.
struct Replayed {
    end: End,
    /// The number of the last frame.
    seq: u64,
    is_sealed: bool,
    /// The offset and length of the last frame.
    last_frame: Option<(u64, usize)>,
    /// `None` if the segment is corrupt.
    tail: Option<Tail>,
}

impl Replayed {
    /// Rewrites the last frame, which may exist only in the page cache, and erases a torn write.
    fn make_durable(&self, segment: &Segment) -> Result<(), LogError> {
        if let Some((offset, len)) = self.last_frame {
            let mut bytes = vec![0; len];
            if segment.file.read_at(offset, &mut bytes).is_ok() {
                write_durably(segment, offset, &bytes)?;
            }
        }
        self.tail.as_ref().map_or(Ok(()), |tail| wipe(segment, tail))
    }
}

/// Whether no frame starts at `offset` of a segment's `bytes`, or later. Zeros prove that only from
/// the start of a block, because the earlier part of the block may be the corrupt one.
fn is_unwritten_from(offset: u64, bytes: &[u8]) -> bool {
    let rest = usize::try_from(offset).ok().and_then(|offset| bytes.get(offset..));
    offset.is_multiple_of(BLOCK_BYTES)
        && rest.is_some_and(|rest| FRAME_ALIGN <= rest.len() && rest.iter().all(|&byte| byte == 0))
}

fn unmasked(salvage: &Salvage, salt: u32, mask: u8, at: usize, len: usize) -> Option<Vec<u8>> {
    let mut bytes = salvage.bytes.get(at..at.checked_add(len)?)?.to_vec();
    unmask(salt, mask, &mut bytes);
    Some(bytes)
}

fn read_directory(
    salvage: &Salvage,
    segment: &Segment,
    frame: &SalvagedFrame,
) -> Option<Vec<Manifest>> {
    let len = directory::end_in_frame(&frame.spec.user) - FRAME_ALIGN;
    let bytes = unmasked(salvage, segment.salt, frame.mask, frame.offset + FRAME_ALIGN, len)?;
    directory::decode(&frame.spec.user, frame.mask, &bytes)
}

fn read_section(
    salvage: &Salvage,
    segment: &Segment,
    manifest: &Manifest,
    offset: u32,
    listing: Listing,
) -> Option<Section> {
    let (at, len) = (offset as usize, listing.len as usize);
    let bytes = unmasked(salvage, segment.salt, manifest.mask, at, len)?;
    (crc32c::crc32c(&bytes) == listing.crc).then(|| Section::decode(&bytes))?
}
