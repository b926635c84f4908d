//! Checks everything that state machines and clients observe.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

use kontiki::{EntryId, Fault, Index, NodeId, Role, Term, groups::GroupId, unstable::Observation};
use kontiki_log::shared::ReplicaSpec;
use kontiki_raft::Recovered;

use super::{Costs, Coverage, batches::ProcessTime, overrun::Activity, replicas::Replicas};
use crate::check::invariants::Violation;

/// The state of a [`Ledger`](super::Ledger).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct State {
    pub(super) applied: Index,
    pub(super) count: u64,
    pub(super) hash: u64,
}

/// The behavior of a group's state machine on one host.
#[derive(Debug, Default)]
pub(super) struct Workload {
    pub(super) costs: Costs,
    pub(super) is_blocked: bool,
    /// Whether a persistent state machine defers its flushes.
    pub(super) defers_flushes: bool,
    /// The state that the next flush makes durable.
    pub(super) unflushed: Option<State>,
}

/// Counts the objects that hold one of its tokens.
#[derive(Debug, Default)]
pub(super) struct Gauge {
    tokens: Arc<()>,
}

impl Gauge {
    pub(super) fn now(&self) -> usize {
        Arc::strong_count(&self.tokens) - 1
    }

    /// Stops counting the existing objects.
    pub(super) fn reset(&mut self) {
        self.tokens = Arc::default();
    }

    pub(super) fn token(&self) -> Arc<()> {
        Arc::clone(&self.tokens)
    }
}

pub(super) type SharedChecker = Arc<Mutex<Checker>>;

#[derive(Debug, Default)]
pub(super) struct Checker {
    pub(super) violation: Option<String>,
    pub(super) coverage: Coverage,
    pub(super) expects_panics: bool,
    /// Whether the Raft invariants and the memory bounds are checked. Scripts may violate their
    /// assumptions, for example by wiping a disk.
    pub(super) is_strict: bool,
    pub(super) replicas: Replicas,
    pub(super) busy_activity: Activity,
    /// The blocked state machine that the running job has called.
    pub(super) blocked_by: Option<GroupId>,
    /// The tokens of the snapshots that the running job has written.
    pub(super) written: Vec<Arc<()>>,
    workloads: BTreeMap<(u64, GroupId), Workload>,
    /// The time of each host's latest process.
    pub(super) times: BTreeMap<u64, ProcessTime>,
    /// The frozen snapshots on each host.
    frozen: BTreeMap<u64, Gauge>,
    groups: BTreeMap<GroupId, History>,
    /// The response to each applied command.
    applied: BTreeMap<u64, u64>,
    /// The commands that must never be applied.
    rejected: BTreeSet<u64>,
    /// The durable state of persistent replicas.
    pub(super) stored: BTreeMap<(u64, GroupId), State>,
    /// The latest replica seen on each host, and whether its tombstone is durable.
    latest: BTreeMap<(u64, GroupId), (NodeId, bool)>,
}

#[derive(Debug, Default)]
struct History {
    /// The entry and the hash after each command.
    commands: Vec<(EntryId, u64)>,
    /// The highest count that a client has seen.
    acknowledged: u64,
    leaders: BTreeMap<Term, NodeId>,
}

impl Checker {
    pub(super) fn count(&mut self, event: &'static str) {
        *self.coverage.entry(event).or_default() += 1;
    }

    pub(super) fn require(&mut self, holds: bool, what: impl FnOnce() -> String) {
        if !holds {
            self.violation.get_or_insert_with(what);
        }
    }

    pub(super) fn workload_of(&mut self, replica: (u64, GroupId)) -> &mut Workload {
        self.workloads.entry(replica).or_default()
    }

    pub(super) fn frozen_on(&mut self, host: u64) -> &mut Gauge {
        self.frozen.entry(host).or_default()
    }

    pub(super) fn acknowledged(&self, group: GroupId) -> u64 {
        self.groups.get(&group).map_or(0, |history| history.acknowledged)
    }

    /// A client has seen `count`, in a request that must observe at least `floor`.
    pub(super) fn on_response(&mut self, group: GroupId, floor: u64, count: u64) {
        self.require(floor <= count, || format!("{group} returned {count} after {floor}"));
        let history = self.groups.entry(group).or_default();
        history.acknowledged = history.acknowledged.max(count);
    }

