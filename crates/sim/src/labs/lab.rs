//! The test harness for the scenarios. `cut`, `heal`, `crash`, `start`, `submit`, `one`,
//! `check_one_leader` and others have the same meaning as in the Raft course.
//!
//! A *cut* node can neither send nor receive messages. Two nodes are connected if neither is cut.
//! Indexes count only *commands*, because the course's tests do not expect no-op entries from new
//! leaders. A command is submitted to a node only if that node believes it is the leader.

use std::time::Duration;

use kontiki_raft::{NodeId, Role, Term};

use super::Keeps;
use crate::{
    check::requests::Ask,
    kernel::{Dice, Draws, Stream},
    report::trace::Failure,
    workload::command::Action,
    world::{Setup, World, machine::MachineKind, network::NetworkSettings},
};

/// The election timeout, as in the course's tests.
pub(crate) const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// The log size limit in scenarios with snapshots. It counts the entries that neither the latest
/// snapshot nor the retention policy has made obsolete. The files shrink later, one segment at a
/// time.
const STATE_BYTES_MAX: usize = 2_000;

/// The time limit for each scenario, in virtual time.
const TIME_LIMIT: Duration = Duration::from_secs(120);

pub(crate) type Done<T = ()> = Result<T, Failure>;

/// A simulated cluster that runs one lab scenario.
#[derive(Debug)]
pub struct Lab {
    pub(crate) world: World,
    pub(crate) draws: Draws,
    is_cut: Vec<bool>,
    next_value: u64,
    /// The node that `one` tries first on its next attempt.
    next_asked: u64,
    keeps: Keeps,
}

/// The position at which a leader appended a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    /// The 1-based command number, which excludes no-op entries.
    pub(crate) number: u64,
    pub(crate) term: Term,
    pub(crate) value: u64,
}

/// A command that is waiting for agreement. See [`Lab::one`].
#[derive(Debug)]
pub(crate) struct One {
    value: u64,
    padding: usize,
    expected: u64,
    retries: bool,
    begun: Duration,
    /// Where and when the command was appended.
    placed: Option<(Place, Duration)>,
    /// When to poll again.
    wake: Duration,
}

impl Lab {
    /// Creates a cluster of `nodes` nodes. The seed also determines the behavior of disks and
    /// clocks.
    ///
    /// # Errors
    ///
    /// Returns an error if an invariant is violated.
    pub(crate) fn new(seed: u64, nodes: u64, keeps: Keeps) -> Done<Self> {
        let mut setup = generate_setup(seed, nodes);
        set_keeps(&mut setup, keeps);
        let mut world = World::new(setup);
        // The course limits the log's size at all times.
        world.has_strict_log_limit = true;
        world.set_time_limit(TIME_LIMIT);
        Ok(Self {
            draws: Draws::new(Dice::new(seed), Stream::Scenario, 0),
            is_cut: (0..nodes).map(|_| false).collect(),
            next_value: 1,
            next_asked: 0,
            keeps,
            world,
        })
    }

    pub(crate) fn nodes(&self) -> u64 {
        self.world.setup.nodes
    }

    /// The node `step` places after this one, in a ring.
    pub(crate) fn after(&self, id: NodeId, step: u64) -> NodeId {
        NodeId((id.get() - 1 + step) % self.nodes() + 1)
    }

    pub(crate) fn any_node(&mut self) -> NodeId {
        NodeId(self.draws.within(1..=self.nodes()))
    }

    pub(crate) fn failure(&self, what: impl Into<String>) -> Failure {
        self.world.failure(what)
    }

    pub(crate) fn sleep(&mut self, time: Duration) -> Done {
        self.world.run_for(time)
    }

    // -------------------------------------------------------------------------- faults

    fn is_cut(&self, id: NodeId) -> bool {
        self.is_cut[crate::world::place(id)]
    }

    /// Whether the node is running and not cut.
    pub(crate) fn is_connected(&self, id: NodeId) -> bool {
        self.world.is_up(id) && !self.is_cut(id)
    }

    fn set_cut(&mut self, id: NodeId, is_cut: bool) {
        self.is_cut[crate::world::place(id)] = is_cut;
        for other in self.world.node_ids() {
            if is_cut || self.is_cut(other) {
                self.world.cut(id, other);
                self.world.cut(other, id);
            } else {
                self.world.heal(id, other);
                self.world.heal(other, id);
            }
        }
    }

    /// Disconnects a node from the network.
    pub(crate) fn cut(&mut self, id: NodeId) {
        self.set_cut(id, true);
    }

