//! A cluster of cores that runs in virtual time, for tests that do not inject driver faults.
//!
//! Disks are reliable, state machines are instant, and logs are not purged
//! during a run. Each test chooses the latency and loss of messages with a [`Network`].

use std::{collections::BTreeMap, ops::RangeInclusive, sync::Arc, time::Duration};

use kontiki_raft::{
    Apply, Body, Config, Effects, Entry, EntryId, Envelope, Index, Input, Membership, NodeId,
    Options, Outbound, ProposalOutcome, RaftCore, ReadId, ReadOutcome, Recovered, Role,
    SnapshotEffect, SnapshotMeta, Timestamp,
};

use crate::log_model::Image;

/// The links between the nodes.
pub(crate) trait Network {
    /// Returns the arrival time of a message that is sent at `now`, or `None` to drop it.
    fn transmit(&mut self, now: Timestamp, envelope: &Envelope) -> Option<Timestamp>;

    /// Announces the sender of the following messages.
    fn set_sender(&mut self, _: NodeId) {}

    /// Returns the arrival time of an extension.
    fn transmit_extension(&mut self, now: Timestamp, _to: NodeId) -> Option<Timestamp> {
        Some(now)
    }
}

/// Delivers every message in order, without latency.
pub(crate) struct IdealNetwork;

impl Network for IdealNetwork {
    fn transmit(&mut self, now: Timestamp, _: &Envelope) -> Option<Timestamp> {
        Some(now)
    }
}

/// Returns a membership with the voters `1..=size`.
pub(crate) fn voters(size: u64) -> Arc<Membership> {
    Arc::new(Membership::of_voters((1..=size).map(|id| (NodeId(id), id.to_string()))))
}

/// A core, its log and its state machine.
pub(crate) struct Node {
    pub(crate) core: RaftCore,
    pub(crate) log: Image,
    /// The entries that were applied during the run.
    pub(crate) applied: Vec<Entry>,
    /// Whether applied entries are reported as durable, which lets the core request purges.
    pub(crate) is_state_durable: bool,
    /// Whether the state machine reports the entries that it receives as applied.
    pub(crate) is_applying: bool,
    /// The latest purge that the core has requested.
    pub(crate) purged: Index,
    /// How long each write takes to become durable.
    pub(crate) sync_time: Duration,
    /// The read index and the completion time of each confirmed read.
    pub(crate) reads: BTreeMap<ReadId, (Index, Timestamp)>,
    /// The outcomes that the latest input with any has produced.
    pub(crate) proposals: Vec<ProposalOutcome>,
}

impl Node {
    pub(crate) fn configure(&mut self, change: impl FnOnce(&mut Options)) {
        let mut options = self.core.options();
        change(&mut options);
        self.core.set_options(options);
    }

    /// Starts a node from `recovered`, which describes `log`.
    pub(crate) fn recover(
        config: Config,
        recovered: Recovered,
        log: Vec<Entry>,
        now: Timestamp,
    ) -> Self {
        Self::new(RaftCore::new(config, recovered, now).expect("the state is valid"), log)
    }

    pub(crate) fn new(core: RaftCore, entries: Vec<Entry>) -> Self {
        let log = Image { start: core.status().log_start, entries, ..Image::default() };
        Self {
            core,
            log,
            applied: Vec::new(),
            is_state_durable: false,
            is_applying: true,
            purged: Index::ZERO,
            sync_time: Duration::ZERO,
            reads: BTreeMap::new(),
            proposals: Vec::new(),
        }
    }

