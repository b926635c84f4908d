//! One node's share of the callers, and its resource usage.

use std::{
    fmt,
    num::NonZeroU32,
    ops::Range,
    str::FromStr,
    thread,
    time::{Duration, Instant},
};

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use tokio::{
    runtime::Handle,
    task::{JoinHandle, spawn_blocking},
    time::timeout,
};

use crate::{
    Outcome,
    node::{Node, TIMEOUT},
    state::{self, Put},
};

/// The load on all three nodes together.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum Load {
    /// Each waits for a response before its next command. A lone caller uses the leader.
    Callers(u32),
    /// Commands per second. Their latency starts at the scheduled time, so a stall delays all of them.
    Rate(u32),
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Workload {
    pub bytes: usize,
    pub load: Load,
    pub window: Duration,
}

/// Except for `total`, the figures cover the measured window.
#[derive(Serialize, Deserialize)]
pub struct Report {
    pub total: u64,
    pub window: Duration,
    pub cpu: Duration,
    pub encodings: u64,
    pub latencies: Vec<Duration>,
}

/// A task's commands, each from its start to its response.
type Caller = JoinHandle<Outcome<Vec<Range<Instant>>>>;

pub async fn drive(node: &impl Node, id: u64, workload: Workload) -> Outcome<Report> {
    let begin = Instant::now() + workload.window / 2;
    let end = begin + workload.window;
    // A separate thread times the window, because timers on a busy runtime fire late.
    let usage = spawn_blocking(move || [begin, end].map(Usage::at));
    let callers = match workload.load {
        Load::Callers(count) => {
            let leader = node.leader().ok_or("no leader")?;
            let own = (0..count.into()).filter(|caller: &u64| (leader - 1 + caller) % 3 + 1 == id);
            own.map(|caller| repeat(node.clone(), caller, workload.bytes, end)).collect()
        }
        Load::Rate(rate) => {
            let node = node.clone();
            let interval = Duration::from_secs(3) / rate;
            spawn_blocking(move || pace(&node, interval, workload.bytes, end)).await?
        }
    };
    let [before, after] = usage.await?;
    let mut calls = Vec::new();
    for caller in callers {
        calls.extend(timeout(TIMEOUT, caller).await???);
    }
    let measured = calls.iter().filter(|call| (before.at..after.at).contains(&call.end));
    Ok(Report {
        total: calls.len() as u64,
        window: after.at - before.at,
        cpu: after.cpu - before.cpu,
        encodings: after.encodings - before.encodings,
        latencies: measured.map(|call| call.end - call.start).collect(),
    })
}

fn repeat(node: impl Node, caller: u64, bytes: usize, end: Instant) -> Caller {
    tokio::spawn(async move {
        let mut calls = Vec::new();
        let mut now = Instant::now();
        while now < end {
            node.execute(Put::new(caller + calls.len() as u64, bytes)).await?;
            let start = std::mem::replace(&mut now, Instant::now());
            calls.push(start..now);
        }
        Ok(calls)
    })
}

/// Blocks its thread, because the runtime's timers have a resolution of one millisecond.
fn pace(node: &impl Node, interval: Duration, bytes: usize, end: Instant) -> Vec<Caller> {
    let mut callers = Vec::new();
    let mut due = Instant::now();
    while due < end {
        thread::sleep(due.saturating_duration_since(Instant::now()));
        let node = node.clone();
        let key = callers.len() as u64;
        callers.push(Handle::current().spawn(async move {
            node.execute(Put::new(key, bytes)).await?;
            Ok(Vec::from_iter(Some(due..Instant::now())))
        }));
        due += interval;
    }
    callers
}

struct Usage {
    at: Instant,
    cpu: Duration,
    encodings: u64,
}

impl Usage {
    fn at(due: Instant) -> Self {
        thread::sleep(due.saturating_duration_since(Instant::now()));
        let cpu = clock_gettime(ClockId::ProcessCPUTime).try_into().expect("it is not negative");
        Self { at: Instant::now(), cpu, encodings: state::encodings() }
    }
}

impl FromStr for Load {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let load = match text.strip_suffix("/s") {
            Some(rate) => rate.parse().map(NonZeroU32::get).map(Self::Rate),
            None => text.parse().map(NonZeroU32::get).map(Self::Callers),
        };
        load.map_err(|_| "expected a number of callers, or a rate such as 3000/s")
    }
}

impl fmt::Display for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Callers(count) => write!(f, "{count}"),
            Self::Rate(rate) => write!(f, "{rate}/s"),
        }
    }
}
