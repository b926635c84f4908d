//! The single writer of the shared log, and the preallocation of its segments.
//!
//! Each turn writes the queued jobs of all groups with one `fdatasync`. As the disk fills up, the
//! host first rejects proposals. Then accepted entries wait for space, except those that let a group
//! serve reads or free space. Terms, votes and purges are written until the very end.

mod admission;
mod purges;
mod queue;
mod recovery;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, sync::Arc, task::Waker, time::Duration};

use kontiki_log::{
    LogError, SpareMaker,
    shared::{
        GroupId, GroupReader, GroupWrite, LogSpace, PurgeRequest, RegistryRecord, ReplicaSpec,
        SharedLog, SharedLogUsage,
    },
};
use kontiki_raft::{Bytes, Index, Recovered, SnapshotMeta, Timestamp, WriteBatch};
use metrics::Histogram;

pub(super) use self::{admission::Admission, purges::Hold};
use self::{purges::Purges, queue::Queued};
use super::engine::Input;
use crate::{
    clock::Clock,
    node_logic::{
        FULL_RETRY, LogEvent, LogJob, PurgeUrgency, UpkeepNext,
        lifecycle::space::{CATCH_UP_AFTER, REMINDER_INTERVAL, reserved_write_bytes},
        log::{
            queue::Waiting,
            worker::{IDLE_AFTER, WRITE_BYTES_MAX, warn_end_not_recorded, warn_not_erased},
        },
        upkeep_step,
    },
    runtime::{
        event_loop::{Next, Runnable},
        mailbox::Mailbox,
    },
};

/// A frame takes at most half of a segment, but may always have this size.
const FRAME_BYTES_MIN: u64 = 32 << 10;

pub(super) enum LogRequest {
    Job(GroupId, LogJob),
    /// Creates and registers a replica, and then loads it.
    Create(ReplicaSpec),
    /// The same for a replica whose log starts after a snapshot.
    Restore(ReplicaSpec, SnapshotMeta),
    /// Registers a stopped replica's new identity, writes the batch, and then loads the replica.
    Recover(ReplicaSpec, WriteBatch),
    /// Loads a replica that is not running.
    Load(GroupId),
    Record(RegistryRecord),
    /// Sets the predicate for a group's commands that may use the reserve.
    NeedsNoSpace(GroupId, fn(&Bytes) -> bool),
    /// The group cannot purge until its held entries are written.
    Release(GroupId),
    /// The group cannot purge until commands have made its state smaller.
    Oversized(GroupId),
    /// Is echoed in [`LogReport::Progress`], which shows that the disk does not hang.
    Mark(u64),
    /// Whether preallocation has failed for lack of space.
    Preallocation {
        is_full: bool,
    },
    Stop,
}

pub(super) enum LogReport {
    Event(GroupId, LogEvent),
    Loaded(GroupId, Box<(Recovered, GroupReader)>),
    /// The record is durable.
    Recorded(RegistryRecord),
    /// The log needs the space of a group's entries up to this index.
    Compact(GroupId, Index, PurgeUrgency),
    /// Whether a group's entries wait for it to purge. It is repeated for as long as they do.
    Held(GroupId, Hold),
    Progress {
        mark: u64,
        is_full: bool,
        /// The total size of the entries that the log can take, including all that it has received.
        admission_limit: u64,
        usage: SharedLogUsage,
    },
    Failed(LogError),
}

