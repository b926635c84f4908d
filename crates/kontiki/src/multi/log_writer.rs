//! The single writer of the shared log, and the preallocation of its segments.
//!
//! Each turn writes the queued jobs of all groups with one `fdatasync`. When the disk is full,
//! entries wait for space, but terms, votes and purges are written to the reserve.

use std::{collections::BTreeMap, sync::Arc, task::Waker, time::Duration};

use kontiki_log::{
    LogError, SpareMaker,
    shared::{
        GroupId, GroupReader, GroupWrite, RegistryRecord, ReplicaSpec, SharedLog, SharedLogUsage,
    },
};
use kontiki_raft::{HardState, Index, Recovered, Timestamp, WriteBatch};
use metrics::Histogram;

use super::engine::Input;
use crate::{
    Clock,
    host::{
        FULL_RETRY, LogEvent, LogJob, UPKEEP_RETRY, UpkeepNext,
        log_worker::{WRITE_BYTES_MAX, Waiting},
        upkeep_step,
    },
    runtime::{
        event_loop::{Next, Runnable},
        mailbox::Mailbox,
    },
};

/// The log repeats its latest manifests after this long without a write.
const IDLE_AFTER: Duration = Duration::from_secs(1);

pub(super) enum LogRequest {
    Job(GroupId, LogJob),
    /// Creates and registers a replica, and then loads it.
    Create(ReplicaSpec),
    /// Loads a replica that is not running.
    Load(GroupId),
    Record(RegistryRecord),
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
    Compact(GroupId, Index),
    Progress {
        mark: u64,
        is_full: bool,
        usage: SharedLogUsage,
    },
    Failed(LogError),
}

/// The queued jobs of one group.
#[derive(Default)]
struct Queued {
    jobs: Waiting,
    /// The term and vote that were written ahead of the entries, with commit index 0.
    voted: Option<HardState>,
}

pub(super) struct LogWriter {
    log: SharedLog,
    clock: Arc<dyn Clock>,
    requests: Mailbox<LogRequest>,
    inbox: Mailbox<Input>,
    preallocator: Mailbox<bool>,
    syncs: Histogram,
    queued: BTreeMap<GroupId, Queued>,
    creating: Vec<ReplicaSpec>,
    loading: Vec<GroupId>,
    records: Vec<RegistryRecord>,
    /// The records that the log keeps until they are durable.
    recording: Vec<RegistryRecord>,
    reports: Vec<LogReport>,
    mark: u64,
    /// When to retry after finding the disk full.
    retry_at: Option<Timestamp>,
    is_preallocation_full: bool,
    /// Whether garbage collection should use the thresholds for a full disk once.
    must_free_space: bool,
    idle_at: Option<Timestamp>,
    segment_bytes: u64,
    is_stopping: bool,
}

impl LogWriter {
    pub(super) fn new(
        log: SharedLog,
        clock: Arc<dyn Clock>,
        (requests, inbox): (Mailbox<LogRequest>, Mailbox<Input>),
        syncs: Histogram,
    ) -> (Self, Preallocator) {
        let preallocator = Preallocator {
            spares: log.spares(),
            clock: Arc::clone(&clock),
            signals: Mailbox::default(),
            writer: requests.clone(),
        };
        let writer = Self {
            log,
            clock,
            requests,
            inbox,
            preallocator: preallocator.signals.clone(),
            syncs,
            queued: BTreeMap::new(),
            creating: Vec::new(),
            loading: Vec::new(),
            records: Vec::new(),
            recording: Vec::new(),
            reports: Vec::new(),
            mark: 0,
            retry_at: None,
            is_preallocation_full: false,
            must_free_space: false,
            idle_at: Some(Timestamp(0)),
            segment_bytes: 0,
            is_stopping: false,
        };
        (writer, preallocator)
    }

