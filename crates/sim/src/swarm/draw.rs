//! Generates a scenario from a seed.
//!
//! Each seed selects which fault classes are enabled and how often faults occur, so that rare
//! combinations get dedicated runs.

use std::time::Duration;

use super::Kind;
use crate::{
    kernel::{Dice, Draws, Stream},
    scenario::{LEADER, Scenario, Step, Trial, What},
    world::{Setup, machine::MachineKind, network::NetworkSettings},
};

/// Groups of faults that are enabled together, each with its probability.
const CLASSES: &[(u64, &[What])] = &[
    (50, &[What::Crash]),
    (30, &[What::CrashAll]),
    (50, &[What::Kill]),
    (50, &[What::Pause]),
    (50, &[What::Cut, What::Mute, What::Deafen]),
    (50, &[What::Isolate]),
    (50, &[What::Split, What::Bridge]),
    (30, &[What::Loss]),
    (50, &[What::Transfer]),
    (40, &[What::DiskFails]),
    (40, &[What::DiskFull]),
    (40, &[What::Stall]),
    (40, &[What::Rot]),
    (30, &[What::Destroy, What::Replace]),
    (50, &[What::Snapshot]),
    (
        50,
        &[
            What::AddLearner,
            What::AddLearner,
            What::Promote,
            What::Demote,
            What::Remove,
            What::Replace,
            What::Update,
        ],
    ),
];

/// The steps that end faults.
const REPAIRS: &[What] = &[
    What::HealAll,
    What::Heal,
    What::Resume,
    What::Start,
    What::StartAll,
    What::StartAll,
    What::Loss,
    What::DiskSpace,
];

/// Generates the scenario for `seed`.
#[doc(alias = "generate")]
#[must_use]
pub fn draw(seed: u64) -> Scenario {
    draw_with(seed, &[])
}

/// Like [`draw`], but always enables the given fault `kinds`.
#[doc(alias = "generate_with")]
#[must_use]
pub fn draw_with(seed: u64, kinds: &[Kind]) -> Scenario {
    generate(seed, kinds, |_| true)
}

/// Like [`draw_with`], without the kinds that need the built-in state machine.
pub(crate) fn draw_for_application(seed: u64, kinds: &[Kind]) -> Scenario {
    generate(seed, kinds, |kind| !kind.is_mode())
}

fn generate(seed: u64, kinds: &[Kind], is_supported: fn(&Kind) -> bool) -> Scenario {
    let mut scenario = generate_base(seed);
    for kind in Kind::ALL.iter().copied().filter(is_supported) {
        let is_asked = kinds.contains(&kind);
        kind.add_to(&mut scenario, is_asked);
    }
    scenario
}

fn generate_base(seed: u64) -> Scenario {
    let dice = Dice::new(seed);
    let mut shape = Draws::new(dice, Stream::Shape, 0);
    let setup = generate_setup(seed, &mut shape);
    let classes: Vec<&[What]> =
        CLASSES.iter().filter(|(percent, _)| shape.percent(*percent)).map(|(_, c)| *c).collect();
    let clients = shape.within(1..=6);
    let calm = shape.log_uniform(50_000..=5_000_000);
    let mut draws = Draws::new(dice, Stream::Scenario, 0);
    let end = draws.millis(3_000..=30_000);
    let mut scenario = Scenario {
        clients,
        end,
        rest: shape.below(3),
        first: shape.below(16),
        is_careless: false,
        trial: Trial::None,
        steps: Vec::new(),
        setup,
    };
    let mut at = Duration::ZERO;
    loop {
        at += Duration::from_micros(draws.log_uniform(1_000..=calm));
        if end <= at {
            return scenario;
        }
        let is_repair = classes.is_empty() || draws.percent(55);
        let what = if is_repair {
            *draws.pick(REPAIRS)
        } else {
            let class = *draws.pick(&classes);
            *draws.pick(class)
        };
        // Crash all nodes only rarely, or the run would make no progress.
        if what == What::CrashAll && draws.percent(80) {
            continue;
        }
        let args = generate_args(what, &scenario, is_repair, &mut draws);
        scenario.steps.push(Step { at, what, args });
    }
}

fn generate_args(what: What, scenario: &Scenario, is_repair: bool, draws: &mut Draws) -> [u64; 2] {
    let any = draws.within(1..=scenario.setup.nodes + 2);
    // Prefer the leader, because faults there are the most disruptive.
    let target = if draws.percent(35) { LEADER } else { any };
    match what {
        What::CrashAll | What::StartAll | What::HealAll | What::DiskSpace => [0; 2],
        What::Start | What::Resume | What::Heal | What::Promote => [any, 0],
        What::Cut => [any, draws.within(1..=scenario.setup.nodes + 2)],
        What::Split => [draws.bits(), 0],
        What::Bridge => [any, draws.bits()],
        What::Loss if is_repair => [scenario.setup.network.loss, 0],
        What::Loss => [draws.log_uniform(100_000..=900_000), 0],
        What::Transfer => [if draws.percent(50) { any } else { 0 }, 0],
        What::DiskFails => [target, draws.below(3)],
        What::DiskFull => [target, draws.log_uniform(1..=20_000)],
        What::Stall => [target, draws.log_uniform(500..=20_000)],
        What::Rot | What::RotInChange | What::RotAtEnd => [target, draws.bits()],
        What::AddLearner => [draws.below(2), 0],
        What::Crash
        | What::Kill
        | What::Pause
        | What::Isolate
        | What::Narrow
        | What::Suspend
        | What::Jump
        | What::Slow
        | What::Mute
        | What::Deafen
        | What::BackUp
        | What::SetBack
        | What::Destroy
        | What::Snapshot
        | What::Demote
        | What::Remove
        | What::Replace
        | What::Update
        | What::Upgrade
        | What::Downgrade => [target, 0],
    }
}