pub(super) struct LogWriter {
    log: SharedLog,
    clock: Arc<dyn Clock>,
    requests: Mailbox<LogRequest>,
    inbox: Mailbox<Input>,
    preallocator: Mailbox<bool>,
    syncs: Histogram,
    queued: BTreeMap<GroupId, Queued>,
    needs_no_space: BTreeMap<GroupId, fn(&Bytes) -> bool>,
    /// The total size of all entries that were ever queued.
    received_bytes: u64,
    /// The space outside the reserve at the last measurement.
    admission_bytes: u64,
    purges: Purges,
    creating: Vec<ReplicaSpec>,
    restoring: Vec<(ReplicaSpec, SnapshotMeta)>,
    /// The writes of recovered replicas whose new identity is not durable yet.
    recovering: BTreeMap<GroupId, WriteBatch>,
    recovered: Vec<(GroupId, [WriteBatch; 1])>,
    loading: Vec<GroupId>,
    records: Vec<RegistryRecord>,
    /// The records that the log keeps until they are durable.
    recording: Vec<RegistryRecord>,
    reports: Vec<LogReport>,
    mark: u64,
    /// When to retry after finding the disk full.
    retry_at: Option<Timestamp>,
    is_preallocation_full: bool,
    /// Since when the written and the queued entries have reached the reserve.
    low_since: Option<Timestamp>,
    /// When to repeat the purge requests.
    remind_at: Option<Timestamp>,
    /// Whether garbage collection should use the thresholds for a full disk once.
    must_free_space: bool,
    idle_at: Option<Timestamp>,
    /// When to erase the old contents of recycled segments, and the delay after a write.
    erase_at: Option<Timestamp>,
    erase_after: Duration,
    /// The size of the log, and the number of its last segment, at the previous report.
    segment_bytes: u64,
    current_segment: u32,
    is_stopping: bool,
}

impl LogWriter {
    pub(super) fn new(
        log: SharedLog,
        clock: Arc<dyn Clock>,
        (requests, inbox): (Mailbox<LogRequest>, Mailbox<Input>),
        syncs: Histogram,
        erase_after: Duration,
    ) -> (Self, Preallocator) {
        let preallocator = Preallocator {
            spares: log.spares(),
            signals: Mailbox::default(),
            writer: requests.clone(),
        };
        let writer = Self {
            erase_at: Some(clock.now() + erase_after),
            erase_after,
            log,
            clock,
            requests,
            inbox,
            preallocator: preallocator.signals.clone(),
            syncs,
            queued: BTreeMap::new(),
            needs_no_space: BTreeMap::new(),
            received_bytes: 0,
            admission_bytes: 0,
            purges: Purges::default(),
            creating: Vec::new(),
            restoring: Vec::new(),
            recovering: BTreeMap::new(),
            recovered: Vec::new(),
            loading: Vec::new(),
            records: Vec::new(),
            recording: Vec::new(),
            reports: Vec::new(),
            mark: 0,
            retry_at: None,
            is_preallocation_full: false,
            low_since: None,
            remind_at: None,
            must_free_space: false,
            idle_at: Some(Timestamp(0)),
            segment_bytes: 0,
            current_segment: 0,
            is_stopping: false,
        };
        (writer, preallocator)
    }

    fn add(&mut self, request: LogRequest) {
        match request {
            LogRequest::Job(group, job) => {
                let queued = self.queued.entry(group).or_default();
                let before = queued.bytes();
                queued.jobs.add(job);
                self.received_bytes += queued.bytes() - before;
            }
            LogRequest::Create(spec) => self.creating.push(spec),
            LogRequest::Restore(spec, meta) => self.restoring.push((spec, meta)),
            LogRequest::Recover(spec, batch) => {
                self.recovering.insert(spec.group, batch);
                self.records.push(RegistryRecord::Replica(spec));
            }
            // The replica has stopped, so its queued writes were never acknowledged.
            LogRequest::Load(group) => {
                self.queued.remove(&group);
                self.loading.push(group);
            }
            LogRequest::Record(record) => {
                if let RegistryRecord::Removed(group) | RegistryRecord::Deleted(group) = &record {
                    self.queued.remove(group);
                    self.needs_no_space.remove(group);
                }
                self.records.push(record);
            }
            LogRequest::NeedsNoSpace(group, test) => _ = self.needs_no_space.insert(group, test),
            LogRequest::Release(group) => self.log.cancel_purge(group),
            LogRequest::Oversized(group) => self.purges.on_oversized(group),
            LogRequest::Mark(mark) => self.mark = mark,
            LogRequest::Preallocation { is_full } => {
                self.is_preallocation_full = is_full;
                self.must_free_space |= is_full;
            }
            LogRequest::Stop => self.is_stopping = true,
        }
    }

