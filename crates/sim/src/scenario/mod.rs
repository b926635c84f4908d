//! Scenarios: the parameters and fault schedule of a simulation run, and their text format.
//!
//! A seed is expanded into a scenario before the run starts, so that a failing scenario can be
//! minimized and saved as a regression test. The text lists the cluster's parameters and every
//! fault with its time. Remaining random decisions, such as whether to drop a message, are derived
//! from the seed and a stable key, so removing a fault does not change them.
//!
//! ```text
//! kontiki scenario 1
//! set seed 17
//! set nodes 3
//! at 1500000 isolate leader
//! at 2750000 crash 2
//! ```

mod trial;

use std::{fmt, time::Duration};

use crate::world::{Setup, machine::MachineKind};

pub use crate::world::what::What;
pub use trial::Trial;

/// The parameters and fault schedule of a simulation run.
#[derive(Clone, Debug)]
pub struct Scenario {
    /// The cluster, network and disk parameters.
    #[doc(hidden)]
    pub setup: Setup,
    /// The number of clients.
    pub clients: u64,
    /// The virtual time at which fault injection ends.
    pub end: Duration,
    /// The state of nodes outside the chosen quorum during the liveness phase: 0 for healthy, 1 for
    /// down, or 2 for running but partitioned.
    pub rest: u64,
    /// The starting offset for choosing the quorum of the liveness phase.
    pub first: u64,
    /// Whether the operator removes members without checking the health of the remaining ones.
    pub is_careless: bool,
    /// The trial to run after the faults have ended.
    #[doc(hidden)]
    pub trial: Trial,
    /// The steps, in chronological order.
    #[doc(hidden)]
    pub steps: Vec<Step>,
}

/// A fault or operator action scheduled at a given time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Step {
    /// The virtual time of the step.
    pub at: Duration,
    /// The action to perform.
    pub what: What,
    /// The action's arguments. See [`What`].
    pub args: [u64; 2],
}

/// A step argument that refers to the node that is the leader when the step runs.
pub const LEADER: u64 = u64::MAX;

/// A numeric setting of the text format: its name and accessors.
type Field = (&'static str, fn(&Scenario) -> u64, fn(&mut Scenario, u64));

macro_rules! field {
    ($name:literal, $($path:tt).+) => {
        ($name, |s| s.$($path).+.to_number(), |s, value| s.$($path).+ = Setting::from_number(value))
    };
}

const FIELDS: &[Field] = &[
    field!("seed", setup.seed),
    field!("nodes", setup.nodes),
    field!("clients", clients),
    field!("end", end),
    field!("rest", rest),
    field!("first", first),
    field!("careless", is_careless),
    (
        "trial",
        |s| s.trial as u64,
        |s, value| {
            let mut known = Trial::ALL.into_iter().chain(Trial::MODES);
            s.trial = known.find(|trial| *trial as u64 == value).unwrap_or(Trial::None);
        },
    ),
    field!("delay-min", setup.network.delay.0),
    field!("delay-max", setup.network.delay.1),
    field!("loss", setup.network.loss),
    field!("duplicates", setup.network.duplicates),
    field!("stragglers", setup.network.stragglers),
    field!("long-reordering", setup.network.has_long_reordering),
    field!("ordered", setup.network.is_ordered),
    field!("keeps-in-flight", setup.network.keeps_in_flight),
    field!("rate", setup.network.rate),
    field!("lanes", setup.network.has_lanes),
    field!("sync-min", setup.sync.0),
    field!("sync-max", setup.sync.1),
    field!("stalls", setup.stalls),
    field!("slow-reads", setup.slow_reads),
    field!("copy-on-write", setup.disk.copies_on_write),
    field!("late-allocation", setup.disk.allocates_late),
    field!("torn-unreadable", setup.disk.hides_torn_sectors),
    field!("forgets-directories", setup.disk.forgets_directories),
    field!("apply-min", setup.apply.0),
    field!("apply-max", setup.apply.1),
    (
        "durable-machine",
        |s| s.setup.machine as u64,
        |s, value| {
            s.setup.machine = match value {
                0 => MachineKind::Memory,
                1 => MachineKind::Durable,
                _ => MachineKind::Store,
            };
        },
    ),
    field!("store-segment-bytes", setup.store.segment_bytes),
    field!("store-checkpoint-bytes", setup.store.checkpoint_bytes),
    field!("store-cache-bytes", setup.store.value_cache_bytes),
    field!("store-flush-min", setup.store_flush.0),
    field!("store-flush-max", setup.store_flush.1),
    field!("clock-drift", setup.clock_drift),
    field!("timer-lateness", setup.timer_lateness),
    field!("request-timeout", setup.request_timeout),
    field!("given-back", setup.given_back),
    field!("stores", setup.has_stores),
    field!("snapshot-bytes", setup.snapshot_bytes),
    field!("chunk-bytes", setup.chunk_bytes),
    field!("chunk-damage", setup.chunk_damage),
    field!("segment-bytes", setup.log.segment_bytes),
    field!("spares", setup.log.spares),
    field!("purge-entries-min", setup.config.purge_entries_min),
    field!("log-keep-bytes", setup.config.log_keep_bytes),
    field!("log-bytes-max", setup.config.log_bytes_max),
    field!("append-bytes-max", setup.config.append_bytes_max),
    field!("inflight-messages-max", setup.config.inflight_messages_max),
    field!("inflight-bytes-max", setup.config.inflight_bytes_max),
    field!("log-cache-bytes-max", setup.config.log_cache_bytes_max),
    field!("entry-bytes-max", setup.config.entry_bytes_max),
    field!("uncommitted-bytes-max", setup.config.uncommitted_bytes_max),
    field!("unapplied-bytes-max", setup.config.unapplied_bytes_max),
    field!("pending-reads-max", setup.config.pending_reads_max),
    (
        "clock-drift-max",
        |s| s.setup.config.clock_drift_ppm_max.into(),
        |s, value| s.setup.config.clock_drift_ppm_max = u32::try_from(value).unwrap_or(0),
    ),
    field!("awaits-all-founders", setup.config.awaits_all_founders),
    field!("priorities", setup.has_priorities),
    field!("versions", setup.has_versions),
    field!("watchers", setup.watchers),
    field!("lease-holders", setup.lease_holders),
    field!("lockers", setup.lockers),
    field!("watch-bytes-max", setup.watch_bytes_max),
];

/// The type of a field, which the text format holds as a number.
trait Setting {
    fn to_number(self) -> u64;
    fn from_number(number: u64) -> Self;
}

impl Setting for u64 {
    fn to_number(self) -> u64 {
        self
    }

    fn from_number(number: u64) -> Self {
        number
    }
}

impl Setting for usize {
    fn to_number(self) -> u64 {
        u64::try_from(self).unwrap_or(u64::MAX)
    }

    fn from_number(number: u64) -> Self {
        Self::try_from(number).unwrap_or(Self::MAX)
    }
}

impl Setting for bool {
    fn to_number(self) -> u64 {
        self.into()
    }

    fn from_number(number: u64) -> Self {
        number != 0
    }
}

impl Setting for Duration {
    fn to_number(self) -> u64 {
        u64::try_from(self.as_micros()).unwrap_or(u64::MAX)
    }

    fn from_number(number: u64) -> Self {
        Self::from_micros(number)
    }
}

const HEADING: &str = "kontiki scenario 1";

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{HEADING}")?;
        for (name, get, _) in FIELDS {
            writeln!(f, "set {name} {}", get(self))?;
        }
        self.steps.iter().try_for_each(|step| writeln!(f, "{step}"))
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (word, count) = self.what.word();
        write!(f, "at {} {word}", self.at.to_number())?;
        for &arg in &self.args[..count] {
            if arg == LEADER { f.write_str(" leader")? } else { write!(f, " {arg}")? }
        }
        Ok(())
    }
}