    fn read(&self, range: &RangeInclusive<Index>, bytes_max: usize) -> Vec<Entry> {
        let (mut entries, mut bytes) = (Vec::new(), 0);
        for entry in self.log.read(range) {
            bytes += entry.byte_len();
            if bytes_max < bytes && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        entries
    }

    fn apply(&mut self, apply: Apply) -> Input {
        let (upto, entries) = match apply {
            Apply::Entries(entries) => (entries.last().expect("not empty").id.index, entries),
            Apply::Stored(range) => (*range.end(), self.read(&range, usize::MAX)),
            Apply::Snapshot(meta) => (meta.last.index, Vec::new()),
        };
        self.applied.extend(entries);
        Input::Applied { upto, durable: if self.is_state_durable { upto } else { Index::ZERO } }
    }

    /// Returns the message to send, with any uncached entries read from the log.
    fn envelope(&mut self, outbound: Outbound) -> Envelope {
        match outbound {
            Outbound::Send(envelope) => envelope,
            Outbound::SendStored { mut envelope, range, bytes_max, .. } => {
                if let Body::AppendEntries(append) = &mut envelope.message.body {
                    append.entries = self.read(&range, bytes_max);
                }
                self.core.note_stored_sent(&envelope);
                envelope
            }
        }
    }

    /// Returns the oldest snapshot that reaches `at_least`.
    fn snapshot(&self, at_least: Index) -> SnapshotMeta {
        let status = self.core.status();
        let last = self
            .log
            .read(&(at_least..=at_least))
            .first()
            .map_or(status.log_start, |entry| entry.id);
        SnapshotMeta { last, membership: Arc::new(status.membership.clone()) }
    }
}

/// Inputs in flight, ordered by arrival time and then by insertion.
#[derive(Default)]
struct Queue {
    inputs: BTreeMap<(Timestamp, u64), (NodeId, Input)>,
    sequence: u64,
}

impl Queue {
    fn push(&mut self, at: Timestamp, to: NodeId, input: Input) {
        self.sequence += 1;
        self.inputs.insert((at, self.sequence), (to, input));
    }

    fn next_arrival(&self) -> Option<Timestamp> {
        self.inputs.first_key_value().map(|(&(at, _), _)| at)
    }

    fn pop_due(&mut self, now: Timestamp) -> Option<(NodeId, Input)> {
        let first = self.inputs.first_entry()?;
        (first.key().0 <= now).then(|| first.remove())
    }
}

pub(crate) struct Cluster<N> {
    pub(crate) now: Timestamp,
    /// The running nodes. Removing one crashes it.
    pub(crate) nodes: BTreeMap<NodeId, Node>,
    pub(crate) network: N,
    pub(crate) snapshots_sent: u64,
    /// How long a snapshot transfer takes.
    pub(crate) snapshot_time: Duration,
    queue: Queue,
}

impl<N: Network> Cluster<N> {
    pub(crate) fn new(nodes: impl IntoIterator<Item = Node>, network: N, now: Timestamp) -> Self {
        let nodes = nodes.into_iter().map(|node| (node.core.status().id, node)).collect();
        Self {
            now,
            nodes,
            network,
            snapshots_sent: 0,
            snapshot_time: Duration::ZERO,
            queue: Queue::default(),
        }
    }

    /// Starts the voters `1..=size` with empty logs.
    pub(crate) fn bootstrap(
        size: u64,
        config: impl Fn(NodeId) -> Config,
        network: N,
        now: Timestamp,
    ) -> Self {
        let start = |id| {
            let recovered = Recovered {
                memberships: vec![(EntryId::ZERO, voters(size))],
                is_pristine: true,
                ..Recovered::default()
            };
            Node::recover(config(NodeId(id)), recovered, Vec::new(), now)
        };
        Self::new((1..=size).map(start), network, now)
    }

    /// Returns the nodes that consider themselves the leader.
    pub(crate) fn leaders(&self) -> impl Iterator<Item = NodeId> {
        let is_leader = |node: &Node| node.core.status().soft_state.role == Role::Leader;
        self.nodes.iter().filter(move |(_, node)| is_leader(node)).map(|(&id, _)| id)
    }

    /// Returns the leader of the latest term.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.leaders().max_by_key(|id| self.nodes[id].core.status().term())
    }

    pub(crate) fn node(&mut self, id: NodeId) -> &mut Node {
        self.nodes.get_mut(&id).expect("the node runs")
    }

