//! The logic of the log thread, independent of threading.
//!
//! The worker uses group commit: it writes all queued batches as one record and syncs once.
//!
//! When the disk is full, entries wait for space. Terms and votes need no space and are persisted
//! immediately, because the cluster may need this node's vote to elect a leader. A backlog
//! that exceeds the free space is written in parts, which the node can then apply and purge.

use std::{error::Error, ops::RangeInclusive, time::Duration};

use kontiki_log::LogError;
use kontiki_raft::{Bytes, EntryId, Index, LogWrite, Timestamp, WriteTicket};

use super::{
    queue::Waiting,
    reserve::{LogReserve, SpacePressure},
};
use crate::{LogFailure, LogWriter, storage::Upkeep};

/// A job for the log. The protocol's limit on in-flight entries bounds the queue.
#[derive(Debug)]
#[expect(clippy::exhaustive_enums, reason = "a driver must handle every job")]
pub enum LogJob {
    /// Write a batch.
    Write(LogWrite),
    /// Record that these acknowledged entries were lost.
    Lost(RangeInclusive<Index>),
    /// Purge entries up to this one.
    Purge(EntryId),
    /// Let the entries up to this index use the disk reserve. They were applied early, so no snapshot
    /// can free space until they are written.
    Expedite(Index),
    /// Check that the disk of an idle log responds.
    Probe,
}

/// The result of a [`LogJob`].
#[derive(Debug)]
#[expect(clippy::exhaustive_enums, reason = "a driver must handle every event")]
pub enum LogEvent {
    /// Writes are durable.
    Persisted {
        /// Identifies the durable writes.
        ticket: WriteTicket,
        /// The last written index, if any entries were written.
        last: Option<Index>,
    },
    /// The log failed and accepts no more jobs.
    Failed {
        /// The ticket of the failed write, if a write failed.
        ticket: Option<WriteTicket>,
        /// The underlying error.
        error: LogFailure,
    },
    /// The log was purged.
    Purged {
        /// The last purged entry.
        upto: EntryId,
    },
    /// The disk became full, or space became available.
    Space {
        /// Whether the disk is full.
        is_full: bool,
    },
    /// The disk is small for the log, or has ceased to be.
    Pressure(SpacePressure),
    /// The disk has responded to a probe.
    Probed,
}

/// The next step for the caller of [`LogWorker::step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "a driver must handle every variant")]
pub enum LogNext {
    /// Wait for a job.
    Wait,
    /// Step again to sync the written data.
    Sync,
    /// The disk is full. Step again on the next job, or after [`FULL_RETRY`].
    Retry,
    /// The log has failed. Do not step again.
    Stop,
}

/// The retry interval for writes to a full disk.
pub const FULL_RETRY: Duration = Duration::from_millis(200);

/// A log records its end after this long without a write.
pub(crate) const IDLE_AFTER: Duration = Duration::from_secs(1);

/// A log erases its purged data after this long without a write.
pub(crate) const ERASE_AFTER: Duration = Duration::from_secs(60);

/// The maximum size of the entries in one write. The rest waits for the next write, which keeps
/// each sync to a few milliseconds on a typical disk.
pub(crate) const WRITE_BYTES_MAX: usize = 8 << 20;

/// Writes, syncs and purges a log, one step at a time.
#[derive(Debug)]
pub struct LogWorker<L> {
    log: L,
    waiting: Waiting,
    /// Data that is written but not synced yet.
    unsynced: Option<Unsynced>,
    /// Whether the next step probes the disk. That blocks like a sync.
    is_probing: bool,
    /// Whether entries wait for space.
    is_full: bool,
    is_reported_full: bool,
    reserve: Option<LogReserve>,
    /// The number of batches to write next, if the whole queue did not fit.
    part_count: Option<usize>,
    /// The last purge whose failure was logged.
    failed_purge: Option<EntryId>,
    has_failed: bool,
    /// The bytes written since log maintenance was last requested.
    bytes_since_maintenance: usize,
    /// Whether the log has grown since `idle_at` was set.
    has_grown: bool,
    /// When to record the end of the log, unless it grows first.
    idle_at: Option<Timestamp>,
    erasure: Erasure,
}

/// When the log erases its purged data.
#[derive(Clone, Copy, Debug)]
enum Erasure {
    /// The log has just been opened or has grown, which restarts the delay.
    Postponed,
    DueAt(Timestamp),
    Done,
}

#[derive(Debug)]
struct Unsynced {
    ticket: WriteTicket,
    last: Option<Index>,
}

