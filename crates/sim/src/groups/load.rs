//! The load that continues while the guarantees are checked, and the requests that must complete.

use std::{
    cell::{Cell, RefCell, RefMut},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};

use kontiki::{
    GroupError, Host, ProposeError, Raft, ReadMode, Rejection,
    groups::{GroupId, HostId},
};

use super::{
    Hosts, IN_MEMORY, Ledger, PERSISTENT,
    faults::Impaired,
    scenario::Settings,
    workload::{Client, GROUPS_MAX},
};
use crate::kernel::lock;

/// The group that receives most of the steady load.
pub(super) const BUSY_GROUP: u64 = 1;

/// The groups that may have large snapshots. They are written to several times per second.
pub(super) const LARGE_GROUPS: [u64; 2] = [2, 3];

/// The group that may have a slow state machine.
pub(super) const SLOW_GROUP: u64 = 4;

/// The highest average number of commands per second that a large group receives.
pub(super) const LARGE_COMMAND_RATE_MAX: u64 = 9;

const RETRY_AFTER: Duration = Duration::from_millis(250);

/// The interval between the commands of each of the busy group's writers.
const BUSY_INTERVAL: Duration = Duration::from_millis(200);

/// The largest command of the busy group.
pub(super) const BUSY_BYTES_MAX: u64 = 16_000;

/// Below this memory budget, one command of a quiet group may exceed its share.
const FAIR_BUDGET_MIN: u64 = 1 << 18;

/// The bytes that an entry counts in addition to its command.
const ENTRY_OVERHEAD: u64 = 32;

/// A request that is retried until it succeeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Request {
    Write,
    Read,
    Create,
    Move,
    Delete,
}

/// The state that the load shares with the fault injector and the checker. Clones share it.
#[derive(Clone)]
pub(super) struct Load {
    client: Client,
    settings: Settings,
    shared: Rc<Shared>,
}

#[derive(Default)]
struct Shared {
    impaired: RefCell<Impaired>,
    /// The requests in progress by serial number, each with its latest error.
    pending: RefCell<BTreeMap<u64, (Request, GroupId, String)>>,
    /// The groups with a move whose task has not run yet, and is therefore not pending.
    starting_moves: RefCell<BTreeSet<GroupId>>,
    /// The groups that have rejected the latest attempt of a pending write for lack of space.
    without_space: RefCell<BTreeSet<GroupId>>,
    /// Whether all hosts report free space.
    has_space: Cell<bool>,
    serial: Cell<u64>,
    is_steady: Cell<bool>,
    has_ended: Cell<bool>,
}

impl Load {
    pub(super) fn new(client: Client, settings: Settings) -> Self {
        Self { client, settings, shared: Rc::default() }
    }

