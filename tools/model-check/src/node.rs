//! One node of the model: the real core, a disk, and the driver that connects them.

use std::{
    collections::VecDeque,
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
    time::Duration,
};

use kontiki_raft::{
    Apply, Body, Bytes, Change, ChangeSet, Config, Effects, Entry, EntryId, Envelope, Extension,
    ExtensionItem, HardState, Index, Input, LogWrite, Member, MemberRole, Membership, Message,
    NodeId, Outbound, Payload, Promotion, Proposal, ProposalId, RaftCore, ReadId, ReadMode,
    ReadOutcome, Recovered, Reporting, Role, Term, Timestamp, WriteBatch, WriteTicket,
};

/// The nodes of the largest modeled cluster. The fourth exists only as a [learner](Setup::learner).
pub(crate) const IDS: [NodeId; 4] = [NodeId(1), NodeId(2), NodeId(3), NodeId(4)];

/// The command that needs no second copy.
pub(crate) const EXEMPT: &[u8] = b"exempt";

/// The time at which every step ends. It is not 0, because round 0 has a special meaning.
const NOW: Timestamp = Timestamp(1_000_000_000);

/// Long enough to expire the election timer and the leader's check-quorum timer.
const LONG_DELAY: Duration = Duration::from_secs(3);

/// The features of a modeled cluster.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Setup {
    /// Whether leader stickiness lasts, and fast failover is allowed. Otherwise, stickiness ends after
    /// each step.
    pub(crate) is_sticky: bool,
    /// The node that serves lease reads. Its lease never expires, so a quorum must not time out.
    pub(crate) lease_reader: Option<NodeId>,
    pub(crate) witness: Option<NodeId>,
    /// The node that starts as a learner.
    pub(crate) learner: Option<NodeId>,
    pub(crate) requires_two_copies: bool,
    /// Whether followers send their read requests as extensions. Health reports are always lost.
    pub(crate) has_extensions: bool,
    /// The nodes that allow follower commit, which needs extensions. The others resemble release 0.1.5.
    pub(crate) follower_commit: &'static [NodeId],
    /// Two nodes that cannot reach each other, which keeps a search small.
    pub(crate) cut: Option<[NodeId; 2]>,
    /// Whether the first election is unanimous. The prefixes elect a leader with a bare quorum.
    pub(crate) awaits_all_founders: bool,
}

impl Setup {
    /// Returns the members.
    pub(crate) fn ids(self) -> &'static [NodeId] {
        if self.learner == Some(IDS[3]) { &IDS } else { &IDS[..3] }
    }

    /// Returns the voters of the initial membership.
    pub(crate) fn voters(self) -> impl Iterator<Item = NodeId> {
        self.ids().iter().copied().filter(move |&id| Some(id) != self.learner)
    }

    fn membership(self) -> Membership {
        let mut initial = Membership::of_voters(self.ids().iter().map(|&id| (id, id.to_string())));
        for member in &mut initial.members {
            if Some(member.id) == self.witness {
                member.context = Member::witness_context(&[]);
            }
            if Some(member.id) == self.learner {
                member.role = MemberRole::Learner { promotion: Promotion::ByHand };
            }
        }
        initial
    }
}

/// Something that happens to one node.
#[derive(Clone, Debug)]
pub(crate) enum Event {
    Receive(NodeId, Message),
    ReceiveExtension(NodeId, Extension),
    /// The oldest pending write becomes durable.
    Sync,
    /// A leader steps down for lack of a quorum. Any other node starts a pre-vote.
    Timeout,
    /// The node starts a pre-vote without advancing its clock, unless stickiness prevents that.
    Campaign,
    /// The transport reports that this peer has exited, whether or not it has.
    Exited(NodeId),
    Heartbeat,
    Propose,
    /// A follower forwards a command to its leader.
    Forward,
    /// The leader proposes [`EXEMPT`].
    ProposeExempt,
    Promote(NodeId),
    Remove(NodeId),
    Transfer(NodeId),
    /// A linearizable read begins.
    Read,
    /// The same, but it may rely on the leader's lease.
    LeaseRead,
    /// The node suspends its timers, whether or not it is idle.
    Quiesce,
    Wake,
    /// The node loses its pending writes and its state machine, and restarts from its disk.
    Crash,
    /// Like a crash, but the node also loses its term and vote, and knows that it is corrupt.
    LoseVote,
    /// Like a crash, but the node also loses its last entry, term and vote, without noticing.
    RollBack,
}

