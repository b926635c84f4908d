//! Reads one group's entries from any thread.

use std::{ops::RangeInclusive, sync::Arc};

use kontiki_disk::{ByteReader, unmask};
use kontiki_raft::{Bytes, Entry, EntryId, Index, NodeId};

use super::{GroupId, index::SharedIndex, section::Run};
use crate::{LogError, record::StoredEntry, segment::Segment};

/// Reads one replica's entries, concurrently with the writer.
#[derive(Clone, Debug)]
pub struct GroupReader {
    pub(super) index: SharedIndex,
    pub(super) group: GroupId,
    pub(super) node: NodeId,
}

impl GroupReader {
    /// Returns consecutive entries from the start of `range`: at least one, and otherwise at most
    /// `bytes_max` bytes.
    ///
    /// # Errors
    ///
    /// Fails if the first entry is not in the log, or if an entry is corrupt or unreadable.
    pub fn read(
        &self,
        range: RangeInclusive<Index>,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, LogError> {
        let (mut entries, mut bytes) = (Vec::new(), 0);
        for (run, segment) in self.locate(&range, bytes_max)? {
            let found = read_run(&run, &segment, &range).inspect_err(|_| {
                let at = run.first.max(*range.start());
                self.index.lock().update(self.group, |log| log.mark_corrupt(at));
            });
            for entry in found? {
                bytes += entry.byte_len();
                if bytes_max < bytes && !entries.is_empty() {
                    return Ok(entries);
                }
                entries.push(entry);
            }
        }
        Ok(entries)
    }

    fn locate(
        &self,
        range: &RangeInclusive<Index>,
        bytes_max: usize,
    ) -> Result<Vec<(Run, Arc<Segment>)>, LogError> {
        let (guard, index) = (self.index.lock(), *range.start());
        let Some(log) = guard.get(self.group).filter(|log| log.node == self.node) else {
            return Err(LogError::NotInLog { index, last: EntryId::ZERO });
        };
        if index <= log.start.at.index {
            return Err(LogError::Purged { index, log_start: log.start.at });
        }
        if log.next <= index || range.is_empty() {
            return Err(LogError::NotInLog { index, last: log.last() });
        }
        let (mut found, mut bytes) = (Vec::new(), 0);
        for run in log.runs.range(log.runs.partition_point(|run| run.end() <= index)..) {
            if *range.end() < run.first || bytes_max < bytes {
                break;
            }
            // Most of the first run may precede the range.
            bytes += if found.is_empty() { 0 } else { run.len as usize };
            found.push((*run, Arc::clone(&guard.segments[&run.location.segment].0)));
        }
        Ok(found)
    }
}

/// Returns the entries of `run` that are in `range`.
fn read_run(
    run: &Run,
    segment: &Segment,
    range: &RangeInclusive<Index>,
) -> Result<Vec<Entry>, LogError> {
    let (path, offset) = (&segment.path, u64::from(run.location.offset));
    let mut bytes = vec![0; run.len as usize];
    segment.file.read_at(offset, &mut bytes).map_err(LogError::io("read", path))?;
    unmask(segment.salt, run.location.mask, &mut bytes);
    let bytes = Bytes::from(bytes);
    let (mut reader, mut entries) = (ByteReader::new(&bytes), Vec::new());
    for index in (run.first.get()..run.end().get()).map(Index).take_while(|at| at <= range.end()) {
        let corrupt = || {
            LogError::damaged(path, offset, "entry failed checksum or header validation").at(index)
        };
        let stored = StoredEntry::decode(index, &mut reader).ok_or_else(corrupt)?;
        stored.skip_padding(&mut reader).ok_or_else(corrupt)?;
        if range.contains(&index) {
            let data = bytes.slice_ref(stored.data);
            let entry = stored.into_entry(data).filter(|entry| entry.id.term == run.term);
            entries.push(entry.ok_or_else(corrupt)?);
        }
    }
    Ok(entries)
}
