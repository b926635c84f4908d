//! The log thread: the worker that production runs, and the disk's time between its steps.

use std::{mem, time::Duration};

use kontiki::{
    Event,
    host::{
        FULL_RETRY, LogEvent, LogJob, LogNext, SpaceSource, StoredRead, UPKEEP_RETRY, UpkeepNext,
        upkeep_step,
    },
};
use kontiki_raft::{EntryId, NodeId};

use crate::{
    check::watched_log::Done,
    report::trace::Note,
    world::{Checked, World, network::nanos, node::Happening, rng::Stream},
};

/// How long it takes the core to hear that the log was purged.
const PURGE_DELAY: Duration = Duration::from_millis(1);

impl World {
    /// Gives the log thread a job. One that syncs takes it up afterwards.
    pub(super) fn submit_log(&mut self, id: NodeId, job: LogJob) -> Checked {
        let log = &mut self.process(id)?.log;
        if matches!(job, LogJob::Write(_)) {
            log.log().expect_write();
        }
        log.add(job);
        self.maybe_step_log(id)
    }

    pub(super) fn maybe_step_log(&mut self, id: NodeId) -> Checked {
        if self.process(id)?.is_syncing { Ok(()) } else { self.step_log(id) }
    }

    /// One step of the log thread. The disk takes its time until the next.
    pub(super) fn step_log(&mut self, id: NodeId) -> Checked {
        let process = self.process(id)?;
        process.is_syncing = false;
        let (life, mut events) = (process.life, Vec::new());
        let next = process.log.step(&mut events);
        for done in process.log.log().take_done() {
            self.judge(id, done)?;
        }
        for event in events {
            self.on_log_event(id, event)?;
        }
        match next {
            LogNext::Wait | LogNext::Stop => {}
            LogNext::Sync => {
                self.process(id)?.is_syncing = true;
                let at = (self.now + self.sync_delay(id)).max(self.node(id).stalled_until);
                self.schedule(at, id, Happening::Synced { life });
            }
            LogNext::Retry => {
                if !mem::replace(&mut self.process(id)?.is_retrying_write, true) {
                    self.schedule(self.now + nanos(FULL_RETRY), id, Happening::RetryWrite { life });
                }
            }
        }
        let upkeep_after = usize::try_from(self.setup.log.segment_bytes / 16).unwrap_or(usize::MAX);
        if self.process(id)?.log.takes_upkeep(upkeep_after) {
            let delay = self.small_delay(id, Stream::Housekeeping);
            return self.maybe_fill_spare(id, delay);
        }
        Ok(())
    }

    /// The ledger hears what was done to the log.
    fn judge(&mut self, id: NodeId, done: Done) -> Checked {
        match done {
            Done::Record(count) => self.ledger.on_record(id, count),
            Done::HardState(count, state) => self.ledger.on_hard_state(id, count, state)?,
            Done::HardStateTried(count) => self.ledger.on_hard_state_tried(id, count),
            Done::Synced => {
                let last = self.ledger.on_durable(id)?;
                self.note(Note::Durable { node: id, last });
            }
            Done::Lost => self.ledger.on_lost(id)?,
            Done::Purged(upto, start) => {
                self.ledger.on_purge(id, upto)?;
                if self.survives_upto(id)? < upto.index {
                    return Err(format!(
                        "{id} purges up to {upto}, which its state would not survive"
                    ));
                }
                let Some(start) = start.filter(|&start| start != EntryId::ZERO) else {
                    return Ok(());
                };
                if self.ledger.on_purged(id, start)? {
                    self.purges += 1;
                }
                self.note(Note::Purged { node: id, upto: start });
            }
        }
        Ok(())
    }

    fn on_log_event(&mut self, id: NodeId, event: LogEvent) -> Checked {
        let now = self.now;
        let process = self.process(id)?;
        match event {
            LogEvent::Purged { upto } => {
                let (life, event) = (process.life, Event::Purged { upto });
                self.schedule(now + nanos(PURGE_DELAY), id, Happening::Event { life, event });
            }
            LogEvent::Space { is_full } => return self.set_space(id, SpaceSource::Log, is_full),
            event => process.node.on_log(process.clock.at(now), event),
        }
        Ok(())
    }

    /// The disk is full or not, as one part of the process sees it.
    pub(super) fn set_space(&mut self, id: NodeId, source: SpaceSource, is_full: bool) -> Checked {
        let Some(is_full) = self.process(id)?.space.set(source, is_full) else { return Ok(()) };
        if is_full {
            self.full_disks += 1;
            self.note(Note::Full { node: id });
        }
        self.handle(id, Event::StorageSpace { is_full })
    }

    fn sync_delay(&mut self, id: NodeId) -> u64 {
        let node = self.node_mut(id);
        node.sync_count += 1;
        let count = node.sync_count;
        let range = nanos(self.setup.sync.0)..=nanos(self.setup.sync.1);
        let delay = self.dice.within(&range, Stream::Sync, id.get(), count);
        if self.dice.chance(self.setup.stalls, Stream::Sync, !id.get(), count) {
            return delay * self.dice.within(&(2..=100), Stream::Sync, !id.get(), !count);
        }
        delay
    }

    /// Wakes the thread that makes segments ahead of their use.
    pub(super) fn maybe_fill_spare(&mut self, id: NodeId, delay: u64) -> Checked {
        let process = self.process(id)?;
        if !mem::replace(&mut process.is_filling, true) {
            let life = process.life;
            self.schedule(self.now + delay, id, Happening::FillSpare { life });
        }
        Ok(())
    }

    pub(super) fn on_fill_spare(&mut self, id: NodeId) -> Checked {
        let process = self.process(id)?;
        process.is_filling = false;
        let next = upkeep_step(&mut process.spares);
        if next == UpkeepNext::Again {
            let delay = self.small_delay(id, Stream::Housekeeping);
            return self.maybe_fill_spare(id, delay);
        }
        let is_full = next == UpkeepNext::Retry;
        self.set_space(id, SpaceSource::Upkeep, is_full)?;
        if is_full { self.maybe_fill_spare(id, nanos(UPKEEP_RETRY)) } else { Ok(()) }
    }

    pub(super) fn on_stored_read(&mut self, id: NodeId, read: StoredRead) -> Checked {
        let now = self.now;
        let process = self.process(id)?;
        if !process.log.has_failed() {
            process.node.on_stored(process.clock.at(now), read.run(&process.reader));
            self.stored_reads += 1;
        }
        Ok(())
    }
}
