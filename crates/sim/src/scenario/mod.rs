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
    ($name:literal, $($path:ident).+) => {
        ($name, |s| number(s.$($path).+), |s, value| s.$($path).+ = From::from(Number(value)))
    };
    (pair $name:literal, $at:tt, $($path:ident).+) => {
        ($name, |s| micros(s.$($path).+.$at), |s, value| {
            s.$($path).+.$at = Duration::from_micros(value);
        })
    };
}

const FIELDS: &[Field] = &[
    field!("seed", setup.seed),
    field!("nodes", setup.nodes),
    field!("clients", clients),
    ("end", |s| micros(s.end), |s, value| s.end = Duration::from_micros(value)),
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
    field!(pair "delay-min", 0, setup.network.delay),
    field!(pair "delay-max", 1, setup.network.delay),
    field!("loss", setup.network.loss),
    field!("duplicates", setup.network.duplicates),
    field!("stragglers", setup.network.stragglers),
    field!("long-reordering", setup.network.has_long_reordering),
    field!("ordered", setup.network.is_ordered),
    field!("keeps-in-flight", setup.network.keeps_in_flight),
    field!("rate", setup.network.rate),
    field!("lanes", setup.network.has_lanes),
    field!(pair "sync-min", 0, setup.sync),
    field!(pair "sync-max", 1, setup.sync),
    field!("stalls", setup.stalls),
    field!("slow-reads", setup.slow_reads),
    field!("copy-on-write", setup.disk.copies_on_write),
    field!("late-allocation", setup.disk.allocates_late),
    field!("torn-unreadable", setup.disk.hides_torn_sectors),
    field!("forgets-directories", setup.disk.forgets_directories),
    field!(pair "apply-min", 0, setup.apply),
    field!(pair "apply-max", 1, setup.apply),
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
    field!(pair "store-flush-min", 0, setup.store_flush),
    field!(pair "store-flush-max", 1, setup.store_flush),
    field!("clock-drift", setup.clock_drift),
    (
        "timer-lateness",
        |s| micros(s.setup.timer_lateness),
        |s, value| s.setup.timer_lateness = Duration::from_micros(value),
    ),
    (
        "request-timeout",
        |s| micros(s.setup.request_timeout),
        |s, value| s.setup.request_timeout = Duration::from_micros(value),
    ),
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

/// A parsed number, before conversion to the type of its field.
struct Number(u64);

impl From<Number> for u64 {
    fn from(number: Number) -> Self {
        number.0
    }
}
impl From<Number> for usize {
    fn from(number: Number) -> Self {
        Self::try_from(number.0).unwrap_or(Self::MAX)
    }
}
impl From<Number> for bool {
    fn from(number: Number) -> Self {
        number.0 != 0
    }
}

fn number<T: Into<Plain>>(value: T) -> u64 {
    value.into().0
}

struct Plain(u64);

impl From<u64> for Plain {
    fn from(value: u64) -> Self {
        Self(value)
    }
}
impl From<usize> for Plain {
    fn from(value: usize) -> Self {
        Self(u64::try_from(value).unwrap_or(u64::MAX))
    }
}
impl From<bool> for Plain {
    fn from(value: bool) -> Self {
        Self(value.into())
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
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
        write!(f, "at {} {word}", micros(self.at))?;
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
