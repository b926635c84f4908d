//! Drives the production apply worker with simulated delays, and checks the result of each job.

use std::{mem, ops::RangeInclusive, sync::Mutex};

use kontiki::{
    Fault, LogFailure, LogReader, StateMachine as _,
    unstable::{ApplyEvent, ApplyJob, Frozen, RequestId, WorkerEvent},
    with_causes,
};
use kontiki_raft::{Apply, Entry, Index, NodeId, Payload, SnapshotMeta};

use crate::{
    kernel::{Stream, lock, nanos},
    report::trace::Note,
    world::{
        Checked, World,
        kv::Fatal,
        machine::{MachineKind, SimMachine, SimSnapshot, Step},
        node::{NodeEvent, Process, Saved},
    },
};

/// The number of log bytes read at a time for applying.
const APPLY_BYTES: usize = 64 * 1024;

/// How often a held state machine checks whether it may continue.
const HOLD_POLL_NANOS: u64 = 100_000_000;

/// Reads the log for the state machine, and retains the entries for checking.
#[derive(Debug)]
pub(crate) struct WatchedReader {
    log: kontiki_log::LogReader,
    read: Mutex<Vec<Entry>>,
}

impl WatchedReader {
    pub(crate) fn new(log: kontiki_log::LogReader) -> Self {
        Self { log, read: Mutex::default() }
    }

    fn take(&self) -> Vec<Entry> {
        mem::take(&mut lock(&self.read))
    }
}

impl LogReader for WatchedReader {
    fn read(
        &self,
        range: RangeInclusive<Index>,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, LogFailure> {
        let entries = self.log.read(range, bytes_max.min(APPLY_BYTES))?;
        lock(&self.read).extend_from_slice(&entries);
        Ok(entries)
    }
}

/// Whether even a node that applies entries early must wait for its disk before this one.
fn needs_durable_log(entry: &Entry) -> bool {
    match &entry.payload {
        Payload::Membership(_) => true,
        Payload::Command(command) => SimMachine::needs_durable_log(command),
        Payload::Blank | Payload::Session(_) => false,
    }
}

impl World {
    /// Checks an apply job and records its waiters.
    pub(super) fn check_apply(
        &mut self,
        id: NodeId,
        what: &Apply,
        waiters: &[(Index, RequestId)],
    ) -> Checked {
        match what {
            Apply::Entries(entries) => match (entries.first(), entries.last()) {
                (Some(first), Some(last)) => {
                    self.invariants.on_apply(id, first.id.index, last.id.index)?;
                    let is_awaited = |it: &&Entry| !self.applies_early || needs_durable_log(it);
                    if let Some(entry) = entries.iter().rfind(is_awaited) {
                        self.invariants.assert_durable(id, entry.id.index)?;
                    }
                }
                _ => return Err(format!("{id} applied an empty batch")),
            },
            Apply::Stored(range) => {
                self.invariants.on_apply(id, *range.start(), *range.end())?;
                self.invariants.assert_durable(id, *range.end())?;
            }
            Apply::Snapshot(meta) => self.invariants.on_apply_snapshot(id, meta.last)?,
        }
        self.process(id)?.dispatched.extend(waiters);
        Ok(())
    }

    /// Submits a job to the apply worker.
    pub(super) fn submit_apply(&mut self, id: NodeId, job: ApplyJob<SimMachine>) -> Checked {
        let process = self.process(id)?;
        process.to_apply.push_back(job);
        if process.to_apply.len() == 1 {
            self.schedule_apply(id);
        }
        Ok(())
    }

    fn schedule_apply(&mut self, id: NodeId) {
        let node = self.node_mut(id);
        node.apply_count += 1;
        let count = node.apply_count;
        let range = nanos(self.setup.apply.0)..=nanos(self.setup.apply.1);
        let delay = self.dice.within(&range, Stream::Apply, id.get(), count);
        let incarnation = self.incarnation(id);
        self.schedule(self.now + delay, id, NodeEvent::Applied { incarnation });
    }

