//! Clients that watch the store and move between nodes. Each write must arrive once, in order.
//!
//! Clients poll at random times, so slow ones fall out of the event buffer and read from disk. When
//! a node crashes, pauses or installs a snapshot, its clients resume on another one. Events are
//! compared with the reference model, and must be complete after the faults end.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use kontiki_raft::NodeId;
use kontiki_store::{
    Bytes, MissedEvents, StoreError, Told, WatchEvent, WatchRequest, WatchStream, WatcherId,
};

use crate::{
    kernel::{Dice, Draws, Stream},
    report::trace::{Failure, Note},
    workload::keys::{WatchedKeys, guard_key, value_key},
    world::{
        Checked, World,
        clients::leases::{LEASED, LEASED_KEYS},
        kv::Kv,
        place,
    },
};

/// All watch clients.
#[derive(Debug)]
pub(crate) struct Watchers {
    clients: Vec<Client>,
    pub(crate) counts: Counts,
}

/// Statistics of the watch clients.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counts {
    pub(crate) events: u64,
    pub(crate) read_on: u64,
    pub(crate) moved: u64,
    pub(crate) refused: u64,
}

fn draw_keys(draws: &mut Draws) -> WatchedKeys {
    let all = Bytes::from_static(b"\0");
    let (first, end) = match draws.below(6) {
        0 => (all.clone(), all),
        1 => (value_key(draws.below(3)), Bytes::new()),
        2 => (value_key(100 + draws.below(3)), Bytes::new()),
        3 => (value_key(draws.below(3)), value_key(101)),
        4 => (value_key(LEASED), value_key(LEASED + LEASED_KEYS / 2)),
        _ => (guard_key(0), value_key(2)),
    };
    WatchedKeys { first, end, wants_prev: draws.percent(50) }
}

/// One of the watchers of a client.
#[derive(Debug)]
struct Watcher {
    keys: WatchedKeys,
    /// The next expected revision, or zero before the start.
    next: i64,
}

#[derive(Debug)]
struct Client {
    number: u64,
    draws: Draws,
    /// The maximum time between polls, in microseconds.
    pause: u64,
    wake: Duration,
    watchers: Vec<Watcher>,
    session: Option<Session>,
}

/// A client's connection to a server.
#[derive(Debug)]
struct Session {
    node: NodeId,
    incarnation: u64,
    /// The node's count of installed snapshots at the last poll.
    restores: u64,
    stream: WatchStream,
    woken: Arc<AtomicBool>,
    /// The client has caught up and waits for a notification.
    is_idle: bool,
    ids: BTreeMap<WatcherId, usize>,
    /// Watchers that wait for their history to be read.
    behind: VecDeque<WatcherId>,
    /// Events that were read but not delivered yet.
    missed: Option<(WatcherId, MissedEvents)>,
}

impl Watchers {
    pub(crate) fn new(dice: Dice, count: u64) -> Self {
        let clients = (1..=count).map(|number| Client::new(dice, number)).collect();
        Self { clients, counts: Counts::default() }
    }
}

impl World {
    /// Polls the clients that are due.
    pub(crate) fn poll_watchers(&mut self) -> Result<(), Failure> {
        self.with_watchers(|client, world| client.act(world))
    }

    /// Checks that every watcher has received the complete history.
    pub(crate) fn finish_watchers(&mut self) -> Result<(), Failure> {
        self.with_watchers(|client, world| client.finish(world))?;
        self.watchers.clients.clear();
        Ok(())
    }

    fn with_watchers(
        &mut self,
        mut act: impl FnMut(&mut Client, &mut Self) -> Checked,
    ) -> Result<(), Failure> {
        let mut clients = std::mem::take(&mut self.watchers.clients);
        let acted = clients.iter_mut().try_for_each(|client| act(client, self));
        self.watchers.clients = clients;
        acted.map_err(|broken| self.failure(broken))
    }

    /// The store and incarnation of a responsive node.
    fn serving(&self, id: NodeId) -> Option<(&Kv, u64)> {
        let node = self.nodes.get(place(id)).filter(|node| node.held.is_none())?;
        let process = node.process.as_ref()?;
        let kv = process.machine().kv.as_ref().filter(|kv| !kv.has_failed)?;
        Some((kv, process.incarnation))
    }
}

