//! A test harness that executes the actions of replicas manually, without clocks, threads or
//! sockets.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use kontiki::{
    Action, Answer, Bytes, Config, Entry, EntryId, Event, Index, Membership, Message, NodeId,
    Payload, ReadMode, Recovered, Replica, RequestId, Role, Term, Timestamp,
};
use kontiki_raft::{Apply, Body, LogWrite};

use super::log_model::Image;

/// The outcome of a request: an answer, or the applied entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Answer(Answer),
    Applied { at: EntryId, command: Bytes },
}

/// A message in flight.
#[derive(Clone, Debug)]
pub(crate) struct Flight {
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
    pub(crate) message: Message,
}

#[derive(Debug)]
pub(crate) struct Harness {
    pub(crate) now: Timestamp,
    pub(crate) nodes: Vec<TestNode>,
    pub(crate) flights: VecDeque<Flight>,
    /// The partitioned nodes.
    pub(crate) partitioned: BTreeSet<NodeId>,
    genesis: Arc<Membership>,
    next_request: u64,
}

#[derive(Debug)]
pub(crate) struct TestNode {
    pub(crate) replica: Replica,
    config: Config,
    pub(crate) log: Image,
    pub(crate) writes: VecDeque<LogWrite>,
    pub(crate) applies: VecDeque<(Apply, Vec<(Index, RequestId)>)>,
    pub(crate) outcomes: BTreeMap<RequestId, Vec<Outcome>>,
    /// The commands of entries that may belong to local requests, by entry ID.
    unclaimed: BTreeMap<(Index, Term), Bytes>,
    /// Whether the driver caches those commands as responses.
    keeps_responses: bool,
    /// Writes do not complete.
    pub(crate) is_disk_stalled: bool,
    /// Applies do not complete.
    pub(crate) is_machine_stalled: bool,
}

pub(crate) const ELECTION_TIMEOUT: Duration = Duration::from_millis(1000);
pub(crate) const HEARTBEAT: Duration = Duration::from_millis(100);

impl Harness {
    pub(crate) fn new(count: u64) -> Self {
        Self::tuned(count, |_| {})
    }

    pub(crate) fn tuned(count: u64, tune: impl Fn(&mut Config)) -> Self {
        let now = Timestamp(1_000_000);
        let voters = (1..=count).map(|id| (NodeId(id), format!("n{id}")));
        let genesis = Arc::new(Membership::of_voters(voters));
        let nodes = (1..=count).map(|id| {
            let mut config = Config::new(NodeId(id), 100 + id);
            config.election_timeout = ELECTION_TIMEOUT;
            config.heartbeat_interval = HEARTBEAT;
            tune(&mut config);
            let recovered = Recovered {
                memberships: vec![(EntryId::ZERO, Arc::clone(&genesis))],
                is_pristine: true,
                ..Recovered::default()
            };
            TestNode {
                replica: Replica::new(config.clone(), recovered, now)
                    .expect("the configuration is valid"),
                config,
                log: Image::default(),
                writes: VecDeque::new(),
                applies: VecDeque::new(),
                outcomes: BTreeMap::new(),
                unclaimed: BTreeMap::new(),
                keeps_responses: false,
                is_disk_stalled: false,
                is_machine_stalled: false,
            }
        });
        let nodes = nodes.collect();
        let (flights, partitioned) = (VecDeque::new(), BTreeSet::new());
        let mut harness = Self { now, nodes, flights, partitioned, genesis, next_request: 0 };
        harness.keep_responses();
        harness
    }

    /// Creates nodes whose drivers do not cache unclaimed responses.
    pub(crate) fn forgetful(count: u64) -> Self {
        let mut harness = Self::new(count);
        for node in &mut harness.nodes {
            node.keeps_responses = false;
        }
        (1..=count).for_each(|id| harness.restart(id));
        harness
    }

    fn keep_responses(&mut self) {
        for node in &mut self.nodes {
            node.keeps_responses = true;
            node.replica.keep_responses();
        }
    }

    pub(crate) fn node(&mut self, id: u64) -> &mut TestNode {
        &mut self.nodes[usize::try_from(id - 1).expect("the ID fits in a usize")]
    }

