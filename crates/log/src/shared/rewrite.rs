//! Replaces a segment with a smaller file that holds only its live entries.
//!
//! This frees space without the cooperation of any group, and needs no more than one preallocated
//! segment. The file is written one frame at a time, and renamed over the segment once it is
//! durable.
//!
//! # Invariants
//!
//! - Only rewritten segments precede a rewritten segment.
//! - A rewritten segment holds only entries. Every group's log start and latest hard state are in a
//!   later, ordinary segment.

use std::{
    collections::BTreeMap,
    ops::RangeInclusive,
    path::{Path, PathBuf},
    sync::Arc,
};

use kontiki_disk::{DiskError, DiskFile, FileRemoval, SegmentHeader};
use kontiki_raft::{Entry, Index};

use super::{
    GroupId, GroupReader, PurgeRequest,
    frames::{Body, DATA, Position, SEAL, SegmentMaker},
    index::SharedIndex,
    section::{Head, Run},
};
use crate::{
    LogError,
    recover::write_durably,
    segment::{self, Segment},
};

/// The size of the entries in one frame. It bounds the delay for other writes.
const FRAME_BYTES: usize = 1 << 20;

/// Returns the number of the frame before rewritten segment `number`.
///
/// Recovery requires a segment to reach the frame that the next one starts after. A rewritten
/// segment has fewer frames, so its numbers lie above those of all later segments.
fn first_seq(number: u32) -> u64 {
    (1 << 62) - (u64::from(number) << 24)
}

/// Whether a frame number belongs to a rewritten segment.
pub(super) const fn is_rewritten(seq: u64) -> bool {
    1 << 61 <= seq
}

pub(super) fn temporary_path(dir: &Path) -> PathBuf {
    dir.join("rewrite.tmp")
}

/// The result of one step.
#[derive(Debug)]
pub(super) enum Progress {
    More,
    /// The file is complete.
    Done,
    /// Some entries are corrupt, so only a purge can free the segment.
    Unreadable(PurgeRequest),
}

#[derive(Debug)]
pub(super) struct Rewrite {
    index: SharedIndex,
    /// The segments whose entries are copied. The last one is replaced.
    sources: RangeInclusive<u32>,
    header: SegmentHeader,
    position: Position,
    /// The remaining groups, each with the next entry to copy.
    remaining: Vec<(GroupId, Index)>,
    copies: BTreeMap<GroupId, Vec<Run>>,
}

impl Rewrite {
    /// Creates the temporary file, from a preallocated segment if `uses_spare` is set.
    pub(super) fn begin(
        index: SharedIndex,
        maker: &SegmentMaker,
        sources: RangeInclusive<u32>,
        uses_spare: bool,
    ) -> Result<Self, LogError> {
        let (number, temporary) = (*sources.end(), temporary_path(&maker.dir));
        let seq = first_seq(number);
        let file: Arc<dyn DiskFile> = if uses_spare {
            let spare = maker.spares.take(0, true)?;
            let header = maker.header((number, seq), spare.bytes());
            spare.become_segment(&*maker.disk, &temporary, &header)?
        } else {
            maker.disk.create(&temporary).map_err(DiskError::making("create", &temporary))?
        };
        let header = maker.header((number, seq), 0);
        let path = segment::path(&maker.dir, number);
        let segment = Arc::new(Segment::new(number, path, file, header.salt));
        let remaining = index.lock().pinning(number).map(|(id, _)| (id, Index::ZERO)).collect();
        let position = Position::start(segment, u32::MAX.into(), seq);
        Ok(Self { index, sources, header, position, remaining, copies: BTreeMap::new() })
    }

    /// The number of the segment that is replaced.
    pub(super) fn number(&self) -> u32 {
        *self.sources.end()
    }

    /// Writes one frame. The groups may purge or truncate their logs between two steps.
    pub(super) fn step(&mut self) -> Result<Progress, LogError> {
        let mut body = Body::default();
        while body.len() < FRAME_BYTES
            && let Some((group, next)) = self.remaining.pop()
        {
            let index = self.index.lock();
            let Some(log) = index.get(group) else { continue };
            let Some(live) = log.entries_in(&self.sources) else { continue };
            let (first, last) = (next.max(*live.start()), *live.end());
            if last < first {
                continue;
            }
            let head = Head { first, ..log.head() };
            let reader = GroupReader { index: self.index.clone(), group, node: log.node };
            drop(index);
            let Ok(entries) = reader.read(first..=last, FRAME_BYTES) else {
                let request = PurgeRequest { group, upto: last, is_required: true };
                return Ok(Progress::Unreadable(request));
            };
            let entries: Vec<&Entry> = entries.iter().collect();
            body.push(group, head, &entries);
            self.remaining.push((group, Index(first.get() + entries.len() as u64)));
        }
        if !body.is_empty() {
            self.write(DATA, body, 0)?;
            return Ok(Progress::More);
        }
        while let Some(padding) = self.position.padding_to_repeat() {
            self.write(DATA, Body::default(), padding)?;
        }
        self.write(SEAL, Body::default(), 0)?;
        Ok(Progress::Done)
    }

    fn write(&mut self, kind: u8, body: Body, len_min: usize) -> Result<(), LogError> {
        let mut frame = self.position.lay_out(kind, body, len_min);
        assert!(self.position.try_encode(&mut frame), "a rewritten segment is not recycled");
        write_durably(&self.position.segment, self.position.offset, &frame.bytes)?;
        self.position.complete(frame, |group, section, location| {
            let runs = section.runs.into_iter().map(|run| run.in_section_at(location));
            self.copies.entry(group).or_default().extend(runs);
        });
        Ok(())
    }

    /// Replaces the segment with the complete file, and updates the index to the new locations.
    pub(super) fn install(self, maker: &mut SegmentMaker) -> Result<(), LogError> {
        let Self { index, sources, header, position, mut copies, .. } = self;
        let (segment, bytes) = (position.segment, position.offset);
        let (disk, dir, temporary) = (&maker.disk, &maker.dir, temporary_path(&maker.dir));
        segment.file.set_len(bytes).map_err(DiskError::making("truncate", &temporary))?;
        write_durably(&segment, 0, &SegmentHeader { bytes, ..header }.encode())?;
        let mut removal = FileRemoval::new(&**disk, dir);
        let renamed = removal.replace(&temporary, &segment.path);
        renamed.map_err(DiskError::making("rename", &temporary))?;
        // A later segment must not be replaced before this one.
        removal.sync().map_err(LogError::io("sync", dir))?;
        let (mut guard, number) = (index.lock(), segment.number);
        for group in guard.pinning(number).map(|(group, _)| group).collect::<Vec<_>>() {
            let runs = copies.remove(&group).unwrap_or_default();
            guard.update(group, |log| log.relocate(&sources, runs));
        }
        guard.rewritten_upto = guard.rewritten_upto.max(number);
        maker.recycling.on_replacement(number);
        let replaced = guard.segments.insert(number, (segment, bytes));
        // Closing the old file frees its blocks, which must not delay the readers.
        drop(guard);
        drop(replaced);
        Ok(())
    }
}
