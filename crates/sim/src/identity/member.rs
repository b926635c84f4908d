//! A running member: the production driver with its workers, and its clients.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use kontiki::{
    Bytes, ChangeSet, Compaction, Config, Fault, Membership, NodeId, ProposeError, StartError,
    clock::Timestamp,
    health::{Health, NodeIdentity},
    transport::{KnownStores, Local},
    unstable::{
        Applier, LogNext, SteppedNode,
        lifecycle::{
            dispute::Responses,
            history::Summary,
            open::{OpenOptions, StoredNode, node_settings},
            record::Record,
            sole_founder,
            standby::Standby,
        },
    },
    with_causes,
};
use kontiki_log::{Log, Opened};
use kontiki_raft::Input;

use super::{
    database::Database,
    network::Respond,
    peers::{Frame, Link},
    world::{Host, Pid, Stage, World, data_dir},
};
use crate::{
    kernel::Tasks,
    stepped::{Output, SimNode, default_options},
};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

/// The result of a membership change.
pub(super) type Changed = Result<Arc<Membership>, ProposeError>;

pub(super) struct Member {
    pub(super) node: SimNode<Database>,
    /// Its membership is kept up to date.
    pub(super) local: Local,
    pub(super) initial: Arc<Membership>,
    pub(super) record: Record,
    pub(super) saved: Record,
    /// `None` without seeds.
    pub(super) standby: Option<Standby>,
    pub(super) links: BTreeMap<NodeId, Link>,
    /// The addresses that peers have announced.
    pub(super) announced: BTreeMap<NodeId, Arc<str>>,
    /// The further addresses at which to look for peers.
    pub(super) fallbacks: BTreeSet<(NodeId, Arc<str>)>,
    /// The addresses at which peers have been reached.
    pub(super) confirmed: BTreeSet<(NodeId, Arc<str>)>,
    pub(super) responses: Responses,
    /// The process that last sent something under each ID, and when it did.
    pub(super) senders: BTreeMap<NodeId, (u64, Timestamp)>,
    /// The pending writes by value. Each yields whether it was acknowledged.
    writes: Tasks<u64, bool>,
    changes: Tasks<Respond<Changed>, Changed>,
    surveys: Tasks<Respond<Health>, Option<Health>>,
    timer: Option<Timestamp>,
    /// The log is waiting for a slow sync.
    is_syncing: bool,
}

/// What a starting member has read from its volume.
pub(super) struct Stored {
    pub(super) log: Log,
    pub(super) opened: Opened,
    pub(super) record: Record,
    pub(super) known_stores: KnownStores,
    pub(super) database: Database,
}

impl Member {
    pub(super) fn open(
        stored: Stored,
        host: &Host,
        seed: u64,
        now: Timestamp,
    ) -> Result<Self, StartError> {
        let Stored { log, opened, record, known_stores, database } = stored;
        let Opened { identity, recovered, .. } = opened;
        let (_, membership) =
            recovered.memberships.last().cloned().expect("a log has a membership");
        let id = identity.node;
        let mut stored = StoredNode {
            id,
            is_witness: false,
            recovered,
            log: Arc::new(log.reader()),
            machine: database,
            sessions: None,
            snapshots: None,
        };
        let start = stored.recover()?;
        let mut config = Config::new(id, seed);
        config.heartbeat_interval = Duration::from_millis(250);
        config.awaits_all_founders = !host.founds_by_majority;
        if !host.is_library {
            config.sole_founder_delay = sole_founder::CAMPAIGN_DELAY;
        }
        let settings = node_settings(&config, Some(REQUEST_TIMEOUT), Compaction::default(), false);
        let options = OpenOptions {
            has_had_peers: !known_stores.is_empty(),
            // The server yields, and the library does not by default.
            yields_when_slow: seed.is_multiple_of(2),
            ..default_options(settings, config)
        };
        let ids = NodeIdentity { id, cluster: identity.cluster, store: identity.store };
        let (mut node, parts) =
            SteppedNode::open(stored, start, options, ids, now).map_err(StartError::Restore)?;
        if host.is_library && !host.joins && identity.genesis.members.len() == 1 {
            node.set_sole_founder();
        }
        Ok(Self {
            node: SimNode::new(node, Applier::new(parts), log, usize::MAX, None),
            local: Local {
                id,
                cluster: identity.cluster,
                store: identity.store,
                listen: String::new(),
                membership,
                known_stores: Arc::new(known_stores),
                snapshots: None,
                message_bytes_max: usize::MAX,
            },
            initial: Arc::new(identity.genesis),
            saved: record.clone(),
            record,
            standby: None,
            links: BTreeMap::new(),
            announced: BTreeMap::new(),
            fallbacks: BTreeSet::new(),
            confirmed: BTreeSet::new(),
            responses: Responses::default(),
            senders: BTreeMap::new(),
            writes: Tasks::default(),
            changes: Tasks::default(),
            surveys: Tasks::default(),
            timer: None,
            is_syncing: false,
        })
    }