    /// Returns whether more work is ready.
    fn step(&mut self, now: Timestamp) -> Result<bool, LogError> {
        self.must_free_space |= self.retry_at.take_if(|at| *at <= now).is_some();
        let space = self.measure(now);
        if self.retry_at.is_none() {
            self.attempt(now, |writer| writer.write_queued(now, space))?;
        }
        if !self.queued.is_empty() {
            self.attempt(now, |writer| writer.write_urgent(space))?;
            self.attempt(now, |writer| writer.write_deletions(space))?;
            self.attempt(now, Self::write_essential)?;
        }
        if self.retry_at.is_none() && !self.creating.is_empty() {
            self.attempt(now, Self::prepare)?;
        }
        if self.retry_at.is_none() && !self.restoring.is_empty() {
            self.attempt(now, Self::prepare_restored)?;
        }
        if !self.records.is_empty() || !self.recording.is_empty() {
            self.attempt(now, Self::register)?;
        }
        if !self.recovered.is_empty() {
            self.attempt(now, |writer| writer.write_recovered(now))?;
        }
        if !self.loading.is_empty() {
            self.attempt(now, Self::load)?;
        }
        let is_idle = self.idle_at.take_if(|at| *at <= now).is_some();
        if self.is_stopping || is_idle {
            self.attempt(now, |writer| writer.log.repeat_manifests())?;
        }
        let has_more = self.free_space(now)?;
        if self.is_stopping {
            self.attempt(now, |writer| writer.log.pad_to_block())?;
        }
        if (self.is_stopping || is_idle)
            && let Err(error) = self.log.record_end()
        {
            warn_end_not_recorded(&error);
        }
        while self.is_stopping && self.erase_purged(now) {}
        let is_erasing = self.erase_at.is_some_and(|at| at <= now) && self.erase_purged(now);
        Ok(has_more || is_erasing)
    }

    /// Takes one step of erasing, and returns whether more remains.
    fn erase_purged(&mut self, now: Timestamp) -> bool {
        let erased = self.log.erase_purged().inspect_err(|error| warn_not_erased(error));
        self.erase_at = match erased {
            Ok(has_more) => has_more.then_some(now),
            Err(_) => Some(now + self.erase_after),
        };
        matches!(erased, Ok(true))
    }

    /// Measures the remaining space, and notes whether the entries reach the reserve.
    fn measure(&mut self, now: Timestamp) -> LogSpace {
        let space = self.log.space();
        self.admission_bytes = space.admission_bytes;
        if space.is_full(self.queued_bytes(), self.low_since.is_some()) {
            self.low_since.get_or_insert(now);
        } else if self.low_since.take().is_some() {
            self.preallocator.push(true);
        }
        space
    }

    fn is_full(&self) -> bool {
        self.low_since.is_some() || self.retry_at.is_some() || self.is_preallocation_full
    }

    fn queued_bytes(&self) -> u64 {
        self.queued.values().map(Queued::bytes).sum()
    }

    /// Collects garbage and requests purges. Returns whether more work is ready.
    fn free_space(&mut self, now: Timestamp) -> Result<bool, LogError> {
        let mut requests: Vec<PurgeRequest> = Vec::new();
        self.measure(now);
        let is_full = self.is_full();
        let is_due = self.remind_at.is_none_or(|at| at <= now);
        if is_due && is_full {
            self.log.request_all_purges(&mut requests);
            self.must_free_space = true;
            if self.low_since.is_none() {
                self.preallocator.push(true);
            }
        }
        let must_free = self.must_free_space;
        let has_more = self.attempt(now, |it| it.log.collect_garbage(must_free, &mut requests))?;
        self.must_free_space &= has_more;
        if has_more {
            self.note_write();
        }
        self.reports.extend(requests.iter().map(
            |&PurgeRequest { group, upto, is_required, .. }| {
                let urgency =
                    if is_required { PurgeUrgency::Required } else { PurgeUrgency::Optional };
                LogReport::Compact(group, upto, urgency)
            },
        ));
        let pending = self.log.pending_purges();
        let is_released = self.purges.update(&pending, (is_due, is_full), &mut self.reports);
        if is_due {
            self.remind_at = (is_full || !pending.is_empty()).then(|| now + REMINDER_INTERVAL);
        }
        Ok(has_more || is_released)
    }