    /// Passes an input to a node, unless it has crashed, and executes the resulting effects.
    pub(crate) fn step(&mut self, id: NodeId, input: Input) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let now = self.now;
        let mut inputs = vec![input];
        self.network.set_sender(id);
        let mut has_read = false;
        while !inputs.is_empty() || std::mem::take(&mut has_read) {
            inputs.drain(..).for_each(|input| node.core.step(now, input));
            let mut effects = Effects::default();
            node.core.poll(now, &mut effects);
            if let Some(write) = effects.write {
                node.log.write(&write.batch);
                let persisted = Input::Persisted(write.ticket);
                if node.sync_time.is_zero() {
                    inputs.push(persisted);
                } else {
                    self.queue.push(now + node.sync_time, id, persisted);
                }
            }
            if node.is_applying {
                inputs.extend(effects.apply.into_iter().map(|apply| node.apply(apply)));
            }
            node.purged = effects.purge.map_or(node.purged, |upto| upto.index);
            if effects.probes_disk {
                self.queue.push(now + node.sync_time, id, Input::DiskProbed);
            }
            if !effects.proposals.is_empty() {
                node.proposals = effects.proposals;
            }
            for outcome in effects.reads {
                if let ReadOutcome::Ready { id, index } = outcome {
                    node.reads.insert(id, (index, now));
                }
            }
            for (to, extension) in effects.extensions {
                if let Some(at) = self.network.transmit_extension(now, to) {
                    self.queue.push(at, to, Input::Extension { from: id, extension });
                }
            }
            for outbound in effects.messages {
                has_read |= matches!(outbound, Outbound::SendStored { .. });
                let envelope = node.envelope(outbound);
                if let Some(at) = self.network.transmit(now, &envelope) {
                    let Envelope { to, message } = envelope;
                    self.queue.push(at, to, Input::Message { from: id, message });
                }
            }
            for effect in effects.snapshots {
                let SnapshotEffect::Send { to, session, at_least } = effect else { continue };
                let meta = node.snapshot(at_least);
                let sent = Some(meta.last);
                let end = now + self.snapshot_time;
                self.queue.push(end, to, Input::SnapshotReceived { from: id, meta });
                self.queue.push(end, id, Input::SnapshotSent { to, session, sent });
                self.snapshots_sent += 1;
            }
        }
    }

    /// Advances the clock to the next message or timer, and processes it. Messages win ties.
    pub(crate) fn advance(&mut self) {
        self.now = self.now.max(self.next_event());
        let (deadline, id) = self.next_timer();
        let (to, input) = self.queue.pop_due(deadline).unwrap_or((id, Input::Timeout));
        self.step(to, input);
    }

    /// Advances the clock by `time`, processing each message and timer when it is due.
    pub(crate) fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while self.next_event() <= end {
            self.advance();
        }
        self.now = end;
    }

    /// Advances the clock by `time` at once, fires the expired timers, and then delivers the
    /// messages that are due. Unlike with [`run_for`](Self::run_for), timers can coincide.
    pub(crate) fn tick(&mut self, time: Duration) {
        self.now = self.now + time;
        let is_due = |node: &Node| node.core.next_deadline().is_some_and(|at| at <= self.now);
        let due: Vec<NodeId> =
            self.nodes.iter().filter(|(_, node)| is_due(node)).map(|(&id, _)| id).collect();
        due.into_iter().for_each(|id| self.step(id, Input::Timeout));
        while let Some((to, input)) = self.queue.pop_due(self.now) {
            self.step(to, input);
        }
    }

    fn next_timer(&self) -> (Timestamp, NodeId) {
        let timers = self.nodes.iter();
        let timers = timers.filter_map(|(&id, node)| Some((node.core.next_deadline()?, id)));
        timers.min().expect("a timer is set")
    }

    fn next_event(&self) -> Timestamp {
        let (deadline, _) = self.next_timer();
        self.queue.next_arrival().map_or(deadline, |at| at.min(deadline))
    }
}