/// A fatal log error, with the ticket of the failed write, if any.
struct Failed(Option<WriteTicket>, LogFailure);

impl<L: LogWriter> LogWorker<L> {
    /// Creates an idle worker.
    pub fn new(log: L) -> Self {
        Self {
            log,
            waiting: Waiting::default(),
            unsynced: None,
            is_probing: false,
            is_full: false,
            is_reported_full: false,
            reserve: None,
            part_count: None,
            failed_purge: None,
            has_failed: false,
            bytes_since_maintenance: 0,
            has_grown: false,
            idle_at: None,
            erasure: Erasure::Postponed,
        }
    }

    /// Enables the disk reserve, if the log can measure its space. The caller must then call
    /// [`on_interval`](Self::on_interval) once per `REMINDER_INTERVAL`.
    pub(crate) fn enable_reserve(&mut self, needs_no_space: fn(&Bytes) -> bool) {
        self.reserve = Some(LogReserve::new(needs_no_space));
    }

    pub(crate) fn has_reserve(&self) -> bool {
        self.reserve.is_some()
    }

    /// Measures the disk, which other files may have filled or freed, and repeats a purge request.
    pub(crate) fn on_interval(&mut self, is_upkeep_full: bool, events: &mut Vec<LogEvent>) {
        self.reserve.iter_mut().for_each(LogReserve::on_interval);
        self.measure(is_upkeep_full, events);
    }

    fn measure(&mut self, is_upkeep_full: bool, events: &mut Vec<LogEvent>) {
        let Some(reserve) = &mut self.reserve else { return };
        let Some(space) = self.log.adapt_to_disk(reserve.is_reached()) else {
            self.reserve = None; // a custom log
            return;
        };
        let has_failed = self.is_full || is_upkeep_full;
        let pressure = reserve.on_measured(space, self.waiting.bytes as u64, has_failed);
        events.extend(pressure.map(LogEvent::Pressure));
        self.set_full(self.is_full, events);
    }

    /// Returns the underlying log. The worker does not track writes made through it.
    pub fn log(&mut self) -> &mut L {
        &mut self.log
    }

    /// Queues a job for the next step.
    pub fn add(&mut self, job: LogJob) {
        self.waiting.add(job);
    }

    /// Returns whether the next write has capacity for more jobs.
    pub fn has_room(&self) -> bool {
        self.waiting.bytes < WRITE_BYTES_MAX
    }

    /// Returns whether the log has failed.
    pub fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Returns whether at least `after_bytes` were written since this last returned `true`, which
    /// means that segment preallocation is due.
    pub fn takes_upkeep(&mut self, after_bytes: usize) -> bool {
        let is_due = after_bytes <= self.bytes_since_maintenance;
        if is_due {
            self.bytes_since_maintenance = 0;
        }
        is_due
    }

    /// Records the end of the log once it has stopped growing. Call this before waiting for a job,
    /// and again at the returned time.
    pub fn record_end_if_idle(&mut self, now: Timestamp) -> Option<Timestamp> {
        if std::mem::take(&mut self.has_grown) {
            self.idle_at = Some(now + IDLE_AFTER);
        } else if self.idle_at.take_if(|at| *at <= now).is_some() {
            self.record_end();
        }
        self.idle_at
    }

    /// Takes one step of erasing purged data once the log has not grown for `delay`. Call this before
    /// waiting for a job, and again at the returned time.
    pub(crate) fn erase_if_idle(&mut self, now: Timestamp, delay: Duration) -> Option<Timestamp> {
        self.erasure = match self.erasure {
            Erasure::Postponed => Erasure::DueAt(now + delay),
            Erasure::DueAt(at) if at <= now => match self.erase_purged() {
                Some(true) => Erasure::DueAt(now),
                Some(false) => Erasure::Done,
                None => Erasure::DueAt(now + delay),
            },
            waiting => waiting,
        };
        if let Erasure::DueAt(at) = self.erasure { Some(at) } else { None }
    }

    /// Returns whether more may remain to be erased, or `None` if the log cannot erase now.
    fn erase_purged(&mut self) -> Option<bool> {
        if self.has_failed {
            return Some(false);
        }
        // A write that waits for space becomes durable only through `step`, which reports it.
        if self.unsynced.is_some() {
            return None;
        }
        self.log.erase_purged().inspect_err(|error| warn_not_erased(&**error)).ok()
    }

    /// Records the end of the log, and erases its purged data. Call this at shutdown.
    pub(crate) fn close(&mut self) {
        self.record_end();
        while self.erase_purged() == Some(true) {}
    }