    fn note_write(&mut self) {
        let now = self.clock.now();
        (self.idle_at, self.erase_at) = (Some(now + IDLE_AFTER), Some(now + self.erase_after));
    }

    /// Runs `work`, and schedules a retry if the disk is full.
    fn attempt<T: Default>(
        &mut self,
        now: Timestamp,
        work: impl FnOnce(&mut Self) -> Result<T, LogError>,
    ) -> Result<T, LogError> {
        match work(self) {
            Err(LogError::NoSpace { .. }) => {
                self.retry_at.get_or_insert(now + FULL_RETRY);
                Ok(T::default())
            }
            result => result,
        }
    }

    /// Writes the queued jobs that the disk has space for, in frames of bounded size.
    fn write_queued(&mut self, now: Timestamp, mut space: LogSpace) -> Result<(), LogError> {
        let may_catch_up = self.low_since.is_some_and(|since| since + CATCH_UP_AFTER <= now);
        while !self.queued.is_empty() {
            let frame_bytes =
                (space.segment_bytes / 2).clamp(FRAME_BYTES_MIN, WRITE_BYTES_MAX as u64);
            let mut groups = self.select(space.entry_bytes, frame_bytes, false);
            if groups.is_empty() && may_catch_up {
                groups = self.select(space.catch_up_bytes, 0, true);
            }
            let began = self.clock.now();
            if !groups.is_empty() {
                self.write_whole(&groups, SharedLog::write)?;
            } else if !self.write_prefix(space.entry_bytes, frame_bytes)? {
                break;
            }
            self.syncs.record((self.clock.now() - began).as_secs_f64());
            self.complete(groups);
            self.inbox.push(Input::Log(std::mem::take(&mut self.reports)));
            if !self.queued.is_empty() {
                space = self.log.space();
            }
        }
        Ok(())
    }

    /// Writes the start of a queue that exceeds `space_bytes`. Its group can then apply and purge
    /// those entries, which frees the space for the rest. Returns whether it wrote anything.
    fn write_prefix(&mut self, space_bytes: u64, frame_bytes: u64) -> Result<bool, LogError> {
        for (&group, queued) in self.queued.iter_mut().filter(|it| !self.purges.is_held(*it.0)) {
            let Some(batches) = queued.prefix(space_bytes, frame_bytes) else {
                continue;
            };
            let count = batches.len();
            let result = self.log.write(&[GroupWrite { group, batches, lost: None, purge: None }]);
            if result.is_err() && self.log.has_unfinished_frame() {
                queued.note_unfinished(count);
            }
            result?;
            let written = queued.remove_prefix(count);
            self.report_written(group, written);
            return Ok(true);
        }
        Ok(false)
    }

    /// Writes the short queues that let a group serve reads or free space, using the reserve.
    fn write_urgent(&mut self, space: LogSpace) -> Result<(), LogError> {
        let bytes_max = reserved_write_bytes(&space);
        loop {
            let groups = self.select(bytes_max, bytes_max, true);
            if groups.is_empty() || !self.write_whole(&groups, SharedLog::write_reserved)? {
                return Ok(());
            }
            self.complete(groups);
        }
    }

    /// Writes the short queues that delete their groups. The no-op entries of the other groups may
    /// have used up the part of the reserve that [`write_urgent`](Self::write_urgent) has.
    fn write_deletions(&mut self, space: LogSpace) -> Result<(), LogError> {
        let bytes_max = reserved_write_bytes(&space);
        let is_due =
            |(_, queued): &(_, &Queued)| queued.bytes() <= bytes_max && queued.deletes_group();
        let groups: Vec<GroupId> = self.queued.iter().filter(is_due).map(|(id, _)| *id).collect();
        for group in groups {
            if !self.purges.holds_urgent(group)
                && self.write_whole(&[group], SharedLog::write_deletions)?
            {
                self.complete(vec![group]);
            }
        }
        Ok(())
    }