    /// Reconnects a node to the network.
    pub(crate) fn heal(&mut self, id: NodeId) {
        self.set_cut(id, false);
    }

    pub(crate) fn heal_all(&mut self) {
        for id in self.world.node_ids() {
            self.heal(id);
        }
    }

    /// Disconnects a node and simulates a power failure on it.
    pub(crate) fn crash(&mut self, id: NodeId) {
        self.cut(id);
        self.world.crash(id);
    }

    /// Starts a node and connects it. A running node is crashed first.
    pub(crate) fn start(&mut self, id: NodeId) -> Done {
        self.world.crash(id);
        self.world.start(id)?;
        self.heal(id);
        Ok(())
    }

    /// Starts and reconnects all nodes.
    pub(crate) fn start_and_heal_all(&mut self) -> Done {
        self.world.start_all()?;
        self.heal_all();
        Ok(())
    }

    /// Partitions the network between `here` and `there`.
    pub(crate) fn part(&mut self, here: &[NodeId], there: &[NodeId]) {
        self.heal_all();
        for &one in here {
            for &other in there {
                self.world.cut(one, other);
                self.world.cut(other, one);
            }
        }
    }

    /// Checks that the log of every running server is within the size limit. Allows up to one
    /// second, because the latest snapshot may still be being written.
    pub(crate) fn check_sizes(&mut self) -> Done {
        if self.keeps == Keeps::All {
            return Ok(());
        }
        let largest = |world: &World| {
            let up = world.node_ids().filter(|&id| world.is_up(id));
            up.map(|id| (world.state_bytes(id), id)).max()
        };
        let is_small =
            |world: &World| largest(world).is_none_or(|(bytes, _)| bytes <= STATE_BYTES_MAX);
        let is_patient = self.keeps == Keeps::Bytes;
        let patience = if is_patient { Duration::from_secs(1) } else { Duration::ZERO };
        if self.world.run_until(patience, is_small)? {
            return Ok(());
        }
        let largest = largest(&self.world);
        Err(self
            .failure(format!("a log exceeds the limit of {STATE_BYTES_MAX} bytes: {largest:?}")))
    }

    pub(crate) fn set_unreliable(&mut self, is_unreliable: bool) {
        self.world.set_network(if is_unreliable {
            NetworkSettings::unreliable()
        } else {
            NetworkSettings::reliable()
        });
    }

    pub(crate) fn set_long_reordering(&mut self) {
        let settings = self.world.network().clone();
        self.world.set_network(NetworkSettings { has_long_reordering: true, ..settings });
    }

    // -------------------------------------------------------------------------- checks

    fn leads(&self, id: NodeId) -> Option<Term> {
        let status = self.world.status(id)?;
        (status.role == Role::Leader).then_some(status.term)
    }

    pub(crate) fn term(&self, id: NodeId) -> Option<Term> {
        self.world.status(id).map(|status| status.term)
    }

    /// Checks that the connected nodes have a leader, and at most one per term. Tries ten times,
    /// about half a second apart. Returns the leader with the highest term.
    pub(crate) fn check_one_leader(&mut self) -> Done<NodeId> {
        for _ in 0..10 {
            let pause = self.draws.millis(450..=550);
            self.sleep(pause)?;
            let mut leaders: Vec<(Term, NodeId)> = Vec::new();
            for id in self.world.node_ids().filter(|&id| self.is_connected(id)) {
                if let Some(term) = self.leads(id) {
                    leaders.push((term, id));
                }
            }
            leaders.sort_unstable();
            if let Some(pair) = leaders.windows(2).find(|pair| pair[0].0 == pair[1].0) {
                let [(term, one), (_, other)] = [pair[0], pair[1]];
                return Err(
                    self.failure(format!("{one} and {other} are both leaders in term {term}"))
                );
            }
            if let Some(&(_, leader)) = leaders.last() {
                return Ok(leader);
            }
        }
        Err(self.failure("expected one leader, got none"))
    }

    /// Like [`check_one_leader`](Self::check_one_leader), but also waits for the first commit. Until
    /// then, an election needs all nodes.
    pub(crate) fn check_first_leader(&mut self) -> Done<NodeId> {
        self.check_one_leader()?;
        if !self.world.run_until(2 * ELECTION_TIMEOUT, |world| !world.needs_all_founders())? {
            return Err(self.failure("the first leader has committed no entry"));
        }
        let leader = self.world.node_ids().filter_map(|id| Some((self.leads(id)?, id))).max();
        leader.map(|(_, id)| id).ok_or_else(|| self.failure("the first leader has stepped down"))
    }

