//! The life of a replica on its host.
//!
//! ```text
//!   Loading ─► Opening ─► Running ─► Closing ─► Stopped ─► Retiring ─► Cleaning ─► Gone
//!      ▲                                           │       tombstone   data         │
//!      └─────────────────── reopen ────────────────┴──── new replica of the group ──┘
//! ```
//!
//! The tombstone is durable before any data is removed, and cleaning resumes after a crash.

use std::{
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use kontiki_log::shared::{
    GroupId, GroupReader, Registration, RegistryRecord, ReplicaSpec, ReplicaState,
};
use kontiki_raft::Recovered;
use tokio::sync::watch;

use super::{Engine, Input, Reply, recovery::Recovery, subscriptions::closed_event};
use crate::{
    Fault, GroupError, HostEvent, StartError,
    multi::{
        Pool,
        api::machines::{OpenParts, Opened},
        log_writer::LogRequest,
        net::wire::GroupMessage,
        replica::{group::Group, instance::Occupancy, kind::is_witness, lineage, placement},
    },
    node_logic::status::NodeIdentity,
    runtime::handle_parts::Phase,
    transport::group_span,
    with_causes,
};

/// A replica or its tombstone.
pub(super) struct Entry {
    pub(super) spec: ReplicaSpec,
    pub(super) cluster: u64,
    /// Any state other than `Live` is committed in the group, but may not be recorded here yet.
    pub(super) state: ReplicaState,
    pub(super) stage: Stage,
    /// Whether the replica has been running since the host started.
    pub(super) has_run: bool,
    /// Whether the replica was created since the host started.
    is_new: bool,
    /// Whether the replica has stopped because its group has a successor.
    pub(super) is_superseded: bool,
    pub(super) recovery: Option<Box<Recovery>>,
    /// Whether a job or a transfer may be using the replica's data.
    is_occupied: bool,
    /// The callers that wait for `Running`, or for `Gone` if the flag is set.
    waiters: Vec<(Reply, bool)>,
}

pub(super) enum Stage {
    Loading {
        is_new: bool,
    },
    Opening,
    Running,
    /// Holds the fault and the channel of the replica's handles, if it was running.
    Closing(Option<Box<(Fault, watch::Sender<Phase>)>>),
    Stopped,
    Retiring,
    Cleaning,
    Gone,
}

impl Entry {
    fn new(spec: ReplicaSpec, state: ReplicaState, stage: Stage) -> Self {
        let cluster = placement::cluster_id(spec.group, &spec.kind, &spec.genesis);
        Self {
            is_new: matches!(stage, Stage::Loading { is_new: true }),
            spec,
            cluster,
            state,
            stage,
            has_run: false,
            is_superseded: false,
            recovery: None,
            is_occupied: false,
            waiters: Vec::new(),
        }
    }

    /// The fault of a replica that must be discarded.
    fn retirement(&self) -> Option<Fault> {
        match self.state {
            ReplicaState::Live => None,
            ReplicaState::Removed => Some(Fault::Removed),
            ReplicaState::Deleted => Some(Fault::Deleted),
        }
    }

    pub(super) fn retirement_error(&self) -> Option<GroupError> {
        self.retirement().map(|fault| GroupError::stopped(self.spec.group, fault))
    }

    /// Whether this replica's group is a durable successor of `cluster`.
    pub(super) fn supersedes(&self, cluster: u64) -> bool {
        !matches!(self.stage, Stage::Loading { .. })
            && lineage::supersedes(&self.spec.genesis, cluster)
    }

    pub(super) fn cancel_recovery(&mut self, error: GroupError) {
        if let Some(recovery) = self.recovery.take() {
            drop(recovery.reply.send(Err(error)));
        }
    }

    pub(super) fn respond(&mut self, to_discards: bool, result: &Result<(), GroupError>) {
        for (reply, _) in self.waiters.extract_if(.., |(_, is_discard)| *is_discard == to_discards)
        {
            drop(reply.send(result.clone()));
        }
        self.waiters.shrink_to_fit();
    }
}

impl Engine {
    /// Resumes a replica from the registry at startup.
    pub(super) fn restore(&mut self, Registration { spec, state, is_cleaned }: Registration) {
        let group = spec.group;
        let entry = Entry::new(spec, state, Stage::Gone);
        let error = entry.retirement_error();
        self.entries.insert(group, entry);
        match error {
            None => {
                self.unloaded += 1;
                self.load(group);
            }
            Some(error) => {
                self.setup.directory.set(group, Err(error));
                if !is_cleaned {
                    self.clean(group);
                }
            }
        }
    }

    /// Creates a replica that this host has never had.
    pub(super) fn create(&mut self, spec: ReplicaSpec) {
        self.create_with(spec, LogRequest::Create);
    }

    pub(super) fn create_with(
        &mut self,
        spec: ReplicaSpec,
        request: impl FnOnce(ReplicaSpec) -> LogRequest,
    ) {
        let group = spec.group;
        let entry = Entry::new(spec.clone(), ReplicaState::Live, Stage::Loading { is_new: true });
        self.entries.insert(group, entry);
        self.setup.directory.set(group, Err(GroupError::Opening(group)));
        self.context.log.push(request(spec));
    }

    pub(super) fn load(&mut self, group: GroupId) {
        self.set_stage(group, Stage::Loading { is_new: false });
        self.setup.directory.set(group, Err(GroupError::Opening(group)));
        self.context.log.push(LogRequest::Load(group));
    }

    fn set_stage(&mut self, group: GroupId, stage: Stage) {
        self.entry(group).stage = stage;
    }

    pub(super) fn entry(&mut self, group: GroupId) -> &mut Entry {
        self.entries.get_mut(&group).expect("entries are never removed")
    }

    /// Responds once the replica is running or has failed to open.
    pub(super) fn open(&mut self, group: GroupId, restarts: bool, reply: Reply) {
        let Some(entry) = self.entries.get_mut(&group) else {
            return drop(reply.send(Err(GroupError::Unknown(group))));
        };
        match (&entry.stage, entry.retirement_error()) {
            (_, Some(error)) => drop(reply.send(Err(error))),
            _ if entry.is_superseded => drop(reply.send(Err(GroupError::Superseded(group)))),
            (Stage::Running, None) => drop(reply.send(Ok(()))),
            (Stage::Stopped | Stage::Closing(_), None) if !restarts => {
                drop(reply.send(self.setup.directory.get(group).map(drop)));
            }
            (_, None) => {
                entry.waiters.push((reply, false));
                self.advance(group);
            }
        }
    }

    pub(super) fn discard(&mut self, group: GroupId, reply: Reply) {
        let entry = self.entry(group);
        if matches!(entry.stage, Stage::Gone) {
            return drop(reply.send(Ok(())));
        }
        entry.waiters.push((reply, true));
        self.retire(group, ReplicaState::Deleted);
    }

    /// To the rest of its group, this is the permanent failure of one member.
    pub(super) fn abandon(&mut self, group: GroupId, reply: Reply) {
        let Some(entry) = self.entries.get_mut(&group) else {
            return drop(reply.send(Err(GroupError::Unknown(group))));
        };
        match (&entry.stage, entry.state) {
            (Stage::Gone, _) => drop(reply.send(Ok(()))),
            (Stage::Loading { .. } | Stage::Opening | Stage::Running, ReplicaState::Live) => {
                drop(reply.send(Err(GroupError::NotStopped(group))));
            }
            _ => {
                entry.waiters.push((reply, true));
                self.retire(group, ReplicaState::Removed);
            }
        }
    }

    /// Returns a group whose existing replica is being opened.
    pub(super) fn reopening_group(&self) -> Option<GroupId> {
        let is_reopening = |entry: &Entry| {
            let is_opening = matches!(entry.stage, Stage::Loading { .. } | Stage::Opening);
            is_opening && (entry.has_run || !entry.is_new)
        };
        self.entries.iter().find(|(_, entry)| is_reopening(entry)).map(|(&group, _)| group)
    }

    pub(super) fn stopped_count(&self) -> usize {
        let is_stopped = |group: &&GroupId| matches!(self.entries[group].stage, Stage::Stopped);
        self.stopped.iter().filter(is_stopped).count()
    }

    /// Starts to discard a replica whose removal or deletion is committed, or that is abandoned.
    pub(super) fn retire(&mut self, group: GroupId, state: ReplicaState) {
        let entry = self.entries.get_mut(&group).expect("entries are never removed");
        let is_recorded = matches!(entry.stage, Stage::Retiring | Stage::Cleaning | Stage::Gone);
        if is_recorded || entry.state == ReplicaState::Deleted {
            return;
        }
        if std::mem::replace(&mut entry.state, state) == ReplicaState::Live {
            let is_deleted = state == ReplicaState::Deleted;
            self.context.subscribers.emit(&HostEvent::ReplicaRemoved { group, is_deleted });
        }
        let error = entry.retirement_error().expect("the replica is not live");
        entry.respond(false, &Err(error.clone()));
        entry.cancel_recovery(error.clone());
        self.setup.directory.set(group, Err(error));
        self.advance(group);
    }

    /// Takes the next step if the replica must stop, be discarded or be reopened.
    pub(super) fn advance(&mut self, group: GroupId) {
        let entry = &self.entries[&group];
        match (&entry.stage, entry.state) {
            (Stage::Running, ReplicaState::Live) if entry.is_superseded => self.fence(group),
            (Stage::Running, _) => {
                if let Some(fault) = self.fault.clone().or_else(|| entry.retirement())
                    && let Some(running) = self.groups.schedule(group)
                {
                    running.instance.fail(fault);
                } else if self.is_draining
                    && let Some(running) = self.groups.schedule(group)
                {
                    running.instance.shut_down();
                }
            }
            (Stage::Stopped, ReplicaState::Live) if !entry.waiters.is_empty() => self.load(group),
            (Stage::Stopped, ReplicaState::Live) if entry.recovery.is_some() => self.load(group),
            (Stage::Stopped, ReplicaState::Removed | ReplicaState::Deleted) => {
                self.context.log.push(LogRequest::Record(match entry.state {
                    ReplicaState::Deleted => RegistryRecord::Deleted(group),
                    ReplicaState::Live | ReplicaState::Removed => RegistryRecord::Removed(group),
                }));
                self.set_stage(group, Stage::Retiring);
            }
            _ => {}
        }
    }

    pub(super) fn on_loaded(
        &mut self,
        group: GroupId,
        (recovered, reader): (Recovered, GroupReader),
    ) {
        if self.fault.is_some() {
            return;
        }
        let seed = self.setup.random();
        let Self { setup, identity, .. } = self;
        let entry = self.entries.get_mut(&group).expect("entries are never removed");
        let is_pristine = matches!(entry.stage, Stage::Loading { is_new: true });
        (entry.stage, entry.is_occupied) = (Stage::Opening, true);
        self.occupied += 1;
        let (id, kind) = (entry.spec.node, setup.machines(&entry.spec.kind));
        let (inbox, span) = (setup.inbox.clone(), group_span(&group.0.to_string()));
        let mut config = setup.config.clone();
        config.id = id;
        config.seed = seed;
        // A replica exists only by invitation, so a wiped host never starts one with an empty log.
        config.awaits_all_founders = false;
        let parts = OpenParts {
            spec: entry.spec.clone(),
            identity: NodeIdentity { id, cluster: entry.cluster, store: identity.store },
            config,
            settings: setup.settings,
            recovered: Recovered { is_pristine, ..recovered },
            reader,
            files: self.files.clone(),
            clock: Arc::clone(&setup.clock),
            queue_budget: Arc::new(self.queue_budget.share()),
            has_metrics: setup.has_group_metrics,
            requires_two_copies: setup.requires_two_copies,
            occupancy: Occupancy { group, inbox: inbox.clone(), span: span.clone() },
            // A witness never learns whether its group can still be rolled back.
            recycling_veto: (!is_witness(&entry.spec.kind)).then(|| setup.recycling_gate.veto()),
        };
        if let Some(kind) = kind.clone().filter(|_| entry.recovery.is_some()) {
            return self.inspect(kind, parts);
        }
        let unknown =
            GroupError::UnknownKind { host: identity.host, kind: Arc::clone(&parts.spec.kind) };
        let open = move || {
            let kind = kind.ok_or_else(|| StartError::Setting { what: unknown.to_string() })?;
            catch_unwind(AssertUnwindSafe(|| kind.open(parts)))
                .unwrap_or_else(|_| Err(StartError::Machine(io::Error::other("it panicked"))))
        };
        let job = move || inbox.push(Input::Opened(group, span.in_scope(open)));
        // Opening may be slow, and only at startup are there no running groups to delay.
        let pool = if 0 < self.unloaded { Pool::Apply } else { Pool::Open };
        self.unloaded = self.unloaded.saturating_sub(1);
        self.context.outputs.jobs.push((pool, Box::new(job)));
    }

    pub(super) fn on_opened(&mut self, group: GroupId, result: Result<Opened, StartError>) {
        let entry = self.entries.get_mut(&group).expect("entries are never removed");
        let Opened { instance, handle, files } = match result {
            Ok(opened) => opened,
            Err(source) => {
                tracing::error!(group = group.0, error = with_causes(&source), "cannot open group");
                let error = GroupError::Open { group, source: Arc::new(source) };
                return self.close(group, error, None);
            }
        };
        let event = match entry.is_new && !entry.has_run {
            true => HostEvent::ReplicaCreated { group },
            false => HostEvent::ReplicaOpened { group },
        };
        (entry.stage, entry.has_run) = (Stage::Running, true);
        self.context.peers.add_member_stores(&entry.spec.genesis);
        if lineage::predecessors(&entry.spec.genesis).next().is_some() {
            self.announced.clear();
        }
        if entry.state == ReplicaState::Live && !entry.is_superseded {
            self.setup.directory.set(group, Ok(Arc::clone(&handle)));
            entry.respond(false, &Ok(()));
            self.context.subscribers.emit(&event);
        }
        self.context.log.push(LogRequest::NeedsNoSpace(group, instance.needs_no_space()));
        let mut running = Group::new(group, entry.cluster, instance, handle, files);
        running.founding_next_id = entry.spec.genesis.next_id;
        running.start_quiescent();
        self.groups.insert(group, running);
        self.wakes.push(group);
        self.advance(group);
    }

    pub(super) fn on_stopped(&mut self, mut running: Group) {
        let group = running.id;
        running.leave(&mut self.context);
        // The peers notice the end of the whole host without a notice for each group.
        let is_host_stopping = self.is_draining || self.fault.is_some();
        if !is_host_stopping {
            running.wake_leader(&mut self.context.peers);
        }
        let others: Vec<_> = running.others().map(|(to, at)| (at, running.route_to(to))).collect();
        // The job must hold the last reference, because releasing the files may block.
        let Group { instance, files, .. } = running;
        drop(files);
        let (fault, phase, job) = instance.stop();
        let pool = if is_host_stopping { Pool::Apply } else { Pool::Open };
        self.context.outputs.jobs.push((pool, job));
        self.close(group, GroupError::stopped(group, fault.clone()), Some((fault.clone(), phase)));
        match fault {
            Fault::Removed if self.entries[&group].is_superseded => {}
            Fault::Removed => self.retire(group, ReplicaState::Removed),
            Fault::Deleted => {
                self.retire(group, ReplicaState::Deleted);
                for (host, route) in others {
                    self.context.peers.send_control(host, route, GroupMessage::Deleted);
                }
            }
            _ => {}
        }
    }

    pub(super) fn close(
        &mut self,
        group: GroupId,
        error: GroupError,
        phase: Option<(Fault, watch::Sender<Phase>)>,
    ) {
        let entry = self.entries.get_mut(&group).expect("entries are never removed");
        if entry.state == ReplicaState::Live && !entry.is_superseded && entry.recovery.is_none() {
            self.setup.directory.set(group, Err(error.clone()));
            entry.respond(false, &Err(error.clone()));
            let is_host_stopping = self.is_draining || self.fault.is_some();
            if let Some(event) = closed_event(group, error).filter(|_| !is_host_stopping) {
                self.context.subscribers.emit(&event);
            }
        }
        entry.stage = Stage::Closing(phase.map(Box::new));
        self.finish_closing(group);
    }

    pub(super) fn on_released(&mut self, group: GroupId) {
        self.entry(group).is_occupied = false;
        self.occupied -= 1;
        self.finish_closing(group);
    }

    fn finish_closing(&mut self, group: GroupId) {
        let entry = self.entry(group);
        let Stage::Closing(phase) = &mut entry.stage else { return };
        if entry.is_occupied {
            return;
        }
        if let Some((fault, phase)) = phase.take().map(|boxed| *boxed) {
            phase.send_replace(Phase::Stopped(fault));
        }
        entry.stage = Stage::Stopped;
        self.stopped.insert(group);
        self.advance(group);
    }

    /// Removes the data of a replica whose tombstone is durable.
    pub(super) fn clean(&mut self, group: GroupId) {
        self.set_stage(group, Stage::Cleaning);
        let spec = self.entries[&group].spec.clone();
        let Some(kind) = self.setup.machines(&spec.kind) else {
            let (group, kind) = (group.0, &*spec.kind);
            return tracing::warn!(
                group,
                kind,
                "cannot remove the data of a replica; register its kind and restart the host",
            );
        };
        let (files, inbox) = (self.files.clone(), self.setup.inbox.clone());
        let job = move || {
            let remove = || {
                files.remove(&spec)?;
                kind.remove(group)
            };
            let result = catch_unwind(AssertUnwindSafe(remove))
                .unwrap_or_else(|_| Err(io::Error::other("`on_remove` panicked")));
            if let Err(error) = &result {
                let (group, error) = (group.0, with_causes(error));
                tracing::error!(group, error, "cannot remove the data of a replica; will retry");
            }
            inbox.push(Input::Cleaned(group, result.is_ok()));
        };
        self.context.outputs.jobs.push((Pool::Cleanup, Box::new(job)));
    }

    pub(super) fn on_cleaned(&mut self, group: GroupId, is_done: bool) {
        match is_done {
            true => self.context.log.push(LogRequest::Record(RegistryRecord::Cleaned(group))),
            false => self.failed_cleanups.push(group),
        }
    }

    pub(super) fn on_gone(&mut self, group: GroupId) {
        let entry = self.entry(group);
        entry.stage = Stage::Gone;
        entry.respond(true, &Ok(()));
    }
}
