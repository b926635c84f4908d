//! Fault kinds that random scenarios may have in addition to the classes in `draw.rs`.
//!
//! Each kind uses its own random stream, so adding or omitting one does not change the rest of a
//! scenario.

use std::time::Duration;

use crate::{
    kernel::{Dice, Draws, Stream},
    scenario::{LEADER, Scenario, Step, Trial, What},
};

macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident $word:literal $percent:literal,)*) => {
        /// A class of injected faults.
        #[doc(alias = "FaultKind")]
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum Kind { $($(#[$doc])* $name,)* }

        impl Kind {
            /// All fault kinds.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// Returns the name used on the command line.
            #[doc(alias = "name")]
            #[must_use]
            pub const fn word(self) -> &'static str {
                match self { $(Self::$name => $word,)* }
            }

            /// Returns the percentage of runs that enable this kind by default.
            #[must_use]
            pub const fn percent(self) -> u64 {
                match self { $(Self::$name => $percent,)* }
            }
        }
    };
}

kinds! {
    /// Bandwidth is limited on all links, or on the links of one node.
    SlowLinks "slow-links" 20,
    /// Large packets are dropped.
    LargePacketsLost "large-packets-lost" 20,
    /// Reading old log entries from disk is slow.
    SlowReads "slow-reads" 10,
    /// Overwrites fail on a full disk, as on a copy-on-write file system.
    CopyOnWrite "copy-on-write" 10,
    /// A full disk reports `ENOSPC` at sync time instead of at write time.
    LateAllocation "late-allocation" 10,
    /// Reading a sector that was torn by a power loss returns `EIO`. This only affects acknowledged
    /// data if the rest of the cluster can tolerate the loss.
    TornUnreadable "torn-unreadable" 10,
    /// A crash loses a directory whose parent was not synced.
    ForgottenDirectories "forgotten-directories" 10,
    /// Machines are suspended and clocks jump. Leases are disabled because they depend on clocks.
    SuspendedMachines "suspended-machines" 10,
    /// Disks are full most of the time, including during elections, snapshots and restarts.
    FullDisks "full-disks" 10,
    /// Operators try to remove members that are needed for quorum, relying on the leader to reject
    /// the change.
    CarelessOperators "careless-operators" 10,
    /// See [`Trial::Calm`].
    Calm "calm" 10,
    /// See [`Trial::SlowLink`].
    SlowLink "slow-link" 10,
    /// See [`Trial::LossyElections`].
    LossyElections "lossy-elections" 10,
    /// See [`Trial::LargePacketsLost`].
    StuckLeader "stuck-leader" 10,
    /// See [`Trial::FlakyServer`].
    FlakyServer "flaky-server" 10,
    /// See [`Trial::FullFollower`].
    FullFollower "full-follower" 10,
    /// Nodes are upgraded one at a time, and some are downgraded again.
    MixedVersions "mixed-versions" 20,
    /// See [`Trial::Diverged`].
    Diverged "diverged" 10,
    /// Disks are rolled back to older copies.
    DisksSetBack "disks-set-back" 20,
    /// Logs are corrupted during membership changes.
    DamageInChanges "damage-in-changes" 20,
    /// See [`Trial::NeededServerRemoved`].
    NeededServerRemoved "needed-server-removed" 10,
    /// Logs are corrupted while votes are in flight.
    DamageInElections "damage-in-elections" 20,
    /// See [`Trial::Restore`].
    Restore "restore" 0,
    /// See [`Trial::Failover`]. By default, only runs without another trial or mixed versions have
    /// this kind or the next three.
    Failover "failover" 25,
    /// See [`Trial::Witness`].
    Witness "witness" 30,
    /// See [`Trial::TwoCopies`].
    TwoCopies "two-copies" 20,
    /// See [`Trial::Batches`].
    Batches "batches" 50,
}

impl Kind {
    /// Whether this kind changes the nodes' configuration or their load for the whole run.
    pub(super) const fn is_mode(self) -> bool {
        matches!(self, Self::Failover | Self::Witness | Self::TwoCopies | Self::Batches)
    }

    /// Adds this fault kind to a scenario, always if `is_requested` and otherwise at random.
    pub(crate) fn add_to(self, scenario: &mut Scenario, is_requested: bool) {
        let dice = Dice::new(scenario.setup.seed);
        let number = FIRST_KEY + self as u64;
        let mut shape = Draws::new(dice, Stream::Shape, number);
        let is_taken = scenario.trial != Trial::None || scenario.setup.has_versions;
        let is_drawn = shape.percent(self.percent()) && !(self.is_mode() && is_taken);
        if !is_drawn && !is_requested {
            return;
        }
        let draws = Draws::new(dice, Stream::Scenario, number);
        let mut steps = Steps { draws, pause: shape.log_uniform(500_000..=10_000_000), scenario };
        let setup = &mut steps.scenario.setup;
        match self {
            Self::SlowLinks => {
                setup.network.has_lanes = true;
                if shape.percent(50) {
                    setup.network.rate = shape.log_uniform(30_000..=3_000_000);
                } else {
                    steps.add(|d, target| (What::Slow, [target, d.log_uniform(3_000..=300_000)]));
                }
            }
            Self::LargePacketsLost => {
                steps.add(|draws, target| (What::Narrow, [target, draws.within(1..=3)]));
            }
            Self::SlowReads => {
                setup.slow_reads = shape.log_uniform(100_000..=1_000_000);
                let cache = shape.log_uniform(1..=5_000);
                setup.config.log_cache_bytes_max = usize::try_from(cache).unwrap_or_default();
                // Isolate leaders with unreplicated entries while a follower is catching up.
                steps.pause = steps.pause.min(2_000_000);
                steps.add(|draws, _| {
                    let is_cut = draws.percent(50);
                    let bits = draws.bits();
                    if is_cut { (What::Split, [bits, 0]) } else { (What::HealAll, [0; 2]) }
                });
            }
            Self::CopyOnWrite => setup.disk.copies_on_write = true,
            Self::LateAllocation => setup.disk.allocates_late = true,
            Self::TornUnreadable => setup.disk.hides_torn_sectors = true,
            Self::ForgottenDirectories => setup.disk.forgets_directories = true,
            Self::SuspendedMachines => {
                setup.config.clock_drift_ppm_max = 0;
                steps.add(|draws, target| match draws.below(3) {
                    0 => (What::Resume, [target, 0]),
                    1 => (What::Suspend, [target, 0]),
                    _ => (What::Jump, [target, draws.log_uniform(10..=20_000)]),
                });
            }
            Self::FullDisks => steps.add(fill_disk),
            Self::CarelessOperators => {
                steps.scenario.is_careless = true;
                steps.add(remove_carelessly);
            }
            Self::DisksSetBack => steps.add_often(roll_back),
            Self::DamageInChanges => steps.add(corrupt_in_change),
            Self::DamageInElections => steps.corrupt_in_elections(),
            Self::Calm => steps.end_with(Trial::Calm),
            Self::SlowLink => steps.end_with(Trial::SlowLink),
            Self::LossyElections => steps.end_with(Trial::LossyElections),
            Self::StuckLeader => steps.end_with(Trial::LargePacketsLost),
            Self::FlakyServer => steps.end_with(Trial::FlakyServer),
            Self::FullFollower => steps.end_with(Trial::FullFollower),
            Self::NeededServerRemoved => steps.end_with(Trial::NeededServerRemoved),
            Self::MixedVersions => steps.change_versions(shape.log_uniform(1..=60)),
            Self::Diverged => steps.end_with(Trial::Diverged),
            Self::Restore => steps.end_with_restore(),
            Self::Failover => steps.fail_over(Trial::Failover),
            Self::Witness => steps.add_witness(Trial::Witness),
            Self::TwoCopies => steps.add_witness(Trial::TwoCopies),
            Self::Batches => steps.add_batches(),
        }
    }
}

fn remove_carelessly(draws: &mut Draws, target: u64) -> (What, [u64; 2]) {
    match draws.below(4) {
        0 => (What::Kill, [target, 0]),
        1 => (What::Destroy, [target, 0]),
        2 => (What::Demote, [target, 0]),
        _ => (What::Remove, [target, 0]),
    }
}

fn fill_disk(draws: &mut Draws, target: u64) -> (What, [u64; 2]) {
    match draws.below(6) {
        0 => (What::Crash, [target, 0]),
        1 => (What::Start, [target, 0]),
        2 => (What::Snapshot, [target, 0]),
        _ => (What::DiskFull, [target, draws.log_uniform(1..=10_000)]),
    }
}

/// Backs up or rolls back a disk. It is usually not the leader's, because the next leader could not
/// detect the rollback.
fn roll_back(draws: &mut Draws, _: u64) -> (What, [u64; 2]) {
    let target = draws.within(1..=7);
    (if draws.percent(30) { What::BackUp } else { What::SetBack }, [target, 0])
}

fn corrupt_in_change(draws: &mut Draws, target: u64) -> (What, [u64; 2]) {
    match draws.below(6) {
        0 => (What::AddLearner, [1, 0]),
        1 => (What::Remove, [target, 0]),
        2 => (What::Replace, [target, 0]),
        3 => (What::Demote, [target, 0]),
        _ => (What::RotInChange, [target, draws.bits()]),
    }
}

/// Lower RNG keys are used elsewhere.
const FIRST_KEY: u64 = 16;

/// Adds steps to a scenario.
struct Steps<'a> {
    draws: Draws,
    /// The maximum time between two steps, in microseconds.
    pause: u64,
    scenario: &'a mut Scenario,
}

