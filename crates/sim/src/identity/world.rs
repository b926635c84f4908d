//! The machines, their disks and processes, and virtual time.

use std::{
    collections::{BTreeMap, VecDeque},
    path::Path,
    sync::Arc,
    time::Duration,
};

use kontiki::{
    Disk, Identity, LogOptions,
    clock::Timestamp,
    unstable::lifecycle::{record::Scope, seeds::Search},
};

use super::{checker::Checker, database::Database, member::Member};
use crate::{Dice, Draws, Failure, SimDisk, Stream, groups::Coverage, kernel::EventQueue};

pub(super) type Checked = Result<(), String>;

type Event = Box<dyn FnOnce(&mut World)>;

/// The number of trace lines in a failure report.
const TRACE_LINES: usize = 60;

pub(super) struct World {
    pub(super) now: Timestamp,
    pub(super) draws: Draws,
    pub(super) hosts: Vec<Host>,
    pub(super) sites: Vec<Site>,
    /// The names that resolve to another host than the one with that address.
    pub(super) stale_names: BTreeMap<Arc<str>, usize>,
    pub(super) is_slow: bool,
    /// When the last request that a slow network has held back arrives.
    pub(super) delayed_until: Timestamp,
    /// No client writes.
    pub(super) is_quiet: bool,
    pub(super) checker: Checker,
    pub(super) coverage: Coverage,
    events: EventQueue<Event>,
    trace: VecDeque<String>,
    serial: u64,
}

/// A deployment: the hosts that are meant to form one cluster.
pub(super) struct Site {
    pub(super) kind: Kind,
    pub(super) hosts: Vec<usize>,
    /// The addresses in the settings.
    pub(super) listed: Vec<String>,
    /// The cluster that the operator considers current. See [`Volume::family`].
    pub(super) family: u64,
    /// Whether that cluster stems from a rebuild.
    pub(super) is_rebuilt: bool,
    /// The number of voters in the settings of nodes with seeds, unless that is the default.
    pub(super) voters: Option<usize>,
}

/// How a site's nodes are configured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// All nodes have the same three seeds.
    Seeds,
    /// All three nodes list each other as initial members.
    Listed,
    /// The first node lists only itself, and the operator adds any others.
    Grown,
}

pub(super) struct Host {
    pub(super) site: usize,
    pub(super) address: Arc<str>,
    pub(super) token: &'static str,
    pub(super) scope: Scope,
    /// The operator has configured it to join, whatever the kind of its site.
    pub(super) joins: bool,
    /// It bootstraps as the library does: without asking its peers first, and without a delay. If it
    /// lists only itself, it adds no member.
    pub(super) is_library: bool,
    /// It lets a majority elect the first leader. Clusters of earlier releases were bootstrapped so.
    pub(super) founds_by_majority: bool,
    pub(super) is_cut_off: bool,
    /// Its log completes no write.
    pub(super) is_disk_hung: bool,
    /// How long each sync of its log takes.
    pub(super) sync_time: Duration,
    /// Its supervisor restarts it.
    pub(super) is_enabled: bool,
    pub(super) volume: Volume,
    pub(super) process: Option<Process>,
}

pub(super) struct Volume {
    pub(super) disk: SimDisk,
    pub(super) database: Database,
    /// The cluster that the volume really belongs to. Only the checker reads it.
    pub(super) family: u64,
    /// Changes whenever the log is lost.
    pub(super) serial: u64,
    pub(super) standing: Standing,
    /// A fence is durable on the disk.
    pub(super) is_fenced: bool,
    /// Its node has stopped because of its store ID.
    pub(super) was_stopped: bool,
}

/// What a volume is entitled to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    /// It must never be fenced.
    Legitimate,
    /// It may serve until it is fenced.
    Impostor,
    /// It may serve until it is fenced, and its writes are lost. It must exchange no messages.
    RolledBack,
    /// It must never serve.
    Barred,
}

pub(super) struct Process {
    pub(super) incarnation: u64,
    pub(super) stage: Stage,
}

pub(super) enum Stage {
    /// It does not respond yet.
    Starting,
    Searching(Search),
    Serving(Box<Member>),
}

/// Identifies a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pid {
    pub(super) host: usize,
    pub(super) incarnation: u64,
}

