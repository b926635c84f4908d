//! Derives a server scenario from a seed.

use std::time::Duration;

use super::{
    memory::{self, MemoryLimits},
    resources::{Scarcity, Threads},
};
use crate::{
    Dice, Draws, MachineKind, NetworkSettings, Setup, Stream,
    scenario::{LEADER, Scenario, Step, Trial, What},
    swarm::{self, Kind},
};

/// A key of the RNG that the Raft scenarios do not use.
const RNG_KEY: u64 = 1_000;

/// The time before the first fault, in which the operator adds a witness.
const WITNESS_TIME: Duration = Duration::from_secs(4);

/// Settings that follow from the seed and are not listed in a scenario file.
#[derive(Clone, Copy, Debug)]
pub(super) struct Parameters {
    /// The cluster starts from a backup of another one.
    pub(super) is_restored: bool,
    /// The clients import data and raise alarms, instead of running the ordinary workload.
    pub(super) is_maintenance: bool,
    /// Clients ask for watches right after they lose a permission.
    pub(super) has_revoked_watchers: bool,
    /// The members upload to an archive.
    pub(super) has_archive: bool,
    /// The longest delay of blocking work, such as password hashing.
    pub(super) blocking_micros_max: u64,
    pub(super) token_ttl: Duration,
    /// A fast wall clock lets tokens expire within a run, despite the tolerance for clock skew.
    pub(super) wall_clock_speed: u32,
    /// The longest pause between two changes to users and roles.
    pub(super) auth_pause_millis: u64,
    pub(super) threads: Threads,
    /// The disks are small, and heavy clients run in addition to the ordinary workload.
    pub(super) scarcity: Option<Scarcity>,
    /// Set by the trial, and not by the seed alone.
    pub(super) memory: Option<MemoryLimits>,
    /// The members enable authentication in the new cluster. Set only by tests.
    pub(super) root_password: Option<&'static str>,
}

impl Parameters {
    /// A setup with `watchers` selects a run with scarce resources.
    pub(super) fn of(setup: &Setup) -> Self {
        let seed = setup.seed;
        let mut resources = Draws::new(Dice::new(seed), Stream::Shape, RNG_KEY + 1);
        let threads = Threads::draw(&mut resources);
        let scarcity = (0 < setup.watchers).then(|| Scarcity::draw(&mut resources, setup.watchers));
        let mut rng = Draws::new(Dice::new(seed), Stream::Shape, RNG_KEY);
        let is_restored = rng.percent(15) && scarcity.is_none();
        // Long delays would hide the time that a request waits for other requests.
        let delay_max = if scarcity.is_some() { 2_000 } else { 400_000 };
        let has_archive = seed.is_multiple_of(3);
        Self {
            threads,
            scarcity,
            memory: None,
            root_password: None,
            is_restored,
            blocking_micros_max: rng.log_uniform(1_000..=delay_max),
            token_ttl: Duration::from_secs(*rng.pick(&[2, 300])),
            auth_pause_millis: rng.log_uniform(300..=8_000),
            // An uploader would take a fast clock for one that jumps all the time.
            wall_clock_speed: *rng.pick(if has_archive { &[1, 1] } else { &[1, 20] }),
            // Not drawn, so that any range of seeds includes such runs.
            is_maintenance: !is_restored && scarcity.is_none() && seed % 11 == 5,
            has_revoked_watchers: seed % 9 == 7,
            has_archive,
        }
    }
}

