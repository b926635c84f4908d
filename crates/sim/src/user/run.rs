//! One run with a user's state machine: its scenario, its clients and its upgrades.

use std::{
    any::Any,
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    fmt, io,
    rc::Rc,
    sync::{Arc, Mutex},
    time::Duration,
};

use kontiki::{Bytes, Entry, Index, NodeId, Payload, Role, Term};

use super::{
    CheckSummary,
    instance::Program,
    machine::{
        NONDETERMINISTIC, Replay, Shared, UserMachine, check_snapshot, difference, lock, shown,
    },
};
use crate::{
    Dice, Draws, Failure, MachineKind, Outcome, Recorder, Setup, Stream, World,
    report::trace::Note,
    scenario::{Scenario, Step, What},
    swarm::{self, Play, Trial},
    world::{
        Checked,
        application::{Application, ApplicationMachine, ENVELOPE, open_envelope},
        node::NodeEvent,
    },
};

/// The first run with this many commands is replayed after a delay.
pub(super) const CLOCK_CHECK_COMMANDS: u64 = 30;

/// Longer than the resolution of a clock in seconds.
const CLOCK_CHECK_DELAY: Duration = Duration::from_millis(1_050);

/// Bounds the size of the state, which is compared after every batch.
const COMMANDS_MAX: usize = 300;

/// A key of the RNG that the Raft scenarios do not use.
const RNG_KEY: u64 = 2_000;

/// What to simulate.
#[derive(Clone)]
pub(super) struct Plan {
    pub(super) current: Arc<dyn Program>,
    pub(super) previous: Option<Arc<dyn Program>>,
    pub(super) checks_clock: bool,
}

pub(super) fn draw(seed: u64, is_upgrade: bool) -> Scenario {
    let mut scenario = swarm::draw(seed);
    let mut rng = Draws::new(Dice::new(seed), Stream::Scenario, RNG_KEY);
    let (setup, defaults) = (&mut scenario.setup, Setup::new(0, 1));
    (setup.machine, setup.has_versions) = (MachineKind::Memory, false);
    (setup.watchers, setup.lease_holders, setup.lockers) = (0, 0, 0);
    // The sizes of the user's commands and snapshots are unknown.
    setup.chunk_bytes = setup.chunk_bytes.max(4_096);
    setup.config.entry_bytes_max = defaults.config.entry_bytes_max;
    setup.config.uncommitted_bytes_max = defaults.config.uncommitted_bytes_max;
    scenario.trial = Trial::None;
    // Leaves time between the faults for commands to commit.
    let (wanted, count) = (rng.log_uniform(4..=200), scenario.steps.len() as u64);
    let is_version_change = |what| matches!(what, What::Upgrade | What::Downgrade);
    scenario.steps.retain(|step| !is_version_change(step.what) && rng.below(count) < wanted);
    let span = u64::try_from(scenario.end.as_millis()).unwrap_or(u64::MAX);
    for node in (1..=scenario.setup.nodes).filter(|_| is_upgrade) {
        let at = rng.millis(span / 8..=span * 2 / 3);
        scenario.steps.push(Step { at, what: What::Upgrade, args: [node, 0] });
    }
    scenario.steps.sort_by_key(|step| step.at);
    scenario
}

pub(super) fn play(
    plan: &Plan,
    scenario: &Scenario,
    recorder: Recorder,
) -> Result<CheckSummary, Failure> {
    let mut world = World::new(scenario.setup.clone());
    world.set_recorder(Rc::new(RefCell::new(recorder)));
    let run = Rc::new(Run::new(plan, scenario, &world));
    world.application = Some(Rc::clone(&run) as Rc<dyn Application>);
    world.schedule(0, NodeId(1), NodeEvent::WAKEUP);
    let mut play = Play::with_world(scenario, world);
    let mut connected = play.inject_faults()?;
    run.next_turn.set(u64::MAX);
    play.check_liveness(&mut connected)?;
    play.world.poll_application()?;
    let shared = lock(&run.shared);
    let commands = shared.log.len() as u64;
    if plan.checks_clock && CLOCK_CHECK_COMMANDS <= commands {
        check_clock(&plan.current, &shared).map_err(|violation| play.world.failure(violation))?;
    }
    let Shared { restores, version, .. } = *shared;
    drop(shared);
    play.finish()?;
    Ok(CheckSummary { runs: 1, commands, restores, upgrades: run.upgrades.get(), version })
}

