//! A workload for the store's lease table: clients grant, renew, revoke and abandon leases.
//!
//! Each node drives the store's [`LeaseExpiry`](kontiki_store::LeaseExpiry) directly. A lease must
//! last its TTL after its last committed renewal, and abandoned leases must expire once the faults
//! end. The server's lease service is covered by the server simulation instead.

use std::time::Duration;

use kontiki_raft::{NodeId, Role};
use kontiki_store::{LeaseCommand, LeaseExpiry, RENEWAL_SLACK};

use crate::{
    check::requests::Ask,
    kernel::{Dice, Draws, Stream, nanos},
    report::trace::{Failure, Note},
    workload::command::{Action, Command, number},
    world::{
        Checked, World,
        clients::caller::{Caller, Completion},
        node::{Asked, NodeEvent},
        place,
    },
};

/// The first of the keys that are written with leases. No client reads them.
pub(crate) const LEASED: u64 = 200;

/// The number of keys that are written with leases.
pub(crate) const LEASED_KEYS: u64 = 12;

/// A client that intermittently holds a lease.
#[derive(Debug)]
pub(crate) struct Holder {
    caller: Caller,
    /// The lease that it holds or requests.
    id: i64,
    ttl: i64,
    has_lease: bool,
}

impl Holder {
    pub(crate) fn new(dice: Dice, number: u64) -> Self {
        Self {
            caller: Caller::new(Draws::new(dice, Stream::Lease, number)),
            id: i64::try_from(number << 32).unwrap_or(1),
            ttl: 1,
            has_lease: false,
        }
    }

    fn act(&mut self, world: &mut World) -> Result<(), Failure> {
        if let Some(heard) = self.caller.poll(world) {
            if let Completion { action: Some(Action::Lease(command)), applied: Some(at) } = heard {
                self.on_result(&command, world.model.is_refused(at));
            }
            self.caller.rest(world.now(), u64::try_from(self.ttl).unwrap_or(1) * 500_000);
        }
        let Some(id) = self.caller.choose(world) else { return Ok(()) };
        let action = self.next_action(world);
        self.caller.ask(world, id, action)
    }

    /// Handles the result of an applied request.
    fn on_result(&mut self, command: &LeaseCommand, is_refused: bool) {
        match command {
            // If the lease exists, an earlier attempt granted it.
            LeaseCommand::Grant { .. } => self.has_lease = true,
            LeaseCommand::Renew { .. } => self.has_lease = !is_refused,
            _ => self.has_lease = false,
        }
        if !self.has_lease {
            self.id += 1;
        }
    }

    fn next_action(&mut self, world: &World) -> Action {
        let (id, luck) = (self.id, self.caller.draws.below(100));
        if !self.has_lease {
            self.ttl = i64::try_from(self.caller.draws.within(1..=6)).unwrap_or(1);
            return Action::Lease(LeaseCommand::Grant { id, ttl: self.ttl });
        }
        let key = LEASED + self.caller.draws.below(LEASED_KEYS);
        match luck {
            0..40 => {
                // One command can renew several leases.
                let other = (self.caller.draws.within(1..=3) << 32) + self.caller.draws.below(4);
                let ids = [Some(id), i64::try_from(other).ok().filter(|_| luck < 10)];
                Action::Lease(LeaseCommand::Renew { ids: ids.into_iter().flatten().collect() })
            }
            40..45 => Action::Lease(LeaseCommand::Revoke { id }),
            45..50 => {
                // Abandon the lease.
                (self.id, self.has_lease) = (id + 1, false);
                Action::Lease(LeaseCommand::Grant { id: id + 1, ttl: self.ttl })
            }
            50..55 => Action::Delete { key },
            _ => {
                let lease = if luck < 60 { 0 } else { id };
                let value = number(world.requests.next_number());
                Action::PutWithLease { key, value, lease }
            }
        }
    }
}