    fn on_growth(&mut self) {
        self.has_grown = true;
        self.erasure = Erasure::Postponed;
    }

    /// Records the end of the log.
    pub fn record_end(&mut self) {
        if !self.has_failed
            && let Err(error) = self.log.record_end()
        {
            warn_end_not_recorded(&*error);
        }
    }

    /// Performs one blocking operation: syncs written data if there is any, or writes all queued
    /// batches. Also runs pending purges.
    pub fn step(&mut self, events: &mut Vec<LogEvent>) -> LogNext {
        if self.has_failed {
            return LogNext::Stop;
        }
        self.advance(events).unwrap_or_else(|Failed(ticket, error)| {
            self.has_failed = true;
            events.push(LogEvent::Failed { ticket, error });
            LogNext::Stop
        })
    }

    fn advance(&mut self, events: &mut Vec<LogEvent>) -> Result<LogNext, Failed> {
        if std::mem::take(&mut self.is_probing) {
            match self.log.probe() {
                Err(error) if !is_no_space(&*error) => return Err(Failed(None, error)),
                Ok(()) | Err(_) => events.push(LogEvent::Probed),
            }
        }
        let has_synced = self.unsynced.is_some();
        if let Some(Unsynced { ticket, last }) = self.unsynced.take() {
            match self.log.sync() {
                Ok(()) => {
                    self.on_growth();
                    events.push(LogEvent::Persisted { ticket, last });
                }
                // Some file systems report a full disk only at sync time. Retry the sync later.
                Err(error) if is_no_space(&*error) => {
                    self.unsynced = Some(Unsynced { ticket, last });
                    return self.on_disk_full(events);
                }
                Err(error) => return Err(Failed(Some(ticket), error)),
            }
        }
        // On a full disk, purge first to free space.
        let is_its_turn = has_synced || self.is_full || self.waiting.batches.is_empty();
        if is_its_turn && let Some(upto) = self.waiting.purge.take() {
            self.purge(upto, events)?;
        }
        self.write(events)
    }

    fn write(&mut self, events: &mut Vec<LogEvent>) -> Result<LogNext, Failed> {
        if let Some(lost) = self.waiting.lost.take() {
            match self.log.note_lost(lost.clone()) {
                Ok(()) => {}
                Err(error) if is_no_space(&*error) => self.waiting.lost = Some(lost),
                Err(error) => return Err(Failed(self.waiting.ticket.take(), error)),
            }
        }
        if self.waiting.batches.is_empty() {
            self.set_full(false, events);
            self.is_probing = std::mem::take(&mut self.waiting.is_probe_due);
            let idle = if self.waiting.purge.is_some() { LogNext::Retry } else { LogNext::Wait };
            return Ok(if self.is_probing { LogNext::Sync } else { idle });
        }
        // The write examines the disk too, and the node measures how long it takes.
        if std::mem::take(&mut self.waiting.is_probe_due) {
            events.push(LogEvent::Probed);
        }
        let queued_bytes = self.waiting.bytes as u64;
        if self.reserve.as_ref().is_some_and(|it| it.needs_measurement(queued_bytes)) {
            self.measure(false, events);
        }
        let queued = self.waiting.batches.len();
        let expedited = self.waiting.expedited;
        let part = self.part_count.take().filter(|&count| count < queued);
        let batches = match part.and_then(|count| self.waiting.prefix(count)) {
            Some(prefix) => prefix,
            None => &self.waiting.batches,
        };
        let count = batches.len();
        let mut firsts = batches.iter().filter_map(|batch| batch.entries.first());
        let is_admitted = self.reserve.as_mut().is_none_or(|it| it.admit(batches, queued_bytes))
            || firsts.next_back().is_some_and(|first| first.id.index <= expedited);
        let written = is_admitted.then(|| self.log.write(batches));
        if !written.map_or(Ok(false), |written| self.finish_write(count, written))? {
            // A failed attempt is expensive, so each step makes only one. They alternate, because
            // the whole queue can be the smaller write if it truncates or resets the log.
            self.part_count = (1 < queued && count == queued).then_some(1);
            return self.on_disk_full(events);
        }
        self.part_count = (count < queued).then_some(2 * count);
        self.set_full(count < queued, events);
        Ok(LogNext::Sync)
    }

