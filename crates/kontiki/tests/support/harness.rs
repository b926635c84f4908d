//! A test harness that executes the actions of nodes manually, without clocks, threads or sockets.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io,
    sync::Arc,
    time::Duration,
};

use kontiki::{
    Bytes, Change, ChangeSet, Command, Config, Entry, EntryId, Index, Membership, NodeId, ReadMode,
    Recovered, Role, StateMachine,
    clock::Timestamp,
    protocol::{Message, Payload},
    unstable::{
        Answer, ApplyEvent, ApplyJob, LogEvent, LogJob, Node, NodeAction, NodeSettings, Position,
        Reply, RequestId, Start, StoredEvent, StoredRead,
    },
};
use kontiki_raft::{Apply, Body, Input, LogWrite, RaftCore};

use super::log_model::Image;

/// The outcome of a request: an answer, or the applied entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Answer(Answer),
    Applied { at: EntryId, command: Bytes },
}

/// Responds with the command. Commands that start with `id:` are unique.
#[derive(Debug)]
pub(crate) struct Echo;

impl StateMachine for Echo {
    type Response = Bytes;
    type Snapshot = Vec<u8>;

    fn apply(&mut self, _: Command<'_>) -> Bytes {
        unreachable!("the harness applies the entries")
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        Ok(Vec::new())
    }

    fn restore(&mut self, _: EntryId, _: &mut dyn io::Read) -> io::Result<()> {
        Ok(())
    }

    fn is_unique(command: &Bytes) -> bool {
        command.starts_with(b"id:")
    }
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
}

