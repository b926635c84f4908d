//! The simulated state machine, and the checks of everything that replicas and clients observe.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, Mutex},
};

use kontiki::{
    Batch, Command, EntryId, GroupId, HostBuilder, Index, Machines, NodeId, StateHash,
    StateMachine, Term,
};

use super::{Coverage, environment::lock};

/// The kind of a [`Ledger`] that relies on snapshots.
pub const IN_MEMORY: &str = "memory";

/// The kind of a [`Ledger`] that makes each batch durable.
pub const PERSISTENT: &str = "persistent";

/// Counts commands and hashes their order. A command starts with a unique 8-byte ID, and its
/// response is the new count.
#[derive(Debug)]
pub struct Ledger {
    replica: (u64, GroupId),
    state: State,
    is_persistent: bool,
    is_poisoned: Cell<bool>,
    checker: SharedChecker,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct State {
    applied: Index,
    count: u64,
    hash: u64,
}

pub(super) type SharedChecker = Arc<Mutex<Checker>>;

#[derive(Debug, Default)]
pub(super) struct Checker {
    pub(super) violation: Option<String>,
    pub(super) coverage: Coverage,
    pub(super) expects_panics: bool,
    groups: BTreeMap<GroupId, History>,
    /// The commands that were applied, and those that a client was told would never be.
    applied: BTreeSet<u64>,
    rejected: BTreeSet<u64>,
    /// The durable state of persistent replicas.
    stored: BTreeMap<(u64, GroupId), State>,
    /// The latest replica seen on each host, and whether its tombstone is durable.
    replicas: BTreeMap<(u64, GroupId), (NodeId, bool)>,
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

    pub(super) fn acknowledged(&self, group: GroupId) -> u64 {
        self.groups.get(&group).map_or(0, |history| history.acknowledged)
    }

    /// A client has seen `count`, in a request that must observe at least `floor`.
    pub(super) fn on_response(&mut self, group: GroupId, floor: u64, count: u64) {
        self.require(floor <= count, || format!("{group} returned {count} after {floor}"));
        let history = self.groups.entry(group).or_default();
        history.acknowledged = history.acknowledged.max(count);
    }

    pub(super) fn on_rejected(&mut self, id: u64) {
        self.rejected.insert(id);
        self.require(!self.applied.contains(&id), || format!("rejected command {id} was applied"));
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

    pub(super) fn on_running(&mut self, host: u64, group: GroupId, node: NodeId) {
        let (known, is_gone) = *self.replicas.entry((host, group)).or_insert((node, false));
        let is_alive = known < node || (known == node && !is_gone);
        self.require(is_alive, || format!("{node} of {group} has returned to host {host}"));
        if known < node {
            self.replicas.insert((host, group), (node, false));
            self.count("groups that returned to a host");
        }
    }

    pub(super) fn has_stored(&self, group: GroupId) -> bool {
        self.stored.keys().any(|(_, stored)| *stored == group)
    }

    fn on_removed(&mut self, replica: (u64, GroupId)) {
        self.stored.remove(&replica);
        self.replicas.entry(replica).and_modify(|(_, is_gone)| *is_gone = true);
        self.count("replicas discarded");
    }

    fn on_applied(&mut self, (host, group): (u64, GroupId), at: EntryId, id: u64, state: State) {
        let commands = &mut self.groups.entry(group).or_default().commands;
        let position = usize::try_from(state.count - 1).unwrap_or(usize::MAX);
        if let Some(&known) = commands.get(position) {
            let is_same = known == (at, state.hash);
            return self
                .require(is_same, || format!("{group} has diverged at {at} on host {host}"));
        }
        commands.push((at, state.hash));
        let is_first = self.applied.insert(id) && !self.rejected.contains(&id);
        self.require(is_first, || format!("command {id} was applied twice or after its rejection"));
    }
}

impl Ledger {
    /// Returns the number of applied commands.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.state.count
    }

    /// Makes the next snapshot panic, which stops the replica without a message to its peers.
    pub fn poison(&self) {
        self.is_poisoned.set(true);
    }

    pub(super) fn register(
        builder: HostBuilder,
        host: u64,
        checker: &SharedChecker,
    ) -> HostBuilder {
        [IN_MEMORY, PERSISTENT].into_iter().fold(builder, |builder, kind| {
            let (checker, on_remove) = (Arc::clone(checker), Arc::clone(checker));
            let machines = Machines::new(move |group| {
                let (replica, is_persistent) = ((host, group), kind == PERSISTENT);
                let state = lock(&checker).stored.get(&replica).copied().unwrap_or_default();
                let (is_poisoned, checker) = (Cell::new(false), Arc::clone(&checker));
                Ok(Self { replica, state, is_persistent, is_poisoned, checker })
            });
            let remove = move |group| {
                lock(&on_remove).on_removed((host, group));
                Ok(())
            };
            builder.machines_with(kind, machines.on_remove(remove))
        })
    }

    fn store(&mut self, applied: Index) {
        self.state.applied = applied;
        if self.is_persistent {
            lock(&self.checker).stored.insert(self.replica, self.state);
        }
    }
}

impl StateMachine for Ledger {
    type Response = u64;
    type Snapshot = Vec<u8>;

    fn apply(&mut self, command: Command<'_>) -> u64 {
        let id = command.data.first_chunk().map_or(0, |id| u64::from_le_bytes(*id));
        self.state.count += 1;
        self.state.hash =
            (self.state.hash ^ id).wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(29);
        lock(&self.checker).on_applied(self.replica, command.id, id, self.state);
        self.state.count
    }

    fn apply_batch(&mut self, batch: Batch<'_>, respond: &mut dyn FnMut(u64)) -> io::Result<()> {
        batch.commands.iter().for_each(|command| respond(self.apply(*command)));
        self.store(batch.upto.index);
        Ok(())
    }

    fn durable_applied(&self) -> Option<Index> {
        self.is_persistent.then_some(self.state.applied)
    }

    fn state_hash(&self) -> Option<StateHash> {
        Some(StateHash::new(1, self.state.hash))
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        if self.is_poisoned.get() {
            lock(&self.checker).expects_panics = true;
            panic!("the ledger was poisoned");
        }
        lock(&self.checker).count("snapshots taken");
        Ok([self.state.count, self.state.hash].into_iter().flat_map(u64::to_le_bytes).collect())
    }

    fn restore(&mut self, at: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        let mut fields = [[0; 8]; 2];
        from.read_exact(fields.as_flattened_mut())?;
        [self.state.count, self.state.hash] = fields.map(u64::from_le_bytes);
        self.store(at.index);
        lock(&self.checker).count("snapshots restored");
        Ok(())
    }
}
