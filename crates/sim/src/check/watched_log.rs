//! A log wrapper that records operations for the invariant checker.

use std::{borrow::Borrow, mem, ops::RangeInclusive};

use kontiki::{LogFailure, LogWriter};
use kontiki_log::{Log, LogError, RecyclingGate};
use kontiki_raft::{EntryId, HardState, Index, WriteBatch};

/// A log and its unchecked operations.
#[derive(Debug)]
pub(crate) struct WatchedLog {
    log: Log,
    done: Vec<Done>,
    /// The number of submitted writes that are not written yet.
    waiting: usize,
}

/// An operation on the log.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Done {
    /// This many writes were written as one record.
    Record(usize),
    /// Of this many writes, only the term and vote are durable.
    HardState(usize, HardState),
    /// The term and vote did not fit either.
    HardStateTried(usize),
    /// All written records are durable.
    Synced,
    /// The log has recorded a loss of entries.
    Lost,
    /// The requested purge position, and the resulting start of the log.
    Purged(EntryId, Option<EntryId>),
}

impl WatchedLog {
    pub(crate) fn new(log: Log) -> Self {
        Self { log, done: Vec::new(), waiting: 0 }
    }

    /// Counts a submitted write.
    pub(crate) fn expect_write(&mut self) {
        self.waiting += 1;
    }

    /// Returns the operations since the last call, in order.
    pub(crate) fn take_done(&mut self) -> Vec<Done> {
        mem::take(&mut self.done)
    }
}

impl Borrow<Log> for WatchedLog {
    fn borrow(&self) -> &Log {
        &self.log
    }
}

impl LogWriter for WatchedLog {
    fn write(&mut self, batches: &[WriteBatch]) -> Result<(), LogFailure> {
        let written = self.log.write(batches);
        if !matches!(written, Err(LogError::NoSpace { .. })) {
            self.waiting -= batches.len();
            self.done.push(Done::Record(batches.len())); // a failed write may be on disk too
        }
        Ok(written?)
    }

    fn write_hard_state(&mut self, state: HardState) -> Result<bool, LogFailure> {
        let written = LogWriter::write_hard_state(&mut self.log, state);
        match written {
            Ok(true) => {
                self.done.push(Done::Synced); // the record before it is durable first
                self.done.push(Done::HardState(self.waiting, state));
            }
            Ok(false) => {}
            Err(_) => self.done.push(Done::HardStateTried(self.waiting)),
        }
        written
    }

    fn sync(&mut self) -> Result<(), LogFailure> {
        self.log.sync()?;
        self.done.push(Done::Synced);
        Ok(())
    }

    fn probe(&mut self) -> Result<(), LogFailure> {
        Ok(self.log.probe()?)
    }

    fn record_end(&mut self) -> Result<(), LogFailure> {
        Ok(self.log.record_end()?)
    }

    fn erase_purged(&mut self) -> Result<bool, LogFailure> {
        Ok(self.log.erase_purged()?)
    }

    fn recycling_gate(&self) -> Option<RecyclingGate> {
        Some(self.log.recycling_gate())
    }

    fn note_lost(&mut self, entries: RangeInclusive<Index>) -> Result<(), LogFailure> {
        LogWriter::note_lost(&mut self.log, entries)?;
        self.done.push(Done::Lost);
        Ok(())
    }

    fn purge(&mut self, upto: EntryId) -> Result<EntryId, LogFailure> {
        let purged = self.log.purge(upto);
        self.done.push(Done::Purged(upto, purged.as_ref().ok().copied()));
        Ok(purged?)
    }
}
