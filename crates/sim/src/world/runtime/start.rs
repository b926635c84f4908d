//! Process startup: recovery from disk, a new clock and a new seed.

use std::{
    collections::{BTreeMap, VecDeque},
    error::Error,
    io, iter,
    sync::Arc,
};

use kontiki::{
    Compaction, StartError, StateMachine as _,
    health::NodeIdentity,
    unstable::{
        Applier, ApplierParts, SessionCodec, Sessions, SteppedNode,
        lifecycle::open::{OpenOptions, StoredNode, node_settings},
    },
    with_causes,
};
use kontiki_disk::sim::SimDisk;
use kontiki_log::{IdentityRequest, Log, LogError, Opened, Snapshots};
use kontiki_raft::{Config, Index, Membership, NodeId, RestoreError, StoreId};

use super::{apply::WatchedReader, calls::Calls, compare::WINDOW, snapshots::SnapshotTransfers};
use crate::{
    check::watched_log::WatchedLog,
    kernel::{Clock, Stream},
    report::trace::{Detail, Note},
    stepped::{SimNode, default_options},
    workload::machine::Machine,
    world::{
        Checked, World, data_dir,
        machine::{MachineKind, SimMachine},
        node::{Process, Saved},
        versions::Features,
    },
};

/// The parts of a new process other than its state machine.
struct Found {
    clock: Clock,
    node: SteppedNode<SimMachine>,
    log: Log,
    apply_reader: Arc<WatchedReader>,
    snapshots: Snapshots,
    log_start: Index,
    membership: Arc<Membership>,
}

impl Found {
    fn process(
        self,
        parts: ApplierParts<SimMachine>,
        incarnation: u64,
        transfers: SnapshotTransfers,
        world: &World,
    ) -> Process {
        let Self { clock, node, log, apply_reader, snapshots, log_start, membership } = self;
        let store = node.raft().identity().store;
        let applier = Applier::with_window(parts, WINDOW);
        let upkeep_bytes =
            usize::try_from(world.setup.log.segment_bytes / 16).unwrap_or(usize::MAX);
        let log = WatchedLog::new(log);
        let mut node = SimNode::new(node, applier, log, upkeep_bytes, Some(snapshots.clone()));
        node.has_strict_log_limit = world.has_strict_log_limit;
        Process {
            incarnation,
            clock,
            node,
            calls: Calls::default(),
            apply_reader,
            snapshots,
            transfers,
            purge_asked: log_start,
            is_filling: false,
            to_apply: VecDeque::new(),
            dispatched: Vec::new(),
            is_retrying: false,
            is_retrying_write: false,
            awaits_idle_log: false,
            timer: None,
            store,
            membership,
            met: BTreeMap::new(),
            lease: None,
            is_syncing: false,
            expiring: None,
        }
    }
}

impl World {
    pub(crate) fn start_process(&mut self, id: NodeId) -> Checked {
        let count = self.count(id);
        let disk = Arc::clone(&self.node(id).disk);
        let (log, opened) = match self.open_log(id, Arc::clone(&disk), count) {
            Ok(opened) => opened,
            Err(error) if error.is_damage() && self.invariants.is_damaged(id) => {
                return self.abandon_disk(id);
            }
            Err(LogError::NoSpace { .. }) => return self.stay_down(id),
            Err(error) => return Err(format!("cannot open the log of {id}: {error}")),
        };
        self.recycled_restarts += u64::from(0 < opened.report.recycled_segments);
        let Some(snapshots) = self.open_snapshots(id, disk)? else { return self.stay_down(id) };
        let Some((machine, sessions)) = self.open_machine(id)? else {
            return self.stay_down(id);
        };
        let apply_reader = Arc::new(WatchedReader::new(log.reader()));
        let mut stored = StoredNode {
            id,
            is_witness: self.is_witness(id),
            recovered: opened.recovered,
            log: Arc::clone(&apply_reader) as _,
            machine,
            sessions,
            snapshots: Some(snapshots.clone()),
        };
        let start = match stored.recover() {
            Ok(start) => start,
            Err(StartError::NoSnapshot { .. }) if self.may_lack_state(id) => {
                return self.abandon_disk(id);
            }
            Err(error) if is_full(&error) => return self.stay_down(id),
            Err(error) => return Err(format!("{id} cannot recover: {}", with_causes(&error))),
        };
        let lacks_state = !start.position.has_state && !self.is_witness(id);
        let has_waiting = snapshots.newest().is_some();
        // Read this before the log is found intact, because only a snapshot may be corrupt.
        let may_lack_state = self.may_lack_state(id);
        let recovered = &stored.recovered;
        let note = Note::opened(id, recovered);
        self.recorder.borrow_mut().note_with(note, Detail::Open(recovered));
        self.invariants.on_restart(id, recovered)?;
        self.invariants.assert_within_log(id, stored.machine.durable_applied())?;

        let log_start = recovered.log_start.index;
        let newest = recovered.memberships.last().map(|(_, membership)| Arc::clone(membership));
        let membership = newest.ok_or_else(|| format!("{id} has no membership"))?;
        let clock = self.new_clock(id, count);
        let identity = NodeIdentity { id, cluster: self.cluster, store: opened.identity.store };
        let options = self.open_options(id, count);
        let now = clock.at(self.now);
        let (mut node, parts) = match SteppedNode::open(stored, start, options, identity, now) {
            Ok(opened) => opened,
            Err(RestoreError::DamagedAlone { .. }) if !self.node(id).has_had_peers => {
                return self.abandon_disk(id);
            }
            Err(error) => return Err(format!("cannot start {id}: {error}")),
        };
        if !self.allows_fast_failover(id) {
            node.disable_fast_failover();
        }
        if lacks_state && !has_waiting && !may_lack_state {
            return Err(format!("{id} lost its state, but no corruption was injected"));
        }
        self.lost_states += u64::from(lacks_state);
        self.node_mut(id).kv_is_lost = lacks_state;
        let found = Found { clock, node, log, apply_reader, snapshots, log_start, membership };
        self.run_process(id, found, parts)
    }