    /// Chooses the groups of the next frame. Their entries fit into `space_bytes`, and only the last
    /// group exceeds `frame_bytes`. If not all fit, the shortest queues come first.
    fn select(&mut self, space_bytes: u64, frame_bytes: u64, must_be_urgent: bool) -> Vec<GroupId> {
        let mut candidates: Vec<(u64, GroupId)> = Vec::new();
        for (&group, queued) in &mut self.queued {
            let is_held = self.purges.is_held(group);
            if self.purges.holds_urgent(group) {
                continue;
            }
            let is_ready = !(must_be_urgent || is_held)
                || queued.is_urgent(self.needs_no_space.get(&group).copied());
            candidates.extend(is_ready.then(|| (queued.bytes(), group)));
        }
        if space_bytes < candidates.iter().map(|(bytes, _)| bytes).sum::<u64>() {
            candidates.sort_unstable();
        }
        let mut total: u64 = 0;
        let fits = |&(bytes, _): &(u64, GroupId)| {
            total += bytes;
            total - bytes <= frame_bytes && total <= space_bytes
        };
        candidates.into_iter().take_while(fits).map(|(_, group)| group).collect()
    }

    /// Passes the whole queues of `groups` to `write`.
    fn write_whole<T>(
        &mut self,
        groups: &[GroupId],
        write: impl FnOnce(&mut SharedLog, &[GroupWrite<'_>]) -> Result<T, LogError>,
    ) -> Result<T, LogError> {
        let result = write(&mut self.log, &queue::writes_of(&self.queued, groups));
        if result.is_err() && self.log.has_unfinished_frame() {
            for &group in groups {
                self.queued.entry(group).and_modify(|it| it.note_unfinished(it.jobs.batches.len()));
            }
        }
        result
    }

    /// Reports that the whole queues of `groups` are durable.
    fn complete(&mut self, groups: Vec<GroupId>) {
        self.note_write();
        for group in groups {
            let Some(queued) = self.queued.remove(&group) else { continue };
            self.report_written(group, queued.jobs);
        }
    }

    /// Writes everything that may use the reserve: purges, terms, votes and jobs without entries.
    fn write_essential(&mut self) -> Result<(), LogError> {
        let vote_of =
            |queued: &Queued| queued.jobs.unwritten_vote().filter(|_| queued.jobs.last().is_some());
        let votes: BTreeMap<GroupId, [WriteBatch; 1]> = self
            .queued
            .iter()
            .filter_map(|(&group, queued)| Some((group, vote_of(queued)?)))
            .map(|(group, vote)| {
                (group, [WriteBatch { hard_state: Some(vote), ..Default::default() }])
            })
            .collect();
        let mut writes: Vec<GroupWrite<'_>> =
            self.queued.iter().map(|(&group, queued)| queued.write(group)).collect();
        for (write, queued) in writes.iter_mut().zip(self.queued.values()) {
            if queued.jobs.last().is_some() {
                write.batches = votes.get(&write.group).map_or(&[], |vote| vote);
            }
        }
        writes.retain(|it| !it.batches.is_empty() || it.purge.is_some() || it.lost.is_some());
        if writes.is_empty() {
            return Ok(());
        }
        self.log.write(&writes)?;
        self.note_write();
        for (group, mut queued) in std::mem::take(&mut self.queued) {
            if queued.jobs.last().is_none() {
                self.report_written(group, queued.jobs);
                continue;
            }
            let ticket = queued.jobs.ticket.as_ref().filter(|_| votes.contains_key(&group));
            let ticket = ticket.map(|ticket| ticket.hard_state_only());
            queued.jobs.voted = vote_of(&queued).or(queued.jobs.voted);
            queued.jobs.lost = None;
            let purge = queued.jobs.purge.take();
            self.report_written(group, Waiting { ticket, purge, ..Waiting::default() });
            self.queued.insert(group, queued);
        }
        Ok(())
    }

    fn report_written(&mut self, group: GroupId, jobs: Waiting) {
        let last = jobs.last();
        let persisted = jobs.ticket.map(|ticket| LogEvent::Persisted { ticket, last });
        let start = jobs.purge.and_then(|upto| self.log.start_of(group).filter(|at| *at == upto));
        let events = persisted.into_iter().chain(start.map(|upto| LogEvent::Purged { upto }));
        self.reports.extend(events.map(|event| LogReport::Event(group, event)));
    }

    fn prepare(&mut self) -> Result<(), LogError> {
        self.log.prepare(&self.creating)?;
        self.note_write();
        self.records.extend(self.creating.drain(..).map(RegistryRecord::Replica));
        Ok(())
    }

    fn register(&mut self) -> Result<(), LogError> {
        let first_new = self.recording.len();
        self.recording.append(&mut self.records);
        self.log.register(&self.recording[first_new..])?;
        for record in self.recording.drain(..) {
            match record {
                RegistryRecord::Replica(spec) => match self.recovering.remove(&spec.group) {
                    Some(batch) => self.recovered.push((spec.group, [batch])),
                    None => self.loading.push(spec.group),
                },
                record => self.reports.push(LogReport::Recorded(record)),
            }
        }
        Ok(())
    }

    fn load(&mut self) -> Result<(), LogError> {
        // A frame that found the disk full could still change the replicas' logs.
        self.log.write(&[])?;
        for group in self.loading.drain(..) {
            let loaded = self.log.load(group).expect("the replica is registered");
            self.reports.push(LogReport::Loaded(group, Box::new(loaded)));
        }
        Ok(())
    }

    fn flush_reports(&mut self) {
        let usage = self.log.usage();
        let before = std::mem::replace(&mut self.segment_bytes, usage.segment_bytes);
        // The size stays the same if a new segment replaces a purged one.
        let segment = self.log.current_segment();
        let has_used_spare = std::mem::replace(&mut self.current_segment, segment) != segment;
        // Spares would take the space that snapshots need.
        if (before != usage.segment_bytes || has_used_spare) && self.low_since.is_none() {
            self.preallocator.push(true);
        }
        let admission_limit = self.received_bytes - self.queued_bytes() + self.admission_bytes;
        let (mark, is_full) = (self.mark, self.is_full());
        self.reports.push(LogReport::Progress { mark, is_full, admission_limit, usage });
        self.inbox.push(Input::Log(std::mem::take(&mut self.reports)));
    }
}

impl Runnable for LogWriter {
    fn turn(&mut self, waker: &Waker) -> Next {
        self.requests.take(waker).into_iter().for_each(|request| self.add(request));
        let next = match self.step(self.clock.now()) {
            Ok(_) if self.is_stopping => Next::Stop,
            Ok(true) => Next::Again,
            Ok(false) => {
                // Snapshots and other programs fill the disk even while the log is idle.
                let measure_at = Some(self.clock.now() + REMINDER_INTERVAL);
                let deadlines =
                    [self.retry_at, self.idle_at, self.erase_at, self.remind_at, measure_at];
                Next::Wait(deadlines.into_iter().flatten().min())
            }
            Err(error) => {
                self.reports.push(LogReport::Failed(error));
                Next::Stop
            }
        };
        self.flush_reports();
        next
    }
}

impl Drop for LogWriter {
    fn drop(&mut self) {
        self.preallocator.push(false);
        drop(self.requests.close());
        if std::thread::panicking() {
            self.inbox.push(Input::Failed(crate::Fault::Panicked { part: "log" }));
        }
    }
}

/// Preallocates segments, so that the writer does not have to. The writer schedules the retries.
pub(super) struct Preallocator {
    spares: SpareMaker,
    /// `true` asks for a check, and `false` means that the writer has stopped.
    signals: Mailbox<bool>,
    writer: Mailbox<LogRequest>,
}

impl Runnable for Preallocator {
    fn turn(&mut self, waker: &Waker) -> Next {
        if self.signals.take(waker).contains(&false) {
            return Next::Stop;
        }
        let next = upkeep_step(&mut self.spares);
        if next == UpkeepNext::Again {
            return Next::Again;
        }
        self.writer.push(LogRequest::Preallocation { is_full: next == UpkeepNext::Retry });
        Next::Wait(None)
    }
}