impl Client {
    fn new(dice: Dice, number: u64) -> Self {
        let mut draws = Draws::new(dice, Stream::Watcher, number);
        let pause = draws.log_uniform(5_000..=5_000_000);
        let count = draws.within(1..=3);
        let watchers =
            (0..count).map(|_| Watcher { keys: draw_keys(&mut draws), next: 0 }).collect();
        Self { number, draws, pause, wake: Duration::ZERO, watchers, session: None }
    }

    fn act(&mut self, world: &mut World) -> Checked {
        if world.now() < self.wake {
            return Ok(());
        }
        self.wake = world.now() + Duration::from_micros(self.draws.log_uniform(1..=self.pause));
        self.maybe_leave(world);
        if self.session.is_none() {
            let count = u64::try_from(world.node_ids().count()).unwrap_or(1);
            let id = NodeId(self.draws.within(1..=count));
            self.connect(world, id)?;
        }
        for _ in 0..self.draws.within(1..=6) {
            if !self.read(world)? {
                break;
            }
        }
        Ok(())
    }

    /// Disconnects from a stopped node, and occasionally from a running one.
    fn maybe_leave(&mut self, world: &mut World) {
        let Some(session) = &mut self.session else { return };
        let leaves = match world.serving(session.node) {
            Some((_, incarnation)) if incarnation != session.incarnation => true,
            Some((kv, _)) => {
                let is_restored = session.restores != kv.restores;
                session.restores = kv.restores;
                self.draws.percent(if is_restored { 50 } else { 3 })
            }
            None => !world.is_paused(session.node) || self.draws.percent(30),
        };
        if leaves {
            self.session = None;
        }
    }

    /// Resumes on this node if it is responsive.
    fn connect(&mut self, world: &mut World, id: NodeId) -> Checked {
        let Some((kv, incarnation)) = world.serving(id) else { return Ok(()) };
        let woken = Arc::new(AtomicBool::new(false));
        let wake = Arc::clone(&woken);
        let stream =
            kv.store().open_watch_stream(Arc::new(move || wake.store(true, Ordering::Relaxed)));
        self.session = Some(Session {
            node: id,
            incarnation,
            restores: kv.restores,
            stream,
            woken,
            is_idle: true,
            ids: BTreeMap::new(),
            behind: VecDeque::new(),
            missed: None,
        });
        world.watchers.counts.moved += u64::from(self.watchers.iter().any(|w| 0 < w.next));
        (0..self.watchers.len()).try_for_each(|at| self.watch(world, at))
    }

    /// Adds a watcher that starts at the first revision it has not seen.
    fn watch(&mut self, world: &mut World, at: usize) -> Checked {
        let Some(session) = &mut self.session else { return Ok(()) };
        let Some((kv, _)) = world.serving(session.node) else { return Ok(()) };
        let Watcher { keys, next } = &mut self.watchers[at];
        let (id, compact) = (session.node, kv.compact_revision());
        for _ in 0..2 {
            let request = WatchRequest {
                key: keys.first.clone(),
                range_end: keys.end.clone(),
                start_revision: *next,
                prev_kv: keys.wants_prev,
            };
            let is_compacted = 0 < *next && *next < compact;
            match kv.store().watch(&session.stream, &request) {
                Ok((watcher, revision)) if !is_compacted => {
                    if *next == 0 {
                        *next = revision + 1;
                    }
                    session.ids.insert(watcher, at);
                    let note = Note::Watches { node: id, client: self.number, from: *next };
                    world.note(note);
                    return Ok(());
                }
                // The client lists the keys and resumes from that revision.
                Err(StoreError::Compacted) if is_compacted => {
                    let now = kv.revision() + 1;
                    *next = if self.draws.percent(50) { compact } else { now };
                }
                Err(StoreError::Fatal(fatal)) => return world.fail_kv(id, &fatal),
                other => {
                    return Err(format!(
                        "{id} (compact revision {compact}) returned {other:?} for a watch from \
                         revision {next}"
                    ));
                }
            }
        }
        Err(format!("{id} rejected a watch from revision {next} (compact revision {compact})"))
    }

    /// Receives one notification. Returns false if there is none.
    fn read(&mut self, world: &mut World) -> Checked<bool> {
        let Some(session) = &self.session else { return Ok(false) };
        if world
            .serving(session.node)
            .is_none_or(|(_, incarnation)| incarnation != session.incarnation)
        {
            return Ok(false);
        }
        let is_history_first = self.draws.percent(50);
        Ok((is_history_first && self.read_history(world)?)
            || self.take(world)?
            || (!is_history_first && self.read_history(world)?))
    }