    /// Makes an opened node the next incarnation, and runs its first turn.
    fn run_process(
        &mut self,
        id: NodeId,
        found: Found,
        parts: ApplierParts<SimMachine>,
    ) -> Checked {
        let commands = self.invariants.commands_at(parts.position.applied.index);
        let transfers = SnapshotTransfers::new(commands);
        self.node_mut(id).incarnations += 1;
        let process = found.process(parts, self.node(id).incarnations, transfers, self);
        self.node_mut(id).process = Some(process);
        self.after_restart(id)?;
        self.finish(id)
    }

    /// Returns `None` if the disk is full.
    fn open_snapshots(&self, id: NodeId, disk: Arc<SimDisk>) -> Checked<Option<Snapshots>> {
        let chunk_bytes = usize::try_from(self.setup.chunk_bytes).unwrap_or(1);
        match Snapshots::open_with_chunks(disk, &data_dir(id), chunk_bytes) {
            Ok(snapshots) => Ok(Some(snapshots)),
            Err(LogError::NoSpace { .. }) => Ok(None),
            Err(error) => Err(format!("cannot open the snapshots of {id}: {error}")),
        }
    }

    fn open_options(&self, id: NodeId, count: u64) -> OpenOptions {
        let config = self.config_of(id, count);
        let snapshot_after_bytes = match self.setup.snapshot_bytes {
            0 => u64::MAX,
            bytes => bytes,
        };
        let compaction = Compaction { snapshot_after_bytes, ..Compaction::default() };
        let settings = node_settings(&config, Some(self.setup.request_timeout), compaction, true);
        OpenOptions {
            has_had_peers: self.node(id).has_had_peers,
            requires_two_copies: self.requires_two_copies,
            yields_when_slow: self.yields_when_slow,
            applies_early: self.applies_early,
            ..default_options(settings, config)
        }
    }

    fn config_of(&self, id: NodeId, count: u64) -> Config {
        let priority = if self.setup.has_priorities { id.get() % 3 } else { 0 };
        let mut config = self.setup.config.clone();
        config.id = id;
        config.seed = self.dice.roll(Stream::Process, !id.get(), count);
        config.priority = u8::try_from(priority).unwrap_or(0);
        config
    }

    /// Opens the state machine. Returns `None` if the disk is full.
    pub(super) fn open_machine(
        &mut self,
        id: NodeId,
    ) -> Checked<Option<(SimMachine, Option<Sessions<u64>>)>> {
        let codec = SessionCodec::new();
        let features = Features::new(self.known_by(id), id);
        Ok(Some(match self.setup.machine {
            _ if self.is_witness(id) => {
                (SimMachine::new(Machine::default(), None, None, features), None)
            }
            MachineKind::Memory => {
                let application = self.application.as_ref().map(|it| it.open(self, id, None));
                let application = application.transpose().map_err(|error| error.to_string())?;
                let machine = SimMachine::new(Machine::default(), None, None, features);
                (SimMachine { application, ..machine }, Some(Sessions::new(codec)))
            }
            MachineKind::Durable => {
                let Saved { content, session_rows } = self.node(id).saved.clone();
                let applied = content.applied;
                let machine = SimMachine::new(content, None, Some(applied), features);
                (SimMachine { session_rows, ..machine }, Some(Sessions::new(codec)))
            }
            MachineKind::Store => {
                let Some(machine) = self.open_store_machine(id, features)? else { return Ok(None) };
                (machine, None)
            }
        }))
    }