    pub(crate) fn check_no_leader(&self) -> Done {
        let leader =
            self.world.node_ids().find(|&id| self.is_connected(id) && self.leads(id).is_some());
        match leader {
            Some(id) => Err(self.failure(format!("{id} is the leader without a quorum"))),
            None => Ok(()),
        }
    }

    /// The term that all connected nodes agree on.
    pub(crate) fn check_terms(&self) -> Done<Term> {
        let mut terms = self.world.node_ids().filter(|&id| self.is_connected(id));
        let first = terms.next().and_then(|id| self.term(id)).unwrap_or_default();
        match terms.find(|&id| self.term(id) != Some(first)) {
            Some(id) => {
                Err(self
                    .failure(format!("nodes disagree on the term: {id} is not in term {first}")))
            }
            None => Ok(first),
        }
    }

    /// Returns the number of nodes that have applied command `number`, and its value.
    pub(crate) fn committed(&self, number: u64) -> (u64, Option<u64>) {
        let holders = self
            .world
            .node_ids()
            .filter_map(|id| self.world.status(id))
            .filter(|status| number <= status.commands)
            .count();
        let value = (0 < holders).then(|| self.value_at(number)).flatten();
        (u64::try_from(holders).unwrap_or(u64::MAX), value)
    }

    fn value_at(&self, number: u64) -> Option<u64> {
        let request = self.world.committed_command(number)?;
        match self.world.request(request)?.ask {
            Ask::Write { action: Action::Note { value, .. }, .. } => Some(value),
            Ask::Write { .. } | Ask::Read { .. } | Ask::Open { .. } | Ask::Change { .. } => None,
        }
    }

    /// Returns the number of RPCs so far, counting two messages as one RPC.
    pub(crate) fn rpcs(&self) -> u64 {
        self.world.total_counts().messages / 2
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.world.total_counts().bytes
    }

    // ------------------------------------------------------------------------ commands

    pub(crate) fn new_value(&mut self) -> u64 {
        self.next_value += 1;
        self.next_value
    }

    /// Submits a new command to a node, if that node believes it is the leader.
    pub(crate) fn submit(&mut self, id: NodeId) -> Done<Option<Place>> {
        let value = self.new_value();
        self.submit_value(id, value, 0)
    }

    pub(crate) fn submit_value(
        &mut self,
        id: NodeId,
        value: u64,
        padding: usize,
    ) -> Done<Option<Place>> {
        let Some(term) = self.leads(id) else { return Ok(None) };
        let request = self.world.write(id, None, value, padding)?;
        let last = self.world.invariants.last(id);
        let invariants = &self.world.invariants;
        if invariants.request_at(last) != Some(request) || last.term != term {
            return Ok(None);
        }
        let number = invariants.commands_upto(last).unwrap_or_default();
        Ok(Some(Place { number, term, value }))
    }

    /// Submits a command to any node that accepts it, and waits until `expected` nodes have applied
    /// it. Each attempt may take 2 s, and all attempts 10 s. Without `retries`, the first attempt
    /// must succeed. Returns the command's number.
    pub(crate) fn one(&mut self, expected: u64, retries: bool) -> Done<u64> {
        self.one_padded(expected, retries, 0)
    }

    pub(crate) fn one_padded(&mut self, expected: u64, retries: bool, padding: usize) -> Done<u64> {
        let one = self.begin_one(expected, retries, padding);
        let numbers = self.all(vec![one])?;
        Ok(numbers.first().copied().unwrap_or_default())
    }

    pub(crate) fn begin_one(&mut self, expected: u64, retries: bool, padding: usize) -> One {
        let now = self.world.now();
        let value = self.new_value();
        One { value, padding, expected, retries, begun: now, placed: None, wake: now }
    }

    /// Waits for several commands concurrently.
    pub(crate) fn all(&mut self, mut ones: Vec<One>) -> Done<Vec<u64>> {
        let mut numbers = Vec::new();
        while !ones.is_empty() {
            let mut open = Vec::new();
            for mut one in ones {
                match self.look_at(&mut one)? {
                    Some(number) => numbers.push(number),
                    None => open.push(one),
                }
            }
            ones = open;
            if let Some(wake) = ones.iter().map(|one| one.wake).min() {
                self.sleep(wake.saturating_sub(self.world.now()))?;
            }
        }
        Ok(numbers)
    }