    /// Runs the next job, or all queued jobs.
    pub(super) fn on_applied(&mut self, id: NodeId) -> Checked {
        if self.node(id).is_apply_held {
            let incarnation = self.incarnation(id);
            self.schedule(self.now + HOLD_POLL_NANOS, id, NodeEvent::Applied { incarnation });
            return Ok(());
        }
        #[cfg(feature = "store")]
        if self.wait_for_flush(id)? {
            self.process(id)?.node.workers.report_space();
            return self.deliver_events(id);
        }
        let count = self.node(id).apply_count;
        let takes_all = self.dice.chance(500_000, Stream::Apply, !id.get(), count);
        let process = self.process(id)?;
        let jobs = if takes_all { process.to_apply.len() } else { 1 };
        let jobs: Vec<_> = process.to_apply.drain(..jobs.min(process.to_apply.len())).collect();
        let is_more = !process.to_apply.is_empty();
        if process.has_failed_store() {
            return Ok(()); // the process is about to exit
        }
        for job in &jobs {
            if let ApplyJob::Apply { what: Apply::Entries(entries), .. } = job {
                entries.iter().try_for_each(|entry| self.invariants.on_applied(id, entry))?;
            }
        }
        self.run_apply(id, jobs)?;
        if is_more {
            self.schedule_apply(id);
        }
        Ok(())
    }

    /// Retries a snapshot installation that ran out of space.
    pub(super) fn on_retry_restore(&mut self, id: NodeId) -> Checked {
        let process = self.process(id)?;
        process.is_retrying = false;
        if process.has_failed_store() {
            return Ok(());
        }
        self.run_apply(id, Vec::new())
    }

    /// Runs a turn of the worker, checks its results and reports them to the node.
    pub(super) fn run_apply(&mut self, id: NodeId, jobs: Vec<ApplyJob<SimMachine>>) -> Checked {
        let now = self.now;
        let process = self.process(id)?;
        process.node.workers.run_apply(process.clock.at(now), jobs);
        let events = process.node.workers.take_events();
        let read = process.apply_reader.take();
        let steps = mem::take(&mut process.machine_mut().steps);
        let frozen = process.node.workers.take_frozen();
        read.iter().try_for_each(|entry| self.invariants.on_applied(id, entry))?;
        for Step { at, command, digest } in steps {
            self.invariants.assert_command(id, at, &command)?;
            self.model.assert_digest(id, at.index, digest)?;
        }
        self.follow_leases(id)?;
        let (mut has_failed, mut applied_bytes) = (false, 0);
        for event in events {
            match &event {
                WorkerEvent::Apply(ApplyEvent::Applied { upto, bytes, .. }, _) => {
                    applied_bytes += bytes;
                    self.note(Note::Applied { node: id, upto: *upto });
                    self.maybe_save(id)?;
                    self.maybe_flush(id)?;
                }
                WorkerEvent::Apply(ApplyEvent::Restored { meta, .. }, _) => {
                    self.on_restored(id, meta)?;
                }
                WorkerEvent::Apply(ApplyEvent::Failed(_), _) => has_failed = true,
                _ => {}
            }
            self.deliver_event(id, event)?;
        }
        if has_failed {
            return Ok(()); // the process exits soon
        }
        self.assert_state(id)?;
        if let Some(frozen) = frozen {
            self.on_frozen(id, frozen)?;
        }
        self.maybe_retry_restore(id)?;
        self.maybe_snapshot(id, applied_bytes)
    }

    /// Checks the state, sessions and applied index against the reference model.
    pub(super) fn assert_state(&self, id: NodeId) -> Checked {
        let Some(process) = self.node(id).process.as_ref() else { return Ok(()) };
        let (applier, applied) = (process.node.workers.applier(), process.applied());
        if applied != applier.machine().content.applied {
            return Err(format!(
                "{id} reports applied index {applied}, but its state machine differs"
            ));
        }
        self.invariants.assert_within_log(id, applier.machine().durable_applied())?;
        if !applier.machine().matches_log() {
            return Ok(());
        }
        self.model.assert_machine(id, &applier.machine().content)?;
        match applier.sessions() {
            Some(sessions) if applied != Index::ZERO => {
                self.model.assert_sessions(id, applied, sessions)
            }
            _ => Ok(()),
        }
    }

    /// Checks that every applied request has a response. One that waits for a required second copy
    /// still needs an outcome by its deadline, which is checked separately.
    pub(super) fn assert_answered(&mut self, id: NodeId) -> Checked {
        let may_withhold = self.requires_two_copies;
        let process = self.process(id)?;
        if process.has_failed_store() {
            return Ok(());
        }
        let upto = process.applied();
        let count = process.dispatched.partition_point(|(index, _)| *index <= upto);
        let Process { dispatched, node, .. } = process;
        let is_missing = |id| node.is_pending(id) && !(may_withhold && node.is_withheld(id));
        match dispatched.drain(..count).find(|(_, request)| is_missing(*request)) {
            Some((index, _)) => Err(format!("{id} applied {index}, but did not respond to it")),
            None => Ok(()),
        }
    }

