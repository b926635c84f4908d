//! Garbage collection: frees the oldest segment by moving or purging the data that pins it.
//!
//! A small log is copied forward as one checkpoint. The writer builds the copy from its current
//! index, so it cannot overtake a truncation or a deletion. A larger log must be purged by its
//! group. Segments are deleted oldest first, and only after their replacements are durable.

use std::cmp::Reverse;

use kontiki_raft::{Entry, Index};

use super::{
    GroupId, GroupReader,
    frames::{Body, FrameWriter},
    index::SharedIndex,
    section::Head,
};
use crate::LogError;

/// The largest log that is copied in preference to a snapshot.
const COPY_BYTES_MAX: u64 = 256 << 10;

/// The size of the copies in one frame. It bounds the delay for other writes.
const STEP_BYTES_MAX: u64 = 1 << 20;

/// The space per group that copies leave for votes on a full disk.
const VOTE_BYTES: u64 = 128;

#[derive(Debug)]
pub(super) struct Collector {
    index: SharedIndex,
    segment_bytes: u64,
    bytes_max: u64,
    pass: Option<Pass>,
    /// The current segment at the last check of `bytes_max`.
    limit_checked_in: u32,
}

/// One visit of all groups that pin the oldest segment.
#[derive(Clone, Copy, Debug)]
struct Pass {
    oldest: u32,
    /// The current segment when the pass began.
    began_in: u32,
    /// The next pin to visit, or `None` at the end.
    next: Option<(u32, GroupId)>,
    /// Whether an earlier pass failed to free the segment.
    is_retry: bool,
}

impl Collector {
    pub(super) fn new(index: SharedIndex, segment_bytes: u64, bytes_max: u64) -> Self {
        Self { index, segment_bytes, bytes_max, pass: None, limit_checked_in: 0 }
    }

    /// Returns whether more work is ready.
    pub(super) fn step(
        &mut self,
        frames: &mut FrameWriter,
        is_disk_full: bool,
        purges: &mut Vec<(GroupId, Index)>,
    ) -> Result<bool, LogError> {
        let current = frames.position.segment.number;
        if self.delete_oldest(frames)? {
            return Ok(true);
        }
        frames.finish()?;
        if std::mem::replace(&mut self.limit_checked_in, current) != current {
            self.enforce_limit(purges);
        }
        let Some(oldest) = self.segment_to_free(frames, is_disk_full) else { return Ok(false) };
        let restart = |is_retry| Pass { oldest, began_in: current, next: Some(FIRST), is_retry };
        let mut pass = match self.pass.filter(|pass| pass.oldest == oldest) {
            None => restart(false),
            Some(pass) if pass.next.is_some() => pass,
            Some(pass) if pass.began_in < current || is_disk_full => restart(true),
            Some(_) => return Ok(false),
        };
        let mut body = Body::default();
        while (body.len() as u64) < STEP_BYTES_MAX.min(self.segment_bytes / 8)
            && let Some(from) = pass.next
        {
            let pin = self.index.lock().pins().range(from..).next().copied();
            pass.next = pin.filter(|(segment, _)| *segment <= oldest).and_then(|pin| {
                self.release(pin.1, &pass, &mut body, purges);
                Some((pin.0, GroupId(pin.1.0.checked_add(1)?)))
            });
        }
        let has_copies = !body.is_empty();
        if has_copies && self.has_room_for(&body, frames) {
            frames.append(body, true)?;
        } else if has_copies {
            return Ok(false);
        }
        self.pass = Some(pass);
        Ok(has_copies)
    }

    /// Deletes the oldest segment if no group needs it.
    fn delete_oldest(&self, frames: &FrameWriter) -> Result<bool, LogError> {
        let mut index = self.index.lock();
        let needed = index.pins().first().map_or(u32::MAX, |(segment, _)| *segment);
        let needed = needed.min(frames.position.segment.number);
        let Some(oldest) = index.segments.first_entry().filter(|it| *it.key() < needed) else {
            return Ok(false);
        };
        let (segment, _) = oldest.remove();
        drop(index);
        let (disk, dir) = (&frames.maker.disk, &frames.maker.dir);
        disk.remove(&segment.path).map_err(LogError::io("remove", &segment.path))?;
        // A later segment must not disappear before this one.
        disk.sync_dir(dir).map_err(LogError::io("sync", dir))?;
        Ok(true)
    }

