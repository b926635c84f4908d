//! Drives the production log worker with simulated disk latency.

use std::{mem, time::Duration};

use kontiki::unstable::{
    FULL_RETRY, LogEvent, LogJob, LogNext, StoredRead, UPKEEP_RETRY, UpkeepNext, WorkerEvent,
};
use kontiki_raft::{EntryId, Input, NodeId, Timestamp};

use crate::{
    check::watched_log::Done,
    kernel::{Stream, nanos},
    report::trace::Note,
    world::{Checked, World, node::NodeEvent},
};

/// The delay before the core learns of a purge.
const PURGE_DELAY: Duration = Duration::from_millis(1);

impl World {
    /// Submits a log job. It waits if a sync is in progress.
    pub(super) fn submit_log(&mut self, id: NodeId, job: LogJob) -> Checked {
        let workers = &mut self.process(id)?.node.workers;
        if matches!(job, LogJob::Write(_)) {
            workers.log().expect_write();
        }
        workers.submit_log(job);
        self.maybe_step_log(id)
    }

    pub(super) fn maybe_step_log(&mut self, id: NodeId) -> Checked {
        if self.process(id)?.is_syncing { Ok(()) } else { self.step_log(id) }
    }

    /// Runs the log worker until it must sync or wait, and schedules its next turn.
    pub(super) fn step_log(&mut self, id: NodeId) -> Checked {
        let process = self.process(id)?;
        process.is_syncing = false;
        let (incarnation, next) = (process.incarnation, process.node.workers.run_log());
        for done in process.node.workers.log().take_done() {
            self.check_log_operation(id, done)?;
        }
        self.deliver_events(id)?;
        match next {
            LogNext::Wait | LogNext::Stop => {}
            LogNext::Sync => {
                self.process(id)?.is_syncing = true;
                let delay = self.sync_delay(id) + self.node(id).extra_sync_time;
                let at = (self.now + delay).max(self.node(id).stalled_until);
                let node = self.node_mut(id);
                node.sync_stalled_until = node.stalled_until;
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
        self.maybe_record_log_end(id)?;
        if self.process(id)?.node.workers.take_upkeep_wakeup() {
            let delay = self.small_delay(id, Stream::Housekeeping);
            return self.maybe_fill_spare(id, delay);
        }
        Ok(())
    }

    /// Lets a waiting log worker record the end of its log, and schedules its next check.
    pub(super) fn maybe_record_log_end(&mut self, id: NodeId) -> Checked {
        let now = Timestamp(self.now);
        let process = self.process(id)?;
        if !process.is_syncing
            && let Some(at) = process.node.workers.record_log_end_if_idle(now)
            && !mem::replace(&mut process.awaits_idle_log, true)
        {
            let incarnation = process.incarnation;
            self.schedule(at.get(), id, NodeEvent::IdleLog { incarnation });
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
                self.node_mut(id).syncs += 1;
                let last = self.invariants.on_durable(id)?;
                self.note(Note::Durable { node: id, last });
            }
            Done::Lost => self.invariants.on_lost(id)?,
            Done::Purged(upto, start) => {
                self.invariants.on_purge(id, upto)?;
                let is_needed = !self.is_witness(id) && self.node(id).abandoned < upto.index;
                if is_needed && !self.may_skip(id, upto)? && self.survives_upto(id)? < upto.index {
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

    /// Passes the workers' events to the node.
    pub(super) fn deliver_events(&mut self, id: NodeId) -> Checked {
        let events = self.process(id)?.node.workers.take_events();
        events.into_iter().try_for_each(|event| self.deliver_event(id, event))
    }

    pub(super) fn deliver_event(&mut self, id: NodeId, event: WorkerEvent<u64>) -> Checked {
        if matches!(event, WorkerEvent::Log(LogEvent::Space { is_full: true })) {
            self.full_disks += 1;
            self.note(Note::Full { node: id });
        }
        let now = self.now;
        let process = self.process(id)?;
        if let WorkerEvent::Log(LogEvent::Purged { upto }) = event {
            let (incarnation, event) = (process.incarnation, Input::Purged { upto });
            self.schedule(now + nanos(PURGE_DELAY), id, NodeEvent::Event { incarnation, event });
        } else {
            process.node.on_worker(process.clock.at(now), event);
        }
        Ok(())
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
        let next = process.node.workers.run_upkeep();
        if next == UpkeepNext::Again {
            let delay = self.small_delay(id, Stream::Housekeeping);
            return self.maybe_fill_spare(id, delay);
        }
        self.deliver_events(id)?;
        let is_full = next == UpkeepNext::Retry;
        if is_full { self.maybe_fill_spare(id, nanos(UPKEEP_RETRY)) } else { Ok(()) }
    }

    pub(super) fn on_stored_read(&mut self, id: NodeId, read: StoredRead) -> Checked {
        let now = self.now;
        let process = self.process(id)?;
        if !process.node.workers.has_log_failed() {
            process.node.run_read(process.clock.at(now), read);
            self.stored_reads += 1;
        }
        Ok(())
    }
}
