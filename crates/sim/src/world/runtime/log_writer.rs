//! Drives the production log worker with simulated disk latency.

use std::{mem, time::Duration};

use kontiki::{
    Event,
    node_logic::{
        FULL_RETRY, LogEvent, LogJob, LogNext, SpaceSource, StoredRead, UPKEEP_RETRY, UpkeepNext,
        upkeep_step,
    },
};
use kontiki_raft::{EntryId, NodeId};

use crate::{
    check::watched_log::Done,
    report::trace::Note,
    world::{Checked, World, network::nanos, node::NodeEvent, rng::Stream},
};

/// The delay before the core learns of a purge.
const PURGE_DELAY: Duration = Duration::from_millis(1);

impl World {
    /// Submits a log job. It waits if a sync is in progress.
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

    /// Runs one step of the log worker and schedules the next.
    pub(super) fn step_log(&mut self, id: NodeId) -> Checked {
        let process = self.process(id)?;
        process.is_syncing = false;
        let (incarnation, mut events) = (process.incarnation, Vec::new());
        let next = process.log.step(&mut events);
        for done in process.log.log().take_done() {
            self.check_log_operation(id, done)?;
        }
        for event in events {
            self.on_log_event(id, event)?;
        }
        match next {
            LogNext::Wait | LogNext::Stop => {}
            LogNext::Sync => {
                self.process(id)?.is_syncing = true;
                let at = (self.now + self.sync_delay(id)).max(self.node(id).stalled_until);
                self.schedule(at, id, NodeEvent::Synced { incarnation });
            }
            LogNext::Retry => {
                if !mem::replace(&mut self.process(id)?.is_retrying_write, true) {
                    self.schedule(
                        self.now + nanos(FULL_RETRY),
                        id,
                        NodeEvent::RetryWrite { incarnation },
                    );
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

    /// Passes a log operation to the invariant checker.
    fn check_log_operation(&mut self, id: NodeId, done: Done) -> Checked {
        match done {
            Done::Record(count) => self.invariants.on_record(id, count),
            Done::HardState(count, state) => self.invariants.on_hard_state(id, count, state)?,
            Done::HardStateTried(count) => self.invariants.on_hard_state_tried(id, count),
            Done::Synced => {
                let last = self.invariants.on_durable(id)?;
                self.note(Note::Durable { node: id, last });
            }
            Done::Lost => self.invariants.on_lost(id)?,
            Done::Purged(upto, start) => {
                self.invariants.on_purge(id, upto)?;
                if self.survives_upto(id)? < upto.index {
                    return Err(format!("{id} purged up to {upto}, beyond its durable state"));
                }
                let Some(start) = start.filter(|&start| start != EntryId::ZERO) else {
                    return Ok(());
                };
                if self.invariants.on_purged(id, start)? {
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
                let (incarnation, event) = (process.incarnation, Event::Purged { upto });
                self.schedule(
                    now + nanos(PURGE_DELAY),
                    id,
                    NodeEvent::Event { incarnation, event },
                );
            }
            LogEvent::Space { is_full } => return self.set_space(id, SpaceSource::Log, is_full),
            event => process.node.on_log(process.clock.at(now), event),
        }
        Ok(())
    }

    /// Records whether one component finds the disk full.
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

    /// Schedules segment preallocation.
    pub(super) fn maybe_fill_spare(&mut self, id: NodeId, delay: u64) -> Checked {
        let process = self.process(id)?;
        if !mem::replace(&mut process.is_filling, true) {
            let incarnation = process.incarnation;
            self.schedule(self.now + delay, id, NodeEvent::FillSpare { incarnation });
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