pub(super) fn data_dir() -> &'static Path {
    Path::new("/data")
}

pub(super) fn log_options(seed: u64) -> LogOptions {
    LogOptions { segment_bytes: 128 << 10, spares: 0, seed, ..LogOptions::default() }
}

impl Volume {
    pub(super) fn disk(&self) -> Arc<dyn Disk> {
        Arc::new(self.disk.clone())
    }

    /// Returns a snapshot of the volume.
    pub(super) fn fork(&self) -> Self {
        Self { disk: self.disk.fork(), database: self.database.clone(), ..*self }
    }

    pub(super) fn identity(&self) -> Option<Identity> {
        Identity::of_dir(&self.disk, data_dir()).ok().flatten()
    }
}

impl World {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            now: Timestamp(0),
            draws: Draws::new(Dice::new(seed), Stream::Scenario, 0),
            hosts: Vec::new(),
            sites: Vec::new(),
            stale_names: BTreeMap::new(),
            is_slow: false,
            delayed_until: Timestamp(0),
            is_quiet: false,
            checker: Checker::default(),
            coverage: Coverage::new(),
            events: EventQueue::default(),
            trace: VecDeque::new(),
            serial: 0,
        }
    }

    /// Returns a number that is unique in this run.
    pub(super) fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    pub(super) fn after(&mut self, delay: Duration, event: impl FnOnce(&mut Self) + 'static) {
        self.events.schedule(self.now + delay, Box::new(event));
    }

    /// Schedules an event that is dropped if the process has ended by then.
    pub(super) fn after_in(
        &mut self,
        pid: Pid,
        delay: Duration,
        event: impl FnOnce(&mut Self) + 'static,
    ) {
        self.after(delay, move |world| {
            if world.pid(pid.host) == Some(pid) {
                event(world);
            }
        });
    }

    pub(super) fn pid(&self, host: usize) -> Option<Pid> {
        self.hosts[host].process.as_ref().map(|it| Pid { host, incarnation: it.incarnation })
    }

    pub(super) fn set_stage(&mut self, host: usize, stage: Stage) {
        self.hosts[host].process.as_mut().expect("the process is running").stage = stage;
    }

    pub(super) fn member(&self, host: usize) -> Option<&Member> {
        match &self.hosts[host].process.as_ref()?.stage {
            Stage::Serving(member) => Some(member),
            Stage::Starting | Stage::Searching(_) => None,
        }
    }

    pub(super) fn member_mut(&mut self, host: usize) -> Option<&mut Member> {
        match &mut self.hosts[host].process.as_mut()?.stage {
            Stage::Serving(member) => Some(member),
            Stage::Starting | Stage::Searching(_) => None,
        }
    }

    pub(super) fn run_for(&mut self, duration: Duration) -> Checked {
        let until = self.now + duration;
        while let Some((at, event)) = self.events.pop(until) {
            self.now = at;
            event(self);
            if let Some(violation) = self.checker.violation.take() {
                return Err(violation);
            }
        }
        self.now = until;
        self.checker.violation.take().map_or(Ok(()), Err)
    }

    /// Runs until `attempt` succeeds. Its last error explains a timeout.
    pub(super) fn run_until(
        &mut self,
        seconds: u64,
        mut attempt: impl FnMut(&mut Self) -> Checked,
    ) -> Checked {
        let deadline = self.now + Duration::from_secs(seconds);
        loop {
            match attempt(self) {
                Ok(()) => return Ok(()),
                Err(why) if deadline <= self.now => {
                    return Err(format!("after {seconds} s, {why}"));
                }
                Err(_) => self.run_for(Duration::from_millis(200))?,
            }
        }
    }

    /// Counts an event, and adds it to the trace.
    pub(super) fn note(&mut self, host: usize, what: &'static str, detail: &str) {
        *self.coverage.entry(what).or_default() += 1;
        if self.trace.len() == TRACE_LINES {
            self.trace.pop_front();
        }
        let millis = self.now.get() / 1_000_000;
        self.trace
            .push_back(format!("{millis:>7} ms  {}: {what} {detail}", self.hosts[host].address));
    }

    pub(super) fn into_failure(self, what: String) -> Failure {
        Failure { what, at: Duration::from_nanos(self.now.get()), events: self.trace.into() }
    }
}