    fn add(&mut self, request: LogRequest) {
        match request {
            LogRequest::Job(group, job) => self.queued.entry(group).or_default().jobs.add(job),
            LogRequest::Create(spec) => self.creating.push(spec),
            // The replica has stopped, so its queued writes were never acknowledged.
            LogRequest::Load(group) => {
                self.queued.remove(&group);
                self.loading.push(group);
            }
            LogRequest::Record(record) => {
                if let RegistryRecord::Removed(group) | RegistryRecord::Deleted(group) = &record {
                    self.queued.remove(group);
                }
                self.records.push(record);
            }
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
        if !self.queued.is_empty() || !self.creating.is_empty() {
            self.idle_at = Some(now + IDLE_AFTER);
        }
        if self.retry_at.is_none() {
            self.attempt(now, Self::write_queued)?;
        }
        if !self.queued.is_empty() {
            self.attempt(now, Self::write_essential)?;
        }
        if self.retry_at.is_none() && !self.creating.is_empty() {
            self.attempt(now, Self::prepare)?;
        }
        if !self.records.is_empty() || !self.recording.is_empty() {
            self.attempt(now, Self::register)?;
        }
        if !self.loading.is_empty() {
            self.attempt(now, Self::load)?;
        }
        if self.is_stopping || self.idle_at.take_if(|at| *at <= now).is_some() {
            self.attempt(now, |writer| writer.log.repeat_manifests())?;
        }
        let mut purges = Vec::new();
        let is_full = self.must_free_space;
        let has_more = self.attempt(now, |writer| writer.log.collect(is_full, &mut purges))?;
        self.reports
            .extend(purges.into_iter().map(|(group, upto)| LogReport::Compact(group, upto)));
        self.must_free_space &= has_more;
        if has_more {
            self.idle_at = Some(now + IDLE_AFTER);
        }
        Ok(has_more)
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

    /// Writes all queued jobs, in frames of bounded size.
    fn write_queued(&mut self) -> Result<(), LogError> {
        while !self.queued.is_empty() {
            let mut bytes = 0;
            let has_room = |(_, queued): &(&GroupId, &Queued)| {
                bytes += queued.jobs.bytes;
                bytes - queued.jobs.bytes < WRITE_BYTES_MAX
            };
            let writes: Vec<_> = self.queued.iter().take_while(has_room).map(group_write).collect();
            let began = self.clock.now();
            self.log.write(&writes)?;
            self.syncs.record((self.clock.now() - began).as_secs_f64());
            for _ in 0..writes.len() {
                let Some((group, queued)) = self.queued.pop_first() else { break };
                self.report_written(group, queued.jobs);
            }
            self.inbox.push(Input::Log(std::mem::take(&mut self.reports)));
        }
        Ok(())
    }

    /// Writes everything that may use the reserve: purges, terms, votes and jobs without entries.
    fn write_essential(&mut self) -> Result<(), LogError> {
        let vote_of = |queued: &Queued| {
            let vote = queued.jobs.hard_state().map(|it| HardState { commit: Index::ZERO, ..it });
            vote.filter(|vote| queued.jobs.last().is_some() && queued.voted != Some(*vote))
        };
        let votes: BTreeMap<GroupId, [WriteBatch; 1]> = self
            .queued
            .iter()
            .filter_map(|(&group, queued)| Some((group, vote_of(queued)?)))
            .map(|(group, vote)| {
                (group, [WriteBatch { hard_state: Some(vote), ..Default::default() }])
            })
            .collect();
        let mut writes: Vec<_> = self.queued.iter().map(group_write).collect();
        for (write, queued) in writes.iter_mut().zip(self.queued.values()) {
            if queued.jobs.last().is_some() {
                write.batches = votes.get(&write.group).map_or(&[], |vote| vote);
            }
        }
        writes.retain(|it| !it.batches.is_empty() || it.purge.is_some() || it.lost.is_some());
        self.log.write(&writes)?;
        for (group, mut queued) in std::mem::take(&mut self.queued) {
            if queued.jobs.last().is_none() {
                self.report_written(group, queued.jobs);
                continue;
            }
            let ticket = queued.jobs.ticket.as_ref().filter(|_| votes.contains_key(&group));
            let ticket = ticket.map(|ticket| ticket.hard_state_only());
            queued.voted = vote_of(&queued).or(queued.voted);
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
        self.records.extend(self.creating.drain(..).map(RegistryRecord::Replica));
        Ok(())
    }

    fn register(&mut self) -> Result<(), LogError> {
        let first_new = self.recording.len();
        self.recording.append(&mut self.records);
        self.log.register(&self.recording[first_new..])?;
        for record in self.recording.drain(..) {
            match record {
                RegistryRecord::Replica(spec) => self.loading.push(spec.group),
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
        if std::mem::replace(&mut self.segment_bytes, usage.segment_bytes) != usage.segment_bytes {
            self.preallocator.push(true);
        }
        let is_full = self.retry_at.is_some() || self.is_preallocation_full;
        self.reports.push(LogReport::Progress { mark: self.mark, is_full, usage });
        self.inbox.push(Input::Log(std::mem::take(&mut self.reports)));
    }
}

fn group_write<'a>((&group, queued): (&GroupId, &'a Queued)) -> GroupWrite<'a> {
    let Waiting { batches, lost, purge, .. } = &queued.jobs;
    GroupWrite { group, batches, lost: lost.clone(), purge: *purge }
}

impl Runnable for LogWriter {
    fn turn(&mut self, waker: &Waker) -> Next {
        self.requests.take(waker).into_iter().for_each(|request| self.add(request));
        let next = match self.step(self.clock.now()) {
            Ok(_) if self.is_stopping => Next::Stop,
            Ok(true) => Next::Again,
            Ok(false) => Next::Wait(self.retry_at.into_iter().chain(self.idle_at).min()),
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

/// Preallocates segments, so that the writer does not have to.
pub(super) struct Preallocator {
    spares: SpareMaker,
    clock: Arc<dyn Clock>,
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
        let is_full = next == UpkeepNext::Retry;
        self.writer.push(LogRequest::Preallocation { is_full });
        Next::Wait(is_full.then(|| self.clock.now() + UPKEEP_RETRY))
    }
}
