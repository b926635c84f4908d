//! The clients of parts 3A and 3B, and checks on the results that they observe.
//!
//! Each clerk has a session. An operation keeps its sequence number across retries, so an append
//! takes effect exactly once (thesis §6.3). A clerk sends a request to one server, waits, and then
//! tries the next. Its requests and responses are delayed like peer messages, and an unreliable
//! network drops 10% of them.

use std::{collections::BTreeMap, time::Duration};

use kontiki_raft::{Bytes, NodeId};

use super::lab::{Done, Lab};
use crate::{
    check::requests::Outcome,
    kernel::{Dice, Draws, Stream},
    workload::command::{Action, Stamp},
};

/// How long a clerk waits for a response before it tries another server.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(600);

/// An operation that a clerk requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Call {
    Put { key: u64, value: String },
    Append { key: u64, value: String },
    Get { key: u64 },
}

/// An operation that has completed or whose outcome is unknown.
#[derive(Clone, Debug)]
pub(crate) struct Finished {
    pub(crate) call: Call,
    pub(crate) start: Duration,
    /// `None` if the outcome is unknown.
    pub(crate) end: Option<Duration>,
    /// The value that a get returned.
    pub(crate) found: Option<String>,
}

/// A client.
#[derive(Debug)]
pub(crate) struct Clerk {
    session: u64,
    /// The servers that the clerk can reach.
    servers: Vec<NodeId>,
    /// The index in `servers` of the server to try next.
    preferred: usize,
    sequence: u64,
    draws: Draws,
    open: Option<Open>,
    pub(crate) history: Vec<Finished>,
}

/// An operation in progress.
#[derive(Debug)]
struct Open {
    call: Call,
    start: Duration,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    /// The request arrives at `server` at time `at`.
    Asks { at: Duration, server: NodeId },
    /// The server has the request. Without a response by `until`, the clerk tries another server.
    Waits { request: u64, until: Duration },
    /// The response is in flight.
    Returns { at: Duration, found: Option<String> },
    /// This attempt has failed. The clerk retries at `until`.
    Idles { until: Duration },
}

impl Clerk {
    /// Creates a client that can reach `servers`. `number` must be unique within the lab.
    pub(crate) fn new(lab: &Lab, number: u64, servers: Vec<NodeId>) -> Self {
        let mut draws = Draws::new(Dice::new(lab.world.setup.seed), Stream::Client, number);
        let preferred = usize::try_from(draws.below(64)).unwrap_or_default();
        Self {
            session: number,
            servers,
            preferred,
            sequence: 0,
            draws,
            open: None,
            history: Vec::new(),
        }
    }

    pub(crate) fn number(&self) -> u64 {
        self.session
    }

    /// Replaces the set of reachable servers.
    pub(crate) fn connect(&mut self, servers: Vec<NodeId>) {
        self.servers = servers;
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.open.is_none()
    }

    /// Returns the most recently finished operation.
    pub(crate) fn last(&self) -> Option<&Finished> {
        self.history.last()
    }

    pub(crate) fn draws(&mut self) -> &mut Draws {
        &mut self.draws
    }

    /// Starts an operation. The clerk must be idle.
    pub(crate) fn begin(&mut self, lab: &Lab, call: Call) {
        if !matches!(call, Call::Get { .. }) {
            self.sequence += 1;
        }
        let now = lab.world.now();
        let stage = self.ask(lab);
        self.open = Some(Open { call, start: now, stage });
    }

    fn ask(&mut self, lab: &Lab) -> Stage {
        let now = lab.world.now();
        let (delay, is_lost) = self.travel(lab);
        let server = self.servers[self.preferred % self.servers.len()];
        if is_lost {
            return Stage::Idles { until: now + RESPONSE_TIMEOUT };
        }
        Stage::Asks { at: now + delay, server }
    }

    fn travel(&mut self, lab: &Lab) -> (Duration, bool) {
        let network = lab.world.network();
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let delay = self.draws.within(micros(network.delay.0)..=micros(network.delay.1));
        (Duration::from_micros(delay), self.draws.below(1_000_000) < network.loss)
    }

