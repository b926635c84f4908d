//! A running member: its replica, its log and its clients.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use kontiki::{
    Action, Answer, Bytes, ChangeSet, Command, Config, Entry, Event, KnownStores, Local, LogReader,
    LogWriter, Membership, NodeId, OpenedLog, Payload, Replica, RequestId, StartError,
    StateMachine as _, Timestamp,
    node_logic::{StoredEvent, StoredRead, lifecycle::record::Record},
};
use kontiki_raft::Apply;

use super::{
    network::Respond,
    peers::Link,
    world::{Pid, Stage, World, data_dir},
};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

pub(super) struct Member {
    pub(super) replica: Replica,
    /// Its membership is kept up to date.
    pub(super) local: Local,
    pub(super) initial: Arc<Membership>,
    pub(super) record: Record,
    pub(super) saved: Record,
    pub(super) links: BTreeMap<NodeId, Link>,
    /// The addresses that peers have announced.
    pub(super) announced: BTreeMap<NodeId, Arc<str>>,
    /// The process that last sent something under each ID, and when it did.
    pub(super) senders: BTreeMap<NodeId, (u64, Timestamp)>,
    writer: Box<dyn LogWriter>,
    reader: Arc<dyn LogReader>,
    changes: BTreeMap<RequestId, Respond<Arc<Membership>>>,
    timer: Option<Timestamp>,
}

impl Member {
    pub(super) fn new(
        log: OpenedLog,
        record: Record,
        known_stores: KnownStores,
        seed: u64,
        now: Timestamp,
    ) -> Result<Self, StartError> {
        let OpenedLog { identity, recovered, writer, reader, .. } = log;
        let (_, membership) =
            recovered.memberships.last().cloned().expect("a log has a membership");
        let config = Config {
            heartbeat_interval: Duration::from_millis(250),
            ..Config::new(identity.node, seed)
        };
        let replica = Replica::restore(config, recovered, !known_stores.is_empty(), now);
        Ok(Self {
            replica: replica.map_err(StartError::Restore)?,
            local: Local {
                id: identity.node,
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
            links: BTreeMap::new(),
            announced: BTreeMap::new(),
            senders: BTreeMap::new(),
            writer,
            reader,
            changes: BTreeMap::new(),
            timer: None,
        })
    }
}

impl World {
    pub(super) fn serve(&mut self, pid: Pid, member: Member) {
        let detail = format!("as {} of {:016x}", member.local.id, member.local.cluster);
        self.note(pid.host, "member started", &detail);
        self.checker.on_serving(&self.hosts, pid.host, &member.local);
        self.set_stage(pid.host, Stage::Serving(Box::new(member)));
        self.handle(pid.host, Event::Timeout);
        self.after_in(pid, Duration::ZERO, move |world| world.tick(pid));
    }

    /// Reconnects, saves the record and the peers, and lets a client write and use its session.
    fn tick(&mut self, pid: Pid) {
        let delay = self.draws.millis(200..=800);
        self.after_in(pid, delay, move |world| world.tick(pid));
        self.dial_peers(pid);
        let host = &self.hosts[pid.host];
        let (disk, is_outdated) = (host.volume.disk(), host.is_outdated);
        let member = self.member_mut(pid.host).expect("the member is serving");
        if !is_outdated
            && member.saved != member.record
            && member.record.write(&*disk, data_dir()).is_ok()
        {
            member.saved = member.record.clone();
        }
        let record = member.record.clone();
        let status = member.replica.status();
        if status.membership_at.index <= status.commit_index {
            member.local.known_stores.follow(member.local.id, status.membership);
        }
        let has_leader = status.soft_state.leader.is_some();
        self.checker.use_sessions(&self.hosts[pid.host], &record, has_leader);
        self.record_address(pid.host);
        if has_leader && self.draws.percent(40) {
            let value = self.next_serial();
            let command = Bytes::copy_from_slice(&value.to_le_bytes());
            let deadline = self.now + REQUEST_TIMEOUT;
            self.handle(
                pid.host,
                Event::Propose { id: RequestId(value), command, is_session: false, deadline },
            );
        }
    }

