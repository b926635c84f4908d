//! Expands a seed into a scenario.
//!
//! Each run enables a random subset of the faults and limits, so that none hides another.

use std::{ops::RangeInclusive, time::Duration};

use super::{
    guarantees::LOG_LIMIT_MIN,
    load::{BUSY_GROUP, LARGE_COMMAND_RATE_MAX, LARGE_GROUPS},
    scenario::{Action, Phase, Scenario, Settings, Step},
};
use crate::{Dice, Draws, Stream};

/// An upper estimate of the bytes per second that heartbeats and the quiet groups need.
const BACKGROUND_RATE: u64 = 30_000;

/// The RNG key of the batch clients, which leaves the other choices of a seed unchanged.
const BATCHES: u64 = u64::MAX;

/// The RNG key of the runs with unequal disks, which leaves the other runs unchanged.
const UNEQUAL_DISKS: u64 = 101;

/// A leader relies on the space of a silent follower for less than this time.
const SILENCE: Duration = Duration::from_secs(3);

const TRANSIENT: [Action; 16] = [
    Action::Kill,
    Action::Crash,
    Action::CrashInWrite,
    Action::DiskFails,
    Action::Corrupt,
    Action::Isolate,
    Action::Cut,
    Action::Loss,
    Action::Duplicates,
    Action::Latency,
    Action::SlowLinks,
    Action::Pause,
    Action::Stall,
    Action::HangDisk,
    Action::SlowJobs,
    Action::DiskFull,
];

/// The resource that a run exhausts. Independent choices would rarely reach its limit in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scarcity {
    None,
    Log,
    Disk,
    Link,
    /// The disks are full of entries that cannot be purged, because no snapshot fits.
    SnapshotSpace,
}

/// Returns the scenario of a seed.
#[must_use]
pub fn draw(seed: u64) -> Scenario {
    let mut draws = Draws::new(Dice::new(seed), Stream::Shape, 0);
    let mut settings = settings(seed, &mut draws);
    let scarcity = match draws.below(10) {
        0 => Scarcity::Log,
        1 => Scarcity::Disk,
        2 => Scarcity::Link,
        3 if draws.percent(50) => Scarcity::SnapshotSpace,
        _ => Scarcity::None,
    };
    limit_resources(&mut settings, &mut draws);
    exhaust(scarcity, &mut settings, &mut draws);
    let mut planner = Planner { settings, draws, steps: Vec::new() };
    planner.transient_faults();
    planner.permanent_faults(scarcity);
    planner.idle_faults();
    planner.exit_evidence();
    planner.witnesses();
    planner.draws = Draws::new(Dice::new(seed), Stream::Shape, UNEQUAL_DISKS);
    if scarcity == Scarcity::None && planner.draws.percent(10) {
        planner.unequal_disks();
    }
    let Planner { mut settings, mut steps, .. } = planner;
    settings.batch_clients =
        sometimes(&mut Draws::new(Dice::new(seed), Stream::Shape, BATCHES), 30, 1..=3);
    steps.sort_by_key(|step| (step.phase, step.at));
    Scenario { settings, steps }
}

/// Draws limits that are small enough for a short run to reach them.
fn settings(seed: u64, draws: &mut Draws) -> Settings {
    Settings {
        seed,
        hosts: draws.within(3..=5),
        groups: draws.log_uniform(1..=12),
        fault_micros: draws.log_uniform(2..=30) * 1_000_000,
        steady_micros: draws.log_uniform(2..=6) * 1_000_000,
        clients: draws.within(1..=6),
        operators: draws.within(1..=3),
        command_bytes: draws.log_uniform(8..=20_000),
        busy_rate: sometimes(draws, 40, 4_000..=60_000),
        quiet_bytes: draws.log_uniform(8..=2_000),
        snapshot_after_bytes: draws.log_uniform(500..=1 << 24),
        keep_bytes: draws.log_uniform(1..=2_000),
        slow_follower_bytes: draws.log_uniform(2_000..=1 << 24),
        purge_entries: draws.log_uniform(1..=50),
        log_bytes_max: draws.log_uniform(1 << 16..=1 << 24),
        memory_budget: draws.log_uniform(2_000..=1 << 24),
        cache_bytes: draws.log_uniform(1..=1 << 20),
        queue_bytes: draws.log_uniform(4_000..=1 << 26),
        disk_quirks: draws.percent(60).into(),
        apply_threads: draws.within(2..=8),
        job_micros: sometimes(draws, 50, 10..=5_000),
        slow_apply_micros: sometimes(draws, 25, 20_000..=500_000),
        lease_reads: draws.percent(50).into(),
        clock_drift_ppm: sometimes(draws, 50, 100..=100_000),
        ..Settings::default()
    }
}

