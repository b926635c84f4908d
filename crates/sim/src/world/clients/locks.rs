//! A workload for conditional puts with leases, used as locks on the store.
//!
//! A client may rely on a lock for one TTL after it sent its last successful renewal. No other
//! client may hold the lock in that time, under any fault.

use std::time::Duration;

use kontiki_store::LeaseCommand;

use crate::{
    kernel::{Dice, Draws, Stream},
    report::trace::Failure,
    workload::command::{Action, number},
    world::{
        World,
        clients::{
            caller::{Caller, Completion},
            leases::index_place,
        },
    },
};

/// The first of the keys that are used as locks. No other client accesses them.
const LOCKS: u64 = 300;

/// The number of locks.
const LOCK_COUNT: u64 = 2;

/// The base for these clients' lease IDs. The upper half of an ID identifies the client.
const FIRST_LEASE: u64 = 100;

/// A lock that a client holds or has held.
#[derive(Clone, Copy, Debug)]
struct Held {
    key: u64,
    /// When the lock was acquired, and until when the client may rely on it.
    since: Duration,
    until: Duration,
}

/// A client that takes locks.
#[derive(Debug)]
pub(crate) struct Locker {
    caller: Caller,
    lease: i64,
    ttl: i64,
    has_lease: bool,
    /// The earliest time at which the client's lease can expire.
    alive_until: Duration,
    is_holding: bool,
    held: Option<Held>,
}

impl Locker {
    pub(crate) fn new(dice: Dice, number: u64) -> Self {
        Self {
            caller: Caller::new(Draws::new(dice, Stream::Lock, number)),
            lease: i64::try_from((FIRST_LEASE + number) << 32).unwrap_or(1),
            ttl: 1,
            has_lease: false,
            alive_until: Duration::ZERO,
            is_holding: false,
            held: None,
        }
    }

    fn act(&mut self, world: &mut World) -> Result<(), Failure> {
        if let Some(Completion { action, applied }) = self.caller.poll(world) {
            let now = world.now();
            let taken_at = applied.and_then(|at| world.commit_times.get(index_place(at.get())));
            let is_done = applied.is_some_and(|at| !world.model.is_refused(at));
            let taken_at = taken_at.copied().map_or(now, Duration::from_nanos);
            if let Some(action) = action {
                self.on_result(&action, is_done.then_some(taken_at), world.setup.clock_drift);
            }
            self.caller.rest(now, u64::try_from(self.ttl).unwrap_or(1) * 300_000);
        }
        let Some(id) = self.caller.choose(world) else { return Ok(()) };
        let action = self.next_action(world);
        self.caller.ask(world, id, action)
    }

    /// Handles the last request. `done_at` is its commit time, if it had an effect.
    fn on_result(&mut self, action: &Action, done_at: Option<Duration>, clock_drift: u64) {
        match (action, done_at) {
            (Action::Lease(LeaseCommand::Grant { .. } | LeaseCommand::Renew { .. }), Some(_)) => {
                self.has_lease = true;
                // The leader's clock may run fast by this much.
                let micros = u64::try_from(self.ttl).unwrap_or(1) * 1_000_000;
                let micros = micros * 1_000_000 / (1_000_000 + clock_drift);
                self.alive_until = self.caller.asked_at() + Duration::from_micros(micros);
                if let Some(held) = self.held.as_mut().filter(|_| self.is_holding) {
                    held.until = self.alive_until;
                }
            }
            (&Action::Lock { key, .. }, Some(since)) => {
                self.held = Some(Held { key, since, until: self.alive_until });
                self.is_holding = true;
            }
            (Action::Lock { .. }, None) => {} // the lock is held, or the lease has expired
            _ => self.release(self.caller.asked_at()),
        }
    }

    /// Gives up the lock and the lease.
    fn release(&mut self, now: Duration) {
        if let Some(held) = self.held.as_mut().filter(|_| self.is_holding) {
            held.until = held.until.min(now);
        }
        (self.is_holding, self.has_lease) = (false, false);
        self.lease += 1;
    }

    fn next_action(&mut self, world: &World) -> Action {
        let (now, luck) = (world.now(), self.caller.draws.below(100));
        if self.has_lease && luck < 5 {
            self.release(now); // the client crashes and is replaced
        }
        let lease = self.lease;
        if !self.has_lease {
            self.ttl = i64::try_from(self.caller.draws.within(1..=4)).unwrap_or(1);
            return Action::Lease(LeaseCommand::Grant { id: lease, ttl: self.ttl });
        }
        match luck {
            _ if !self.is_holding && luck < 70 => {
                let key = LOCKS + self.caller.draws.below(LOCK_COUNT);
                Action::Lock { key, value: number(world.requests.next_number()), lease }
            }
            5..20 => {
                self.release(now);
                Action::Lease(LeaseCommand::Revoke { id: lease })
            }
            _ => Action::Lease(LeaseCommand::Renew { ids: vec![lease] }),
        }
    }
}

impl World {
    /// Runs the lock clients and checks mutual exclusion.
    pub(crate) fn poll_lock_clients(&mut self) -> Result<(), Failure> {
        let mut lockers = std::mem::take(&mut self.lockers);
        let acted = lockers.iter_mut().try_for_each(|locker| locker.act(self));
        self.lockers = lockers;
        acted?;
        let held: Vec<Held> = self.lockers.iter().filter_map(|locker| locker.held).collect();
        for (at, one) in held.iter().enumerate() {
            for other in &held[at + 1..] {
                let is_same = one.key == other.key && one.since != other.since;
                if is_same && one.since < other.until && other.since < one.until {
                    return Err(
                        self.failure(format!("two clients hold the same lock: {one:?}, {other:?}"))
                    );
                }
            }
        }
        Ok(())
    }
}
