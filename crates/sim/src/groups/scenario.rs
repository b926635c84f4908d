//! The settings and steps of a run with many groups, and their text format.
//!
//! ```text
//! kontiki groups scenario 1
//! set seed 17
//! set hosts 4
//! at 1500000 crash 2
//! steady 250000 move 2 1
//! idle 0 cut 1 3
//! ```

use std::{fmt, ops::RangeInclusive, str::FromStr, time::Duration};

use crate::scenario::NoScenario;

const HEADING: &str = "kontiki groups scenario 1";

/// A run with many groups. It can be saved with [`Display`](fmt::Display) and parsed again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scenario {
    pub(super) settings: Settings,
    pub(super) steps: Vec<Step>,
}

macro_rules! settings {
    ($($(#[$doc:meta])* $name:ident: $range:expr,)*) => {
        /// The parameters of a run. A setting that the text omits has its lowest value.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(super) struct Settings { $($(#[$doc])* pub(super) $name: u64,)* }

        impl Default for Settings {
            fn default() -> Self {
                Self { $($name: *RangeInclusive::<u64>::start(&($range)),)* }
            }
        }

        impl Settings {
            fn values(&self) -> Vec<(&'static str, u64)> {
                vec![$((stringify!($name), self.$name),)*]
            }

            fn set(&mut self, name: &str, value: u64) -> Option<()> {
                match name {
                    $(stringify!($name) => ($range).contains(&value).then(|| self.$name = value),)*
                    _ => None,
                }
            }
        }
    };
}

const HOUR_MICROS: u64 = 3_600_000_000;

settings! {
    seed: 0..=u64::MAX,
    /// The group that traces show.
    focus: 1..=u64::MAX,
    hosts: 3..=7,
    /// The number of groups that are created at the start.
    groups: 1..=24,
    /// The duration of the phase with transient faults.
    fault_micros: 0..=HOUR_MICROS,
    /// The least duration of the phase with permanent faults.
    steady_micros: 0..=HOUR_MICROS,
    clients: 0..=100,
    operators: 0..=100,
    /// The clients whose batches have deadlines and cancellations.
    batch_clients: 0..=100,
    command_bytes: 8..=1 << 20,
    /// The bytes per second that are written to the busy group.
    busy_rate: 0..=1 << 24,
    /// The largest command that the steady load writes to any other group.
    quiet_bytes: 8..=1 << 20,
    snapshot_after_bytes: 1..=u64::MAX,
    keep_bytes: 0..=2_000,
    slow_follower_bytes: 2_000..=u64::MAX,
    purge_entries: 1..=1 << 20,
    log_bytes_max: 1 << 16..=1 << 40,
    memory_budget: 1..=1 << 30,
    cache_bytes: 1..=1 << 30,
    queue_bytes: 1_000..=1 << 30,
    /// In bytes per second. Zero is unlimited, also for the disk's bandwidth and capacity.
    link_bandwidth: 0..=1 << 40,
    disk_bandwidth: 0..=1 << 40,
    disk_capacity: 0..=1 << 40,
    /// Whether disks may copy on write or allocate late.
    disk_quirks: 0..=1,
    apply_threads: 2..=64,
    /// The longest time that a state machine takes to open or to apply a batch.
    job_micros: 0..=1_000_000,
    /// The time that the slow group takes to apply a batch.
    slow_apply_micros: 0..=1_000_000,
    /// The size of the large groups' snapshots, and the time to write or restore one.
    snapshot_bytes: 0..=1 << 26,
    snapshot_micros: 0..=HOUR_MICROS,
    lease_reads: 0..=1,
    /// The largest deviation of a clock's rate.
    clock_drift_ppm: 0..=100_000,
    /// Whether the peers of a killed process get evidence of its exit.
    exit_evidence: 0..=1,
    /// The percentage of the operators' groups that are created with a witness.
    witness_percent: 0..=100,
}

/// The part of a run that a step belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    /// Transient faults. Only safety and memory bounds are checked.
    Faults,
    /// Permanent faults that spare a quorum, under continuous load.
    Steady,
    /// The load has ended, and the permanent faults remain.
    Idle,
}

const PHASES: [(Phase, &str); 3] =
    [(Phase::Faults, "at"), (Phase::Steady, "steady"), (Phase::Idle, "idle")];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Step {
    pub(super) phase: Phase,
    /// The time since the start of the phase.
    pub(super) at: Duration,
    pub(super) action: Action,
    pub(super) args: [u32; 2],
}

macro_rules! actions {
    ($($(#[$doc:meta])* $name:ident $word:literal $count:literal,)*) => {
        /// A fault or an operator's request. Host numbers wrap around.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(super) enum Action { $($(#[$doc])* $name,)* }

        /// Each action with its keyword and its number of arguments.
        const ACTIONS: &[(Action, &str, usize)] = &[$((Action::$name, $word, $count),)*];
    };
}

actions! {
    /// Starts the stopped hosts in a bit mask.
    Start "start" 1,
    /// Ends all transient faults of the network, the disks and the threads.
    Heal "heal" 0,
    Kill "kill" 1,
    /// Reports the exit of a host to the hosts in a bit mask, although it may be running.
    FalseExit "false-exit" 2,
    Crash "crash" 1,
    CrashAll "crash-all" 0,
    /// Cuts a host's power after a number of disk operations.
    CrashInWrite "crash-in-write" 2,
    /// Cuts a host's power and starts it again immediately.
    Restart "restart" 1,
    /// Fails a host's disk after a number of operations.
    DiskFails "disk-fails" 2,
    /// Cuts a host's power and corrupts a file. The second argument is a seed.
    Corrupt "corrupt" 2,
    /// Drops a host's frames to the hosts in a bit mask.
    Mute "mute" 2,
    /// Drops a host's frames from the hosts in a bit mask.
    Deafen "deafen" 2,
    /// Drops the frames between a host and the hosts in a bit mask.
    Isolate "isolate" 2,
    /// Drops the frames between two hosts.
    Cut "cut" 2,
    /// Sets the percentage of lost frames.
    Loss "loss" 1,
    /// Sets the percentage of duplicated frames.
    Duplicates "duplicates" 1,
    /// Sets the jitter of frames, in milliseconds.
    Latency "latency" 1,
    /// Limits a host's links to a number of bytes per second.
    SlowLinks "slow-links" 2,
    /// Freezes a host for a number of milliseconds.
    Pause "pause" 2,
    /// Stalls a host's log thread for a number of milliseconds.
    Stall "stall" 2,
    /// Makes every access to a host's disk hang.
    HangDisk "hang-disk" 1,
    /// Delays each job by up to a number of milliseconds.
    SlowJobs "slow-jobs" 1,
    /// Limits a host's free space to a number of bytes.
    DiskFull "disk-full" 2,
    /// Limits every host's free space to a number of bytes.
    FillDisks "fill-disks" 1,
    /// Like `DiskFull`, but the host must still serve reads and take part in deletions.
    FillDisk "fill-disk" 2,
    /// Blocks a host's state machine of a group.
    Block "block" 2,
    /// Shuts down a host's replica of a group, and does not reopen it.
    Stop "stop" 2,
    /// Makes a host write snapshots of the large groups that take an hour.
    HangSnapshots "hang-snapshots" 1,
    /// Makes the snapshots of all groups a number of bytes large.
    GrowSnapshots "grow-snapshots" 1,
    /// Writes a number of further bytes per second to the busy group.
    Overload "overload" 1,
    /// Moves a replica of a group to a healthy host. The second argument selects the replica.
    Move "move" 2,
    /// Creates a group on a host.
    Create "create" 1,
    /// Deletes a group.
    Delete "delete" 1,
}

impl Settings {
    /// The time to write, read, send, write and restore a large snapshot on idle hosts.
    pub(super) fn copy_micros(&self) -> u64 {
        let micros_at = |rate| (self.snapshot_bytes * 1_000_000).checked_div(rate).unwrap_or(0);
        let io_micros = micros_at(self.link_bandwidth) + 4 * micros_at(self.disk_bandwidth);
        2 * self.snapshot_micros + io_micros
    }
}

impl Scenario {
    /// Returns the number of faults and operator requests.
    #[must_use]
    pub fn step_count(&self) -> usize {
        self.steps.len()
    }

    /// Returns whether `text` has the heading of this format.
    #[must_use]
    pub fn is_format_of(text: &str) -> bool {
        lines(text).next().is_some_and(|(_, line)| line == HEADING)
    }

    /// Makes traces show the first group that a failure message names, if any.
    pub(super) fn focus_on(&mut self, failure: &str) {
        let number = |text: &str| text.split(|it: char| !it.is_ascii_digit()).next()?.parse().ok();
        if let Some(group) = failure.split("group ").skip(1).find_map(number) {
            self.settings.set("focus", group);
        }
    }

    fn read_line(&mut self, line: &str) -> Option<()> {
        let mut words = line.split_whitespace();
        match words.next()? {
            "set" => {
                self.settings.set(&words.next()?.replace('-', "_"), words.next()?.parse().ok()?)?;
            }
            first => {
                let &(phase, _) = PHASES.iter().find(|(_, word)| *word == first)?;
                let micros = words.next()?.parse().ok().filter(|it| *it <= HOUR_MICROS)?;
                let name = words.next()?;
                let &(action, _, count) = ACTIONS.iter().find(|(_, word, _)| *word == name)?;
                let mut args = [0; 2];
                for arg in &mut args[..count] {
                    *arg = words.next()?.parse().ok()?;
                }
                self.steps.push(Step { phase, at: Duration::from_micros(micros), action, args });
            }
        }
        words.next().is_none().then_some(())
    }
}

/// Returns the numbered lines without comments and blank lines.
fn lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let content = text.lines().map(|line| line.split('#').next().unwrap_or_default().trim());
    (1..).zip(content).filter(|(_, line)| !line.is_empty())
}

impl FromStr for Scenario {
    type Err = NoScenario;

    fn from_str(text: &str) -> Result<Self, NoScenario> {
        let mut scenario = Self { settings: Settings::default(), steps: Vec::new() };
        let invalid = |(line, text): (usize, &str)| NoScenario { line, text: text.to_owned() };
        if !Self::is_format_of(text) {
            return Err(invalid(lines(text).next().unwrap_or((1, ""))));
        }
        for line in lines(text).skip(1) {
            scenario.read_line(line.1).ok_or_else(|| invalid(line))?;
        }
        Ok(scenario)
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{HEADING}")?;
        for (name, value) in self.settings.values() {
            writeln!(f, "set {} {value}", name.replace('_', "-"))?;
        }
        self.steps.iter().try_for_each(|step| writeln!(f, "{step}"))
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (_, phase) = PHASES.iter().find(|(it, _)| *it == self.phase).ok_or(fmt::Error)?;
        let (_, word, count) = ACTIONS.iter().find(|it| it.0 == self.action).ok_or(fmt::Error)?;
        write!(f, "{phase} {} {word}", self.at.as_micros())?;
        self.args[..*count].iter().try_for_each(|arg| write!(f, " {arg}"))
    }
}