    /// A client has received `count` as the response to command `id`.
    pub(super) fn on_acknowledged(&mut self, id: u64, count: u64) {
        let own = self.applied.get(&id).copied();
        self.require(own == Some(count), || format!("command {id} returned {count}, not {own:?}"));
    }

    pub(super) fn on_rejected(&mut self, id: u64) {
        self.rejected.insert(id);
        self.require(!self.applied.contains_key(&id), || {
            format!("rejected command {id} was applied")
        });
    }

    pub(super) fn on_leader(&mut self, group: GroupId, term: Term, node: NodeId) {
        let leaders = &mut self.groups.entry(group).or_default().leaders;
        match leaders.insert(term, node) {
            None => self.count("elections"),
            Some(other) => {
                self.require(other == node, || format!("{group} has two leaders in {term}"));
            }
        }
    }

    pub(super) fn latest_election(&self, group: GroupId) -> Term {
        let latest = self.groups.get(&group).and_then(|it| it.leaders.last_key_value());
        latest.map_or(Term::ZERO, |(term, _)| *term)
    }

    pub(super) fn on_open(&mut self, host: u64, spec: &ReplicaSpec, recovered: &Recovered) {
        let ReplicaSpec { group, node, genesis, .. } = spec;
        self.on_running(host, *group, *node);
        let result = self.replicas.on_open((host, *group), (*node, genesis), recovered);
        self.report((host, *group), result);
    }

    pub(super) fn observe(&mut self, replica: (u64, GroupId), node: NodeId, it: &Observation<'_>) {
        self.busy_activity.observe(replica, it);
        let result = self.replicas.observe(replica, node, it);
        self.report(replica, result);
        match it {
            Observation::Polled(status) if status.soft_state.role == Role::Leader => {
                self.on_leader(replica.1, status.term(), node);
            }
            Observation::Stopped(
                Fault::Shutdown | Fault::Log(_) | Fault::Removed | Fault::Deleted,
            ) => {}
            Observation::Stopped(fault) if !fault.to_string().contains("space") => {
                self.report(replica, Err(format!("{node} has stopped: {fault}")));
            }
            _ => {}
        }
    }

    fn report(&mut self, (host, group): (u64, GroupId), result: Result<(), Violation>) {
        if let Err(what) = result {
            self.require(false, || format!("{group} on host {host}: {what}"));
        }
    }

    pub(super) fn on_running(&mut self, host: u64, group: GroupId, node: NodeId) {
        let (known, is_gone) = *self.latest.entry((host, group)).or_insert((node, false));
        let is_alive = known < node || (known == node && !is_gone);
        self.require(is_alive, || format!("{node} of {group} has returned to host {host}"));
        if known < node {
            self.latest.insert((host, group), (node, false));
            self.count("groups that returned to a host");
        }
    }

    /// Makes `group` continue from the first `count` commands of `source`.
    pub(super) fn branch(&mut self, group: GroupId, source: GroupId, count: usize) {
        let known = self.groups.get(&source).map_or(&[][..], |history| &history.commands);
        let commands: Vec<_> = known.iter().copied().take(count).collect();
        self.require(commands.len() == count, || {
            format!("{source} has fewer than {count} commands")
        });
        self.groups.insert(group, History { commands, ..History::default() });
    }

    pub(super) fn has_stored(&self, group: GroupId) -> bool {
        self.stored.keys().any(|(_, stored)| *stored == group)
    }

    pub(super) fn on_removed(&mut self, replica: (u64, GroupId)) {
        self.stored.remove(&replica);
        self.latest.entry(replica).and_modify(|(_, is_gone)| *is_gone = true);
        self.count("replicas discarded");
    }

    pub(super) fn on_applied(
        &mut self,
        (host, group): (u64, GroupId),
        at: EntryId,
        id: u64,
        state: State,
    ) {
        let commands = &mut self.groups.entry(group).or_default().commands;
        let position = usize::try_from(state.count - 1).unwrap_or(usize::MAX);
        if let Some(&known) = commands.get(position) {
            let is_same = known == (at, state.hash);
            return self
                .require(is_same, || format!("{group} has diverged at {at} on host {host}"));
        }
        commands.push((at, state.hash));
        let is_first =
            self.applied.insert(id, state.count).is_none() && !self.rejected.contains(&id);
        self.require(is_first, || format!("command {id} was applied twice or after its rejection"));
    }
}
