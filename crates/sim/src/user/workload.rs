//! Submits the user's commands, and runs the background work of each node's library.

use std::{any::Any, cell::Cell, collections::BTreeMap, rc::Rc};

use kontiki::{
    NodeId, Role, Term, clock::Timestamp, session::SessionLimits, unstable::SessionPolicy,
};

use super::{
    client::{Client, Connection},
    instance::Generated,
    machine::UserMachine,
    proposals::{Proposal, Proposals, Status},
    sessions::SessionMachine,
};
use crate::{Dice, Draws, Failure, Stream, World};

/// Bounds the concurrent calls on one node, and the prepared commands.
const CALLS_MAX: usize = 8;

pub(super) struct Workload {
    /// `None` if the application has no client sessions.
    limits: Option<SessionLimits>,
    rng: Draws,
    /// Only the generator uses this, so removing a fault does not change the sequence of commands.
    command_rng: Draws,
    /// The incarnation and the state of each running node.
    processes: BTreeMap<NodeId, (u64, Process)>,
    /// Commands with a session of their own, which are retried on any node.
    prepared: Vec<Client>,
}

/// The state that a node loses when it stops.
#[derive(Default)]
struct Process {
    client: Client,
    queried_in: Option<u64>,
    /// The request and the epoch of the negotiation entry in flight.
    negotiating: Option<(u64, u64)>,
    /// The requests of the session maintenance in flight.
    maintaining: Vec<u64>,
    /// The term of its leadership handle, which may have ended.
    led_in: Option<Term>,
}

impl Workload {
    pub(super) fn new(dice: Dice, key: u64, limits: Option<SessionLimits>) -> Self {
        let [rng, command_rng] = [1, 2].map(|it| Draws::new(dice, Stream::Client, key + it));
        Self { limits, rng, command_rng, processes: BTreeMap::new(), prepared: Vec::new() }
    }

    /// Advances every node's requests. If `submits`, one node also submits new commands.
    pub(super) fn turn(
        &mut self,
        world: &mut World,
        proposals: &Proposals,
        submits: bool,
    ) -> Result<(), Failure> {
        let running: Vec<_> = world.node_ids().filter(|id| machine(world, *id).is_some()).collect();
        if running.is_empty() {
            return Ok(());
        }
        let chosen = *self.rng.pick(&running);
        for &id in &running {
            let incarnation = world.incarnation(id);
            let process = self.processes.remove(&id).filter(|(of, _)| *of == incarnation);
            let mut process = process.map(|(_, process)| process).unwrap_or_default();
            process.negotiate(world, proposals, id)?;
            process.maintain_sessions(world, proposals, id)?;
            if submits && id == chosen {
                self.submit(world, proposals, id, &mut process)?;
            }
            self.poll(&mut process.client, world, proposals, id)?;
            self.processes.insert(id, (incarnation, process));
        }
        let mut prepared = std::mem::take(&mut self.prepared);
        for client in &mut prepared {
            // The delays let retries cross restarts, upgrades and evictions.
            if self.rng.percent(30) {
                let id = *self.rng.pick(&running);
                self.poll(client, world, proposals, id)?;
            }
        }
        prepared.retain(|client| 0 < client.call_count());
        self.prepared = prepared;
        Ok(())
    }

    fn poll(
        &mut self,
        client: &mut Client,
        world: &mut World,
        proposals: &Proposals,
        node: NodeId,
    ) -> Result<(), Failure> {
        let Some(limits) = self.limits.filter(|_| machine(world, node).is_some()) else {
            return Ok(());
        };
        let open = SessionPolicy::new(limits).encode_open();
        client.poll(&mut Connection { world, proposals, node, open }, &mut self.rng)
    }

    /// Submits a few commands on one node: through its leadership handle, as prepared commands, or
    /// through its session.
    fn submit(
        &mut self,
        world: &mut World,
        proposals: &Proposals,
        id: NodeId,
        process: &mut Process,
    ) -> Result<(), Failure> {
        let rng = &mut self.rng;
        if process.led_in.is_none() || rng.percent(50) {
            process.led_in = leader_term(world, id).or(process.led_in);
        }
        for _ in 0..rng.log_uniform(1..=4) {
            let has_room = process.client.call_count() < CALLS_MAX;
            let Some(machine) = machine(world, id).filter(|_| has_room) else { break };
            let generated = machine.instance.generate(&mut self.command_rng);
            let Some(Generated { encoded, original, text }) =
                generated.map_err(|violation| world.failure(violation))?
            else {
                continue;
            };
            let term = process.led_in.filter(|_| rng.percent(30));
            let (text, original) = (text.into(), Rc::new(Cell::new(Some(original))));
            let command = Proposal { data: encoded, is_session: false, text, term, original };
            if term.is_some() || self.limits.is_none() {
                proposals.send(world, id, &command)?;
            } else if self.prepared.len() < CALLS_MAX && rng.percent(15) {
                let mut client = Client::default();
                client.submit(world.now(), command, rng.below(3));
                self.prepared.push(client);
            } else {
                process.client.submit(world.now(), command, 0);
            }
        }
        Ok(())
    }
}

impl Process {
    /// Performs the next step of the version negotiation, like the task of a real node.
    fn negotiate(
        &mut self,
        world: &mut World,
        proposals: &Proposals,
        id: NodeId,
    ) -> Result<(), Failure> {
        if let Some((request, epoch)) = self.negotiating {
            match proposals.status(world, request) {
                Status::InFlight => return Ok(()),
                Status::Done => self.queried_in = Some(epoch),
                _ => {}
            }
        }
        self.negotiating = None;
        let next = machine(world, id)
            .and_then(|it| it.instance.negotiate(id, Timestamp(world.now), self.queried_in));
        if let Some((entry, epoch)) = next {
            let entry = Proposal::internal(entry, false, "(version negotiation)");
            self.negotiating = Some((proposals.send(world, id, &entry)?, epoch));
        }
        Ok(())
    }

    /// Proposes the evictions that the session table asks of a leader.
    fn maintain_sessions(
        &mut self,
        world: &mut World,
        proposals: &Proposals,
        id: NodeId,
    ) -> Result<(), Failure> {
        self.maintaining.retain(|request| proposals.status(world, *request) == Status::InFlight);
        let is_due = self.maintaining.is_empty() && leader_term(world, id).is_some();
        let Some(machine) = machine(world, id).filter(|_| is_due) else { return Ok(()) };
        for entry in machine.table.maintenance() {
            let entry = Proposal::internal(entry, true, "(session maintenance)");
            self.maintaining.push(proposals.send(world, id, &entry)?);
        }
        Ok(())
    }
}

fn leader_term(world: &World, id: NodeId) -> Option<Term> {
    world.status(id).filter(|status| status.role == Role::Leader).map(|status| status.term)
}

/// Returns the state of a node, unless it is down or would have stopped.
fn machine(world: &World, id: NodeId) -> Option<&SessionMachine> {
    let application = world.node(id).process.as_ref()?.machine().application.as_deref()?;
    let user: &UserMachine = (application as &dyn Any).downcast_ref()?;
    (!user.has_failed).then_some(&user.machine)
}