impl Steps<'_> {
    /// Ends the scenario by healing all servers and running this trial.
    const fn end_with(&mut self, trial: Trial) {
        self.scenario.trial = trial;
        self.scenario.rest = 0;
    }

    /// The checkers of versions, leases and watches do not follow a restore.
    fn end_with_restore(&mut self) {
        self.end_with(Trial::Restore);
        let setup = &mut self.scenario.setup;
        (setup.watchers, setup.lease_holders, setup.lockers) = (0, 0, 0);
        self.remove_versions();
    }

    /// Kills and restarts processes. In some runs, only a quorum recovers and the trial is skipped.
    fn fail_over(&mut self, trial: Trial) {
        self.scenario.trial = trial;
        if self.draws.percent(50) {
            self.scenario.rest = 0;
        }
        self.pause = self.pause.max(4_000_000);
        self.add(|draws, target| match draws.below(6) {
            0 => (What::Kill, [LEADER, 0]),
            1 => (What::Kill, [target, 0]),
            _ => (What::StartAll, [0; 2]),
        });
    }

    /// Uses two or four data nodes, and a witness that either bootstraps with them or joins.
    fn add_witness(&mut self, trial: Trial) {
        self.remove_versions();
        let nodes: u64 = *self.draws.pick(&[2, 3, 3, 3, 3, 3, 4, 5]);
        self.scenario.setup.nodes = nodes;
        if nodes.is_multiple_of(2) {
            let at = self.draws.millis(1_500..=2_900);
            self.scenario.steps.push(Step { at, what: What::AddLearner, args: [1, 0] });
        }
        self.fail_over(trial);
        if trial == Trial::TwoCopies {
            // Writes need both data nodes, and leases cannot expire once a disk is lost.
            self.end_with(trial);
            (self.scenario.setup.lease_holders, self.scenario.setup.lockers) = (0, 0);
        }
    }

    /// In half of the runs, a single batch can exceed the limit of uncommitted commands.
    fn add_batches(&mut self) {
        self.remove_versions();
        self.scenario.trial = Trial::Batches;
        if self.draws.percent(50) {
            let config = &mut self.scenario.setup.config;
            config.entry_bytes_max = config.entry_bytes_max.min(4_000);
            config.uncommitted_bytes_max = config.uncommitted_bytes_max.min(8_000);
        }
    }

    fn remove_versions(&mut self) {
        self.scenario.setup.has_versions = false;
        self.scenario.steps.retain(|step| !matches!(step.what, What::Upgrade | What::Downgrade));
    }

    /// Occasionally upgrades a server, or downgrades it with a probability of `back` percent.
    fn change_versions(&mut self, back: u64) {
        self.scenario.setup.has_versions = true;
        self.add(|draws, target| {
            let is_back = draws.percent(back);
            (if is_back { What::Downgrade } else { What::Upgrade }, [target, 0])
        });
    }

    /// Like [`add`](Self::add), but usually with several steps between two elections.
    fn add_often(&mut self, next: impl Fn(&mut Draws, u64) -> (What, [u64; 2])) {
        self.pause = self.pause.min(1_000_000);
        self.add(next);
    }

    /// Corrupts the logs of a candidate and one of its voters right after they vote, so that both
    /// may forget the vote before the other nodes learn of the term. After they restart, leadership
    /// is transferred to another node, or to the same candidate while it is partitioned with few
    /// peers. The original vote may arrive that late.
    fn corrupt_in_elections(&mut self) {
        let are_votes_late = self.draws.percent(50);
        let setup = &mut self.scenario.setup;
        setup.network.has_long_reordering |= are_votes_late;
        setup.network.keeps_in_flight |= are_votes_late;
        let nodes = setup.nodes.max(2);
        let hop = u64::try_from((setup.network.delay.1 + setup.sync.1).as_micros()).unwrap_or(1);
        let mut at = Duration::ZERO;
        loop {
            at += self.draws.millis(100..=2_000);
            if self.scenario.end <= at {
                break;
            }
            let candidate = self.draws.within(1..=nodes);
            let voter = 1 + (candidate + self.draws.below(nodes - 1)) % nodes;
            let apart = if self.draws.percent(70) { 1 << candidate | 1 << voter } else { 0 };
            let again = if self.draws.percent(50) { candidate } else { 0 };
            let other = self.draws.within(1..=nodes);
            let side = if again == 0 { 0 } else { 1 << candidate | 1 << other };
            let mut later = at;
            for (what, args, pause) in [
                (What::Transfer, [candidate, 0], 2 * hop),
                (What::Split, [apart, 0], 3 * hop),
                (What::RotAtEnd, [candidate, self.draws.bits()], hop),
                (What::RotAtEnd, [voter, self.draws.bits()], hop),
                (What::HealAll, [0; 2], hop),
                (What::StartAll, [0; 2], 2_000_000),
                (What::Split, [side, 0], hop),
                (What::Transfer, [again, 0], 3_000_000),
                (What::HealAll, [0; 2], 0),
            ] {
                self.scenario.steps.push(Step { at: later, what, args });
                later += Duration::from_micros(self.draws.within(0..=pause));
            }
        }
        self.scenario.steps.retain(|step| step.at < self.scenario.end);
        self.scenario.steps.sort_by_key(|step| step.at);
    }

    /// Adds the steps returned by `next` at random intervals, each with a random target node.
    fn add(&mut self, next: impl Fn(&mut Draws, u64) -> (What, [u64; 2])) {
        let mut at = Duration::ZERO;
        loop {
            at += Duration::from_micros(self.draws.log_uniform(10_000..=self.pause));
            if self.scenario.end <= at {
                break;
            }
            let any = self.draws.within(1..=self.scenario.setup.nodes + 2);
            let target = if self.draws.percent(35) { LEADER } else { any };
            let (what, args) = next(&mut self.draws, target);
            self.scenario.steps.push(Step { at, what, args });
        }
        self.scenario.steps.sort_by_key(|step| step.at);
    }
}