    /// Handles the result of writing the first `count` batches. Returns `false` if they did not fit.
    fn finish_write(
        &mut self,
        count: usize,
        result: Result<(), LogFailure>,
    ) -> Result<bool, Failed> {
        match result {
            Ok(()) => {}
            Err(error) if is_no_space(&*error) => return Ok(false),
            Err(error) => return Err(Failed(self.waiting.remove_prefix(count).ticket, error)),
        }
        let written = self.waiting.remove_prefix(count);
        self.bytes_since_maintenance += written.bytes;
        let last = written.last();
        self.unsynced = written.ticket.map(|ticket| Unsynced { ticket, last });
        Ok(true)
    }

    /// Handles a full disk. The queued writes are retried later, together with any new ones. Their
    /// term and vote are persisted separately.
    fn on_disk_full(&mut self, events: &mut Vec<LogEvent>) -> Result<LogNext, Failed> {
        self.set_full(true, events);
        if let Some(ticket) = self.waiting.ticket.take() {
            let voted = self.write_hard_state(&ticket, events);
            self.waiting.ticket = Some(ticket);
            voted?;
        }
        Ok(LogNext::Retry)
    }

    fn write_hard_state(
        &mut self,
        ticket: &WriteTicket,
        events: &mut Vec<LogEvent>,
    ) -> Result<(), Failed> {
        let Some(newest) = self.waiting.hard_state() else { return Ok(()) };
        match self.log.write_hard_state(newest) {
            Ok(true) => {
                let vote = self.waiting.unwritten_vote();
                self.has_grown |= vote.is_some(); // retries repeat the stored vote
                self.waiting.voted = vote.or(self.waiting.voted);
                let ticket = ticket.hard_state_only();
                events.push(LogEvent::Persisted { ticket, last: None });
                Ok(())
            }
            Ok(false) => Ok(()),
            Err(error) if is_no_space(&*error) => Ok(()),
            Err(error) => Err(Failed(Some(ticket.hard_state_only()), error)),
        }
    }

    fn set_full(&mut self, is_full: bool, events: &mut Vec<LogEvent>) {
        self.is_full = is_full;
        let is_full = is_full || self.reserve.as_ref().is_some_and(LogReserve::is_reached);
        if std::mem::replace(&mut self.is_reported_full, is_full) != is_full {
            events.push(LogEvent::Space { is_full });
        }
    }

    fn purge(&mut self, upto: EntryId, events: &mut Vec<LogEvent>) -> Result<(), Failed> {
        match self.log.purge(upto) {
            Ok(upto) => {
                self.on_growth();
                events.push(LogEvent::Purged { upto });
                self.measure(false, events);
            }
            // No later purge is requested if the state machine needs this one's space to flush.
            Err(error) if is_no_space(&*error) => {
                self.waiting.purge = Some(upto);
                if self.failed_purge.replace(upto) != Some(upto) {
                    let error = crate::with_causes(&*error);
                    tracing::warn!(error, "cannot purge the log; will retry");
                }
            }
            Err(error) => return Err(Failed(None, error)),
        }
        Ok(())
    }
}

/// The next step for the caller of [`upkeep_step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "a driver must handle every variant")]
pub enum UpkeepNext {
    /// More work remains.
    Again,
    /// No work remains until more data is written.
    Wait,
    /// The disk is full. Retry after [`UPKEEP_RETRY`].
    Retry,
}

/// The retry interval for log maintenance on a full disk.
pub const UPKEEP_RETRY: Duration = Duration::from_secs(1);

/// Performs one unit of optional log maintenance.
pub fn upkeep_step(upkeep: &mut dyn Upkeep) -> UpkeepNext {
    match upkeep.run() {
        Ok(true) => UpkeepNext::Again,
        Ok(false) => UpkeepNext::Wait,
        Err(error) => {
            let is_full = is_no_space(&*error);
            let error = crate::with_causes(&*error);
            tracing::warn!(error, "cannot preallocate a log segment");
            if is_full { UpkeepNext::Retry } else { UpkeepNext::Wait }
        }
    }
}

/// Logs a failure to record the end of a log. The log works without that record, and tries again
/// after its next write.
pub(crate) fn warn_end_not_recorded(error: &(dyn Error + 'static)) {
    let error = crate::with_causes(error);
    tracing::warn!(error, "cannot record the end of the log");
}

/// Logs a failure to erase purged data. The log tries again after the next idle period.
pub(crate) fn warn_not_erased(error: &(dyn Error + 'static)) {
    let error = crate::with_causes(error);
    tracing::warn!(error, "cannot erase purged entries from the log's files");
}

/// Whether the error was caused by a full disk, so that a retry may succeed.
fn is_no_space(error: &(dyn Error + Send + Sync + 'static)) -> bool {
    matches!(error.downcast_ref(), Some(LogError::NoSpace { .. }))
}
