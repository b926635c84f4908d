//! Checks progress and resource bounds while the load and the permanent faults continue.
//!
//! Several times per second, the monitor lists the obligations that are not met. The run fails if
//! one stays on that list for longer than its time limit.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    fmt,
    rc::Rc,
    time::Duration,
};

use kontiki::{
    GroupError, Index, Role,
    groups::{GroupId, HostStatus},
};

use super::{
    Hosts, Ledger,
    faults::Impaired,
    hosts::SEGMENT_BYTES,
    load::{BUSY_GROUP, Load, Request},
    overrun::Overrun,
    scenario::Settings,
};
use crate::{Failure, kernel::lock};

const TICK: Duration = Duration::from_millis(250);

/// The time limit of most obligations, without the time for snapshots. It covers the remainder of
/// transient faults, several elections and request timeouts.
const PROGRESS_LIMIT: Duration = Duration::from_secs(40);

const STEP_DOWN_LIMIT: Duration = Duration::from_secs(10);

/// A leader needs a heartbeat to learn that its followers have space, and perhaps an election.
const ACCEPT_LIMIT: Duration = Duration::from_secs(10);

/// A lower limit of the shared log has no effect.
pub(super) const LOG_LIMIT_MIN: u64 = 8 * SEGMENT_BYTES;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Obligation {
    Start(u64),
    FreeSpace(u64),
    ShrinkLog(u64),
    AcceptWrites(GroupId),
    /// A request with its serial number.
    Complete(Request, GroupId, u64),
    CatchUp(GroupId, u64),
    Promote(GroupId, u64),
    StepDown(GroupId, u64),
}

impl fmt::Display for Obligation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Start(host) => write!(f, "guarantee A: host {host} cannot start"),
            Self::FreeSpace(host) => write!(f, "guarantee A: the disk of host {host} stays full"),
            Self::ShrinkLog(host) => {
                write!(f, "guarantee A: the log of host {host} stays above its limit")
            }
            Self::AcceptWrites(group) => write!(
                f,
                "guarantee A: {group} rejects writes although all hosts report free space"
            ),
            Self::Complete(request, group, _) => {
                let guarantee = match request {
                    Request::Delete => 'A',
                    Request::Write | Request::Read | Request::Create => 'C',
                    Request::Move => 'D',
                };
                write!(
                    f,
                    "guarantee {guarantee}: a {request:?} request for {group} does not complete"
                )
            }
            Self::CatchUp(group, host) => {
                write!(f, "guarantee D: {group} does not catch up on host {host}")
            }
            Self::Promote(group, host) => {
                write!(f, "guarantee D: the learner of {group} on host {host} is not promoted")
            }
            Self::StepDown(group, host) => {
                write!(f, "the deposed leader of {group} on host {host} does not step down")
            }
        }
    }
}

pub(super) struct Monitor {
    settings: Settings,
    load: Load,
    /// The unmet obligations, and when they were first found unmet.
    unmet: BTreeMap<Obligation, Duration>,
    /// The commit indexes of the last four ticks. A replica at the oldest one has caught up.
    commits: BTreeMap<GroupId, [Index; 4]>,
    statuses: Rc<RefCell<BTreeMap<u64, HostStatus>>>,
    overrun: Overrun,
    /// Without load, only leaders have obligations.
    pub(super) has_load: bool,
}

impl Monitor {
    pub(super) fn new(settings: Settings, load: Load) -> Self {
        let (unmet, commits, statuses, overrun) = Default::default();
        Self { settings, load, unmet, commits, statuses, overrun, has_load: true }
    }

    /// Runs the hosts until the virtual time `until`.
    pub(super) fn run_until(&mut self, hosts: &mut Hosts, until: Duration) -> Result<(), Failure> {
        while hosts.now() + TICK <= until {
            self.tick(hosts)?;
        }
        hosts.run_for(until.saturating_sub(hosts.now()))
    }

    /// Runs the hosts until each obligation that is unmet now has been met.
    pub(super) fn settle(&mut self, hosts: &mut Hosts) -> Result<(), Failure> {
        self.tick(hosts)?;
        let mark = hosts.now();
        while self.unmet.values().any(|since| *since <= mark) {
            self.tick(hosts)?;
        }
        Ok(())
    }