    /// Advances the current operation as far as possible. Returns when to call this again.
    pub(crate) fn step(&mut self, lab: &mut Lab) -> Done<Option<Duration>> {
        let now = lab.world.now();
        while let Some(mut open) = self.open.take() {
            let (next, wake) = match open.stage {
                Stage::Asks { at, .. } | Stage::Idles { until: at } | Stage::Returns { at, .. }
                    if now < at =>
                {
                    (open.stage, Some(at))
                }
                Stage::Asks { server, .. } => {
                    let request = self.send(lab, server, &open.call)?;
                    (Stage::Waits { request, until: now + RESPONSE_TIMEOUT }, None)
                }
                Stage::Waits { request, until } => self.poll(lab, request, until),
                Stage::Idles { .. } => {
                    self.preferred += 1;
                    (self.ask(lab), None)
                }
                Stage::Returns { found, .. } => {
                    let Open { call, start, .. } = open;
                    self.history.push(Finished { call, start, end: Some(now), found });
                    return Ok(None);
                }
            };
            open.stage = next;
            self.open = Some(open);
            if wake.is_some() {
                return Ok(wake);
            }
        }
        Ok(None)
    }

    fn send(&mut self, lab: &mut Lab, server: NodeId, call: &Call) -> Done<u64> {
        let stamp = Stamp { session: self.session, sequence: self.sequence };
        let bytes = |text: &String| Bytes::copy_from_slice(text.as_bytes());
        match call {
            Call::Get { key } => lab.world.read(server, *key),
            Call::Put { key, value } => {
                let action = Action::Put { key: *key, value: bytes(value) };
                lab.world.call(server, action, Some(stamp))
            }
            Call::Append { key, value } => {
                let action = Action::Append { key: *key, value: bytes(value) };
                lab.world.call(server, action, Some(stamp))
            }
        }
    }

    /// Polls for the server's response.
    fn poll(&mut self, lab: &Lab, request: u64, until: Duration) -> (Stage, Option<Duration>) {
        let now = lab.world.now();
        let found = match lab.world.request(request).and_then(|r| r.outcome.as_ref()) {
            None if now < until => {
                // The response may arrive with any event, so poll frequently.
                return (Stage::Waits { request, until }, Some(until.min(now + POLL_INTERVAL)));
            }
            Some((_, Outcome::Applied(_))) => None,
            // The session is open, so the operation itself can be sent.
            Some((_, Outcome::Opened(_))) => return (self.ask(lab), None),
            Some((_, Outcome::Read(found))) => {
                found.as_ref().map(|bytes| String::from_utf8_lossy(bytes).into_owned())
            }
            // The request timed out or failed. Try the next server.
            None | Some(_) => return (Stage::Idles { until: now + RETRY_BACKOFF }, None),
        };
        let (delay, is_lost) = self.travel(lab);
        if is_lost {
            return (Stage::Idles { until: now + RESPONSE_TIMEOUT }, None);
        }
        // Send the next request directly to the leader that this server knows.
        if let Some(leader) = self.leader_hint(lab)
            && let Some(place) = self.servers.iter().position(|&server| server == leader)
        {
            self.preferred = place;
        }
        (Stage::Returns { at: now + delay, found }, None)
    }

    fn leader_hint(&self, lab: &Lab) -> Option<NodeId> {
        let server = self.servers[self.preferred % self.servers.len()];
        lab.world.status(server)?.leader
    }
}

/// The interval at which a clerk polls for its response.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The delay before a clerk tries another server.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

/// Runs the simulation and the clerks until `end`. `idle` supplies the next operation, if any, for
/// an idle clerk.
pub(crate) fn run_until(
    lab: &mut Lab,
    clerks: &mut [Clerk],
    end: Duration,
    mut idle: impl FnMut(&mut Lab, &mut Clerk) -> Done<Option<Call>>,
) -> Done {
    while lab.world.now() < end {
        let mut wake = end;
        for clerk in &mut *clerks {
            if clerk.is_idle()
                && let Some(call) = idle(lab, clerk)?
            {
                clerk.begin(lab, call);
            }
            if let Some(at) = clerk.step(lab)? {
                wake = wake.min(at);
            } else if clerk.is_idle() {
                wake = wake.min(lab.world.now() + POLL_INTERVAL);
            }
        }
        lab.sleep(wake.saturating_sub(lab.world.now()))?;
    }
    Ok(())
}

/// Runs the simulation for at most `time`, until all clerks are idle. Returns whether they are.
pub(crate) fn finish(lab: &mut Lab, clerks: &mut [Clerk], time: Duration) -> Done<bool> {
    let end = lab.world.now() + time;
    while lab.world.now() < end && clerks.iter().any(|clerk| !clerk.is_idle()) {
        let until = end.min(lab.world.now() + 5 * POLL_INTERVAL);
        run_until(lab, clerks, until, |_, _| Ok(None))?;
    }
    Ok(clerks.iter().all(Clerk::is_idle))
}