/// The nodes of a run apply a command within microseconds of real time, so they would all read the
/// same value from a coarse clock.
#[expect(clippy::disallowed_methods, reason = "only the user's clock reads depend on real time")]
fn check_clock(program: &Arc<dyn Program>, Shared { log, .. }: &Shared) -> Checked {
    let (mut early, mut late) = (Replay::new(program), Replay::new(program));
    let expected = early.advance(log, Index(u64::MAX))?;
    std::thread::sleep(CLOCK_CHECK_DELAY);
    let responses = late.advance(log, Index(u64::MAX))?;
    let mut pairs = log.iter().zip(responses.iter().zip(&expected));
    let response = pairs.find(|(_, (found, expected))| !found.equals(&***expected));
    let response = response.map(|((id, data), (found, expected))| {
        let (data, found, expected) = (late.instance.describe(data), shown(found), shown(expected));
        format!("\n  command {id}: {data}\n  response: {found}\n  expected: {expected}")
    });
    match response.or_else(|| difference(&*late.instance, &*early.instance)) {
        Some(found) => {
            Err(format!("{NONDETERMINISTIC}: a later replay differs; does it read a clock?{found}"))
        }
        None => Ok(()),
    }
}

struct Run {
    plan: Plan,
    shared: Arc<Mutex<Shared>>,
    rng: RefCell<Draws>,
    /// The longest pause between two commands, in nanoseconds.
    pause_max: u64,
    next_turn: Cell<u64>,
    /// The nodes that still run the previous release.
    outdated: RefCell<BTreeSet<NodeId>>,
    upgrades: Cell<u64>,
    processes: RefCell<BTreeMap<NodeId, Process>>,
    /// The term of each request that was proposed through a leadership handle.
    term_bound: RefCell<BTreeMap<u64, Term>>,
}

/// The client state of a running node.
#[derive(Default)]
struct Process {
    queried_in: Option<u64>,
    /// The request and the epoch of the negotiation entry in flight.
    negotiating: Option<(u64, u64)>,
    /// The term of its leadership handle, which may have ended.
    led_in: Option<Term>,
}

impl Run {
    fn new(plan: &Plan, scenario: &Scenario, world: &World) -> Self {
        let outdated = world.node_ids().filter(|_| plan.previous.is_some());
        Self {
            plan: plan.clone(),
            shared: Arc::default(),
            rng: RefCell::new(Draws::new(world.dice, Stream::Client, RNG_KEY)),
            pause_max: 1_000_000_000 / scenario.clients.max(1),
            next_turn: Cell::new(0),
            outdated: RefCell::new(outdated.collect()),
            upgrades: Cell::new(0),
            processes: RefCell::default(),
            term_bound: RefCell::default(),
        }
    }

    /// Proposes a few commands on one node, sometimes through its leadership handle.
    fn propose(&self, world: &mut World, id: NodeId, process: &mut Process) -> Result<(), Failure> {
        let rng = &mut *self.rng.borrow_mut();
        let status = world.status(id).filter(|status| status.role == Role::Leader);
        if process.led_in.is_none() || rng.percent(50) {
            process.led_in = status.map(|status| status.term).or(process.led_in);
        }
        for _ in 0..rng.log_uniform(1..=4) {
            let Some(machine) = machine(world, id) else { break };
            let command = machine.instance.generate(rng).map_err(|it| world.failure(it))?;
            let Some(command) = command else { continue };
            let text = format!(
                "#{} is {}",
                world.requests.next_number(),
                machine.instance.describe(&command)
            );
            world.note(Note::Annotation(text));
            let term = process.led_in.filter(|_| rng.percent(30));
            self.term_bound.borrow_mut().extend(term.map(|it| (world.requests.next_number(), it)));
            world.propose_for_application(id, ENVELOPE, &command, term)?;
        }
        Ok(())
    }

    /// Runs the checks that would otherwise depend on which snapshots the nodes happen to exchange.
    fn check_upgrade(
        &self,
        previous: &Arc<dyn Program>,
        log: &[(kontiki::EntryId, Bytes)],
    ) -> Checked {
        let Some((last, _)) = log.last() else { return Ok(()) };
        let (mut old, mut new) = (Replay::new(previous), Replay::new(&self.plan.current));
        old.advance(log, last.index)
            .map_err(|why| format!("the previous release cannot apply the log: {why}"))?;
        new.advance(log, last.index)
            .map_err(|why| format!("the new release cannot replay the log: {why}"))?;
        let (from_old, from_new) = (old.instance.snapshot()?, new.instance.snapshot()?);
        for (reader, written, expected, name) in
            [(&self.plan.current, from_old, new, "new"), (previous, from_new, old, "previous")]
        {
            check_snapshot(reader, *last, &written, &*expected.instance).map_err(|why| {
                format!(
                    "the releases are incompatible: a snapshot of one does not restore to the state \
                     that the other computes from the same log\n  restored and replayed by: the {name} release{why}"
                )
            })?;
        }
        Ok(())
    }
}