    fn tick(&mut self, hosts: &mut Hosts) -> Result<(), Failure> {
        let impaired = self.load.impaired().clone();
        self.supervise(hosts, &impaired);
        hosts.run_for(TICK)?;
        let (now, mut unmet) = (hosts.now(), deposed_leaders(hosts));
        if self.has_load {
            if self.overrun.check(hosts, &impaired) {
                let what =
                    "guarantee A: the busy group accepts writes that no quorum has space for";
                return Err(hosts.failure(what.to_owned()));
            }
            self.check_hosts(hosts, &impaired, &mut unmet);
            self.check_groups(hosts, &impaired, &mut unmet);
        }
        self.unmet =
            unmet.into_iter().map(|it| (it, self.unmet.get(&it).copied().unwrap_or(now))).collect();
        match self.unmet.iter().find(|(it, since)| self.time_limit(**it) < now - **since) {
            Some((&obligation, since)) => {
                let (seconds, state) = (since.as_secs_f64(), self.describe(hosts, obligation));
                Err(hosts.failure(format!("{obligation}\n  since {seconds:.3} s{state}")))
            }
            None => Ok(()),
        }
    }

    /// Does what an application must do: restarts hosts and reopens stopped replicas.
    fn supervise(&self, hosts: &mut Hosts, impaired: &Impaired) {
        for id in hosts.ids() {
            hosts.observe(id);
            let Some(host) = hosts.host(id) else {
                if !impaired.hosts.contains(&id) {
                    hosts.start(id);
                }
                continue;
            };
            for group in host.groups() {
                let has_stopped = matches!(
                    host.group::<Ledger>(group),
                    Err(GroupError::Stopped { .. } | GroupError::Open { .. })
                );
                if has_stopped && !impaired.stopped.contains(&(id, group)) {
                    let host = host.clone();
                    hosts.spawn(async move { drop(host.open::<Ledger>(group).await) });
                }
            }
            let statuses = Rc::clone(&self.statuses);
            hosts.spawn(async move {
                if let Ok(status) = host.status().await {
                    statuses.borrow_mut().insert(id, status);
                }
            });
        }
    }

    fn check_hosts(&self, hosts: &Hosts, impaired: &Impaired, unmet: &mut BTreeSet<Obligation>) {
        // The documented bound, with one segment for the entries in flight.
        let log_bytes_max = self.settings.log_bytes_max.max(LOG_LIMIT_MIN) / 2 * 3 + SEGMENT_BYTES;
        for host in hosts.ids().into_iter().filter(|host| !impaired.hosts.contains(host)) {
            unmet.extend(hosts.host(host).is_none().then_some(Obligation::Start(host)));
            if let Some(status) = self.statuses.borrow().get(&host)
                && !impaired.are_disks_full
                && !impaired.snapshots.contains(&host)
            {
                unmet.extend(status.is_storage_full.then_some(Obligation::FreeSpace(host)));
                let is_large = log_bytes_max < status.log_bytes;
                unmet.extend(is_large.then_some(Obligation::ShrinkLog(host)));
            }
        }
    }