    /// Restarts a node. Its log survives and its state is lost, as with an in-memory state machine.
    pub(crate) fn restart(&mut self, id: u64) {
        let (now, genesis) = (self.now, Arc::clone(&self.genesis));
        let node = self.node(id);
        let recovered = Recovered { is_pristine: false, ..node.log.recover(&genesis, Index::ZERO) };
        node.replica = Replica::new(node.config.clone(), recovered, now)
            .expect("the recovered state is valid");
        if node.keeps_responses {
            node.replica.keep_responses();
        }
        node.unclaimed.clear();
        node.writes.clear();
        node.applies.clear();
    }

    pub(crate) fn handle(&mut self, id: u64, event: Event) {
        let now = self.now;
        self.node(id).replica.handle(now, event);
    }

    pub(crate) fn propose(
        &mut self,
        id: u64,
        command: impl Into<Bytes>,
        patience: Duration,
    ) -> RequestId {
        let request = self.queue(id, command, patience);
        self.poll(id);
        request
    }

    /// Adds a proposal to the batch of the next poll.
    pub(crate) fn queue(
        &mut self,
        id: u64,
        command: impl Into<Bytes>,
        patience: Duration,
    ) -> RequestId {
        let request = self.new_request();
        let (command, deadline) = (command.into(), self.now + patience);
        let is_session = false;
        self.handle(id, Event::Propose { id: request, command, is_session, deadline });
        request
    }

    pub(crate) fn read(&mut self, id: u64, patience: Duration) -> RequestId {
        let request = self.new_request();
        let deadline = self.now + patience;
        let mode = ReadMode::ReadIndex;
        self.handle(id, Event::Read { id: request, mode, deadline });
        self.poll(id);
        request
    }

    fn new_request(&mut self) -> RequestId {
        self.next_request += 1;
        RequestId(self.next_request)
    }

    /// Returns all outcomes of a request.
    pub(crate) fn outcomes(&mut self, id: u64, request: RequestId) -> Vec<Outcome> {
        self.node(id).outcomes.get(&request).cloned().unwrap_or_default()
    }

    /// Returns the only outcome of a request.
    pub(crate) fn outcome(&mut self, id: u64, request: RequestId) -> Outcome {
        let mut outcomes = self.outcomes(id, request);
        assert_eq!(outcomes.len(), 1, "expected exactly one outcome: {outcomes:?}");
        outcomes.remove(0)
    }

    /// Polls a node and executes or queues its actions.
    pub(crate) fn poll(&mut self, id: u64) {
        let (now, mut actions) = (self.now, Vec::new());
        self.node(id).replica.poll(now, &mut actions);
        for action in actions {
            match action {
                Action::Send(envelope) => self.send(id, envelope.to, envelope.message),
                Action::SendStored { mut envelope, range, .. } => {
                    let entries = self.node(id).log.read(&range).to_vec();
                    if let Body::AppendEntries(append) = &mut envelope.message.body {
                        append.entries = entries;
                    }
                    self.send(id, envelope.to, envelope.message);
                }
                Action::Write(write) => self.node(id).writes.push_back(write),
                Action::Apply { what, waiters } => {
                    self.node(id).applies.push_back((what, waiters));
                }
                Action::Answer { id: request, answer } => {
                    let node = self.node(id);
                    let outcome = match answer {
                        Answer::Unknown { at: Some(at) } => node.claim(at),
                        _ => None,
                    };
                    let outcomes = node.outcomes.entry(request).or_default();
                    outcomes.push(outcome.unwrap_or(Outcome::Answer(answer)));
                }
                Action::Purge { .. }
                | Action::SendSnapshot { .. }
                | Action::CancelSnapshot { .. }
                | Action::Membership(..)
                | Action::SoftState(_) => {}
            }
        }
    }

    fn send(&mut self, from: u64, to: NodeId, message: Message) {
        self.flights.push_back(Flight { from: NodeId(from), to, message });
    }

    /// Delivers one message, unless its sender or receiver is partitioned.
    pub(crate) fn deliver(&mut self, flight: Flight) {
        let Flight { from, to, message } = flight;
        // Added members are never started.
        let is_there = to.get() <= self.count();
        if is_there && !self.partitioned.contains(&from) && !self.partitioned.contains(&to) {
            self.handle(to.get(), Event::Message { from, message });
            self.poll(to.get());
        }
    }