    /// Whether a node may lack its state, because its disk was corrupted or it never had one.
    fn may_lack_state(&self, id: NodeId) -> bool {
        let node = self.node(id);
        let is_new = self.setup.machine == MachineKind::Store && node.kv_durable == Index::ZERO;
        let has_abandoned = node.abandoned != Index::ZERO;
        node.kv_is_lost || is_new || has_abandoned || self.invariants.is_damaged(id)
    }

    /// Checks the recovered state and starts the background work.
    fn after_restart(&mut self, id: NodeId) -> Checked {
        let durable = self.process(id)?.kv().map(|kv| kv.durable_applied());
        if let Some(durable) = durable {
            self.follow_leases(id)?;
            self.schedule_expiry_check(id)?;
            self.audit_running(id)?;
            self.node_mut(id).kv_durable = durable;
        }
        self.save(id)?;
        self.assert_state(id)?;
        if let Some(application) = &self.application {
            application.on_start(self, id);
        }
        let delay = self.small_delay(id, Stream::Housekeeping);
        self.maybe_fill_spare(id, delay)
    }

    /// Recovery ran out of space. The process exits and may be restarted.
    fn stay_down(&mut self, id: NodeId) -> Checked {
        self.note(Note::Full { node: id });
        self.node_mut(id).disk.kill();
        Ok(())
    }

    /// Injected corruption has made the disk unusable, so the member must be replaced.
    fn abandon_disk(&mut self, id: NodeId) -> Checked {
        self.note(Note::Lost { node: id });
        let node = self.node_mut(id);
        node.is_dead = true;
        node.disk.kill();
        Ok(())
    }

    fn open_log(
        &self,
        id: NodeId,
        disk: Arc<SimDisk>,
        count: u64,
    ) -> Result<(Log, Opened), LogError> {
        Log::open(disk, &data_dir(id), &self.identity_request(id, count), self.setup.log.clone())
    }

    pub(crate) fn identity_request(&self, id: NodeId, count: u64) -> IdentityRequest {
        IdentityRequest {
            cluster: self.cluster,
            node: id,
            genesis: self.node(id).genesis.clone().unwrap_or_default(),
            new_store: StoreId(self.dice.roll(Stream::Process, id.get(), count)),
        }
    }

    /// Simulates a power loss on copies of all disks, and checks what survives.
    pub(crate) fn audit(&mut self) -> Checked {
        let mut found = Vec::new();
        for id in self.node_ids() {
            let node = self.node(id);
            if node.is_dead || node.incarnations == 0 || self.invariants.is_damaged(id) {
                continue;
            }
            let count = self.count(id);
            let disk = Arc::new(self.node(id).disk.fork());
            crate::world::faults::lose_power(&disk, self.dice.roll(Stream::Crash, id.get(), count));
            self.audit_kv_on(id, Arc::clone(&disk))?;
            let opened = self.open_log(id, disk, count).map_err(|error| {
                format!("cannot open the log of {id} after a power loss: {error}")
            })?;
            found.push((id, opened.1.recovered));
        }
        self.invariants.audit(&found)
    }

    fn new_clock(&self, id: NodeId, count: u64) -> Clock {
        let drift = self.setup.clock_drift;
        let rate = self.dice.within(
            &(1_000_000 - drift..=1_000_000 + drift),
            Stream::Clock,
            id.get(),
            count,
        );
        // Clock origins are arbitrary, so time may go backwards across a restart.
        let offset = self.dice.below(1 << 50, Stream::Clock, !id.get(), count);
        Clock { started: self.now, offset, rate, jumped: 0 }
    }
}

/// Whether an error was caused by a full disk.
pub(super) fn is_full(error: &(dyn Error + 'static)) -> bool {
    let mut causes = iter::successors(Some(error), |&error| error.source());
    causes.any(|cause| {
        let kind = cause.downcast_ref().map(io::Error::kind);
        kind == Some(io::ErrorKind::StorageFull)
            || matches!(cause.downcast_ref(), Some(LogError::NoSpace { .. }))
    })
}