/// Keeps each link and disk several times faster than the steady load.
fn limit_resources(settings: &mut Settings, draws: &mut Draws) {
    let load = settings.busy_rate + BACKGROUND_RATE;
    settings.link_bandwidth = load * sometimes(draws, 60, 3..=30);
    settings.disk_bandwidth = load * sometimes(draws, 40, 10..=100);
    if draws.percent(20) {
        let bytes_max =
            if settings.link_bandwidth == 0 { 1 << 18 } else { 4 * settings.link_bandwidth };
        settings.snapshot_bytes = draws.within(bytes_max / 8..=bytes_max).min(3 << 19);
        settings.snapshot_micros = sometimes(draws, 50, 10_000..=2_000_000);
        settings.snapshot_after_bytes =
            settings.snapshot_after_bytes.max(settings.snapshot_bytes / 8);
        settings.groups = settings.groups.max(3);
        settings.quiet_bytes = draws.within(500..=2_000);
        // The manual requires a log of twice the bytes that are written while a replica is copied.
        let rate = LARGE_GROUPS.len() as u64 * LARGE_COMMAND_RATE_MAX * settings.quiet_bytes;
        let written_bytes = rate * settings.copy_micros() / 1_000_000;
        settings.log_bytes_max = settings.log_bytes_max.max(2 * written_bytes);
    }
    if draws.percent(15) {
        // A replica may hold a snapshot, its successor and one that it receives.
        let snapshots = 3 * LARGE_GROUPS.len() as u64 * settings.snapshot_bytes;
        settings.disk_capacity = snapshots + draws.within(1 << 20..=3 << 19);
        settings.disk_quirks = 0;
    }
}

/// Raises the load until it reaches the limit of one resource within seconds.
fn exhaust(scarcity: Scarcity, settings: &mut Settings, draws: &mut Draws) {
    if scarcity == Scarcity::None {
        return;
    }
    *settings = Settings {
        groups: draws.within(3..=5),
        fault_micros: draws.within(1..=4) * 1_000_000,
        steady_micros: 9_000_000,
        busy_rate: draws.within(130_000..=160_000),
        quiet_bytes: 2_000,
        snapshot_bytes: draws.log_uniform(100..=20_000),
        log_bytes_max: 1 << 24,
        link_bandwidth: 0,
        disk_bandwidth: 0,
        disk_capacity: 0,
        ..*settings
    };
    match scarcity {
        Scarcity::None => {}
        Scarcity::Log => settings.log_bytes_max = draws.log_uniform(1 << 16..=1 << 19),
        Scarcity::Disk => {
            settings.disk_capacity = draws.within(1 << 20..=5 << 18) + 6 * settings.snapshot_bytes;
            settings.disk_quirks = 0;
            settings.snapshot_after_bytes = draws.log_uniform(1 << 19..=1 << 24);
        }
        Scarcity::SnapshotSpace => {
            (settings.hosts, settings.groups) = (3, draws.within(6..=12));
            (settings.steady_micros, settings.busy_rate) = (2_000_000, settings.busy_rate / 4);
            settings.snapshot_after_bytes = 1 << 24;
        }
        Scarcity::Link => {
            settings.hosts = settings.hosts.max(4);
            settings.steady_micros = 2_000_000;
            settings.busy_rate /= 2;
            settings.link_bandwidth = 3 * (settings.busy_rate + BACKGROUND_RATE);
            // A transfer may outlast the segments that the busy group's entries share with others.
            settings.snapshot_bytes = draws.within(2..=6) * settings.link_bandwidth;
            settings.snapshot_after_bytes = draws.log_uniform(20_000..=200_000);
            settings.purge_entries = draws.within(1..=5);
        }
    }
    if matches!(scarcity, Scarcity::Log | Scarcity::Disk) {
        // As above, the log holds twice the bytes that are written while a snapshot is taken and restored.
        let micros_max = LOG_LIMIT_MIN * 1_000_000 / (4 * settings.busy_rate);
        settings.snapshot_micros = settings.snapshot_micros.min(micros_max);
    }
}