    /// Completes a node's pending writes and applies.
    pub(crate) fn work(&mut self, id: u64) -> bool {
        let mut has_worked = false;
        while let Some(write) = self.node(id).next_write() {
            let LogWrite { batch, ticket } = write;
            self.node(id).log.write(&batch);
            self.handle(id, Event::Persisted(ticket));
            self.poll(id);
            has_worked = true;
        }
        while let Some(upto) = self.node(id).apply() {
            self.handle(id, Event::Applied { upto, durable: Index::ZERO });
            self.poll(id);
            has_worked = true;
        }
        has_worked
    }

    /// Delivers messages and completes work until all nodes are idle, without advancing time.
    pub(crate) fn settle(&mut self) {
        loop {
            let mut is_quiet = true;
            for id in 1..=self.count() {
                is_quiet &= !self.work(id);
            }
            match self.flights.pop_front() {
                Some(flight) => self.deliver(flight),
                None if is_quiet => return,
                None => {}
            }
        }
    }

    /// Advances time, and handles everything that becomes due.
    pub(crate) fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        self.settle();
        while let Some((at, id)) = self.next_deadline()
            && at <= end
        {
            self.now = self.now.max(at);
            self.handle(id, Event::Timeout);
            self.poll(id);
            self.settle();
        }
        self.now = end;
        for id in 1..=self.count() {
            self.poll(id);
        }
        self.settle();
    }

    fn next_deadline(&self) -> Option<(Timestamp, u64)> {
        let deadlines = self.nodes.iter().zip(1..);
        deadlines.filter_map(|(node, id)| Some((node.replica.next_deadline()?, id))).min()
    }

    /// Advances time until a connected node is the leader, and returns its ID.
    pub(crate) fn elect(&mut self) -> u64 {
        for _ in 0..100 {
            let leads = |id: &u64| {
                let node = &self.nodes[usize::try_from(*id - 1).expect("the ID fits in a usize")];
                let soft_state = node.replica.status().soft_state;
                soft_state.role == Role::Leader && !self.partitioned.contains(&NodeId(*id))
            };
            if let Some(leader) = (1..=self.count()).find(leads) {
                self.run_for(3 * HEARTBEAT); // announce the leader and commit its first entry
                return leader;
            }
            self.run_for(ELECTION_TIMEOUT / 2);
        }
        panic!("no leader was elected");
    }

    /// Returns the number of times that `command` occurs in a node's log.
    pub(crate) fn times_in_log(&mut self, id: u64, command: &Bytes) -> usize {
        let is_it = |entry: &&Entry| entry.payload == Payload::Command(command.clone());
        self.node(id).log.entries.iter().filter(is_it).count()
    }

    pub(crate) fn count(&self) -> u64 {
        u64::try_from(self.nodes.len()).expect("the count fits in a u64")
    }
}

impl TestNode {
    fn next_write(&mut self) -> Option<LogWrite> {
        if self.is_disk_stalled { None } else { self.writes.pop_front() }
    }

    /// Returns the cached response to the entry `at`, if any.
    fn claim(&mut self, at: EntryId) -> Option<Outcome> {
        let command = self.unclaimed.remove(&(at.index, at.term))?;
        Some(Outcome::Applied { at, command })
    }

    /// Applies the next queued batch. Returns its last index.
    pub(crate) fn apply(&mut self) -> Option<Index> {
        if self.is_machine_stalled {
            return None;
        }
        let (what, waiters) = self.applies.pop_front()?;
        let entries = match what {
            Apply::Entries(entries) => entries,
            Apply::Snapshot(meta) => {
                assert!(waiters.is_empty(), "a snapshot has no waiters");
                return Some(meta.last.index);
            }
            Apply::Stored(range) => self.log.read(&range).to_vec(),
        };
        for (index, request) in waiters {
            assert!(self.keeps_responses || request != RequestId::UNCLAIMED);
            let entry = entries.iter().find(|entry| entry.id.index == index);
            let entry = entry.expect("each waiter refers to an entry in the batch");
            let Payload::Command(command) = &entry.payload else {
                panic!("entry {} has a waiter but no command", entry.id);
            };
            if request == RequestId::UNCLAIMED {
                self.unclaimed.insert((entry.id.index, entry.id.term), command.clone());
                continue;
            }
            let outcomes = self.outcomes.entry(request).or_default();
            let too_late = Outcome::Answer(Answer::Unknown { at: Some(entry.id) });
            if !self.keeps_responses || *outcomes != [too_late] {
                outcomes.push(Outcome::Applied { at: entry.id, command: command.clone() });
            }
        }
        entries.last().map(|entry| entry.id.index)
    }
}