    pub(super) fn summary(&self) -> Summary {
        Summary::of(self.node.core())
    }

    /// Reconnects to the peers whose address has changed.
    fn set_members(&mut self, membership: Arc<Membership>) {
        for old in &self.local.membership.members {
            if membership.member(old.id).is_some_and(|new| new.address != old.address) {
                self.links.remove(&old.id);
                self.fallbacks.retain(|(id, _)| *id != old.id);
                self.confirmed.retain(|(id, _)| *id != old.id);
            }
        }
        self.local.membership = membership;
        if let Some(standby) = &mut self.standby {
            standby.observe(self.node.core(), &mut self.record);
        }
    }
}

/// Whether this simulation executes an output. It has no snapshots, and compares no state hashes.
fn has_effect(output: &Output<Database>) -> bool {
    matches!(
        output,
        Output::Send(_)
            | Output::SendExtension(..)
            | Output::Log(_)
            | Output::Apply(_)
            | Output::ReadStored(_)
            | Output::Membership(..)
    )
}

impl World {
    pub(super) fn serve(&mut self, pid: Pid, mut member: Member) {
        member.standby = self.standby(pid.host, &member);
        let detail = format!("as {} of {:016x}", member.local.id, member.local.cluster);
        self.note(pid.host, "member started", &detail);
        self.checker.on_serving(&self.hosts, pid.host, &member.local);
        self.set_stage(pid.host, Stage::Serving(Box::new(member)));
        self.run_turns(pid.host);
        self.after_in(pid, Duration::ZERO, move |world| world.tick(pid));
    }

    /// Reconnects, saves the record and the peers, and lets a client write and use its session.
    fn tick(&mut self, pid: Pid) {
        let delay = self.draws.millis(200..=800);
        self.after_in(pid, delay, move |world| world.tick(pid));
        self.dial_peers(pid);
        let host = &self.hosts[pid.host];
        let disk = host.volume.disk();
        let member = self.member_mut(pid.host).expect("the member is serving");
        if member.saved != member.record && member.record.write(&*disk, data_dir()).is_ok() {
            member.saved = member.record.clone();
        }
        let record = member.record.clone();
        let status = member.node.status();
        if status.membership_at.index <= status.commit_index {
            member.local.known_stores.follow(member.local.id, status.membership);
        }
        let has_leader = status.soft_state.leader.is_some();
        self.checker.use_sessions(&self.hosts[pid.host], &record, has_leader);
        self.record_address(pid.host);
        self.request_promotion(pid.host);
        if has_leader && !self.is_quiet && self.draws.percent(40) {
            self.write(pid.host);
        }
    }

    fn write(&mut self, host: usize) {
        let value = self.next_serial();
        let Some(member) = self.member_mut(host) else { return };
        let proposal = member.node.propose(Bytes::copy_from_slice(&value.to_le_bytes()), None);
        member.writes.spawn(value, Box::pin(async { proposal.await.is_ok() }));
        self.run_turns(host);
    }

    pub(super) fn change_membership(
        &mut self,
        host: usize,
        change: ChangeSet,
        respond: Respond<Changed>,
    ) {
        let member = self.member_mut(host).expect("the member is serving");
        let raft = member.node.raft().clone();
        let call = async move { raft.change_membership(change).await };
        member.changes.spawn(respond, Box::pin(call));
        self.run_turns(host);
    }

    pub(super) fn request_health(&mut self, host: usize, respond: Respond<Health>) {
        let member = self.member_mut(host).expect("the member is serving");
        let raft = member.node.raft().clone();
        member.surveys.spawn(respond, Box::pin(async move { raft.health().await.ok() }));
        self.run_turns(host);
    }

    /// Passes an event to the node, and executes everything that follows from it.
    pub(super) fn handle(&mut self, host: usize, event: Input) {
        let now = self.now;
        let Some(member) = self.member_mut(host) else { return };
        member.node.handle(now, event);
        self.run_turns(host);
    }