/// Returns a number from `range` in `percent` of the cases, and otherwise zero.
fn sometimes(draws: &mut Draws, percent: u64, range: RangeInclusive<u64>) -> u64 {
    if draws.percent(percent) { draws.log_uniform(range) } else { 0 }
}

struct Planner {
    settings: Settings,
    draws: Draws,
    steps: Vec<Step>,
}

impl Planner {
    fn add(&mut self, phase: Phase, at: Duration, action: Action, args: [u64; 2]) {
        let args = args.map(|arg| u32::try_from(arg).unwrap_or(u32::MAX));
        self.steps.push(Step { phase, at, action, args });
    }

    fn host(&mut self) -> u64 {
        self.draws.within(1..=self.settings.hosts)
    }

    fn other_host(&mut self, host: u64) -> u64 {
        (host + self.draws.below(self.settings.hosts - 1)) % self.settings.hosts + 1
    }

    /// Returns a bit mask that contains each host with the given probability.
    fn hosts(&mut self, percent: u64) -> u64 {
        (0..self.settings.hosts).map(|bit| u64::from(self.draws.percent(percent)) << bit).sum()
    }

    fn transient_faults(&mut self) {
        let kinds: Vec<Action> = TRANSIENT.into_iter().filter(|_| self.draws.percent(35)).collect();
        let ends_processes = TRANSIENT[..5].iter().any(|kind| kinds.contains(kind));
        // A group cannot recover if a majority of its replicas are corrupt.
        let (victim, interval) = (self.host(), self.draws.log_uniform(300..=6_000));
        let mut at = self.draws.millis(1..=interval);
        while !kinds.is_empty() && at < Duration::from_micros(self.settings.fault_micros) {
            if ends_processes {
                let hosts = self.hosts(50);
                self.add(Phase::Faults, at, Action::Start, [hosts, 0]);
            }
            let kind = if self.draws.percent(25) { Action::Heal } else { *self.draws.pick(&kinds) };
            let host = if kind == Action::Corrupt { victim } else { self.host() };
            let (action, args) = self.transient_fault(kind, host);
            self.add(Phase::Faults, at, action, args);
            at += self.draws.millis(1..=interval);
        }
    }

    fn transient_fault(&mut self, kind: Action, host: u64) -> (Action, [u64; 2]) {
        let args = match kind {
            Action::Crash if self.draws.percent(20) => return (Action::CrashAll, [0, 0]),
            Action::Isolate => {
                let action = *self.draws.pick(&[Action::Isolate, Action::Mute, Action::Deafen]);
                return (action, [host, self.hosts(75)]);
            }
            Action::Heal => [0, 0],
            Action::Cut => [host, self.other_host(host)],
            Action::CrashInWrite | Action::DiskFails => [host, self.draws.log_uniform(1..=60)],
            Action::Corrupt => [host, self.draws.bits() >> 32],
            Action::Loss | Action::Duplicates => [self.draws.log_uniform(1..=40), 0],
            Action::Latency => [self.draws.within(1..=400), 0],
            Action::SlowLinks => [host, self.draws.log_uniform(2_000..=200_000)],
            Action::Pause => [host, self.draws.within(100..=4_000)],
            Action::Stall => [host, self.draws.within(100..=12_000)],
            Action::SlowJobs => [self.draws.within(1..=1_000), 0],
            Action::DiskFull => [host, self.draws.log_uniform(1..=100_000)],
            _ => [host, 0],
        };
        (kind, args)
    }