/// A message or an extension in flight.
#[derive(Debug)]
pub(crate) struct Delivery {
    pub(crate) to: NodeId,
    pub(crate) event: Event,
}

/// The progress of a node's read. It has at most one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) enum Read {
    #[default]
    Idle,
    Pending,
    /// The leader of `term` has confirmed the read, which sees this many entries.
    Ready {
        length: usize,
        term: Term,
    },
}

/// The persistent state of a node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Disk {
    hard_state: HardState,
    pub(crate) log: Vec<Entry>,
    is_corrupt: bool,
}

impl Disk {
    /// Returns to the term of the last entry.
    fn lose_vote(&mut self) {
        let term = self.log.last().map_or(Term::ZERO, |entry| entry.id.term);
        self.hard_state = HardState { term, ..HardState::default() };
    }
}

#[derive(Debug)]
struct PendingWrite(WriteBatch, WriteTicket);

impl Clone for PendingWrite {
    fn clone(&self) -> Self {
        Self(self.0.clone(), self.1.copy_for_model_checking())
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Node {
    id: NodeId,
    /// If false, a write becomes durable in the step that issues it.
    defers_sync: bool,
    pub(crate) setup: Setup,
    pub(crate) core: RaftCore,
    pub(crate) disk: Disk,
    /// The log including pending writes.
    pub(crate) log: Vec<Entry>,
    pending: VecDeque<PendingWrite>,
    /// The number of entries that the state machine has applied.
    pub(crate) applied: usize,
    pub(crate) read: Read,
}

/// Converts an index to the length of the log prefix that ends there.
pub(crate) fn length(index: Index) -> usize {
    usize::try_from(index.get()).expect("the logs of the model are short")
}

impl Node {
    /// Starts a node from `disk`.
    pub(crate) fn start(id: NodeId, defers_sync: bool, setup: Setup, disk: Disk) -> Self {
        let mut recovered = Recovered {
            is_pristine: setup.is_sticky && disk.hard_state == HardState::default(),
            hard_state: disk.hard_state,
            memberships: vec![(EntryId::ZERO, Arc::new(setup.membership()))],
            ..Recovered::default()
        };
        for entry in &disk.log {
            if recovered.last.term < entry.id.term {
                recovered.term_runs.push(entry.id);
            }
            if let Payload::Membership(membership) = &entry.payload {
                recovered.memberships.push((entry.id, Arc::clone(membership)));
            }
            recovered.last = entry.id;
        }
        let next = recovered.last.index.next();
        recovered.damaged = disk.is_corrupt.then_some(next..=next);
        let mut config = Config::new(id, id.get());
        // One entry per message, so that old entries can be replicated without the leader's no-op.
        config.append_bytes_max = 1;
        // Duplicates of a follower's request would otherwise queue up without bound.
        config.pending_reads_max = 1;
        config.awaits_all_founders = setup.awaits_all_founders;
        config.clock_drift_ppm_max = u32::from(setup.lease_reader == Some(id));
        config.is_witness = setup.witness == Some(id);
        let mut core =
            RaftCore::new(config, recovered, NOW).expect("the durable state is consistent");
        let mut options = core.options();
        options.allows_fast_failover = setup.is_sticky;
        options.allows_follower_commit = setup.follower_commit.contains(&id);
        if setup.requires_two_copies {
            options.single_copy_filter = Some(|command| command == EXEMPT);
        }
        options.reporting = setup.has_extensions.then_some(Reporting::Periodic);
        core.set_options(options);
        let (log, pending) = (disk.log.clone(), VecDeque::new());
        let read = Read::Idle;
        let mut node = Self { id, defers_sync, setup, core, disk, log, pending, applied: 0, read };
        node.poll(&mut Vec::new());
        node
    }

    /// A 128-bit hash of the whole state. Derived `Debug` output cannot omit a new field.
    pub(crate) fn fingerprint(&self) -> [u64; 2] {
        let mut hasher = DefaultHasher::new();
        format!("{self:?}").hash(&mut hasher);
        let first = hasher.finish();
        hasher.write_u8(1);
        [first, hasher.finish()]
    }

    pub(crate) fn has_pending_write(&self) -> bool {
        !self.pending.is_empty()
    }

    pub(crate) fn is_enabled(&self, event: &Event) -> bool {
        match event {
            Event::Receive(..)
            | Event::ReceiveExtension(..)
            | Event::Timeout
            | Event::Campaign
            | Event::Exited(_)
            | Event::Crash
            | Event::LoseVote
            | Event::RollBack => true,
            Event::Read | Event::LeaseRead => self.read == Read::Idle,
            Event::Forward => self.core.status().soft_state.leader.is_some_and(|id| id != self.id),
            Event::Sync => self.has_pending_write(),
            Event::Quiesce => !self.core.is_quiescent(),
            Event::Wake => self.core.is_quiescent(),
            Event::Heartbeat if self.core.is_quiescent() => false,
            Event::Heartbeat
            | Event::Propose
            | Event::ProposeExempt
            | Event::Promote(_)
            | Event::Transfer(_)
            | Event::Remove(_) => self.core.status().soft_state.role == Role::Leader,
        }
    }

    /// Processes `event` and returns the messages sent.
    pub(crate) fn step(&mut self, event: &Event) -> Vec<Delivery> {
        let mut sent = Vec::new();
        match event.clone() {
            Event::Receive(from, message) => self.core.step(NOW, Input::Message { from, message }),
            Event::ReceiveExtension(from, extension) => {
                self.core.step(NOW, Input::Extension { from, extension });
            }
            Event::Read => self.begin_read(ReadMode::ReadIndex),
            Event::LeaseRead => self.begin_read(ReadMode::Lease),
            Event::Transfer(to) => self.core.step(NOW, Input::TransferLeadership { to: Some(to) }),
            Event::Sync => self.sync(),
            Event::Timeout => self.core.step(NOW + LONG_DELAY, Input::Timeout),
            Event::Campaign => self.core.step(NOW, Input::Campaign),
            Event::Exited(id) => self.core.step(NOW, Input::PeerExited { id }),
            Event::Heartbeat => {
                let deadline = self.core.next_deadline().expect("a leader has a heartbeat timer");
                self.core.step(deadline, Input::Timeout);
            }
            Event::Propose | Event::Forward => {
                self.propose(format!("{}-{}", self.id, self.log.len()).into());
            }
            Event::ProposeExempt => self.propose(Bytes::from_static(EXEMPT)),
            Event::Promote(member) => self.change(Change::Promote(member)),
            Event::Remove(member) => self.change(Change::Remove(member)),
            Event::Quiesce => self.core.quiesce(NOW),
            Event::Wake => self.core.wake(NOW),
            Event::Crash => self.restart(),
            Event::LoseVote => {
                self.disk.lose_vote();
                self.disk.is_corrupt = true;
                self.restart();
            }
            Event::RollBack => {
                self.disk.log.pop();
                self.disk.lose_vote();
                self.restart();
            }
        }
        self.poll(&mut sent);
        while !self.defers_sync && self.has_pending_write() {
            self.sync();
            self.poll(&mut sent);
        }
        let is_cut =
            |to| self.setup.cut.is_some_and(|cut| cut == [self.id, to] || cut == [to, self.id]);
        sent.retain(|delivery| !is_cut(delivery.to));
        sent
    }

    fn restart(&mut self) {
        *self = Self::start(self.id, self.defers_sync, self.setup, self.disk.clone());
    }

    fn begin_read(&mut self, mode: ReadMode) {
        self.read = Read::Pending;
        self.core.step(NOW, Input::Read { id: ReadId(1), mode });
    }

    fn propose(&mut self, command: Bytes) {
        let proposal = Proposal { id: ProposalId(1), command, is_session: false };
        self.core.step(NOW, Input::Propose(vec![proposal]));
    }

    fn change(&mut self, change: Change) {
        // A change waits for the reports of the voters, which this model never delivers. Their replies
        // decide instead, as for an older version. The leader still receives their read requests.
        if self.setup.has_extensions {
            for &id in self.setup.ids().iter().filter(|&&id| id != self.id) {
                self.core.step(NOW, Input::ExtensionUnsupported { id });
            }
        }

        let change = ChangeSet::one(change);
        self.core.step(NOW, Input::ChangeMembership { id: ProposalId(1), change });
    }

    fn sync(&mut self) {
        let PendingWrite(batch, ticket) = self.pending.pop_front().expect("a write is pending");
        self.disk.hard_state = batch.hard_state.unwrap_or(self.disk.hard_state);
        overwrite(&mut self.disk.log, &batch.entries);
        self.core.step(NOW, Input::Persisted(ticket));
    }

    /// Executes the core's effects until there are no more entries to apply.
    fn poll(&mut self, sent: &mut Vec<Delivery>) {
        let mut effects = Effects::default();
        loop {
            self.normalize();
            self.core.poll(NOW, &mut effects);
            if let Some(LogWrite { batch, ticket }) = effects.write.take() {
                overwrite(&mut self.log, &batch.entries);
                self.pending.push_back(PendingWrite(batch, ticket));
            }
            for outbound in effects.messages.drain(..) {
                let Envelope { to, message } = self.load(outbound);
                // No property depends on the outcome of a proposal.
                if !matches!(message.body, Body::ProposeReply(_)) {
                    sent.push(Delivery { to, event: Event::Receive(self.id, message) });
                }
            }
            for (to, extension) in effects.extensions.drain(..) {
                if !matches!(extension.items[..], [ExtensionItem::Health(_), ..]) {
                    sent.push(Delivery { to, event: Event::ReceiveExtension(self.id, extension) });
                }
            }
            for outcome in &effects.reads {
                self.read = match *outcome {
                    ReadOutcome::Ready { index, .. } => {
                        Read::Ready { length: length(index), term: self.core.status().term() }
                    }
                    ReadOutcome::Rejected { .. } => Read::Idle,
                };
            }
            if effects.apply.is_empty() {
                break;
            }
            effects.apply.iter().for_each(|work| self.apply(work));
            let upto = self.log[self.applied - 1].id.index;
            self.core.step(NOW, Input::Applied { upto, durable: Index::ZERO });
        }
        self.normalize();
    }

    fn normalize(&mut self) {
        if self.setup.is_sticky {
            self.core.normalize_with_stickiness(NOW);
        } else {
            self.core.normalize_for_model_checking(NOW);
        }
    }

    /// Completes a message whose entry is not in the core's cache.
    fn load(&self, outbound: Outbound) -> Envelope {
        match outbound {
            Outbound::Send(envelope) => envelope,
            Outbound::SendStored { mut envelope, range, .. } => {
                if let Body::AppendEntries(append) = &mut envelope.message.body {
                    append.entries.push(self.log[length(*range.start()) - 1].clone());
                }
                envelope
            }
        }
    }

    fn apply(&mut self, work: &Apply) {
        let durable = &self.disk.log[self.applied..];
        self.applied += match work {
            Apply::Entries(entries) => {
                assert!(durable.starts_with(entries), "applied entries are not next on the disk");
                entries.len()
            }
            Apply::Stored(range) => {
                let count = length(*range.end()) - self.applied;
                let is_next = length(*range.start()) == self.applied + 1 && count <= durable.len();
                assert!(is_next, "applied entries are not next on the disk");
                count
            }
            Apply::Snapshot(_) => unreachable!("the model does not compact logs"),
        };
    }
}

fn overwrite(log: &mut Vec<Entry>, entries: &[Entry]) {
    if let Some(first) = entries.first() {
        log.truncate(length(first.id.index.prev()));
        log.extend_from_slice(entries);
    }
}