/// Generates the server scenario for `seed`, with the given fault `kinds` enabled.
#[doc(alias = "generate")]
#[must_use]
pub fn draw(seed: u64, kinds: &[Kind]) -> Scenario {
    let mut scenario = swarm::draw_for_application(seed, kinds);
    let mut rng = Draws::new(Dice::new(seed), Stream::Scenario, RNG_KEY);
    adapt_setup(&mut scenario.setup, &mut rng);
    scenario.setup.has_versions = false; // no command depends on the feature level
    scenario.trial = Trial::Server;
    scenario.clients = rng.within(2..=3);
    scenario.rest = rng.below(3);
    // Most client operations take several round trips, so they need calmer runs than Raft does.
    let (wanted, count) = (rng.log_uniform(2..=128), scenario.steps.len() as u64);
    let is_supported = |what| !matches!(what, What::Demote | What::Upgrade | What::Downgrade);
    scenario.steps.retain(|step| is_supported(step.what) && rng.below(count) < wanted);
    scenario.end = scenario.end.max(Duration::from_secs(12));
    let span = u64::try_from(scenario.end.as_millis()).unwrap_or(u64::MAX);
    for _ in 0..rng.within(1..=4) {
        add_episode(&mut scenario, rng.millis(0..=span), &mut rng);
    }
    let warm_up = Duration::from_secs(if rng.percent(80) { 5 } else { 0 });
    scenario.steps.iter_mut().for_each(|step| step.at += warm_up);
    scenario.end += warm_up;
    if rng.percent(20) {
        // A founder is late, or never starts.
        let what = *rng.pick(&[What::Crash, What::Destroy]);
        scenario.steps.push(Step { at: Duration::ZERO, what, args: [rng.within(1..=5), 0] });
    }
    scenario.steps.sort_by_key(|step| step.at);
    // Not drawn, so that any range of seeds includes such runs.
    let is_maintenance = Parameters::of(&scenario.setup).is_maintenance;
    let is_scarce = seed % 7 == 3 && !is_maintenance;
    let drills = drills_of(seed, kinds, is_scarce).filter(|_| !is_maintenance);
    if is_scarce {
        make_scarce(&mut scenario, drills.is_some(), &mut rng);
    }
    if kinds.contains(&Kind::Failover) || seed % 5 == 4 {
        Kind::Failover.add_to(&mut scenario, true);
        scenario.trial = Trial::ServerFailover;
    }
    if let Some(trial) = drills {
        prepare_drills(&mut scenario, trial, &mut rng);
    } else if seed % 18 == 11 && !is_scarce && !is_maintenance {
        limit_memory(&mut scenario);
    }
    scenario
}

/// Returns the trial of a seed that has drills. It is not drawn, so that any 18 seeds have all three.
fn drills_of(seed: u64, kinds: &[Kind], is_scarce: bool) -> Option<Trial> {
    let trial = match seed % 18 {
        _ if kinds.contains(&Kind::TwoCopies) => Trial::ServerTwoCopies,
        _ if kinds.contains(&Kind::Witness) => Trial::ServerWitness,
        2 => Trial::ServerWitness,
        8 => Trial::ServerTwoCopies,
        14 => Trial::ServerRecovery,
        _ => return None,
    };
    // The operator's procedure for full disks assumes that every member has a store.
    Some(if is_scarce { Trial::ServerRecovery } else { trial })
}

/// Makes a scenario end with a cluster that can become healthy.
fn prepare_drills(scenario: &mut Scenario, trial: Trial, rng: &mut Draws) {
    scenario.trial = trial;
    scenario.rest = 0;
    scenario.steps.retain(|step| step.what != What::Destroy);
    let setup = &mut scenario.setup;
    if 0 < setup.watchers {
        // Small disks have membership changes instead of drills.
        let span = u64::try_from(scenario.end.as_millis() / 2).unwrap_or(u64::MAX);
        for what in [What::AddLearner, What::Replace] {
            scenario.steps.push(Step { at: rng.millis(0..=span), what, args: [rng.below(2), 0] });
        }
        return scenario.steps.sort_by_key(|step| step.at);
    }
    // The drills make a run several times longer.
    scenario.clients = 1;
    // The log is purged, but only as far as every member has it.
    setup.config.log_keep_bytes = 0;
    setup.config.log_bytes_max = Setup::new(0, 1).config.log_bytes_max;
    if trial == Trial::ServerRecovery {
        setup.nodes = setup.nodes.max(3);
        return;
    }
    setup.nodes = *rng.pick(&[2, 2, 2, 4]);
    scenario.steps.iter_mut().for_each(|step| step.at += WITNESS_TIME);
    scenario.end += WITNESS_TIME;
}

/// Turns a scenario into one that exhausts its disks and threads.
fn make_scarce(scenario: &mut Scenario, keeps_changes: bool, rng: &mut Draws) {
    let setup = &mut scenario.setup;
    setup.watchers = rng.log_uniform(30..=300);
    widen_network(setup);
    if let Some(scarcity) = Parameters::of(setup).scarcity {
        scarcity.configure(setup);
    }
    // The quorum must be stable as soon as the faults end. A pending membership change or repair
    // could need other members, unless they all recover.
    scenario.steps.retain(|step| (keeps_changes || !is_change(step.what)) && !is_loss(step.what));
    scenario.clients = 1;
}

