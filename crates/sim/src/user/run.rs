//! One run with a user's state machine: its scenario, its committed log and its upgrades.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    fmt, io,
    rc::Rc,
    sync::{Arc, Mutex},
    time::Duration,
};

use kontiki::{Entry, EntryId, Index, NodeId, protocol::Payload, session::SessionLimits};

use super::{
    CheckSummary,
    instance::Program,
    machine::{Shared, UserMachine},
    proposals::{Proposal, Proposals},
    reference::Reference,
    replay::{LATER_REPLAY, NONDETERMINISTIC, Replay},
    sessions::{Logged, Reply},
    workload::Workload,
};
use crate::{
    Dice, Draws, Failure, MachineKind, Recorder, Setup, Stream, World,
    kernel::lock,
    report::trace::Note,
    scenario::{Scenario, Step, Trial, What},
    swarm::{self, Play},
    workload::envelope::open_envelope,
    world::{
        Checked,
        application::{Application, ApplicationMachine, OpenedStore},
        node::NodeEvent,
    },
};

/// The first run with this many commands is replayed after a delay.
pub(super) const CLOCK_CHECK_COMMANDS: u64 = 30;

/// Longer than the resolution of a clock in seconds.
const CLOCK_CHECK_DELAY: Duration = Duration::from_millis(1_050);

/// Bounds the size of the state, which is compared after every batch.
const COMMANDS_MAX: u64 = 300;

/// The number of entries between two checks of the reference's snapshots.
const SNAPSHOT_CHECK_INTERVAL: usize = 16;

/// A cluster that has applied this many commands has also recorded its initial state.
const FOUNDING_COMMANDS: u64 = 10;

/// A key of the RNG that the Raft scenarios do not use.
const RNG_KEY: u64 = 2_000;

/// What to simulate.
#[derive(Clone)]
pub(super) struct Plan {
    pub(super) current: Arc<dyn Program>,
    pub(super) previous: Option<Arc<dyn Program>>,
    /// `None` lets each seed choose.
    pub(super) limits: Option<SessionLimits>,
    /// Whether the previous release must accept the snapshots of the current one.
    pub(super) allows_rollback: bool,
    pub(super) checks_clock: bool,
    /// Whether a difference is tested for nondeterminism, which takes many replays.
    pub(super) diagnoses: bool,
}

impl Plan {
    /// Keeps only those slow checks that are needed to reproduce a failure with this message.
    pub(super) fn for_failure(&self, message: &str) -> Self {
        let checks_clock = message.contains(LATER_REPLAY);
        Self { checks_clock, diagnoses: message.starts_with(NONDETERMINISTIC), ..self.clone() }
    }

    /// Returns `None` unless every release uses client sessions.
    fn session_limits(&self, dice: Dice) -> Option<SessionLimits> {
        self.previous.iter().chain([&self.current]).try_for_each(|it| it.codec().map(drop))?;
        let mut rng = Draws::new(dice, Stream::Shape, RNG_KEY);
        // A short run never reaches the default limits.
        let is_small = rng.percent(50);
        let mut size = |range| usize::try_from(rng.log_uniform(range)).unwrap_or(usize::MAX);
        let small =
            SessionLimits { session_count_max: size(4..=64), answer_bytes_max: size(200..=4_000) };
        self.limits.or(Some(if is_small { small } else { SessionLimits::default() }))
    }
}

/// A failed run, and the log that it had committed.
pub(super) struct Failed {
    pub(super) failure: Failure,
    pub(super) log: Vec<Logged>,
}

pub(super) fn draw(seed: u64, is_upgrade: bool) -> Scenario {
    let mut scenario = swarm::draw_for_application(seed, &[]);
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
) -> Result<CheckSummary, Failed> {
    let mut world = World::new(scenario.setup.clone());
    world.set_recorder(Rc::new(RefCell::new(recorder)));
    let run = Rc::new(Run::new(plan, scenario, &world));
    world.application = Some(Rc::clone(&run) as Rc<dyn Application>);
    world.schedule(0, NodeId(1), NodeEvent::WAKEUP);
    let played = run.play(Play::with_world(scenario, world));
    played.map_err(|failure| Failed { failure, log: std::mem::take(&mut lock(&run.shared).log) })
}

/// The nodes of a run apply a command within microseconds of real time, so they would all read the
/// same value from a coarse clock.
#[expect(clippy::disallowed_methods, reason = "only the user's clock reads depend on real time")]
fn check_clock(program: &Arc<dyn Program>, log: &[Logged]) -> Checked {
    let mut early = Replay::new(program);
    early.advance(log, Index(u64::MAX))?;
    std::thread::sleep(CLOCK_CHECK_DELAY);
    early.repeat(log)
}

struct Run {
    plan: Plan,
    shared: Arc<Mutex<Shared>>,
    reference: RefCell<Reference>,
    proposals: Proposals,
    workload: RefCell<Workload>,
    rng: RefCell<Draws>,
    /// The longest pause between two turns of the workload, in nanoseconds.
    pause_max: u64,
    next_turn: Cell<u64>,
    /// The nodes that still run the previous release.
    outdated: RefCell<BTreeSet<NodeId>>,
    summary: RefCell<CheckSummary>,
}

impl Run {
    fn new(plan: &Plan, scenario: &Scenario, world: &World) -> Self {
        let outdated = world.node_ids().filter(|_| plan.previous.is_some());
        let workload = Workload::new(world.dice, RNG_KEY, plan.session_limits(world.dice));
        Self {
            plan: plan.clone(),
            shared: Arc::new(Mutex::new(Shared { diagnoses: plan.diagnoses, ..<_>::default() })),
            reference: RefCell::new(Reference::new(plan)),
            proposals: Proposals::default(),
            workload: RefCell::new(workload),
            rng: RefCell::new(Draws::new(world.dice, Stream::Client, RNG_KEY)),
            pause_max: 1_000_000_000 / scenario.clients.max(1),
            next_turn: Cell::new(0),
            outdated: RefCell::new(outdated.collect()),
            summary: RefCell::default(),
        }
    }