/// Runs one operation to completion.
pub(crate) fn call(lab: &mut Lab, clerk: &mut Clerk, what: &Call) -> Done<Option<String>> {
    const LONGEST: Duration = Duration::from_secs(60);
    clerk.begin(lab, what.clone());
    if !finish(lab, std::slice::from_mut(clerk), LONGEST)? {
        return Err(lab.failure(format!("{what:?} did not complete within a minute")));
    }
    Ok(clerk.last().and_then(|finished| finished.found.clone()))
}

pub(crate) fn put(lab: &mut Lab, clerk: &mut Clerk, key: u64, value: &str) -> Done {
    call(lab, clerk, &Call::Put { key, value: value.to_owned() }).map(|_| ())
}

pub(crate) fn append(lab: &mut Lab, clerk: &mut Clerk, key: u64, value: &str) -> Done {
    call(lab, clerk, &Call::Append { key, value: value.to_owned() }).map(|_| ())
}

pub(crate) fn get(lab: &mut Lab, clerk: &mut Clerk, key: u64) -> Done<String> {
    Ok(call(lab, clerk, &Call::Get { key })?.unwrap_or_default())
}

/// Checks that a get returns `expected`.
pub(crate) fn check(lab: &mut Lab, clerk: &mut Clerk, key: u64, expected: &str) -> Done {
    let found = get(lab, clerk, key)?;
    if found == expected {
        return Ok(());
    }
    Err(lab.failure(format!("key {key} has value {found:?}; expected {expected:?}")))
}

/// Checks that `value` contains each of a client's appends exactly once, in order.
pub(crate) fn check_appends(lab: &Lab, client: u64, value: &str, count: u64) -> Done {
    let mut last = None;
    for number in 0..count {
        let wanted = token(client, number);
        let at = value.find(&wanted);
        let Some(at) = at else {
            return Err(lab.failure(format!("{wanted:?} is missing from {value:?}")));
        };
        if value.rfind(&wanted) != Some(at) {
            return Err(lab.failure(format!("{wanted:?} appears twice in {value:?}")));
        }
        if last.is_some_and(|last| at <= last) {
            return Err(lab.failure(format!("{wanted:?} is out of order in {value:?}")));
        }
        last = Some(at);
    }
    Ok(())
}

/// Returns the token that a client appends, in the course's format.
pub(crate) fn token(client: u64, number: u64) -> String {
    format!("x {client} {number} y")
}

/// Checks that the clerks' history is linearizable for each key.
///
/// Appended tokens are unique, so a value identifies the preceding appends and their order. Each
/// append is therefore modeled as a write of the observed value that ends with its token. An append
/// that no get observed cannot be checked here, but the simulator's reference model has checked it
/// like all others.
pub(crate) fn check_linearizable(lab: &Lab, clerks: &[Clerk]) -> Done {
    use crate::check::linear::{self, Action as Step, Operation};
    let all = || clerks.iter().flat_map(|clerk| &clerk.history);
    let mut seen: BTreeMap<u64, Vec<&str>> = BTreeMap::new();
    for finished in all() {
        if let (Call::Get { key }, Some(found)) = (&finished.call, &finished.found) {
            seen.entry(*key).or_default().push(found);
        }
    }
    let nanos = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
    let history: Vec<Operation<u64, String>> = all()
        .filter_map(|finished| {
            let (key, action) = match &finished.call {
                Call::Get { key } if finished.end.is_some() => {
                    (*key, Step::Read(finished.found.clone()))
                }
                Call::Get { .. } => return None,
                Call::Put { key, value } => (*key, Step::Write(Some(value.clone()))),
                Call::Append { key, value } => {
                    let values = seen.get(key)?;
                    let whole = values.iter().find_map(|seen| {
                        let end = seen.find(value.as_str())? + value.len();
                        seen.get(..end)
                    })?;
                    (*key, Step::Write(Some(whole.to_owned())))
                }
            };
            let (start, end) = (nanos(finished.start), finished.end.map(nanos));
            Some(Operation { key, action, start, end })
        })
        .collect();
    linear::check(&history).map_err(|error| lab.failure(error.to_string()))
}