    /// Checks and records the restore of a snapshot.
    fn on_restored(&mut self, id: NodeId, meta: &SnapshotMeta) -> Checked {
        let last = meta.last;
        let application = self.process(id)?.machine().application.as_ref();
        let is_skipped = application.is_some_and(|it| it.is_blocked());
        self.node_mut(id).kv_is_lost = is_skipped;
        if self.setup.machine == MachineKind::Store && !is_skipped {
            self.node_mut(id).abandoned = Index::ZERO;
            self.node_mut(id).kv_durable = last.index;
            self.audit_running(id)?;
        }
        self.save(id)?;
        self.snapshots.installed += 1;
        self.note(Note::Restored { node: id, last });
        self.note_restored(id, meta)
    }

    /// Checks that a state machine failure was caused by the disk.
    pub(super) fn on_apply_fault(&mut self, id: NodeId, fault: &Fault) -> Checked {
        if self.application.as_ref().is_some_and(|application| application.on_fault(id, fault)) {
            return Ok(());
        }
        let source = match fault {
            Fault::Machine { source, .. } | Fault::Restore { source, .. } => source.get_ref(),
            _ => None,
        };
        match source.and_then(|source| source.downcast_ref::<Fatal>()) {
            Some(fatal) => self.fail_kv(id, fatal),
            None => Err(format!("{id} stopped: {}", with_causes(fault))),
        }
    }

    /// Schedules a retry of a snapshot installation if the worker asks for one.
    fn maybe_retry_restore(&mut self, id: NodeId) -> Checked {
        let now = self.now;
        let process = self.process(id)?;
        let Some(at) = process.node.workers.retry_at().filter(|_| !process.is_retrying) else {
            return Ok(());
        };
        process.is_retrying = true;
        let (incarnation, at) = (process.incarnation, process.clock.when(at).max(now));
        self.schedule(at, id, NodeEvent::RetryRestore { incarnation });
        Ok(())
    }

    /// Occasionally saves a durable state machine.
    fn maybe_save(&mut self, id: NodeId) -> Checked {
        let count = self.count(id);
        if self.dice.chance(200_000, Stream::Checkpoint, id.get(), count) {
            self.save(id)?;
        }
        Ok(())
    }

    /// Saves the state and the client sessions atomically.
    pub(super) fn save(&mut self, id: NodeId) -> Checked {
        if self.setup.machine == MachineKind::Durable {
            let applier = self.process(id)?.node.workers.applier_mut();
            if applier.machine().is_ahead_of_log() {
                return Ok(());
            }
            let content = applier.machine().content.clone();
            applier.machine_mut().saved = Some(content.applied);
            let session_rows = applier.machine().session_rows.clone();
            self.node_mut(id).saved = Saved { content, session_rows };
        }
        Ok(())
    }

    /// Starts writing a frozen state in the background.
    fn on_frozen(&mut self, id: NodeId, frozen: Frozen<SimSnapshot>) -> Checked {
        let meta = &frozen.meta;
        let committed = self.invariants.snapshot_meta(meta.last.index);
        if committed.as_ref() != Some(meta) && !self.is_from_invitation(id, meta, committed) {
            return Err(format!(
                "{id} saved a snapshot that does not match the committed log: {meta:?}"
            ));
        }
        self.invariants.assert_within_log(id, Some(meta.last.index))?;
        self.write_snapshot(id, frozen)
    }

    /// Whether a new member has not applied a membership yet. Until then it uses the one it joined
    /// with, which is ahead of its log.
    fn is_from_invitation(
        &self,
        id: NodeId,
        meta: &SnapshotMeta,
        committed: Option<SnapshotMeta>,
    ) -> bool {
        let first = self.node(NodeId(1)).genesis.as_ref();
        self.setup.nodes < id.get()
            && committed.is_some_and(|c| c.last == meta.last && Some(&*c.membership) == first)
            && self.node(id).genesis.as_ref() == Some(&*meta.membership)
    }
}
