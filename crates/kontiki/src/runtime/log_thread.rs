//! The threads that write the log, read old entries and run log maintenance.
//!
//! They never block the protocol: a stalled disk only delays acknowledgements.

use std::{
    ops::RangeInclusive,
    sync::{
        Arc, Mutex, PoisonError,
        mpsc::{Receiver, RecvError, RecvTimeoutError, SyncSender, TryRecvError, TrySendError},
    },
    time::Instant,
};

use kontiki_raft::{EntryId, HardState, Index, WriteBatch};
use metrics::Histogram;
use tokio::sync::mpsc::UnboundedSender;

use crate::{
    LogFailure, LogReader, LogWriter, Upkeep,
    host::{
        FULL_RETRY, LogEvent, LogJob, LogNext, LogWorker, SpaceSource, SpaceSources, StoredEvent,
        StoredRead, UPKEEP_RETRY, UpkeepNext, upkeep_step,
    },
    targets,
};

/// Bytes written between maintenance runs. A fraction of a segment.
const UPKEEP_BYTES: usize = 4 << 20;

/// Reports to the event loop whether the disk is full.
#[derive(Debug)]
pub(crate) struct Space<E> {
    events: UnboundedSender<E>,
    sources: Mutex<SpaceSources>,
}

impl<E: From<LogEvent>> Space<E> {
    pub(crate) fn new(events: UnboundedSender<E>) -> Self {
        Self { events, sources: Mutex::default() }
    }

    /// Sends an event if the combined state changes.
    pub(crate) fn set(&self, source: SpaceSource, is_full: bool) {
        // No code panics while holding the lock.
        let mut sources = self.sources.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(is_full) = sources.set(source, is_full) {
            // The node may have stopped.
            drop(self.events.send(E::from(LogEvent::Space { is_full })));
        }
    }
}

/// The log thread: feeds jobs to a [`LogWorker`] and forwards its events.
#[derive(Debug)]
pub(crate) struct LogLoop<E> {
    pub(crate) log: Box<dyn LogWriter>,
    pub(crate) jobs: Receiver<LogJob>,
    pub(crate) events: UnboundedSender<E>,
    pub(crate) space: Arc<Space<E>>,
    pub(crate) upkeep: Option<SyncSender<()>>,
    /// How long each sync takes, in seconds.
    pub(crate) syncs: Histogram,
}

impl<E: From<LogEvent>> LogLoop<E> {
    /// Runs until the channel closes or the log fails.
    pub(crate) fn run(self) {
        let Self { log, jobs, events, space, upkeep, syncs } = self;
        let mut worker = LogWorker::new(TimedLog { log, syncs });
        let mut reports = Vec::new();
        let mut next = LogNext::Wait;
        loop {
            let job = match next {
                LogNext::Wait => match jobs.recv() {
                    Ok(job) => Some(job),
                    Err(RecvError) => return,
                },
                LogNext::Retry => match jobs.recv_timeout(FULL_RETRY) {
                    Ok(job) => Some(job),
                    Err(RecvTimeoutError::Timeout) => None,
                    // Shutting down. Writes that wait for space were never acknowledged.
                    Err(RecvTimeoutError::Disconnected) => return,
                },
                LogNext::Sync => None,
                LogNext::Stop => return,
            };
            job.into_iter().for_each(|job| worker.add(job));
            while next != LogNext::Sync
                && worker.has_room()
                && let Ok(job) = jobs.try_recv()
            {
                worker.add(job);
            }
            next = worker.step(&mut reports);
            for report in reports.drain(..) {
                match report {
                    LogEvent::Space { is_full } => space.set(SpaceSource::Log, is_full),
                    // Queued writes are completed even if the node has stopped.
                    report => drop(events.send(E::from(report))),
                }
            }
            if next != LogNext::Sync && worker.takes_upkeep(UPKEEP_BYTES) {
                wake(upkeep.as_ref());
            }
        }
    }
}

fn wake(upkeep: Option<&SyncSender<()>>) {
    if let Some(Err(TrySendError::Disconnected(()))) = upkeep.map(|upkeep| upkeep.try_send(())) {
        tracing::debug!(target: targets::LOG_THREAD, "log maintenance thread has exited");
    }
}

/// Measures how long each sync takes.
#[derive(Debug)]
struct TimedLog {
    log: Box<dyn LogWriter>,
    syncs: Histogram,
}

impl LogWriter for TimedLog {
    fn write(&mut self, batches: &[WriteBatch]) -> Result<(), LogFailure> {
        self.log.write(batches)
    }

    fn write_hard_state(&mut self, state: HardState) -> Result<bool, LogFailure> {
        self.log.write_hard_state(state)
    }

    fn sync(&mut self) -> Result<(), LogFailure> {
        let began = Instant::now();
        let synced = self.log.sync();
        self.syncs.record(began.elapsed().as_secs_f64());
        synced
    }

    fn note_lost(&mut self, entries: RangeInclusive<Index>) -> Result<(), LogFailure> {
        self.log.note_lost(entries)
    }

    fn purge(&mut self, upto: EntryId) -> Result<EntryId, LogFailure> {
        self.log.purge(upto)
    }
}

/// Reads old entries until the channel closes.
pub(crate) fn run_stored_reads<E>(
    log: &Arc<dyn LogReader>,
    jobs: &Receiver<StoredRead>,
    events: &UnboundedSender<E>,
) where
    E: From<StoredEvent>,
{
    while let Ok(job) = jobs.recv() {
        if events.send(E::from(job.run(&**log))).is_err() {
            return;
        }
    }
}

/// Runs maintenance at startup and on request. Retries automatically while the disk is full.
pub(crate) fn run_upkeep<E: From<LogEvent>>(
    mut upkeep: Box<dyn Upkeep>,
    wakes: &Receiver<()>,
    space: &Space<E>,
) {
    loop {
        let next = upkeep_step(&mut *upkeep);
        if next != UpkeepNext::Again {
            space.set(SpaceSource::Upkeep, next == UpkeepNext::Retry);
        }
        let woken = match next {
            // Check for shutdown between steps.
            UpkeepNext::Again => match wakes.try_recv() {
                Err(TryRecvError::Disconnected) => return,
                Ok(()) | Err(TryRecvError::Empty) => continue,
            },
            UpkeepNext::Retry => wakes.recv_timeout(UPKEEP_RETRY),
            UpkeepNext::Wait => wakes.recv().map_err(|RecvError| RecvTimeoutError::Disconnected),
        };
        if woken == Err(RecvTimeoutError::Disconnected) {
            return;
        }
    }
}

#[cfg(test)]
mod tests;