    /// Runs the driver and its workers until they wait.
    pub(super) fn run_turns(&mut self, host: usize) {
        let now = self.now;
        self.resume_calls(host);
        while let Some(member) = self.member_mut(host) {
            let mut outputs = Vec::new();
            member.node.turn(now, &mut |output| outputs.push(output));
            if let Some(fault) = member.node.fault().cloned() {
                return self.on_stop(host, &fault);
            }
            member.record.observe(member.node.core());
            let is_idle = !outputs.iter().any(has_effect);
            for output in outputs {
                self.execute(host, output);
            }
            self.resume_calls(host);
            self.run_log(host);
            let Some(member) = self.member_mut(host) else { return };
            let has_events = member.node.deliver_events(now);
            if is_idle && !has_events {
                return self.set_timer(host);
            }
        }
    }

    /// Runs the log worker until it waits for a job or for the disk.
    fn run_log(&mut self, host: usize) {
        let Host { is_disk_hung, sync_time, .. } = self.hosts[host];
        let (Some(pid), Some(member)) = (self.pid(host), self.member_mut(host)) else { return };
        while !is_disk_hung && !member.is_syncing && member.node.workers.run_log() == LogNext::Sync
        {
            if !sync_time.is_zero() {
                member.is_syncing = true;
                return self.after_in(pid, sync_time, move |world| {
                    world.member_mut(host).expect("the member is serving").is_syncing = false;
                    world.run_turns(host);
                });
            }
        }
    }

    /// Lets the callers submit their requests and receive their results.
    fn resume_calls(&mut self, host: usize) {
        while let Some(member) = self.member_mut(host) {
            if let Some(task) = member.writes.runnable.pop() {
                if let Some((value, true)) = member.writes.resume(task) {
                    self.checker.on_acknowledged(&self.hosts[host], value);
                }
            } else if let Some(task) = member.changes.runnable.pop() {
                if let Some((respond, result)) = member.changes.resume(task) {
                    respond(self, Some(result));
                }
            } else if let Some(task) = member.surveys.runnable.pop() {
                if let Some((respond, health)) = member.surveys.resume(task) {
                    respond(self, health);
                }
            } else {
                return;
            }
        }
    }

    fn set_timer(&mut self, host: usize) {
        let now = self.now;
        let (Some(pid), Some(member)) = (self.pid(host), self.member_mut(host)) else { return };
        let Some(deadline) = member.node.next_deadline().map(|at| at.max(now)) else { return };
        if member.timer.is_some_and(|timer| timer <= deadline) {
            return;
        }
        member.timer = Some(deadline);
        self.after_in(pid, Duration::from_nanos(deadline.get() - now.get()), move |world| {
            let member = world.member_mut(host).expect("the member is serving");
            if member.timer.take_if(|timer| *timer == deadline).is_some() {
                world.run_turns(host);
            }
        });
    }

    fn execute(&mut self, host: usize, output: Output<Database>) {
        let now = self.now;
        let Some(member) = self.member_mut(host) else { return };
        match output {
            Output::Send(envelope) => {
                self.send(host, envelope.to, Frame::Message(envelope.message));
            }
            Output::SendExtension(to, extension) => {
                self.send(host, to, Frame::Extension(extension));
            }
            Output::Log(job) => member.node.workers.submit_log(job),
            Output::Apply(job) => {
                member.node.workers.run_apply(now, [job]);
                // Every change of the database is durable at once.
                let database = member.node.machine().clone();
                self.hosts[host].volume.database = database;
            }
            Output::ReadStored(read) => member.node.run_read(now, read),
            Output::Membership(_, membership) => member.set_members(membership),
            Output::SendSnapshot(_) => unreachable!("the logs stay short"),
            _ => {}
        }
    }

    pub(super) fn on_stop(&mut self, host: usize, fault: &Fault) {
        match fault {
            Fault::Fenced { cause, .. } => return self.fence_member(host, *cause),
            Fault::StoreChanged { .. } => {
                self.note(host, "wiped member stopped", "");
                self.checker.on_fenced(&self.hosts[host]);
                self.hosts[host].volume.was_stopped = true;
            }
            _ if self.hosts[host].volume.disk.is_halted() => {}
            _ => {
                let address = &self.hosts[host].address;
                self.checker.fail(format!("{address} has stopped: {}", with_causes(fault)));
            }
        }
        self.exit(host);
    }
}