    /// Adds a step to the first seconds of the steady phase, and returns its time.
    fn add_steady(&mut self, after: Duration, action: Action, args: [u64; 2]) -> Duration {
        let at = after + self.draws.millis(0..=1_500);
        self.add(Phase::Steady, at, action, args);
        at
    }

    /// At most one host or link fails, so every group keeps a connected quorum.
    fn permanent_faults(&mut self, scarcity: Scarcity) {
        let (host, group) = (self.host(), self.draws.log_uniform(1..=self.settings.groups));
        let (other, all) = (self.other_host(host), self.hosts(100));
        let (action, args) = match self.draws.below(16) {
            _ if scarcity == Scarcity::SnapshotSpace => return self.crash_loop(group),
            0..7 if scarcity == Scarcity::Log => (Action::Block, [host, BUSY_GROUP]),
            7..14 if scarcity == Scarcity::Log => (Action::Stop, [host, LARGE_GROUPS[0]]),
            0..5 if scarcity == Scarcity::Disk => return self.full_disks(group),
            0..12 if scarcity == Scarcity::Link => (Action::Move, [LARGE_GROUPS[0], other]),
            0 => (*self.draws.pick(&[Action::Kill, Action::Crash]), [host, 0]),
            1 => (*self.draws.pick(&[Action::Isolate, Action::Mute, Action::Deafen]), [host, all]),
            2 | 3 => (Action::Cut, [host, other]),
            4 | 5 => (Action::HangDisk, [host, 0]),
            6 | 7 => (Action::Block, [host, group]),
            8 | 9 => (Action::Stop, [host, group]),
            10 => (Action::HangSnapshots, [host, 0]),
            11 => return self.full_disks(group),
            12 => (Action::Restart, [host, 0]),
            _ => return self.requests(Duration::ZERO, host),
        };
        let at = self.add_steady(Duration::ZERO, action, args);
        self.requests(at, host);
    }

    fn requests(&mut self, after: Duration, host: u64) {
        let Settings { link_bandwidth, snapshot_bytes, groups, .. } = self.settings;
        if (1..=300_000).contains(&link_bandwidth) && self.draws.percent(30) {
            self.add_steady(after, Action::Overload, [link_bandwidth, 0]);
        }
        for _ in 0..self.draws.below(3) {
            let group = match 0 < snapshot_bytes && self.draws.percent(75) {
                true => *self.draws.pick(&LARGE_GROUPS),
                false => self.draws.within(BUSY_GROUP..=groups),
            };
            let choice = self.draws.below(12);
            self.add_steady(after, Action::Move, [group, choice]);
        }
        if self.draws.percent(50) {
            self.add_steady(after, Action::Create, [host, 0]);
        }
    }

    /// Other programs fill all disks under load. The hosts may restart, and a group is deleted.
    fn full_disks(&mut self, group: u64) {
        self.settings.disk_quirks = 0;
        let free_bytes = self.draws.log_uniform(1..=100_000);
        let mut at = self.add_steady(Duration::ZERO, Action::FillDisks, [free_bytes, 0]);
        at = self.add_steady(at, Action::Overload, [200_000, 0]) + Duration::from_secs(2);
        for host in 1..=self.settings.hosts {
            if self.draws.percent(70) {
                at = self.add_steady(at, Action::Restart, [host, 0]);
            }
        }
        self.add_steady(at, Action::Delete, [group, 0]);
    }