/// The error returned when a scenario cannot be parsed.
#[doc(alias = "ParseError")]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NoScenario {
    /// The line number, starting at 1.
    pub line: usize,
    /// The text of the invalid line.
    pub text: String,
}

impl fmt::Display for NoScenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot parse scenario line {}: {}", self.line, self.text)
    }
}

impl std::error::Error for NoScenario {}

impl std::str::FromStr for Scenario {
    type Err = NoScenario;

    fn from_str(text: &str) -> Result<Self, NoScenario> {
        let mut scenario = Self {
            setup: Setup::new(0, 3),
            clients: 1,
            end: Duration::ZERO,
            rest: 0,
            first: 0,
            is_careless: false,
            trial: Trial::None,
            steps: Vec::new(),
        };
        let mut has_heading = false;
        for (at, text) in text.lines().enumerate() {
            let line = text.split('#').next().unwrap_or_default().trim();
            if line.is_empty() {
                continue;
            }
            let is_understood = if has_heading {
                scenario.read_line(line).is_some()
            } else {
                has_heading = true;
                line == HEADING
            };
            if !is_understood {
                return Err(NoScenario { line: at + 1, text: text.to_owned() });
            }
        }
        let seed = scenario.setup.seed;
        scenario.setup.log.seed = seed;
        Ok(scenario)
    }
}

impl Scenario {
    fn read_line(&mut self, line: &str) -> Option<()> {
        let mut words = line.split_whitespace();
        match words.next()? {
            "set" => {
                let name = words.next()?;
                let (_, _, set) = FIELDS.iter().find(|(known, _, _)| *known == name)?;
                set(self, words.next()?.parse().ok()?);
            }
            "at" => {
                let at = Duration::from_micros(words.next()?.parse().ok()?);
                let word = words.next()?;
                let what = *What::ALL.iter().find(|what| what.word().0 == word)?;
                let mut args = [0; 2];
                for arg in &mut args[..what.word().1] {
                    let word = words.next()?;
                    *arg = if word == "leader" { LEADER } else { word.parse().ok()? };
                }
                self.steps.push(Step { at, what, args });
            }
            _ => return None,
        }
        words.next().is_none().then_some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swarm;

    #[test]
    fn a_scenario_round_trips_through_text() {
        for seed in 1..50 {
            let text = swarm::draw(seed).to_string();
            let again: Scenario = text.parse().expect("a formatted scenario must parse");
            assert_eq!(again.to_string(), text);
        }
    }

    #[test]
    fn a_parse_error_includes_the_invalid_line() {
        let error = "kontiki scenario 1\nat 5 explode 1\n".parse::<Scenario>().unwrap_err();
        assert_eq!(error.to_string(), "cannot parse scenario line 2: at 5 explode 1");
        for line in ["set colour 3", "at 5 crash", "at 5 crash 1 2", "set seed x"] {
            assert!(format!("{HEADING}\n{line}").parse::<Scenario>().is_err(), "{line}");
        }
        assert!("something else".parse::<Scenario>().is_err());
    }
}
