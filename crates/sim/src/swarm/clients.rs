//! The clients of a swarm run. Each sends one request at a time and waits for it with a timeout.

use std::time::Duration;

use kontiki_raft::{NodeId, ReadMode, Role};

use crate::{
    check::requests::Outcome,
    kernel::{Dice, Draws, Stream},
    report::trace::Failure,
    workload::command::{Action, Stamp, number},
    world::{World, machine::MachineKind},
};

/// A client. Every second client has a session and retries its operations.
pub(super) struct Client {
    draws: Draws,
    session: Option<u64>,
    sequence: u64,
    /// The session's unacknowledged operation, and its number of attempts.
    open: Option<(Stamp, Action, u64)>,
    waits_for: Option<u64>,
    wake: Duration,
    patience: Duration,
    pub(super) lease_reads: u64,
}

/// The number of keys that a store's clients use. Less than [`APPENDED`].
const MANY_KEYS: u64 = 24;

/// The percentage of writes by clients without a session that compact the history.
const COMPACT_PERCENT: u64 = 15;

/// The percentage of those writes that delete a key.
const DELETE_PERCENT: u64 = 15;

/// The number of attempts after which a client abandons an operation and starts the next.
const TRIES_MAX: u64 = 6;

impl Client {
    pub(super) fn new(seed: u64, client: u64) -> Self {
        Self {
            draws: Draws::new(Dice::new(seed), Stream::Client, client),
            session: client.is_multiple_of(2).then_some(client),
            sequence: 0,
            open: None,
            waits_for: None,
            wake: Duration::ZERO,
            patience: Duration::ZERO,
            lease_reads: 0,
        }
    }

    /// Handles any response, and sends the next request when it is due.
    pub(super) fn act(&mut self, world: &mut World) -> Result<(), Failure> {
        let now = world.now();
        if let Some(request) = self.waits_for {
            let outcome = world.request(request).and_then(|r| r.outcome.as_ref());
            if outcome.is_none() && now < self.patience {
                return Ok(());
            }
            if matches!(outcome, Some((_, Outcome::Applied(_)))) {
                self.open = None;
            }
            let has_session = matches!(outcome, Some((_, Outcome::Opened(_))));
            self.waits_for = None;
            if !has_session {
                self.wake = now + Duration::from_micros(self.draws.log_uniform(100..=300_000));
            }
        }
        if now < self.wake {
            return Ok(());
        }
        let nodes = u64::try_from(world.node_ids().count()).unwrap_or(1);
        let any = NodeId(self.draws.within(1..=nodes));
        let asks_leader = self.draws.percent(30);
        let id = leader(world).filter(|_| asks_leader).unwrap_or(any);
        if !world.is_up(id) {
            // The connection is refused.
            self.wake = now + Duration::from_millis(20);
            return Ok(());
        }
        self.patience = now + self.draws.millis(50..=4_000);
        self.waits_for = Some(self.ask(world, id)?);
        Ok(())
    }

    fn ask(&mut self, world: &mut World, id: NodeId) -> Result<u64, Failure> {
        // A store has both hot keys and keys that are rarely written.
        let is_store = world.setup.machine == MachineKind::Store;
        let keys = if is_store && self.draws.percent(50) { MANY_KEYS } else { 3 };
        let key = self.draws.below(keys);
        let is_read = self.draws.percent(50);
        let padding = usize::try_from(self.draws.log_uniform(1..=2_000)).unwrap_or_default();
        let by_lease = self.draws.percent(50);
        if let Some((stamp, action, tries)) = self.open.take() {
            if tries < TRIES_MAX {
                self.open = Some((stamp, action.clone(), tries + 1));
                return world.call(id, action, Some(stamp));
            }
        } else if is_read {
            let lease = 0 < world.setup.config.clock_drift_ppm_max && by_lease;
            self.lease_reads += u64::from(lease);
            // Half of the reads are of keys that sessions append to.
            let key = if by_lease { key } else { key + APPENDED };
            return world.read_with(
                id,
                key,
                if lease { ReadMode::Lease } else { ReadMode::ReadIndex },
            );
        }
        if is_store && self.session.is_none() {
            let luck = self.draws.below(100);
            if luck < COMPACT_PERCENT {
                let keep = self.draws.log_uniform(1..=40);
                return world.call(id, Action::Compact { keep }, None);
            } else if luck < COMPACT_PERCENT + DELETE_PERCENT {
                return world.call(id, Action::Delete { key }, None);
            }
        }
        // Values are unique, so a read identifies the write that it observed.
        let value = world.requests.next_number();
        let Some(session) = self.session else {
            return world.write(id, Some(key), value, padding);
        };
        self.sequence += 1;
        let stamp = Stamp { session, sequence: self.sequence };
        let action = Action::Append { key: key + APPENDED, value: number(value) };
        self.open = Some((stamp, action.clone(), 1));
        world.call(id, action, Some(stamp))
    }
}

/// The first of the keys that are appended to. Lower keys are overwritten.
const APPENDED: u64 = 100;

/// Returns a node that believes it is the leader.
pub(super) fn leader(world: &World) -> Option<NodeId> {
    let leads = |id: &NodeId| world.status(*id).is_some_and(|status| status.role == Role::Leader);
    world.node_ids().filter(leads).max_by_key(|&id| world.status(id).map(|status| status.term))
}