    fn play(&self, mut play: Play) -> Result<CheckSummary, Failure> {
        let mut connected = play.inject_faults()?;
        self.next_turn.set(u64::MAX);
        play.check_liveness(&mut connected)?;
        play.world.poll_application()?;
        let (shared, summary) = (lock(&self.shared), *self.summary.borrow());
        let mut checked = self.reference.borrow_mut().check_snapshots(&shared.log);
        if self.plan.checks_clock && CLOCK_CHECK_COMMANDS <= summary.commands {
            checked = checked.and_then(|()| check_clock(&self.plan.current, &shared.log));
        }
        checked.map_err(|violation| play.world.failure(violation))?;
        let Shared { restores, power_losses, version, .. } = *shared;
        drop(shared);
        play.finish()?;
        Ok(CheckSummary { runs: 1, restores, power_losses, version, ..summary })
    }

    /// Appends a proposal to the shared log, and runs it on the reference.
    fn commit(&self, shared: &mut Shared, id: EntryId, request: u64) -> Checked {
        let Proposal { data, is_session, text, term, original } =
            self.proposals.take_committed(request).ok_or("an unknown request was committed")?;
        if let Some(term) = term.filter(|term| *term != id.term) {
            return Err(format!("a proposal for term {term} was committed at {id}"));
        }
        let is_mixed = !self.outdated.borrow().is_subset(&shared.removed);
        shared.log.push(Logged { id, data: data.clone(), is_session, text, is_mixed });
        let mut reference = self.reference.borrow_mut();
        let sessions_before = reference.current().machine.table.session_count();
        let mut command = original.take();
        let is_generated = command.is_some();
        reference.commit(&shared.log, &mut command)?;
        original.set(command);
        if shared.log.len().is_multiple_of(SNAPSHOT_CHECK_INTERVAL) {
            reference.check_snapshots(&shared.log)?;
        }
        for cached in reference.cached() {
            shared.cached.entry(data.clone()).or_default().push(cached.clone());
        }
        let Replay { machine, replies, .. } = reference.current();
        let summary = &mut *self.summary.borrow_mut();
        for reply in replies {
            self.proposals.on_reply(request, reply);
            summary.commands += u64::from(is_generated && matches!(reply, Reply::Applied { .. }));
            summary.retries += u64::from(matches!(reply, Reply::Cached(_)));
            let opened = usize::from(matches!(reply, Reply::Opened(_)));
            let evicted = sessions_before + opened - machine.table.session_count();
            summary.evictions += u64::try_from(evicted).unwrap_or_default();
        }
        Ok(())
    }
}

impl Application for Run {
    fn open(
        &self,
        world: &World,
        id: NodeId,
        _: Option<OpenedStore>,
    ) -> io::Result<Box<dyn ApplicationMachine>> {
        let previous = self.plan.previous.as_ref().filter(|_| self.outdated.borrow().contains(&id));
        let program = previous.unwrap_or(&self.plan.current);
        let rng =
            Draws::new(world.dice, Stream::Task, id.get() << 32 | world.node(id).incarnations);
        let mut machine = UserMachine::new(id, program, Arc::clone(&self.shared), rng);
        machine.may_refuse_snapshots = previous.is_some() && !self.plan.allows_rollback;
        Ok(Box::new(machine))
    }

    fn on_start(&self, world: &World, id: NodeId) {
        if self.plan.previous.is_some() {
            let release = if self.outdated.borrow().contains(&id) { "previous" } else { "new" };
            world.note(Note::Annotation(format!("{id} runs the {release} release")));
        }
    }

    /// The workload notices a restart by the node's incarnation.
    fn on_stop(&self, _: NodeId) {}

    fn on_commit(&self, entry: &Entry) -> Checked {
        let mut shared = lock(&self.shared);
        match &entry.payload {
            Payload::Command(data) => {
                let Some((request, _)) = open_envelope(data) else { return Ok(()) };
                self.commit(&mut shared, entry.id, request)?;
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
        let mut shared = lock(&self.shared);
        if let Some(violation) = shared.violation.take() {
            // The reference's failure is preferred, because it recurs without faults.
            let checked = self.reference.borrow_mut().check_snapshots(&shared.log);
            return Err(world.failure(checked.err().unwrap_or(violation)));
        }
        drop(shared);
        if world.now < self.next_turn.get() {
            return Ok(());
        }
        let mut rng = self.rng.borrow_mut();
        self.next_turn.set(world.now + rng.log_uniform(5_000_000..=self.pause_max.max(5_000_000)));
        world.schedule(self.next_turn.get(), NodeId(1), NodeEvent::WAKEUP);
        // Spreads the commands over the whole run.
        let submits = self.summary.borrow().commands < COMMANDS_MAX || rng.percent(10);
        self.workload.borrow_mut().turn(world, &self.proposals, submits)
    }

    fn upgrade(&self, id: NodeId) -> bool {
        // The previous release could not read an initial state that the new one has recorded.
        if !self.plan.allows_rollback && self.summary.borrow().commands < FOUNDING_COMMANDS {
            return false;
        }
        let was_outdated = self.outdated.borrow_mut().remove(&id);
        if was_outdated {
            self.summary.borrow_mut().upgrades += 1;
            let mut shared = lock(&self.shared);
            if shared.violation.is_none() {
                shared.violation = self.reference.borrow_mut().check_snapshots(&shared.log).err();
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