fn generate_setup(seed: u64, shape: &mut Draws) -> Setup {
    let micros = Duration::from_micros;
    let mut setup = Setup::new(seed, shape.within(1..=7));
    let slowest = shape.log_uniform(200..=50_000);
    setup.network = NetworkSettings {
        delay: (micros(slowest / 10), micros(slowest)),
        loss: if shape.percent(50) { shape.log_uniform(1_000..=300_000) } else { 0 },
        duplicates: if shape.percent(50) { shape.log_uniform(1_000..=300_000) } else { 0 },
        stragglers: if shape.percent(50) { shape.log_uniform(1_000..=50_000) } else { 0 },
        has_long_reordering: shape.percent(10),
        is_ordered: shape.percent(50),
        keeps_in_flight: shape.percent(50),
        ..NetworkSettings::reliable()
    };
    let slowest = shape.log_uniform(50..=30_000);
    setup.sync = (micros(slowest / 20), micros(slowest));
    setup.stalls = if shape.percent(50) { shape.log_uniform(100..=20_000) } else { 0 };
    let slowest = shape.log_uniform(10..=50_000);
    setup.apply = (micros(1), micros(slowest));
    if shape.percent(50) {
        setup.machine = MachineKind::Durable;
    }
    setup.clock_drift = shape.log_uniform(1..=50_000);
    setup.timer_lateness = micros(shape.log_uniform(1..=20_000));
    setup.request_timeout = shape.millis(100..=8_000);
    setup.has_stores = shape.percent(50);
    setup.has_priorities = shape.percent(30);
    setup.log.segment_bytes = 5_120 * shape.log_uniform(1..=12);
    setup.log.spares = usize::try_from(shape.below(3)).unwrap_or_default();
    generate_config(&mut setup, shape);
    generate_extra_settings(&mut setup);
    setup
}

/// Generates further settings from a separate stream, so that they do not change the rest of a
/// seed's scenario. About a third of the runs use the store.
fn generate_extra_settings(setup: &mut Setup) {
    let mut shape = Draws::new(Dice::new(setup.seed), Stream::Shape, 1);
    setup.given_back = if shape.percent(50) { shape.log_uniform(10_000..=1_000_000) } else { 0 };
    // Without the `store` feature, the seed keeps the machine kind that it already has.
    if !shape.percent(35) || cfg!(not(feature = "store")) {
        return;
    }
    setup.machine = MachineKind::Store;
    setup.store.segment_bytes = shape.log_uniform(300..=60_000);
    setup.store.checkpoint_bytes = shape.log_uniform(500..=1_000_000);
    let cache = if shape.percent(50) { 0 } else { shape.log_uniform(1..=5_000) };
    setup.store.value_cache_bytes = usize::try_from(cache).unwrap_or_default();
    let slowest = shape.log_uniform(500..=500_000);
    setup.store_flush = (Duration::from_micros(slowest / 10), Duration::from_micros(slowest));
    let mut shape = Draws::new(Dice::new(setup.seed), Stream::Shape, 2);
    setup.watchers = shape.within(1..=4);
    let bytes = shape.log_uniform(200..=50_000);
    setup.watch_bytes_max = usize::try_from(bytes).unwrap_or_default();
    setup.lease_holders = shape.within(1..=3);
    setup.lockers = shape.within(0..=3);
}

fn generate_config(setup: &mut Setup, shape: &mut Draws) {
    let small = |shape: &mut Draws, low, high| {
        usize::try_from(shape.log_uniform(low..=high)).unwrap_or_default()
    };
    if shape.percent(70) {
        setup.snapshot_bytes = shape.log_uniform(100..=20_000);
    }
    setup.chunk_damage = if shape.percent(50) { shape.log_uniform(1_000..=100_000) } else { 0 };
    setup.chunk_bytes = shape.log_uniform(64..=65_536);
    let drift = u32::try_from(setup.clock_drift).unwrap_or(u32::MAX);
    let config = &mut setup.config;
    config.purge_entries_min = shape.log_uniform(1..=30);
    // Purge close to the end of the log, so that even a slightly lagging follower needs a snapshot.
    if shape.percent(60) {
        config.log_keep_bytes = shape.log_uniform(1..=4_000);
        config.log_bytes_max = config.log_keep_bytes + shape.log_uniform(1..=8_000);
    } else {
        config.log_keep_bytes = 0;
    }
    if shape.percent(50) {
        // The actual clock drift stays within the configured bound.
        config.clock_drift_ppm_max = drift + 1;
    }
    if shape.percent(50) {
        config.append_bytes_max = small(shape, 1, 20_000);
        config.inflight_messages_max = small(shape, 1, 16);
        config.inflight_bytes_max = small(shape, 1, 50_000);
    }
    if shape.percent(50) {
        config.log_cache_bytes_max = small(shape, 1, 10_000);
    }
    if shape.percent(20) {
        config.entry_bytes_max = small(shape, 1_000, 4_000);
        config.uncommitted_bytes_max = config.entry_bytes_max + small(shape, 1, 4_000);
        config.unapplied_bytes_max = small(shape, 1, 10_000);
        config.pending_reads_max = small(shape, 1, 4);
    }
}