#[derive(Debug)]
pub(crate) struct TestNode {
    pub(crate) logic: Node<Echo, ()>,
    config: Config,
    pub(crate) log: Image,
    pub(crate) writes: VecDeque<LogWrite>,
    pub(crate) applies: VecDeque<(Apply, Vec<(Index, RequestId)>)>,
    pub(crate) outcomes: BTreeMap<RequestId, Vec<Outcome>>,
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
                logic: start(&config, recovered, now),
                config,
                log: Image::default(),
                writes: VecDeque::new(),
                applies: VecDeque::new(),
                outcomes: BTreeMap::new(),
                is_disk_stalled: false,
                is_machine_stalled: false,
            }
        });
        let nodes = nodes.collect();
        let (flights, partitioned) = (VecDeque::new(), BTreeSet::new());
        Self { now, nodes, flights, partitioned, genesis }
    }

    pub(crate) fn node(&mut self, id: u64) -> &mut TestNode {
        &mut self.nodes[usize::try_from(id - 1).expect("the ID fits in a usize")]
    }

    /// Restarts a node. Its log survives and its state is lost, as with an in-memory state machine.
    pub(crate) fn restart(&mut self, id: u64) {
        let (now, genesis) = (self.now, Arc::clone(&self.genesis));
        let node = self.node(id);
        let recovered = Recovered { is_pristine: false, ..node.log.recover(&genesis, Index::ZERO) };
        node.logic = start(&node.config, recovered, now);
        node.outcomes.clear(); // the request IDs start again
        node.writes.clear();
        node.applies.clear();
    }

    pub(crate) fn handle(&mut self, id: u64, input: Input) {
        let now = self.now;
        self.node(id).logic.handle(now, input);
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
        let deadline = self.now + patience;
        self.node(id).logic.propose((), command.into(), false, None, deadline)
    }

    pub(crate) fn read(&mut self, id: u64, patience: Duration) -> RequestId {
        let now = self.now;
        let request =
            self.node(id).logic.read_barrier(now, (), ReadMode::ReadIndex, now + patience);
        self.poll(id);
        request
    }

    pub(crate) fn change(&mut self, id: u64, change: Change, patience: Duration) -> RequestId {
        let now = self.now;
        let change = ChangeSet::one(change);
        let request = self.node(id).logic.change_membership(now, (), change, now + patience);
        self.poll(id);
        request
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
        self.node(id).logic.poll(now, &mut actions);
        for action in actions {
            let node = self.node(id);
            match action {
                NodeAction::Send(envelope) => self.send(id, envelope.to, envelope.message),
                NodeAction::ReadStored(StoredRead { mut envelope, range, .. }) => {
                    if let Body::AppendEntries(append) = &mut envelope.message.body {
                        append.entries = node.log.read(&range).to_vec();
                    }
                    node.logic.on_stored(now, StoredEvent::Send(envelope));
                    self.poll(id);
                }
                NodeAction::Log(LogJob::Write(write)) => node.writes.push_back(write),
                NodeAction::Apply(ApplyJob::Apply { what, waiters }) => {
                    node.applies.push_back((what, waiters));
                }
                NodeAction::Answer { id, answer, .. } => {
                    node.outcomes.entry(id).or_default().push(Outcome::Answer(answer));
                }
                NodeAction::Respond { id, at, reply: Reply::Response(command), .. } => {
                    node.outcomes.entry(id).or_default().push(Outcome::Applied { at, command });
                }
                NodeAction::Stop(fault) => panic!("n{id} has stopped: {fault}"),
                _ => {}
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
            self.handle(to.get(), Input::Message { from, message });
            self.poll(to.get());
        }
    }

    /// Completes a node's pending writes and applies.
    pub(crate) fn work(&mut self, id: u64) -> bool {
        let mut has_worked = false;
        while let Some(write) = self.node(id).next_write() {
            let LogWrite { batch, ticket } = write;
            self.node(id).log.write(&batch);
            let now = self.now;
            self.node(id).logic.on_log(now, LogEvent::Persisted { ticket, last: None });
            self.poll(id);
            has_worked = true;
        }
        while self.apply(id) {
            has_worked = true;
        }
        has_worked
    }

    /// Applies a node's next batch. Returns whether there was one.
    pub(crate) fn apply(&mut self, id: u64) -> bool {
        let now = self.now;
        let node = self.node(id);
        let Some(event) = node.apply() else { return false };
        node.logic.on_apply(now, event);
        self.poll(id);
        true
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
        deadlines.filter_map(|(node, id)| Some((node.logic.next_deadline()?, id))).min()
    }

    /// Advances time until a connected node is the leader, and returns its ID.
    pub(crate) fn elect(&mut self) -> u64 {
        for _ in 0..100 {
            let leads = |id: &u64| {
                let node = &self.nodes[usize::try_from(*id - 1).expect("the ID fits in a usize")];
                let soft_state = node.logic.status().soft_state;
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

    /// Applies the next queued batch.
    fn apply(&mut self) -> Option<ApplyEvent<Bytes>> {
        if self.is_machine_stalled {
            return None;
        }
        let (what, waiters) = self.applies.pop_front()?;
        let durable = Index::ZERO;
        let entries = match what {
            Apply::Entries(entries) => entries,
            Apply::Snapshot(meta) => {
                assert!(waiters.is_empty(), "a snapshot has no waiters");
                return Some(ApplyEvent::Restored { meta, durable });
            }
            Apply::Stored(range) => self.log.read(&range).to_vec(),
        };
        let responses = waiters.into_iter().map(|(index, request)| {
            let entry = entries.iter().find(|entry| entry.id.index == index);
            let entry = entry.expect("each waiter refers to an entry in the batch");
            let Payload::Command(command) = &entry.payload else {
                panic!("entry {} has a waiter but no command", entry.id);
            };
            (request, entry.id, Reply::Response(command.clone()))
        });
        let upto = entries.last()?.id.index;
        Some(ApplyEvent::Applied { upto, durable, bytes: 0, responses: responses.collect() })
    }
}

/// Starts a node with an empty state machine, and without storage for snapshots.
fn start(config: &Config, recovered: Recovered, now: Timestamp) -> Node<Echo, ()> {
    let settings = NodeSettings {
        request_timeout: 60 * ELECTION_TIMEOUT,
        can_save: false,
        snapshot_after_bytes: u64::MAX,
    };
    let position = Position { applied: EntryId::ZERO, membership: None, has_state: true };
    let start = Start { position, is_in_memory: true, newest: None };
    let core = RaftCore::new(config.clone(), recovered, now).expect("the state is valid");
    Node::new(core, start, settings, now)
}
