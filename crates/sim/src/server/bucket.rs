//! An archive destination that fails, delays requests, loses responses, reports conflicts and corrupts
//! uploads.
//!
//! A request takes effect on the world's clock, even if its sender has crashed or given up by then.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    future::ready,
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use kontiki::Bytes;
use kontiki_server::{
    ArchiveOptions,
    archive::Archive,
    simulation::{self, BoxFuture, Destination, Environment as _},
};

use super::{
    draw::Parameters,
    executor::{Scheduler, lock},
};
use crate::Draws;

/// The longest time that a request is in flight.
const DELAY_MILLIS_MAX: u64 = 8_000;

pub(super) type Objects = BTreeMap<String, Bytes>;

/// The objects and the faults of one run.
pub(super) struct Bucket {
    pub(super) options: ArchiveOptions,
    pub(super) object_bytes: usize,
    pub(super) state: Arc<Mutex<State>>,
}

pub(super) struct State {
    objects: Objects,
    /// The latest attempt to create each object. If it was lost, it may still overtake another one.
    attempts: Objects,
    rng: Draws,
    /// The share of requests that fail or are slow. At 100, none is delivered.
    pub(super) fault_percent: u64,
    /// How many of the next objects are corrupted as they are stored, given the chance.
    pub(super) corruptions: u64,
    /// The objects that may have been corrupted.
    pub(super) corrupted: BTreeSet<String>,
    /// The timelines of an earlier cluster.
    pub(super) inherited: BTreeSet<String>,
    /// The requests in flight, with their times of arrival.
    requests: Vec<(Duration, Box<Request>)>,
    clock: Scheduler,
}

type Request = dyn FnOnce(&mut Objects) + Send;

impl State {
    /// Executes the requests that have arrived.
    fn advance(&mut self) {
        let now = self.clock.now();
        self.requests.sort_by_key(|(at, _)| *at);
        self.requests
            .extract_if(.., |(at, _)| *at <= now)
            .for_each(|(_, request)| request(&mut self.objects));
    }
}

impl Bucket {
    pub(super) fn new(mut rng: Draws, clock: Scheduler, parameters: Parameters) -> Self {
        let scarcity = parameters.scarcity;
        let mut options = ArchiveOptions::new("simulated");
        options.interval = rng.millis(100..=2_000);
        options.snapshot_interval = Duration::from_secs(*rng.pick(&[3, 10, 3_600]));
        options.retention = Duration::from_secs(*rng.pick(&[0, 2, 10, 600, 600]));
        let object_bytes =
            if scarcity.is_some() { 256 << 10 } else { *rng.pick(&[300, 2_000, 1 << 20]) };
        let state = State {
            objects: Objects::new(),
            attempts: Objects::new(),
            rng,
            fault_percent: 0,
            corruptions: 0,
            inherited: BTreeSet::new(),
            corrupted: BTreeSet::new(),
            requests: Vec::new(),
            clock,
        };
        Self { options, object_bytes, state: Arc::new(Mutex::new(state)) }
    }

    pub(super) fn intact_objects(&self) -> Objects {
        let state = lock(&self.state);
        let mut objects = state.objects.clone();
        objects.retain(|name, _| !state.corrupted.contains(name));
        objects
    }

    /// Starts with the objects of an earlier cluster.
    pub(super) fn inherit(&self, objects: Objects) {
        let mut state = lock(&self.state);
        state.inherited =
            objects.keys().filter_map(|it| Some(it.split_once('/')?.0.to_owned())).collect();
        state.objects = objects;
    }

    /// The archive as a member sees it. Without a `member`, requests succeed in no time.
    pub(super) fn archive(&self, member: Option<Scheduler>) -> Archive {
        simulation::archive(Arc::new(Connection { state: Arc::clone(&self.state), member }))
    }
}

struct Connection {
    state: Arc<Mutex<State>>,
    member: Option<Scheduler>,
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection").finish_non_exhaustive()
    }
}

impl Connection {
    fn request<T: Send + 'static>(
        &self,
        execute: impl FnOnce(&mut Objects) -> T + Send + 'static,
    ) -> BoxFuture<'static, io::Result<T>> {
        let mut state = lock(&self.state);
        state.advance();
        let Some(member) = self.member.clone() else {
            return Box::pin(ready(Ok(execute(&mut state.objects))));
        };
        let State { rng, fault_percent, requests, clock, .. } = &mut *state;
        let is_faulty = rng.percent(*fault_percent);
        let mut delay = || {
            Duration::from_millis(
                rng.log_uniform(1..=if is_faulty { DELAY_MILLIS_MAX } else { 10 }),
            )
        };
        let (arrival, extra) = (delay(), delay());
        let (is_delivered, is_answered) = (
            !is_faulty || (*fault_percent < 100 && rng.percent(60)),
            !is_faulty || rng.percent(30),
        );
        let (sender, mut response) = tokio::sync::oneshot::channel();
        if is_delivered {
            requests.push((
                clock.now() + arrival,
                Box::new(move |objects| drop(sender.send(execute(objects)))),
            ));
        }
        // The factor covers the drift of the member's clock.
        let (wait, state) =
            (if is_answered { arrival * 3 / 2 + extra } else { extra }, Arc::clone(&self.state));
        Box::pin(async move {
            member.sleep(wait).await;
            lock(&state).advance();
            response
                .try_recv()
                .ok()
                .filter(|_| is_answered)
                .ok_or_else(|| io::ErrorKind::TimedOut.into())
        })
    }
}

impl Destination for Connection {
    fn create(&self, name: &str, mut content: Bytes) -> BoxFuture<'static, io::Result<bool>> {
        let name = name.to_owned();
        let mut state = lock(&self.state);
        let earlier =
            state.attempts.insert(name.clone(), content.clone()).filter(|_| state.rng.percent(70));
        let fault_percent = state.fault_percent;
        let is_conflict = state.rng.percent(fault_percent / 2);
        let is_corrupted = 0 < state.corruptions && !content.is_empty() && state.rng.percent(30);
        if is_corrupted {
            state.corruptions -= 1;
            state.corrupted.insert(name.clone());
            content.truncate(content.len() - 1);
        }
        drop(state);
        self.request(move |objects| {
            if is_conflict {
                return false;
            }
            if let Some(earlier) = earlier {
                objects.entry(name.clone()).or_insert(earlier);
            }
            !objects.contains_key(&name) && objects.insert(name, content).is_none()
        })
    }

    fn get(&self, name: &str) -> BoxFuture<'static, io::Result<Option<Bytes>>> {
        let name = name.to_owned();
        self.request(move |objects| objects.get(&name).cloned())
    }

    fn list(&self, dir: &str) -> BoxFuture<'static, io::Result<Vec<String>>> {
        let prefix = format!("{dir}/");
        self.request(move |objects| {
            objects
                .keys()
                .rev()
                .filter_map(|it| it.strip_prefix(&prefix))
                .map(str::to_owned)
                .collect()
        })
    }

    fn directories(&self) -> BoxFuture<'static, io::Result<Vec<String>>> {
        self.request(|objects| {
            let dirs: BTreeSet<_> =
                objects.keys().filter_map(|it| Some(it.split_once('/')?.0)).collect();
            dirs.into_iter().rev().map(str::to_owned).collect()
        })
    }

    fn delete(&self, mut names: Vec<String>) -> BoxFuture<'static, io::Result<()>> {
        // A bulk deletion is not atomic.
        let [first, second] = [names.split_off(names.len() / 2), names].map(|names| {
            self.request(move |objects| objects.retain(|name, _| !names.contains(name)))
        });
        Box::pin(async move { first.await.and(second.await) })
    }
}
