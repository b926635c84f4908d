//! A log that tells the ledger what is done to it.

use std::{mem, ops::RangeInclusive};

use kontiki::{LogFailure, LogWriter};
use kontiki_log::{Log, LogError};
use kontiki_raft::{EntryId, HardState, Index, WriteBatch};

/// A log, and what was done to it since the ledger last looked.
#[derive(Debug)]
pub(crate) struct WatchedLog {
    log: Log,
    done: Vec<Done>,
    /// So many writes were handed over and are not with the disk.
    waiting: usize,
}

/// What was done to a log.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Done {
    /// So many writes are with the disk, as one record.
    Record(usize),
    /// Of so many writes this term and vote are durable alone.
    HardState(usize, HardState),
    /// There was no room for them, either.
    HardStateTried(usize),
    /// All that was with the disk is durable.
    Synced,
    /// It has noted that it has lost entries.
    Lost,
    /// A purge up to the first one was tried, and the log begins after the second one.
    Purged(EntryId, Option<EntryId>),
}

impl WatchedLog {
    pub(crate) fn new(log: Log) -> Self {
        Self { log, done: Vec::new(), waiting: 0 }
    }

    /// It will be asked for one more write.
    pub(crate) fn expect_write(&mut self) {
        self.waiting += 1;
    }

    /// What was done since the last call, in order.
    pub(crate) fn take_done(&mut self) -> Vec<Done> {
        mem::take(&mut self.done)
    }
}

impl LogWriter for WatchedLog {
    fn write(&mut self, batches: &[WriteBatch]) -> Result<(), LogFailure> {
        let written = self.log.write(batches);
        if !matches!(written, Err(LogError::NoSpace { .. })) {
            self.waiting -= batches.len();
            self.done.push(Done::Record(batches.len())); // after a failure it may be there, too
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