fn machine(world: &World, id: NodeId) -> Option<&UserMachine> {
    let application = world.node(id).process.as_ref()?.machine().application.as_deref()?;
    (application as &dyn Any).downcast_ref().filter(|it: &&UserMachine| !it.has_failed)
}

/// Performs the next step of a node's version negotiation, like the task of a real node.
fn negotiate(world: &mut World, id: NodeId, process: &mut Process) -> Result<(), Failure> {
    if let Some((request, epoch)) = process.negotiating {
        match world.request(request).and_then(|request| request.outcome.as_ref()) {
            None => return Ok(()),
            Some((_, Outcome::Applied(_))) => process.queried_in = Some(epoch),
            Some(_) => {}
        }
    }
    process.negotiating = None;
    let next = machine(world, id).and_then(|it| it.instance.negotiate(id, process.queried_in));
    if let Some((entry, epoch)) = next {
        process.negotiating =
            Some((world.propose_for_application(id, ENVELOPE, &entry, None)?, epoch));
    }
    Ok(())
}

impl Application for Run {
    fn open(
        &self,
        world: &World,
        id: NodeId,
        _: Option<crate::world::application::OpenedStore>,
    ) -> io::Result<Box<dyn ApplicationMachine>> {
        let previous = self.plan.previous.as_ref().filter(|_| self.outdated.borrow().contains(&id));
        let program = Arc::clone(previous.unwrap_or(&self.plan.current));
        let rng =
            Draws::new(world.dice, Stream::Task, id.get() << 32 | world.node(id).incarnations);
        Ok(Box::new(UserMachine::new(id, program, Arc::clone(&self.shared), rng)))
    }

    fn on_start(&self, world: &World, id: NodeId) {
        if self.plan.previous.is_some() {
            let release = if self.outdated.borrow().contains(&id) { "previous" } else { "new" };
            world.note(Note::Annotation(format!("{id} runs the {release} release")));
        }
        self.processes.borrow_mut().insert(id, Process::default());
    }

    fn on_stop(&self, id: NodeId) {
        self.processes.borrow_mut().remove(&id);
    }

    fn on_commit(&self, entry: &Entry) -> Checked {
        let mut shared = lock(&self.shared);
        match &entry.payload {
            Payload::Command(data) => {
                let Some((request, command)) = open_envelope(data) else { return Ok(()) };
                if let Some(term) =
                    self.term_bound.borrow().get(&request).filter(|it| **it != entry.id.term)
                {
                    return Err(format!(
                        "a proposal for term {term} was committed at {}",
                        entry.id
                    ));
                }
                shared.log.push((entry.id, command));
            }
            Payload::Membership(membership) => {
                let outdated = self.outdated.borrow();
                shared.removed.extend(outdated.iter().filter(|id| membership.has_removed(**id)));
            }
            Payload::Blank | Payload::Session(_) => {}
        }
        Ok(())
    }

    fn poll(&self, world: &mut World) -> Result<(), Failure> {
        let (violation, count) = {
            let mut shared = lock(&self.shared);
            (shared.violation.take(), shared.log.len())
        };
        if let Some(violation) = violation {
            return Err(world.failure(violation));
        }
        if world.now < self.next_turn.get() {
            return Ok(());
        }
        self.next_turn.set(
            world.now
                + self.rng.borrow_mut().log_uniform(5_000_000..=self.pause_max.max(5_000_000)),
        );
        world.schedule(self.next_turn.get(), NodeId(1), NodeEvent::WAKEUP);
        // A request can stop its node, which modifies the map.
        let running: Vec<NodeId> = self.processes.borrow().keys().copied().collect();
        let chosen = (!running.is_empty()).then(|| *self.rng.borrow_mut().pick(&running));
        // Spreads the commands over the whole run.
        let is_due = count < COMMANDS_MAX || self.rng.borrow_mut().percent(10);
        for id in running {
            let Some(mut process) = self.processes.borrow_mut().get_mut(&id).map(std::mem::take)
            else {
                continue;
            };
            negotiate(world, id, &mut process)?;
            if is_due && chosen == Some(id) {
                self.propose(world, id, &mut process)?;
            }
            self.processes.borrow_mut().entry(id).and_modify(|it| *it = process);
        }
        Ok(())
    }

    fn upgrade(&self, id: NodeId) -> bool {
        let was_outdated = self.outdated.borrow_mut().remove(&id);
        let mut shared = lock(&self.shared);
        if let Some(previous) = self.plan.previous.as_ref().filter(|_| was_outdated) {
            self.upgrades.set(self.upgrades.get() + 1);
            if !shared.removed.contains(&id) && shared.violation.is_none() {
                shared.violation = self.check_upgrade(previous, &shared.log).err();
            }
        }
        was_outdated
    }
}

impl fmt::Debug for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Run").finish_non_exhaustive()
    }
}