impl World {
    /// Runs the lease clients.
    pub(crate) fn poll_lease_clients(&mut self) -> Result<(), Failure> {
        let mut holders = std::mem::take(&mut self.holders);
        let acted = holders.iter_mut().try_for_each(|holder| holder.act(self));
        self.holders = holders;
        acted
    }

    /// Stops all renewals and checks that the leases expire.
    pub(crate) fn finish_leases(&mut self) -> Result<(), Failure> {
        const LIMIT: Duration = Duration::from_secs(20);
        self.holders.clear();
        self.lockers.clear();
        if self.run_until(LIMIT, |world| !world.model.has_leases())? {
            return Ok(());
        }
        Err(self.failure(format!("abandoned leases did not expire within {LIMIT:?}")))
    }

    /// Updates the deadlines of changed leases.
    pub(crate) fn follow_leases(&mut self, id: NodeId) -> Checked {
        let now = self.now;
        let process = self.process(id)?;
        let clock = process.clock;
        if let Some(kv) = process.kv() {
            kv.follow_leases(clock.time(now));
        }
        Ok(())
    }

    /// Schedules the next check for expired leases.
    pub(crate) fn schedule_expiry_check(&mut self, id: NodeId) -> Checked {
        if self.setup.lease_holders != 0 {
            let incarnation = self.process(id)?.incarnation;
            let at = self.now + nanos(LeaseExpiry::INTERVAL);
            self.schedule(at, id, NodeEvent::ExpiryCheck { incarnation });
        }
        Ok(())
    }

    /// Proposes expirations, one command at a time.
    pub(crate) fn on_expiry_check(&mut self, id: NodeId) -> Checked {
        self.schedule_expiry_check(id)?;
        let (now, election_timeout) = (self.now, self.setup.config.election_timeout);
        let requests = &self.requests;
        let is_open = |number| requests.get(number).is_some_and(|it| it.outcome.is_none());
        let Some(process) = &mut self.nodes[place(id)].process else { return Ok(()) };
        if process.expiring.is_some_and(is_open) {
            return Ok(());
        }
        let is_leader = process.node.status().soft_state.role == Role::Leader;
        let clock = process.clock;
        let Some(kv) = process.kv().filter(|kv| !kv.has_failed) else { return Ok(()) };
        let Some(command) = kv.expiry.look(clock.time(now), is_leader, election_timeout) else {
            return Ok(());
        };
        let mut ended = Vec::new();
        if let LeaseCommand::Expire { leases } = &command {
            let named = leases.iter().filter_map(|&(lease, renewed_at)| {
                kv.store().lease(lease).filter(|lease| lease.renewed_at == renewed_at)
            });
            ended.extend(named);
        }
        for lease in ended {
            let ttl = Duration::from_secs(u64::try_from(lease.ttl).unwrap_or_default());
            let since = self.commit_times.get(index_place(lease.renewed_at)).copied();
            let passed = clock.time(now).saturating_sub(clock.time(since.unwrap_or(now)));
            // A renewal also covers those within the slack after it.
            if passed + Duration::from_nanos(clock.jumped) < ttl + RENEWAL_SLACK {
                return Err(format!(
                    "{id} expired {lease:?} early, {passed:?} after its last renewal committed"
                ));
            }
            self.expired_leases += 1;
        }
        let action = Action::Lease(command);
        let (request, stamp) = (self.requests.next_number(), None);
        let command = Command { request, stamp, is_guarded: false, action: action.clone() };
        let deadline = self.now() + self.setup.request_timeout;
        let number = self.requests.ask(id, self.now(), deadline, Ask::Write { action, stamp });
        self.note(Note::Asked { node: id, request: number, is_read: false });
        self.process(id)?.expiring = Some(number);
        self.on_asked(id, number, Asked::Propose { command: command.encode(), is_session: false })
    }
}

/// Returns the position of an entry in `commit_times`.
pub(crate) fn index_place(index: u64) -> usize {
    index.checked_sub(1).and_then(|at| usize::try_from(at).ok()).unwrap_or(usize::MAX)
}
