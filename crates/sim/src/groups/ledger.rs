//! The simulated state machine.

use std::{
    cell::Cell,
    io::{self, Read},
    sync::Arc,
    time::Duration,
};

use kontiki::{
    Batch, Bytes, Command, EntryId, Index, SnapshotWriter, StateMachine, Witness,
    groups::{GroupId, HostBuilder, Machines},
    state::StateHash,
};

use super::checker::{SharedChecker, State};
use crate::kernel::{Meter, lock};

/// The documented limit of a host's frozen snapshots.
const FROZEN_MAX: usize = 4;

/// The least time that a blocked batch takes, as its host measures it.
const BLOCKED_TIME: Duration = Duration::from_millis(100);

/// The kind of a [`Ledger`] that relies on snapshots.
pub const IN_MEMORY: &str = "memory";

/// The kind of a [`Ledger`] that makes each batch durable.
pub const PERSISTENT: &str = "persistent";

/// A command that ends with these bytes needs no space.
pub const DELETION: &[u8] = b"deletion";

/// Counts commands and hashes their order. A command starts with a unique 8-byte ID, and its
/// response is the new count.
#[derive(Debug)]
pub struct Ledger {
    replica: (u64, GroupId),
    state: State,
    is_persistent: bool,
    is_poisoned: Cell<bool>,
    checker: SharedChecker,
    meter: Meter,
}

/// How long each operation of a [`Ledger`] occupies its thread, in addition to any disk traffic.
/// All costs default to zero.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Costs {
    /// The time to open the state machine.
    pub open: Duration,
    /// The time to apply a batch.
    pub apply: Duration,
    /// The time to write a snapshot.
    pub snapshot: Duration,
    /// The time to restore a snapshot.
    pub restore: Duration,
    /// The padding in each snapshot, which stands for a large state.
    pub snapshot_bytes: usize,
}

/// A frozen snapshot of a [`Ledger`].
#[derive(Debug)]
pub struct LedgerSnapshot {
    token: Arc<()>,
    state: State,
    costs: Costs,
    checker: SharedChecker,
    meter: Meter,
}

impl SnapshotWriter for LedgerSnapshot {
    fn write_to(self, to: &mut dyn io::Write) -> io::Result<()> {
        self.meter.add_time(self.costs.snapshot);
        lock(&self.checker).written.push(self.token);
        to.write_all([self.state.count, self.state.hash].map(u64::to_le_bytes).as_flattened())?;
        io::copy(&mut io::repeat(0x5A).take(self.costs.snapshot_bytes as u64), to).map(drop)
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
        meter: &Meter,
    ) -> HostBuilder {
        let witnesses = Machines::new(|_| Ok(Witness::default()));
        let builder = builder.witnesses_with(checked(witnesses, host, checker));
        [IN_MEMORY, PERSISTENT].into_iter().fold(builder, |builder, kind| {
            let (observer, checker) = (checker, Arc::clone(checker));
            let meter = meter.clone();
            let machines = Machines::new(move |group| {
                let (replica, is_persistent) = ((host, group), kind == PERSISTENT);
                let state = lock(&checker).stored.get(&replica).copied().unwrap_or_default();
                let (is_poisoned, checker) = (Cell::new(false), Arc::clone(&checker));
                meter.add_time(lock(&checker).workload_of(replica).costs.open);
                let meter = meter.clone();
                Ok(Self { replica, state, is_persistent, is_poisoned, checker, meter })
            });
            builder.machines_with(kind, checked(machines, host, observer))
        })
    }

    fn costs(&self) -> Costs {
        lock(&self.checker).workload_of(self.replica).costs
    }

    fn store(&mut self, applied: Index, may_defer: bool) {
        self.state.applied = applied;
        if self.is_persistent {
            let mut checker = lock(&self.checker);
            let workload = checker.workload_of(self.replica);
            workload.unflushed = (may_defer && workload.defers_flushes).then_some(self.state);
            if workload.unflushed.is_none() {
                checker.stored.insert(self.replica, self.state);
            }
        }
    }
}

/// Reports the replicas that `machines` open and remove to the checker.
fn checked<S: StateMachine>(
    machines: Machines<S>,
    host: u64,
    checker: &SharedChecker,
) -> Machines<S> {
    let [on_remove, observed] = [checker; 2].map(Arc::clone);
    let remove = move |group| {
        lock(&on_remove).on_removed((host, group));
        Ok(())
    };
    let mut machines = machines.on_remove(remove);
    if lock(&observed).is_strict {
        machines = machines.observed_by(move |spec, recovered| {
            lock(&observed).on_open(host, spec, recovered);
            let (checker, replica, node) = (Arc::clone(&observed), (host, spec.group), spec.node);
            Box::new(move |observation| lock(&checker).observe(replica, node, observation))
        });
    }
    machines
}

impl StateMachine for Ledger {
    type Response = u64;
    type Snapshot = LedgerSnapshot;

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
        self.store(batch.upto.index, true);
        self.meter.add_time(self.costs().apply);
        let mut checker = lock(&self.checker);
        if checker.workload_of(self.replica).is_blocked {
            checker.blocked_by = Some(self.replica.1);
            self.meter.add_time(BLOCKED_TIME);
        }
        Ok(())
    }

    fn needs_no_space(command: &Bytes) -> bool {
        command.ends_with(DELETION)
    }

    fn durable_applied(&self) -> Option<Index> {
        let stored = || lock(&self.checker).stored.get(&self.replica).copied().unwrap_or_default();
        self.is_persistent.then(|| stored().applied)
    }

    fn state_hash(&self) -> Option<StateHash> {
        Some(StateHash::new(1, self.state.hash))
    }

    fn snapshot(&mut self) -> io::Result<LedgerSnapshot> {
        if self.is_poisoned.get() {
            lock(&self.checker).expects_panics = true;
            panic!("the ledger was poisoned");
        }
        let (host, costs) = (self.replica.0, self.costs());
        let mut checker = lock(&self.checker);
        checker.count("snapshots taken");
        let token = checker.frozen_on(host).token();
        let is_bounded = !checker.is_strict || checker.frozen_on(host).now() <= FROZEN_MAX;
        checker.require(is_bounded, || format!("guarantee B: host {host} has too many snapshots"));
        let (checker, meter) = (Arc::clone(&self.checker), self.meter.clone());
        Ok(LedgerSnapshot { token, state: self.state, costs, checker, meter })
    }

    fn restore(&mut self, at: EntryId, from: &mut dyn Read) -> io::Result<()> {
        let mut fields = [[0; 8]; 2];
        from.read_exact(fields.as_flattened_mut())?;
        io::copy(from, &mut io::sink())?;
        self.meter.add_time(self.costs().restore);
        [self.state.count, self.state.hash] = fields.map(u64::from_le_bytes);
        self.store(at.index, false);
        lock(&self.checker).count("snapshots restored");
        Ok(())
    }
}