/// Turns a scenario into one that ends with all of its initial members, which then run out of memory.
fn limit_memory(scenario: &mut Scenario) {
    scenario.trial = Trial::ServerMemory;
    scenario.rest = 0;
    scenario.steps.retain(|step| !is_change(step.what) && !is_loss(step.what));
    let setup = &mut scenario.setup;
    setup.nodes = memory::MEMBERS;
    setup.store.value_cache_bytes = 1 << 20;
    widen_network(setup);
}

fn is_change(what: What) -> bool {
    matches!(what, What::AddLearner | What::Promote | What::Remove | What::Replace | What::Update)
}

fn is_loss(what: What) -> bool {
    matches!(what, What::Rot | What::RotInChange | What::RotAtEnd | What::SetBack | What::Destroy)
}

/// Lets the network and the flow control carry several MiB.
fn widen_network(setup: &mut Setup) {
    let defaults = Setup::new(0, 1);
    setup.network = NetworkSettings {
        delay: setup.network.delay,
        loss: setup.network.loss.min(5_000),
        ..defaults.network
    };
    setup.config.inflight_messages_max = defaults.config.inflight_messages_max;
    setup.config.inflight_bytes_max = defaults.config.inflight_bytes_max;
    (setup.chunk_bytes, setup.snapshot_bytes) = (64 << 10, 0);
}

fn adapt_setup(setup: &mut Setup, rng: &mut Draws) {
    setup.nodes = *rng.pick(&[1, 2, 3, 3, 3, 3, 3, 3, 4, 5]);
    setup.machine = MachineKind::Store;
    (setup.watchers, setup.lease_holders, setup.lockers) = (0, 0, 0);
    if rng.percent(75) {
        // On a persistently bad network, clients rarely get as far as holding a lock.
        setup.network.has_long_reordering = false;
        setup.network.loss = setup.network.loss.min(5_000);
        setup.network.stragglers = setup.network.stragglers.min(2_000);
    }
    // The server does not let operators lower these limits.
    let defaults = Setup::new(0, 1).config;
    setup.request_timeout = kontiki_server::ServerConfig::default().request_timeout();
    setup.config.entry_bytes_max = defaults.entry_bytes_max;
    setup.config.uncommitted_bytes_max = defaults.uncommitted_bytes_max;
    setup.config.unapplied_bytes_max = defaults.unapplied_bytes_max;
    setup.config.pending_reads_max = defaults.pending_reads_max;
    if rng.percent(50) {
        // Joining members then replay the whole log instead of installing a snapshot.
        setup.config.log_keep_bytes = defaults.log_keep_bytes;
        setup.config.log_bytes_max = defaults.log_bytes_max;
    }
}

/// Adds a fault together with its end. It can outlast timeouts and lease TTLs.
fn add_episode(scenario: &mut Scenario, at: Duration, rng: &mut Draws) {
    let millis = rng.log_uniform(1_000..=20_000);
    let bit = rng.bits();
    let (fault, arg, repair) = *rng.pick(&[
        (What::Isolate, 0, What::HealAll),
        (What::Deafen, 0, What::HealAll),
        (What::Pause, 0, What::StartAll),
        (What::Crash, 0, What::StartAll),
        (What::Stall, millis, What::StartAll),
        (What::Rot, bit, What::StartAll),
        (What::AddLearner, 0, What::StartAll),
        (What::Replace, 0, What::StartAll),
    ]);
    let is_change = matches!(fault, What::AddLearner | What::Replace);
    let victims = if !is_change && rng.percent(35) { scenario.setup.nodes.div_ceil(2) } else { 1 };
    let first = rng.within(1..=scenario.setup.nodes);
    for node in first..first + victims {
        let node = if rng.percent(15) { LEADER } else { node };
        scenario.steps.push(Step { at, what: fault, args: [node, arg] });
    }
    let end = at + Duration::from_millis(millis);
    scenario.steps.push(Step { at: end, what: repair, args: [0; 2] });
    scenario.end = scenario.end.max(end + Duration::from_secs(4));
}