    /// Asks the largest groups to purge their logs if the live data exceeds half of the limit.
    /// Garbage may take the other half.
    fn enforce_limit(&self, purges: &mut Vec<(GroupId, Index)>) {
        let index = self.index.lock();
        let mut live = index.live_bytes();
        if live <= self.bytes_max / 2 {
            return;
        }
        let mut groups: Vec<_> = index.groups().iter().filter(|(_, log)| 0 < log.bytes).collect();
        groups.sort_by_key(|(_, log)| Reverse(log.bytes));
        for (&group, log) in groups {
            if live <= self.bytes_max / 8 * 3 {
                break;
            }
            live -= log.bytes;
            purges.push((group, log.next.prev()));
        }
    }

    /// Returns the oldest segment if the log has enough garbage to justify freeing it.
    fn segment_to_free(&self, frames: &FrameWriter, is_disk_full: bool) -> Option<u32> {
        let index = self.index.lock();
        let (&oldest, (_, oldest_bytes)) = index.segments.first_key_value()?;
        let total: u64 = index.segments.values().map(|(_, bytes)| bytes).sum();
        let live = index.live_bytes();
        let garbage = (total - frames.free_bytes()).saturating_sub(live);
        let tolerated = match is_disk_full {
            true => (live / 2).max(oldest_bytes / 2),
            false => live.max(2 * self.segment_bytes),
        };
        (oldest < frames.position.segment.number && tolerated < garbage).then_some(oldest)
    }

    /// Adds the section that unpins the oldest segment for `group`, or asks the group to purge.
    fn release(
        &self,
        group: GroupId,
        pass: &Pass,
        body: &mut Body,
        purges: &mut Vec<(GroupId, Index)>,
    ) {
        let index = self.index.lock();
        let Some(log) = index.get(group) else { return };
        let head = Head { start: Some(log.start.clone()), ..log.head() };
        let pinning = log.runs.iter().take_while(|run| run.place.segment <= pass.oldest);
        let Some(last_pinning) = pinning.last().map(|run| run.end().prev()) else {
            return body.push(group, head, &[]); // only the start of the log is that old
        };
        // A group that did not purge when asked may be stopped, or its entries uncommitted.
        let bytes_max = match pass.is_retry {
            true => RETRY_BYTES_MAX.min(self.segment_bytes),
            false => COPY_BYTES_MAX.min(self.segment_bytes / 16),
        };
        let is_small = log.bytes <= bytes_max;
        let (first, last) = (log.start.at.index.next(), log.next.prev());
        let reader = GroupReader { index: self.index.clone(), group, node: log.node };
        drop(index);
        let entries = match first <= last {
            true => is_small.then(|| reader.read(first..=last, usize::MAX).ok()).flatten(),
            false => Some(Vec::new()),
        };
        match entries {
            Some(entries) => {
                let entries: Vec<&Entry> = entries.iter().collect();
                body.push(group, Head { is_checkpoint: true, first, ..head }, &entries);
            }
            // A snapshot also replaces entries that have become unreadable.
            None => purges.push((group, last_pinning)),
        }
    }

    /// Whether the copies leave room for a vote from every group.
    fn has_room_for(&self, body: &Body, frames: &FrameWriter) -> bool {
        let votes = VOTE_BYTES * self.index.lock().groups().len() as u64;
        0 < frames.maker.spares.count()
            || 2 * body.len() as u64 + votes + BLOCKS_BYTES <= frames.free_bytes()
            || frames.maker.spares.fill().is_ok()
    }
}

/// The limit for copying a group that has not purged when asked. It must fit into one frame.
const RETRY_BYTES_MAX: u64 = 256 << 20;

/// The lowest possible pin.
const FIRST: (u32, GroupId) = (0, GroupId(0));

/// The padding that two frames may need.
const BLOCKS_BYTES: u64 = 2 * super::directory::BLOCK_BYTES;