    /// Polls a pending command. Returns its number once enough nodes have applied it.
    pub(crate) fn look_at(&mut self, one: &mut One) -> Done<Option<u64>> {
        let now = self.world.now();
        if now < one.wake {
            return Ok(None);
        }
        if let Some((place, since)) = one.placed {
            let (holders, value) = self.committed(place.number);
            if one.expected <= holders && value == Some(one.value) {
                return Ok(Some(place.number));
            }
            if now < since + Duration::from_secs(2) {
                one.wake = now + Duration::from_millis(20);
                return Ok(None);
            }
            one.placed = None;
            if !one.retries {
                return Err(self.no_agreement(one));
            }
        }
        if one.begun + Duration::from_secs(10) <= now {
            return Err(self.no_agreement(one));
        }
        for _ in 0..self.nodes() {
            self.next_asked += 1;
            let id = self.after(NodeId(1), self.next_asked);
            if self.is_connected(id)
                && let Some(place) = self.submit_value(id, one.value, one.padding)?
            {
                one.placed = Some((place, now));
                one.wake = now + Duration::from_millis(20);
                return Ok(None);
            }
        }
        one.wake = now + Duration::from_millis(50);
        Ok(None)
    }

    fn no_agreement(&self, one: &One) -> Failure {
        let taken = self.world.now() - one.begun;
        self.failure(format!(
            "fewer than {} nodes applied command {} within {} ms",
            one.expected,
            one.value,
            taken.as_millis()
        ))
    }

    /// Waits until `expected` nodes have applied the command of this number, and returns its
    /// value. `None` if `since` is given and some node has moved on to a later term.
    pub(crate) fn wait(
        &mut self,
        number: u64,
        expected: u64,
        since: Option<Term>,
    ) -> Done<Option<u64>> {
        let mut pause = Duration::from_millis(10);
        for _ in 0..30 {
            if expected <= self.committed(number).0 {
                break;
            }
            self.sleep(pause)?;
            pause = (pause * 2).min(Duration::from_secs(1));
            let is_over =
                |id| since.is_some_and(|since| self.term(id).is_some_and(|term| since < term));
            if self.world.node_ids().any(is_over) {
                return Ok(None);
            }
        }
        let (holders, value) = self.committed(number);
        if holders < expected {
            return Err(self.failure(format!(
                "only {holders} nodes applied command {number}; expected {expected}"
            )));
        }
        Ok(value)
    }

    /// Checks that no node has applied command `number`.
    pub(crate) fn check_not_committed(&self, number: u64) -> Done {
        match self.committed(number).0 {
            0 => Ok(()),
            holders => {
                Err(self
                    .failure(format!("{holders} nodes applied command {number} without a quorum")))
            }
        }
    }

    /// Simulates a power failure on all nodes at once. Every disk must retain its acknowledged
    /// writes.
    pub(crate) fn final_power_failure(&mut self) -> Done {
        for id in self.world.node_ids() {
            self.world.crash(id);
        }
        self.world.start_all()
    }
}

/// Configures log retention. With a log size limit, the state machine is in memory, so it can only
/// recover from a snapshot.
fn set_keeps(setup: &mut Setup, keeps: Keeps) {
    match keeps {
        Keeps::All => return,
        Keeps::Commands => setup.snapshot_commands = 10,
        Keeps::Bytes => setup.snapshot_bytes = 500,
    }
    // Small states are written quickly.
    setup.snapshot_time = (Duration::from_micros(100), Duration::from_millis(5));
    setup.machine = MachineKind::Memory;
    setup.config.log_keep_bytes = 0;
    setup.config.log_bytes_max = 300;
    setup.config.purge_entries_min = 1;
    setup.log.segment_bytes = 5 * 1024;
}

/// Randomizes disks, clocks and sizes for each run, so that no scenario depends on them.
fn generate_setup(seed: u64, nodes: u64) -> Setup {
    let mut draws = Draws::new(Dice::new(seed), Stream::Shape, 0);
    let mut setup = Setup::new(seed, nodes);
    let slowest = draws.log_uniform(100..=4_000);
    setup.sync = (Duration::from_micros(slowest / 8), Duration::from_micros(slowest));
    setup.stalls = draws.below(1_000);
    let slowest = draws.log_uniform(10..=1_000);
    setup.apply = (Duration::from_micros(1), Duration::from_micros(slowest));
    setup.clock_drift = draws.log_uniform(1..=10_000);
    setup.timer_lateness = Duration::from_micros(draws.log_uniform(1..=5_000));
    setup.log.segment_bytes = 4096 * draws.within(4..=32);
    if draws.percent(50) {
        setup.machine = MachineKind::Durable;
    }
    if draws.percent(50) {
        // Followers that lag are served from the log, not from memory.
        setup.config.log_cache_bytes_max = 2_000;
    }
    setup
}