    pub(super) fn change_membership(
        &mut self,
        host: usize,
        change: ChangeSet,
        respond: Respond<Arc<Membership>>,
    ) {
        let id = RequestId(self.next_serial());
        let deadline = self.now + REQUEST_TIMEOUT;
        self.member_mut(host).expect("the member is serving").changes.insert(id, respond);
        self.handle(host, Event::ChangeMembership { id, change, deadline });
    }

    /// Passes an event to the replica, and executes all actions that follow from it.
    pub(super) fn handle(&mut self, host: usize, event: Event) {
        let now = self.now;
        let Some(member) = self.member_mut(host) else { return };
        member.replica.handle(now, event);
        let mut actions = Vec::new();
        while let Some(member) = self.member_mut(host) {
            member.replica.poll(now, &mut actions);
            if actions.is_empty() {
                member.record.observe(&member.replica);
                return self.set_timer(host);
            }
            for action in actions.drain(..) {
                self.execute(host, action);
            }
        }
    }

    fn set_timer(&mut self, host: usize) {
        let now = self.now;
        let (Some(pid), Some(member)) = (self.pid(host), self.member_mut(host)) else { return };
        let Some(deadline) = member.replica.next_deadline().map(|at| at.max(now)) else { return };
        if member.timer.is_some_and(|timer| timer <= deadline) {
            return;
        }
        member.timer = Some(deadline);
        self.after_in(pid, Duration::from_nanos(deadline.get() - now.get()), move |world| {
            let member = world.member_mut(host).expect("the member is serving");
            if member.timer.take_if(|timer| *timer == deadline).is_some() {
                world.handle(host, Event::Timeout);
            }
        });
    }

    fn execute(&mut self, host: usize, action: Action) {
        let now = self.now;
        let Some(member) = self.member_mut(host) else { return };
        match action {
            Action::Send(envelope) => self.send(host, envelope),
            Action::SendStored { envelope, range, bytes_max, session } => {
                match (StoredRead { envelope, range, bytes_max, session }).run(&*member.reader) {
                    StoredEvent::Send(envelope) => self.send(host, envelope),
                    StoredEvent::Unavailable { .. } => self.exit(host),
                }
            }
            Action::Write(write) => {
                match member.writer.write(&[write.batch]).and_then(|()| member.writer.sync()) {
                    Ok(()) => member.replica.handle(now, Event::Persisted(write.ticket)),
                    Err(_) => self.exit(host),
                }
            }
            Action::Apply { what, waiters } => {
                let entries = match what {
                    Apply::Entries(entries) => Ok(entries),
                    Apply::Stored(range) => member.reader.read(range, usize::MAX),
                    Apply::Snapshot(meta) => {
                        unreachable!("nothing is purged, but {meta:?} was sent")
                    }
                };
                let Ok(entries) = entries else { return self.exit(host) };
                self.apply(host, &entries);
                let family = self.hosts[host].volume.family;
                waiters.iter().for_each(|(_, id)| self.checker.on_acknowledged(family, id.0));
            }
            Action::Answer { id, answer } => {
                let membership = match answer {
                    Answer::MembershipChanged { membership, .. } => Some(membership),
                    _ => None,
                };
                if let Some(respond) = member.changes.remove(&id) {
                    respond(self, membership);
                }
            }
            Action::Membership(_, membership) => member.local.membership = membership,
            Action::SoftState(_) | Action::CancelSnapshot { .. } => {}
            Action::Purge { .. } | Action::SendSnapshot { .. } => {
                unreachable!("the logs stay short")
            }
        }
    }

    fn apply(&mut self, host: usize, entries: &[Entry]) {
        let database = &mut self.hosts[host].volume.database;
        for entry in entries {
            if let Payload::Command(data) = &entry.payload {
                database.apply(Command { id: entry.id, data });
            }
            database.applied = entry.id.index;
        }
        let (now, upto) = (self.now, database.applied);
        let member = self.member_mut(host).expect("the member is serving");
        member.replica.handle(now, Event::Applied { upto, durable: upto });
    }
}
