//! Scans the data after a corrupt record to determine how far the log reached, its latest term and
//! vote, and which earlier entries can be trusted.
//!
//! An entry before the corruption may have been overwritten by a later record (§5.3). Keeping it
//! would resurrect a truncated entry, possibly in place of a committed one. An entry is therefore
//! kept only if all later records are accounted for and none overwrites it, or if it is known to be
//! committed and so cannot have been overwritten.

use std::sync::Arc;

use kontiki_disk::{DiskFile, FrameSpec, RecycledFile, SegmentHeader, find_survivors};
use kontiki_raft::{HardState, Index};

use crate::{
    LogError,
    corruption::CorruptLog,
    end::LogEnd,
    record::{CUT, ENTRIES, Head, RESET, SEAL},
    replay::{RecordBoundary, Replay},
    segment::{self, MAGIC, SegmentStart},
};

/// The result of scanning a corrupt log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Loss {
    /// The first entry that is lost or cannot be trusted.
    pub(crate) first: Index,
    /// The highest index that any surviving header or the end marker mentions.
    pub(crate) last: Index,
    /// The newest term and vote, and the highest commit index.
    pub(crate) hard_state: HardState,
}

pub(crate) fn scan_loss(
    corrupt: &CorruptLog<'_>,
    numbers: &[u32],
    before: &Replay,
) -> Result<Loss, LogError> {
    let mut scan_loss = LossScan {
        last: before.entries.last().index.max(before.hard_state.commit),
        hard_state: before.hard_state,
        lowest: before.entries.last().index.next(),
        next_seq: before.intact_end.map_or(1, |intact_end| intact_end.seq + 1),
        next_segment: before.intact_end.map_or(1, |intact_end| intact_end.segment),
        is_complete: before.intact_end.is_some(),
        is_sealed: false,
    };
    let begin = scan_loss.next_segment;
    for &number in numbers.iter().filter(|&&number| begin <= number) {
        scan_loss.is_complete &= number == scan_loss.next_segment;
        scan_loss.next_segment = number + 1;
        scan_loss.segment(corrupt, number, before.intact_end)?;
    }
    // A seal proves that a segment followed.
    scan_loss.is_complete &= !scan_loss.is_sealed;
    // Records that have left no trace may have overwritten entries too.
    if let Some(recorded) = LogEnd::read(&**corrupt.disk, corrupt.segments_dir, corrupt.store)
        && scan_loss.next_seq <= recorded.seq
    {
        scan_loss.is_complete = false;
        scan_loss.last = scan_loss.last.max(recorded.last);
    }
    let start = before.entries.start().index;
    let committed = before.hard_state.commit.max(start).next();
    let first =
        if scan_loss.is_complete { scan_loss.lowest } else { scan_loss.lowest.min(committed) };
    Ok(Loss {
        first: first.max(start.next()),
        last: scan_loss.last,
        hard_state: scan_loss.hard_state,
    })
}

struct LossScan {
    last: Index,
    hard_state: HardState,
    /// The lowest index that any scanned record wrote.
    lowest: Index,
    next_seq: u64,
    next_segment: u32,
    /// Whether each record so far is accounted for.
    is_complete: bool,
    is_sealed: bool,
}

impl LossScan {
    fn segment(
        &mut self,
        corrupt: &CorruptLog<'_>,
        number: u32,
        intact_end: Option<RecordBoundary>,
    ) -> Result<(), LogError> {
        let path = segment::path(corrupt.segments_dir, number);
        let file = corrupt.disk.open(&path).map_err(LogError::io("open", &path))?;
        let header =
            SegmentHeader::read_recyclable(&*file, &path, MAGIC).ok().filter(|(header, _)| {
                segment::check_identity(header, &path, number, corrupt.store).is_ok()
            });
        // Without the view, old contents count as unknown data. Old headers have another salt.
        let view = header.as_ref().and_then(|(header, table_crc)| {
            RecycledFile::load(Arc::clone(&file), &path, header, (*table_crc)?).ok()
        });
        let file: &dyn DiskFile = view.as_ref().map_or(&*file, |view| view);
        let header = header.map(|(header, _)| header);
        self.is_complete &= header.is_some();
        if let Some(start) = header.as_ref().and_then(|header| SegmentStart::decode(&header.user)) {
            self.observe(start.last.index, start.hard_state);
        }
        let salt = header.map_or_else(
            || segment::salt(corrupt.seed, corrupt.store, number), // valid if the seed is unchanged
            |header| header.salt,
        );
        let (seq, from) = match intact_end.filter(|intact_end| intact_end.segment == number) {
            Some(intact_end) => (intact_end.seq, intact_end.offset),
            None => (self.next_seq.saturating_sub(1), kontiki_disk::SEGMENT_HEADER_BYTES),
        };
        let found = find_survivors(file, &path, salt, seq, from)?;
        for frame in &found.frames {
            self.record(frame);
        }
        // Nonzero bytes after the last frame may be the remains of an unreadable record.
        self.is_complete &= found.used_end <= found.frames_end;
        Ok(())
    }

    fn record(&mut self, frame: &FrameSpec) {
        self.is_complete &= frame.seq == self.next_seq;
        self.next_seq = frame.seq + 1;
        self.is_sealed = frame.kind == SEAL;
        let Some(head) = Head::decode(&frame.user) else {
            self.is_complete = false;
            return;
        };
        let written = u64::from(head.count);
        self.observe(Index(head.first_index.prev().get() + written), head.hard_state);
        if frame.kind == CUT || (frame.kind == ENTRIES && 0 < written) {
            self.lowest = self.lowest.min(head.first_index);
        }
        // A reset discarded the earlier log, which conflicted with committed entries.
        self.is_complete &= frame.kind != RESET;
    }

    fn observe(&mut self, last: Index, state: HardState) {
        self.last = self.last.max(last).max(state.commit);
        let commit = self.hard_state.commit.max(state.commit);
        let newest = |state: &HardState| (state.term, state.voted_for.is_some());
        if newest(&self.hard_state) < newest(&state) {
            self.hard_state = state;
        }
        self.hard_state.commit = commit;
    }
}
