//! An openraft log in memory.

use std::{
    collections::VecDeque,
    io,
    ops::{Bound, RangeBounds},
    sync::{Arc, Mutex},
};

use openraft::{storage::*, type_config::alias::*};

use super::T;

#[derive(Default)]
struct LogData {
    entries: VecDeque<EntryOf<T>>,
    vote: Option<VoteOf<T>>,
    purged: Option<LogIdOf<T>>,
}

impl LogData {
    fn before(&self, index: u64) -> usize {
        self.entries
            .front()
            .map_or(0, |first| index.saturating_sub(first.log_id.index) as usize)
            .min(self.entries.len())
    }
}

#[derive(Clone, Default)]
pub struct MemoryLog(Arc<Mutex<LogData>>);

impl RaftLogReader<T> for MemoryLog {
    async fn try_get_log_entries<R: RangeBounds<u64> + Send>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<EntryOf<T>>> {
        let log = self.0.lock().unwrap();
        let edge = |bound: Bound<&u64>, is_end: bool| match bound {
            Bound::Included(index) => log.before(index + u64::from(is_end)),
            Bound::Excluded(index) => log.before(index + u64::from(!is_end)),
            Bound::Unbounded => usize::from(is_end) * log.entries.len(),
        };
        Ok(log
            .entries
            .range(edge(range.start_bound(), false)..edge(range.end_bound(), true))
            .cloned()
            .collect())
    }
    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<T>>> {
        Ok(self.0.lock().unwrap().vote)
    }
}

impl RaftLogStorage<T> for MemoryLog {
    type LogReader = MemoryLog;
    async fn get_log_reader(&mut self) -> MemoryLog {
        MemoryLog(self.0.clone())
    }
    async fn get_log_state(&mut self) -> io::Result<LogState<T>> {
        let LogData { ref entries, purged, .. } = *self.0.lock().unwrap();
        Ok(LogState {
            last_purged_log_id: purged,
            last_log_id: entries.back().map(|entry| entry.log_id).or(purged),
        })
    }
    async fn save_vote(&mut self, vote: &VoteOf<T>) -> io::Result<()> {
        self.0.lock().unwrap().vote = Some(*vote);
        Ok(())
    }
    async fn append<I: IntoIterator<Item = EntryOf<T>> + Send>(
        &mut self,
        new: I,
        flushed: IOFlushed<T>,
    ) -> io::Result<()> {
        self.0.lock().unwrap().entries.extend(new);
        flushed.io_completed(Ok(()));
        Ok(())
    }
    async fn truncate_after(&mut self, last: Option<LogIdOf<T>>) -> io::Result<()> {
        let mut log = self.0.lock().unwrap();
        let keep = last.map_or(0, |last| log.before(last.index + 1));
        log.entries.truncate(keep);
        Ok(())
    }
    async fn purge(&mut self, upto: LogIdOf<T>) -> io::Result<()> {
        let mut log = self.0.lock().unwrap();
        let purged = log.before(upto.index + 1);
        log.entries.drain(..purged);
        log.purged = Some(upto);
        Ok(())
    }
}