    fn take(&mut self, world: &mut World) -> Checked<bool> {
        let bytes_max = self.draws.log_uniform(1..=20_000);
        let Some(session) = &mut self.session else { return Ok(false) };
        if session.is_idle && !session.woken.swap(false, Ordering::Relaxed) {
            return Ok(false);
        }
        let told = session.stream.take(usize::try_from(bytes_max).unwrap_or_default());
        session.is_idle = told.is_none();
        match told {
            Some(Told::Events(watchers, events)) => {
                for watcher in watchers {
                    self.on_events(world, watcher, &events)?;
                }
            }
            Some(Told::Behind(watcher)) => session.behind.push_back(watcher),
            None => {
                self.on_progress(world)?;
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Reads or delivers a watcher's missed events.
    fn read_history(&mut self, world: &mut World) -> Checked<bool> {
        let bytes_max = self.draws.log_uniform(1..=20_000);
        let Some(session) = &mut self.session else { return Ok(false) };
        if let Some((watcher, missed)) = session.missed.take() {
            session.stream.go_on(watcher, &missed);
            self.on_events(world, watcher, &missed.events)?;
            return Ok(true);
        }
        let Some(watcher) = session.behind.pop_front() else { return Ok(false) };
        let Some((kv, _)) = world.serving(session.node) else { return Ok(false) };
        match kv.store().read_missed(watcher, usize::try_from(bytes_max).unwrap_or_default()) {
            Ok(missed) => {
                session.missed = Some((watcher, missed));
                world.watchers.counts.read_on += 1;
            }
            Err(StoreError::Compacted) => {
                let (id, compact) = (session.node, kv.compact_revision());
                let Some(at) = session.ids.remove(&watcher) else { return Ok(true) };
                let next = self.watchers[at].next;
                if compact <= next {
                    return Err(format!(
                        "{id} canceled a watch at revision {next} as compacted, but its compact \
                         revision is {compact}"
                    ));
                }
                session.stream.unwatch(watcher);
                world.watchers.counts.refused += 1;
                self.watch(world, at)?;
            }
            Err(StoreError::Fatal(fatal)) => world.fail_kv(session.node, &fatal)?,
            Err(other) => return Err(format!("cannot read the history for a watcher: {other}")),
        }
        Ok(true)
    }

    /// Checks delivered events.
    fn on_events(
        &mut self,
        world: &mut World,
        watcher: WatcherId,
        events: &[Arc<WatchEvent>],
    ) -> Checked {
        let Some(session) = &self.session else { return Ok(()) };
        let Some((kv, _)) = world.serving(session.node) else { return Ok(()) };
        let Some(&at) = session.ids.get(&watcher) else { return Ok(()) };
        let Watcher { keys, next } = &mut self.watchers[at];
        let upto = world.model.assert_delivered(keys, (*next, kv.compact_revision()), events)?;
        *next = upto + 1;
        world.watchers.counts.events += u64::try_from(events.len()).unwrap_or_default();
        world.note(Note::Told { node: session.node, client: self.number, upto });
        Ok(())
    }

    /// Checks a progress notification.
    fn on_progress(&mut self, world: &World) -> Checked {
        let takes_note = self.draws.percent(50);
        let Some(session) = &self.session else { return Ok(()) };
        let Some(upto) = session.stream.synced() else { return Ok(()) };
        for &at in session.ids.values() {
            let Watcher { keys, next } = &mut self.watchers[at];
            world.model.assert_nothing_between(keys, (*next, upto))?;
            if takes_note {
                *next = (upto + 1).max(*next);
            }
        }
        Ok(())
    }

    /// Receives all remaining events, on another node if necessary.
    fn finish(&mut self, world: &mut World) -> Checked {
        let has_all = |world: &World, id: NodeId| {
            world.serving(id).is_some()
                && world.status(id).is_some_and(|status| status.applied == world.committed_index())
        };
        self.maybe_leave(world);
        if self.session.as_ref().is_none_or(|session| !has_all(world, session.node)) {
            let Some(id) = world.node_ids().find(|&id| has_all(world, id)) else { return Ok(()) };
            self.connect(world, id)?;
        }
        while self.read(world)? {}
        let all = |watcher: &Watcher| {
            world.model.assert_nothing_between(&watcher.keys, (watcher.next, i64::MAX))
        };
        self.watchers.iter().try_for_each(all)
    }
}