    fn check_groups(
        &mut self,
        hosts: &Hosts,
        impaired: &Impaired,
        unmet: &mut BTreeSet<Obligation>,
    ) {
        let replicas = &lock(&hosts.checker).replicas;
        // A full host creates no replica, so such a group has neither a quorum nor data to free.
        let is_being_created = |group: GroupId| {
            let running = replicas.all_running().filter(|((_, of), _)| *of == group);
            replicas.committed(group) == Index::ZERO && running.count() == 1
        };
        let is_exempt = |group: GroupId| {
            (impaired.is_overloaded && group.0 == BUSY_GROUP && !impaired.are_disks_full)
                || impaired.blocked.iter().any(|(_, blocked)| *blocked == group)
                || (impaired.are_disks_full && is_being_created(group))
        };
        let has_space = self.have_all_hosts_space(hosts, impaired);
        let rejecting = self.load.groups_without_space(has_space).into_iter();
        let rejecting = rejecting.filter(|&group| has_space && !is_exempt(group));
        unmet.extend(rejecting.map(Obligation::AcceptWrites));
        // A leader whose snapshot threads hang cannot initialize a replica.
        let can_copy = !impaired.are_disks_full && impaired.snapshots.is_empty();
        for (serial, (request, group, _)) in self.load.pending() {
            if !is_exempt(group) && (can_copy || request != Request::Move) {
                unmet.insert(Obligation::Complete(request, group, serial));
            }
        }
        let healthy = hosts.ids().into_iter().filter(|host| !impaired.hosts.contains(host));
        let groups: BTreeSet<GroupId> =
            healthy.filter_map(|host| hosts.host(host)).flat_map(|host| host.groups()).collect();
        for group in groups.into_iter().filter(|&group| can_copy && !is_exempt(group)) {
            let commits = self.commits.entry(group).or_insert([replicas.committed(group); 4]);
            commits.rotate_left(1);
            commits[3] = replicas.committed(group);
            for member in replicas.members(group) {
                let host = member.host;
                if impaired.hosts.contains(&host) || impaired.stopped.contains(&(host, group)) {
                    continue;
                }
                let view = replicas.running(host, group).filter(|view| view.node == member.node);
                if view.is_none_or(|view| view.applied < commits[0] || view.is_damaged) {
                    unmet.insert(Obligation::CatchUp(group, host));
                }
                unmet.extend(member.is_learner.then_some(Obligation::Promote(group, host)));
            }
        }
    }

    /// A leader keeps the last report of a replica that it cannot reach, and a replica that cannot
    /// write its snapshot behaves as on a full disk. Neither shows in a host's status.
    fn have_all_hosts_space(&self, hosts: &Hosts, impaired: &Impaired) -> bool {
        let statuses = self.statuses.borrow();
        let has_space = |host| statuses.get(&host).is_some_and(|it| !it.is_storage_full);
        impaired.hosts.is_empty()
            && impaired.snapshots.is_empty()
            && hosts.ids().into_iter().all(has_space)
    }

    fn time_limit(&self, obligation: Obligation) -> Duration {
        match obligation {
            Obligation::StepDown(..) => return STEP_DOWN_LIMIT,
            Obligation::AcceptWrites(_) => return ACCEPT_LIMIT,
            _ => {}
        }
        // A snapshot shares each resource.
        PROGRESS_LIMIT + 6 * Duration::from_micros(self.settings.copy_micros())
    }

    /// Returns further lines for a failure message.
    fn describe(&self, hosts: &Hosts, obligation: Obligation) -> String {
        let replicas = &lock(&hosts.checker).replicas;
        match obligation {
            Obligation::Start(host) | Obligation::FreeSpace(host) | Obligation::ShrinkLog(host) => {
                let statuses = self.statuses.borrow();
                let log_bytes = statuses.get(&host).map_or(0, |status| status.log_bytes);
                let (used, lines) =
                    (hosts.disk(host).used(), replicas.describe(|on, _| on == host));
                format!("\n  {used} bytes in use, {log_bytes} of them by the log{lines}")
            }
            Obligation::Complete(_, group, serial) => {
                let error = self.load.pending().remove(&serial).map(|it| it.2).unwrap_or_default();
                format!("\n  last error: {error}{}", replicas.describe(|_, of| of == group))
            }
            Obligation::AcceptWrites(group)
            | Obligation::CatchUp(group, _)
            | Obligation::Promote(group, _)
            | Obligation::StepDown(group, _) => replicas.describe(|_, of| of == group),
        }
    }
}

/// Finds the replicas that report leadership although a later term has had a leader.
fn deposed_leaders(hosts: &Hosts) -> BTreeSet<Obligation> {
    let checker = lock(&hosts.checker);
    let deposed = checker.replicas.all_running().filter(|&((_, group), view)| {
        view.state.role == Role::Leader && view.state.term < checker.latest_election(group)
    });
    deposed.map(|((host, group), _)| Obligation::StepDown(group, host)).collect()
}