    pub(super) fn impaired(&self) -> RefMut<'_, Impaired> {
        self.shared.impaired.borrow_mut()
    }

    pub(super) fn pending(&self) -> BTreeMap<u64, (Request, GroupId, String)> {
        self.shared.pending.borrow().clone()
    }

    /// Returns the groups that reject writes for lack of space. While `has_space`, those are retried.
    pub(super) fn groups_without_space(&self, has_space: bool) -> BTreeSet<GroupId> {
        self.shared.has_space.set(has_space);
        self.shared.without_space.borrow().clone()
    }

    /// Writes one small command. Returns the error, if any.
    pub(super) async fn write_once(
        self,
        raft: Raft<Ledger>,
        group: GroupId,
    ) -> Option<ProposeError> {
        self.client.write(&raft, group, &[8]).await
    }

    /// Marks the time from which only the busy group can be over its share of the memory.
    pub(super) fn begin_steady(&self) {
        self.shared.is_steady.set(true);
    }

    pub(super) fn end(&self) {
        self.shared.has_ended.set(true);
    }

    /// Returns a copy with its own random numbers.
    fn fork(&self) -> Self {
        Self { client: self.client.fork(), ..self.clone() }
    }

    /// Starts the writers of the busy group, and one client for each group.
    pub(super) fn start(&self, hosts: &mut Hosts) {
        self.write_busy(hosts, self.settings.busy_rate);
        for group in 1..=self.client.group_count() {
            hosts.spawn(self.fork().use_group(GroupId(group)));
        }
    }

    pub(super) fn overload(&self, hosts: &mut Hosts, rate: u64) -> &'static str {
        self.impaired().is_overloaded = true;
        self.write_busy(hosts, rate.min(1 << 24));
        "overloads"
    }

    fn write_busy(&self, hosts: &mut Hosts, rate: u64) {
        let per_interval = rate / 5;
        let writers = per_interval.div_ceil(BUSY_BYTES_MAX);
        for _ in 0..writers {
            let (mut load, bytes) = (self.fork(), (per_interval / writers).max(8));
            hosts.spawn(async move {
                while load.pause(BUSY_INTERVAL).await {
                    if let Some((_, raft)) = load.replica(GroupId(BUSY_GROUP), None) {
                        load.client.write(&raft, GroupId(BUSY_GROUP), &[bytes]).await;
                    }
                }
            });
        }
    }

    /// Returns `false` once the load has ended.
    async fn pause(&self, duration: Duration) -> bool {
        self.client.environment.sleep(duration).await;
        !self.shared.has_ended.get()
    }

    fn is_large(&self, group: GroupId) -> bool {
        0 < self.settings.snapshot_bytes && LARGE_GROUPS.contains(&group.0)
    }

    /// Returns a random running replica that no permanent fault affects.
    ///
    /// On full disks, a replica that needs a snapshot may stay behind. The host of a `failed` attempt
    /// is then avoided, as a client would.
    fn replica(&mut self, group: GroupId, failed: Option<HostId>) -> Option<(Host, Raft<Ledger>)> {
        let impaired = self.shared.impaired.borrow();
        let handles = self.client.handles.borrow();
        let healthy = handles.iter().filter(|(id, _)| {
            !impaired.hosts.contains(*id) && !impaired.blocked.contains(&(**id, group))
        });
        let mut replicas: Vec<_> = healthy
            .filter_map(|(_, host)| Some((host.clone(), host.group::<Ledger>(group).ok()?)))
            .collect();
        // A request waits on a learner until it has its snapshot. That would pause the very load
        // under which it must catch up.
        if self.is_large(group) {
            let members = lock(&self.client.checker).replicas.members(group);
            let is_voter =
                |host: &Host| members.iter().any(|it| it.host == host.id().0 && !it.is_learner);
            if replicas.iter().any(|(host, _)| is_voter(host)) {
                replicas.retain(|(host, _)| is_voter(host));
            }
        }
        if impaired.are_disks_full && 1 < replicas.len() {
            replicas.retain(|(host, _)| Some(host.id()) != failed);
        }
        (!replicas.is_empty()).then(|| self.client.draws.pick(&replicas).clone())
    }

    /// Repeats `attempt` until it succeeds, the load ends or the group has no healthy replica.
    async fn retry(
        &mut self,
        (request, group): (Request, GroupId),
        mut attempt: impl AsyncFnMut(&mut Self, Host, Raft<Ledger>) -> Result<(), String>,
    ) {
        let serial = self.begin(request, group);
        let mut failed = None;
        while let Some((host, raft)) = self.replica(group, failed) {
            let id = host.id();
            let Err(error) = attempt(self, host, raft).await else { break };
            failed = Some(id);
            self.shared
                .pending
                .borrow_mut()
                .insert(serial, (request, group, format!("{id}: {error}")));
            if !self.pause(RETRY_AFTER).await {
                break;
            }
        }
        self.shared.pending.borrow_mut().remove(&serial);
    }

    fn begin(&self, request: Request, group: GroupId) -> u64 {
        let serial = self.shared.serial.replace(self.shared.serial.get() + 1);
        self.shared.pending.borrow_mut().insert(serial, (request, group, "no response".to_owned()));
        serial
    }

    /// Writes and reads with one request at a time. Long pauses let some groups quiesce.
    async fn use_group(mut self, group: GroupId) {
        let is_large = self.is_large(group);
        let draws = &mut self.client.draws;
        let (millis, bytes) = match is_large {
            true => (draws.within(150..=500), self.settings.quiet_bytes),
            false => {
                (draws.log_uniform(400..=20_000), draws.log_uniform(8..=self.settings.quiet_bytes))
            }
        };
        loop {
            let pause = self.client.draws.millis(millis / 2..=millis);
            if !self.pause(pause).await {
                return;
            }
            let write = async |load: &mut Self, _: Host, raft: Raft<Ledger>| {
                load.write_quiet(&raft, group, bytes).await
            };
            self.retry((Request::Write, group), write).await;
            self.shared.without_space.borrow_mut().remove(&group);
            let read = async |load: &mut Self, _: Host, raft: Raft<Ledger>| {
                load.client
                    .read(&raft, group, ReadMode::ReadIndex)
                    .await
                    .map_err(|it| it.to_string())
            };
            self.retry((Request::Read, group), read).await;
        }
    }

    async fn write_quiet(
        &mut self,
        raft: &Raft<Ledger>,
        group: GroupId,
        bytes: u64,
    ) -> Result<(), String> {
        let was_steady = self.shared.is_steady.get();
        let Some(error) = self.client.write(raft, group, &[bytes]).await else { return Ok(()) };
        let impaired = self.impaired();
        let is_exempt = group.0 == BUSY_GROUP
            || self.settings.memory_budget < FAIR_BUDGET_MIN
            || impaired.blocked.iter().any(|(_, blocked)| *blocked == group);
        let lacks_space = matches!(error, ProposeError::Rejected(Rejection::NoSpace));
        let mut without_space = self.shared.without_space.borrow_mut();
        _ = if lacks_space { without_space.insert(group) } else { without_space.remove(&group) };
        let is_busy = matches!(error, ProposeError::Rejected(Rejection::Busy));
        lock(&self.client.checker).require(!was_steady || !is_busy || is_exempt, || {
            format!("guarantee C: {group} has one small request at a time, but rejects it as busy")
        });
        // A blocked replica keeps the budget forever, and the reserve admits only small commands.
        let is_too_large = self.settings.memory_budget / 8 < bytes + ENTRY_OVERHEAD;
        let is_allowed = is_busy && is_too_large && !impaired.blocked.is_empty();
        let is_excused = impaired.are_disks_full && !(lacks_space && self.shared.has_space.get());
        if is_excused || is_allowed { Ok(()) } else { Err(error.to_string()) }
    }

    pub(super) fn move_replica(
        &self,
        hosts: &mut Hosts,
        group: GroupId,
        choice: u64,
    ) -> &'static str {
        let members = lock(&hosts.checker).replicas.members(group);
        let has_member = |host: &u64| members.iter().any(|member| member.host == *host);
        let mut targets = hosts.ids();
        let impaired = self.impaired().clone();
        targets.retain(|host| {
            let is_impaired = impaired.hosts.contains(host)
                || impaired.blocked.contains(&(*host, group))
                || impaired.stopped.contains(&(*host, group));
            !has_member(host) && !is_impaired
        });
        let pick = |count: usize| usize::try_from(choice).ok()?.checked_rem(count);
        let is_moving = self.pending().values().any(|it| (it.0, it.1) == (Request::Move, group))
            || self.shared.starting_moves.borrow().contains(&group);
        // An operator's move can outlast the faults, and a replica can leave only once.
        let sources = Vec::from_iter(members.iter().filter(|member| !member.is_leaving));
        let (Some(from), Some(to), false) = (pick(sources.len()), pick(targets.len()), is_moving)
        else {
            return "moves without a target";
        };
        let (mut load, from, to) = (self.fork(), sources[from].host, targets[to]);
        self.shared.starting_moves.borrow_mut().insert(group);
        hosts.spawn(async move {
            load.shared.starting_moves.borrow_mut().remove(&group);
            let attempt = async |_: &mut Self, host: Host, _: Raft<Ledger>| {
                host.move_replica(group, from, to).await.map_err(|error| error.to_string())
            };
            load.retry((Request::Move, group), attempt).await;
        });
        "moves under load"
    }

    pub(super) fn delete(&self, hosts: &mut Hosts, group: GroupId) -> &'static str {
        let mut load = self.fork();
        hosts.spawn(async move {
            let attempt = async |_: &mut Self, host: Host, _: Raft<Ledger>| {
                host.delete(group).await.map_err(|error| error.to_string())
            };
            load.retry((Request::Delete, group), attempt).await;
        });
        "deletions under load"
    }

    /// Creates a group on the first three hosts from `first` that are not impaired.
    pub(super) fn create(&self, hosts: &mut Hosts, first: u64) -> &'static str {
        let mut founders = hosts.ids();
        founders.sort_by_key(|&host| (host < first, host));
        founders.retain(|host| !self.impaired().hosts.contains(host));
        founders.truncate(3);
        if founders.len() < 3 || GROUPS_MAX < self.client.group_count() {
            return "creations without enough hosts";
        }
        let (mut load, group) = (self.fork(), self.client.next_group());
        hosts.spawn(async move {
            let serial = load.begin(Request::Create, group);
            let kind = *load.client.draws.pick(&[IN_MEMORY, PERSISTENT]);
            while load.pause(RETRY_AFTER).await {
                let Some(host) = load.client.handles.borrow().get(&founders[0]).cloned() else {
                    continue;
                };
                match host.create::<Ledger>(group, kind, founders.clone()).await {
                    Ok(_) | Err(GroupError::AlreadyExists(_)) => break,
                    Err(error) => {
                        let request = (Request::Create, group, error.to_string());
                        load.shared.pending.borrow_mut().insert(serial, request);
                    }
                }
            }
            load.shared.pending.borrow_mut().remove(&serial);
            load.use_group(group).await;
        });
        "creations under load"
    }
}