    /// Replaces the permanent faults. One of three hosts is down or silent, and the load fills the
    /// smaller disk of another. The remaining two may restart, and the busy group is deleted.
    fn unequal_disks(&mut self) {
        self.steps.retain(|step| step.phase == Phase::Faults);
        exhaust(Scarcity::Disk, &mut self.settings, &mut self.draws);
        (self.settings.hosts, self.settings.disk_capacity) = (3, 0);
        let faults_end = Duration::from_micros(self.settings.fault_micros);
        self.steps.retain(|step| step.at < faults_end);
        let silent = self.host();
        let small = self.other_host(silent);
        let faults = [Action::Kill, Action::Crash, Action::Isolate, Action::Mute, Action::Deafen];
        let fault = *self.draws.pick(&faults);
        let others = if matches!(fault, Action::Kill | Action::Crash) { 0 } else { 0b111 };
        let mut at = self.add_steady(Duration::ZERO, fault, [silent, others]);
        let free_bytes = self.draws.within(1 << 19..=1 << 20);
        at = self.add_steady(at + SILENCE, Action::FillDisk, [small, free_bytes]);
        // Otherwise, a snapshot would let it purge its log.
        self.add(Phase::Steady, at, Action::GrowSnapshots, [2 << 20, 0]);
        at = self.add_steady(at, Action::Overload, [200_000, 0]);
        at += self.draws.millis(5_000..=20_000);
        for host in (1..=3).filter(|&host| host != silent) {
            if self.draws.percent(30) {
                at = self.add_steady(at, Action::Restart, [host, 0]);
            }
        }
        self.add_steady(at, Action::Delete, [BUSY_GROUP, 0]);
    }

    /// The hosts restart repeatedly on full disks, and each election needs space for its no-op entry.
    fn crash_loop(&mut self, group: u64) {
        self.settings.disk_quirks = 0;
        let mut at = self.add_steady(Duration::ZERO, Action::GrowSnapshots, [1 << 20, 0]);
        let free_bytes = self.draws.log_uniform(1..=10_000);
        self.add(Phase::Steady, at, Action::FillDisks, [free_bytes, 0]);
        // If another program takes all freed space, the reserve lasts for fewer elections.
        let stays_full = self.draws.percent(50);
        for _ in 0..self.draws.within(if stays_full { 2..=3 } else { 4..=16 }) {
            at += self.draws.millis(1_500..=3_000);
            if stays_full {
                self.add(Phase::Steady, at, Action::FillDisks, [1, 0]);
            }
            for host in 1..=self.settings.hosts {
                self.add(Phase::Steady, at, Action::Restart, [host, 0]);
            }
        }
        self.add_steady(at, Action::Delete, [group, 0]);
    }

    fn exit_evidence(&mut self) {
        self.settings.exit_evidence = self.draws.percent(75).into();
        let Settings { fault_micros, steady_micros, .. } = self.settings;
        for (phase, micros) in [(Phase::Faults, fault_micros), (Phase::Steady, steady_micros)] {
            for _ in 0..sometimes(&mut self.draws, 30, 1..=12) {
                let at = Duration::from_micros(self.draws.below(micros));
                let args = [self.host(), self.hosts(50)];
                self.add(phase, at, Action::FalseExit, args);
            }
        }
    }

    fn witnesses(&mut self) {
        // A group needs an operator if the only copy of an entry is corrupt.
        if self.steps.iter().all(|step| step.action != Action::Corrupt) {
            self.settings.witness_percent = sometimes(&mut self.draws, 50, 30..=100);
        }
    }

    fn idle_faults(&mut self) {
        if self.draws.percent(25) {
            let host = self.host();
            let other = self.other_host(host);
            let (action, args) = match self.draws.below(3) {
                0 => (Action::Mute, [host, 1 << (other - 1)]),
                _ => (Action::Cut, [host, other]),
            };
            self.add(Phase::Idle, Duration::from_secs(1), action, args);
        }
    }
}
