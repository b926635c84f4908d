//! Fuzzes the core with arbitrary peer messages, which must never cause a panic (pitfall D15).
//!
//! One node with a correct driver receives every kind of message, with field values that are nearly
//! valid, extreme or random. Raft's safety properties cannot hold with Byzantine peers. The test
//! checks only that external input cannot violate the core's invariants, and that the core never
//! emits an invalid effect.

use std::{
    collections::{BTreeMap, VecDeque},
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    time::Duration,
};

use fastrand::Rng;
use kontiki_raft::{
    AppendEntries, AppendEntriesReply, AppendResult, Apply, Body, Bytes, Change, ChangeSet, Config,
    CopyReport, Effects, Entry, EntryId, Extension, ExtensionItem, HardState, HealthReport, Index,
    Input, LogWrite, Member, MemberRole, Membership, Message, NodeId, Outbound, Payload, Promotion,
    Proposal, ProposalId, RaftCore, ReadId, ReadMode, ReadRequest, Readmission, Recovered,
    Rejection, Report, Reporting, RequestVote, RequestVoteReply, Role, Round, Session,
    SnapshotMeta, StoreId, Term, Timestamp, Unavailable, VoteKind,
};

const SEEDS: u64 = 300;
const STEPS: u64 = 1_500;

/// Random votes rarely elect a node that has peers, so the test does that at this interval.
const STEPS_PER_ELECTION: u64 = 250;

/// The bit that a witness sets in the sessions that it echoes.
const FROM_WITNESS: u64 = 1 << 34;

#[test]
fn no_message_makes_a_node_panic() {
    let mut seen = Seen::default();
    for seed in 0..SEEDS {
        let mut node = Node::new(seed);
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            for step in 0..STEPS {
                if step % STEPS_PER_ELECTION == 0 {
                    node.elect();
                }
                node.step();
                seen.note(&node);
            }
        }));
        if let Err(panic) = outcome {
            let trace = node.trace.iter().cloned().collect::<Vec<_>>().join("\n  ");
            let what = panic.downcast_ref::<String>().map_or("a panic", String::as_str);
            panic!("seed {seed}: {what}\nafter:\n  {trace}");
        }
    }
    // The test is vacuous unless it reaches these states.
    assert!(SEEDS / 10 < seen.led, "{seen:?}");
    assert!(SEEDS / 10 < seen.committed, "{seen:?}");
    assert!(SEEDS / 10 < seen.purged, "{seen:?}");
    assert!(SEEDS / 10 < seen.replaced, "{seen:?}");
    assert!(SEEDS / 10 < seen.reconfigured, "{seen:?}");
    assert!(SEEDS / 10 < seen.led_joint, "{seen:?}");
    assert!(SEEDS / 10 < seen.installed, "{seen:?}");
    assert!(SEEDS / 10 < seen.recovered, "{seen:?}");
    assert!(SEEDS / 10 < seen.degraded, "{seen:?}");
    assert!(SEEDS / 10 < seen.peer_serving, "{seen:?}");
}

/// Coverage counters for the states in which a panic is most likely.
#[derive(Debug, Default)]
struct Seen {
    led: u64,
    committed: u64,
    purged: u64,
    replaced: u64,
    reconfigured: u64,
    led_joint: u64,
    installed: u64,
    recovered: u64,
    degraded: u64,
    peer_serving: u64,
}

impl Seen {
    fn note(&mut self, node: &Node) {
        let status = node.core.status();
        self.led += u64::from(status.soft_state.role == Role::Leader);
        self.committed += u64::from(Index::ZERO < status.commit_index);
        self.purged += u64::from(Index::ZERO < status.log_start.index);
        self.replaced += u64::from(node.has_replaced);
        self.reconfigured += u64::from(node.has_reconfigured);
        self.installed += u64::from(node.has_installed);
        self.recovered += u64::from(node.has_recovered);
        self.degraded += u64::from(node.core.redundancy().is_degraded);
        self.peer_serving += u64::from(node.has_seen_serving_peer);
        let is_leader = status.soft_state.role == Role::Leader;
        self.led_joint += u64::from(is_leader && status.membership.is_joint());
    }
}

/// A node and its correct driver.
struct Node {
    rng: Rng,
    now: Timestamp,
    core: RaftCore,
    log_start: EntryId,
    log: Vec<Entry>,
    writes: VecDeque<LogWrite>,
    dispatched: Index,
    applied: Index,
    requests: u64,
    has_replaced: bool,
    has_reconfigured: bool,
    has_installed: bool,
    has_recovered: bool,
    has_seen_serving_peer: bool,
    /// The incarnation and round of the node's latest health report.
    reported: Option<(u64, Round)>,
    /// The incarnation ID in the node's corruption report.
    incarnation: Option<u64>,
    /// The session and round last sent to each follower.
    sent: BTreeMap<NodeId, (Session, Round)>,
    /// The most recent inputs.
    trace: VecDeque<String>,
}

impl Node {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let mut config = Config::new(NodeId(1), seed);
        config.purge_entries_min = 1 + rng.u64(..3);
        config.log_keep_bytes = rng.u64(..200);
        config.log_bytes_max = 200 + rng.u64(..400);
        config.log_cache_bytes_max = rng.usize(..200);
        config.inflight_messages_max = rng.usize(1..=4);
        config.clock_drift_ppm_max = 500;
        let count = 1 + 2 * rng.u64(..3);
        let voters = (1..=count).map(|id| (NodeId(id), ""));
        let mut membership = Membership::of_voters(voters);
        if let Some(third) = membership.members.get_mut(2).filter(|_| seed % 3 == 1) {
            third.context = Member::witness_context(&[]);
        }
        let recovered = Recovered {
            hard_state: HardState::default(),
            memberships: vec![(EntryId::ZERO, Arc::new(membership))],
            is_pristine: true,
            // A corrupt node can start only if it has peers.
            damaged: (1 < count && rng.u64(..6) == 0).then_some(Index(1)..=Index(4)),
            ..Recovered::default()
        };
        let now = Timestamp(1);
        let mut core = RaftCore::new(config, recovered, now).expect("a pristine node starts");
        let mut options = core.options();
        options.allows_follower_commit = true;
        options.reporting = match seed % 4 {
            0 => Some(Reporting::Periodic),
            1 => Some(Reporting::OnRequest),
            _ => None,
        };
        if seed % 5 < 2 {
            options.single_copy_filter = Some(|_| false);
        }
        core.set_options(options);
        Self {
            rng,
            now,
            core,
            log_start: EntryId::ZERO,
            log: Vec::new(),
            writes: VecDeque::new(),
            dispatched: Index::ZERO,
            applied: Index::ZERO,
            requests: 0,
            has_replaced: false,
            has_reconfigured: false,
            has_installed: false,
            has_recovered: false,
            has_seen_serving_peer: false,
            reported: None,
            incarnation: None,
            sent: BTreeMap::new(),
            trace: VecDeque::new(),
        }
    }

    /// Grants the node's votes, which elects it unless it is unable to campaign.
    fn elect(&mut self) {
        self.now = self.now + Duration::from_secs(2);
        self.core.step(self.now, Input::Campaign);
        let for_term = self.core.status().term().next();
        for kind in [VoteKind::PreVote, VoteKind::Vote] {
            for from in (2..7).map(NodeId) {
                let body =
                    Body::RequestVoteReply(RequestVoteReply { kind, for_term, granted: true });
                let message = Message { term: self.core.status().term(), body };
                self.core.step(self.now, Input::Message { from, message });
            }
            self.poll();
            while let Some(write) = self.writes.pop_front() {
                self.core.step(self.now, Input::Persisted(write.ticket));
            }
        }
    }

    fn step(&mut self) {
        self.now = self.now + Duration::from_millis(self.rng.u64(..40));
        let input = self.random_input();
        self.trace.push_back(format!("{} {input:?}", self.now));
        if 12 < self.trace.len() {
            self.trace.pop_front();
        }
        self.core.step(self.now, input);
        if self.rng.u64(..3) != 0 {
            self.poll();
        }
    }

    fn random_input(&mut self) -> Input {
        self.requests += 1;
        match self.rng.u64(..56) {
            49..=52 => Input::Extension {
                from: NodeId(self.rng.u64(..7)),
                extension: self.random_extension(),
            },
            53 => Input::ExtensionUnsupported { id: NodeId(self.rng.u64(..20)) },
            55 => Input::PeerExited { id: NodeId(self.rng.u64(..7)) },
            54 => Input::DiskProbed,
            47 => {
                let sent = (self.rng.bool()).then(|| self.random_id());
                let session = Session(self.near(&[5]));
                Input::SnapshotSent { to: NodeId(self.rng.u64(..7)), session, sent }
            }
            48 => Input::StorageSpace { is_full: self.rng.u64(..20) == 0 },
            45 if self.rng.u64(..24) == 0 => self.random_snapshot(),
            43..=46 | 40 | 41 => Input::ChangeMembership {
                id: ProposalId(self.requests),
                change: self.random_change(),
            },
            42 => {
                Input::PeerStore { id: NodeId(self.near(&[1])), store: StoreId(self.rng.u64(..9)) }
            }
            0 | 1 => {
                let id = ProposalId(self.requests);
                let command = Bytes::from(vec![7; 40]);
                Input::Propose(vec![Proposal { id, command, is_session: false }])
            }
            2 => {
                let mode = if self.rng.bool() { ReadMode::Lease } else { ReadMode::ReadIndex };
                Input::Read { id: ReadId(self.requests), mode }
            }
            3 => Input::Campaign,
            4 => Input::TransferLeadership { to: Some(NodeId(self.rng.u64(..7))) },
            5 => Input::PeerUnreachable { id: NodeId(self.rng.u64(..7)) },
            6 => {
                let session = Session(self.rng.u64(..4));
                Input::EntriesUnavailable {
                    to: NodeId(self.rng.u64(..7)),
                    session,
                    why: if self.rng.u64(..8) == 0 {
                        Unavailable::Damaged
                    } else {
                        Unavailable::Retry
                    },
                }
            }
            7..=10 => Input::Timeout,
            11..=18 => match self.writes.pop_front() {
                Some(write) => Input::Persisted(write.ticket),
                None => Input::Timeout,
            },
            19..=21 => {
                self.applied = self.dispatched;
                Input::Applied { upto: self.applied, durable: self.applied }
            }
            _ => {
                let from = NodeId(self.rng.u64(..7));
                Input::Message { from, message: self.random_message(from) }
            }
        }
    }

    fn poll(&mut self) {
        let mut effects = Effects::default();
        self.core.poll(self.now, &mut effects);
        self.note_reports(&effects);
        if let Some(write) = effects.write.take() {
            if let Some(meta) = &write.batch.reset_to {
                self.log.clear();
                self.log_start = meta.last;
            }
            if let Some(first) = write.batch.entries.first() {
                let position = first.id.index.get() - self.log_start.index.get() - 1;
                let position = usize::try_from(position).expect("in the log");
                assert!(position <= self.log.len(), "a write leaves a hole");
                self.has_replaced |= position < self.log.len();
                self.log.truncate(position);
                self.log.extend(write.batch.entries.iter().cloned());
            }
            self.writes.push_back(write);
        }
        if let Some((at, membership)) = effects.membership.take() {
            assert!(0 < membership.voters().count(), "{at}: the membership has no voters");
            self.has_reconfigured |= at != EntryId::ZERO;
        }
        for outbound in effects.messages.drain(..) {
            if let Outbound::Send(envelope) = &outbound
                && let Body::AppendEntries(append) = &envelope.message.body
            {
                self.sent.insert(envelope.to, (append.session, append.round));
            }
            if let Outbound::Send(envelope) = &outbound
                && let Body::AppendEntriesReply(reply) = &envelope.message.body
            {
                self.has_recovered |= self.incarnation.is_some() && reply.report.damaged.is_none();
                self.incarnation = reply.report.damaged;
            }
            if let Outbound::SendStored { range, .. } = outbound {
                assert!(!range.is_empty(), "empty read range: {range:?}");
                assert!(self.holds(*range.start()), "{} is not in the log", range.start());
                assert!(self.holds(*range.end()), "{} is not in the log", range.end());
            }
        }
        for apply in effects.apply.drain(..) {
            let (first, last) = match apply {
                Apply::Entries(entries) => (
                    entries.first().expect("not empty").id.index,
                    entries.last().expect("not empty").id.index,
                ),
                Apply::Stored(range) => (*range.start(), *range.end()),
                Apply::Snapshot(meta) => {
                    assert!(self.dispatched < meta.last.index, "the snapshot must be newer");
                    let is_reset = self.writes.iter().all(|write| write.batch.reset_to.is_none());
                    assert!(is_reset, "the log reset must be durable first: {meta:?}");
                    self.has_installed = true;
                    self.dispatched = meta.last.index;
                    continue;
                }
            };
            assert_eq!(first, self.dispatched.next(), "entries are applied in order");
            self.dispatched = last;
        }
        if let Some(upto) = effects.purge {
            assert!(upto.index <= self.applied, "purged unapplied entries: {upto}");
            let purged = self.log.iter().filter(|entry| entry.id.index <= upto.index).count();
            self.log.drain(..purged);
            self.log_start = upto;
            self.core.step(self.now, Input::Purged { upto });
        }
    }

    fn note_reports(&mut self, effects: &Effects) {
        let Some((_, extension)) = effects.extensions.first() else { return };
        if let Some(ExtensionItem::Health(report)) = extension.items.first() {
            self.reported = Some((report.incarnation, report.round));
        }
        let health = self.core.health_after(Round::default());
        let mut serving = health.members.iter().filter(|member| member.is_serving);
        self.has_seen_serving_peer |= serving.any(|member| member.id != NodeId(1));
    }

    fn holds(&self, index: Index) -> bool {
        self.log.iter().any(|entry| entry.id.index == index)
    }

    // ------------------------------------------------------------ message generation

    fn random_message(&mut self, from: NodeId) -> Message {
        let status = self.core.status();
        let (term, is_leader) = (status.term(), status.soft_state.role == Role::Leader);
        let term = match self.rng.u64(..24) {
            0 => self.rng.u64(..),
            1 => u64::MAX,
            2 => term.get().wrapping_sub(1),
            3 => term.get().wrapping_add(1),
            _ => term.get(),
        };
        let body = match self.rng.u64(..if is_leader { 20 } else { 16 }) {
            0 => Body::RequestVote(RequestVote {
                kind: self.random_kind(),
                for_term: Term(self.near(&[term, term.wrapping_add(1)])),
                last: self.random_id(),
            }),
            1..=4 => Body::RequestVoteReply(RequestVoteReply {
                kind: self.random_kind(),
                for_term: Term(self.near(&[term, term.wrapping_add(1)])),
                granted: self.rng.u64(..4) != 0,
            }),
            5..=10 => Body::AppendEntries(self.random_append(term)),
            11 => Body::TimeoutNow { last: self.random_id() },
            12 => {
                let id = ProposalId(self.near(&[]));
                let command = Bytes::from_static(b"theirs");
                Body::Propose(vec![Proposal { id, command, is_session: false }])
            }
            13 if self.rng.bool() => {
                let id = ProposalId(self.near(&[]));
                Body::ChangeMembership { id, change: self.random_change() }
            }
            13 => {
                let result =
                    if self.rng.bool() { Ok(self.random_id()) } else { Err(Rejection::Busy) };
                Body::ProposeReply(vec![(ProposalId(self.near(&[])), result)])
            }
            14 => Body::ReadIndex { batch: self.near(&[]) },
            15 => Body::ReadIndexReply { batch: self.near(&[]), result: Ok(self.random_index()) },
            _ => self.random_append_reply(from),
        };
        Message { term: Term(term), body }
    }

    fn random_extension(&mut self) -> Extension {
        let count = self.rng.u64(..4);
        let items = (0..count).map(|_| match self.rng.u64(..9) {
            0 => ExtensionItem::RequestReports,
            1 => {
                let mut report = CopyReport::default();
                report.confirmed = self.random_index();
                report.behind = self.random_nodes();
                ExtensionItem::Copies(report)
            }
            2 => {
                let mut request = ReadRequest::default();
                request.batch = self.near(&[]);
                request.received = self.random_index();
                ExtensionItem::Read(request)
            }
            3 => ExtensionItem::CanCommit,
            4 => ExtensionItem::Durable(self.random_index()),
            5 => ExtensionItem::ReadAt { batch: self.near(&[]), index: self.random_index() },
            _ => ExtensionItem::Health(self.random_health()),
        });
        let items = items.collect();
        Extension::new(Term(self.near(&[self.core.status().term().get()])), items)
    }

    /// Generates a health report that is often current, and otherwise stale or from the future.
    fn random_health(&mut self) -> HealthReport {
        let mut report = HealthReport::default();
        report.incarnation = self.near(&[1]);
        report.round = Round(self.near(&[self.now.0]));
        report.echo = self.reported.map(|(incarnation, round)| {
            (self.near(&[incarnation]), Round(self.near(&[round.get()])))
        });
        report.applied = self.random_index();
        report.last = self.random_id();
        report.reachable = self.random_nodes();
        report.echo_delay = Duration::from_micros(self.near(&[]));
        report.sync_time = Duration::from_micros(self.near(&[]));
        for peer in self.random_nodes() {
            report.round_trips.push((peer, Duration::from_micros(self.near(&[]))));
        }
        for flag in [
            &mut report.is_log_corrupt,
            &mut report.is_state_corrupt,
            &mut report.needs_snapshot,
            &mut report.is_full,
            &mut report.is_stalled,
            &mut report.requires_two_copies,
        ] {
            *flag = self.rng.u64(..10) == 0;
        }
        report
    }

    fn random_nodes(&mut self) -> Vec<NodeId> {
        (0..self.rng.u64(..8)).map(|_| NodeId(self.near(&[1, 2, 3]))).collect()
    }

    fn random_kind(&mut self) -> VoteKind {
        match self.rng.u64(..3) {
            0 => VoteKind::PreVote,
            1 => VoteKind::Vote,
            _ => VoteKind::Transfer,
        }
    }

    fn random_append(&mut self, term: u64) -> AppendEntries {
        let prev = self.random_id();
        let mut id = prev;
        let count = self.rng.u64(..6);
        let mut entries = Vec::new();
        for _ in 0..count {
            // The decoder makes indexes consecutive; everything else is up to the sender.
            let Some(index) = id.index.get().checked_add(1) else { break };
            let term = match self.rng.u64(..8) {
                0 => self.near(&[term, id.term.get()]),
                1 => term,
                _ => id.term.get(),
            };
            id = EntryId::new(index, term);
            let payload = match self.rng.u64(..12) {
                0 => Payload::Membership(Arc::new(self.random_membership())),
                1 => Payload::Blank,
                _ => Payload::Command(Bytes::from_static(b"theirs")),
            };
            entries.push(Entry::new(id, payload));
        }
        AppendEntries {
            session: Session(self.near(&[1])),
            round: Round(self.near(&[self.now.0])),
            prev,
            commit: self.random_index(),
            held_by_all: self.random_index(),
            readmission: self.random_readmission(),
            entries,
        }
    }

    /// Generates any membership that the codec accepts: empty, oversized, without voters or with
    /// duplicate IDs.
    fn random_membership(&mut self) -> Membership {
        let count = match self.rng.u64(..8) {
            0 => 0,
            1 => 30,
            _ => 1 + self.rng.u64(..6),
        };
        let first = self.rng.u64(..3);
        let mut membership =
            Membership::of_voters((first..first + count).map(|id| (NodeId(id), id.to_string())));
        for member in &mut membership.members {
            let promotion = match self.rng.u64(..3) {
                0 => Promotion::ByHand,
                1 => Promotion::WhenCaughtUp,
                _ => Promotion::Replacing(NodeId(self.rng.u64(..6))),
            };
            match self.rng.u64(..8) {
                0 | 1 => member.role = MemberRole::Learner { promotion },
                2 => member.role = MemberRole::Leaving,
                _ => {}
            }
        }
        if self.rng.bool() {
            membership.outgoing = (1..=self.rng.u64(..9)).map(NodeId).collect();
        }
        match self.rng.u64(..6) {
            0 => membership.next_id = NodeId(self.near(&[])),
            1 => membership.members.reverse(),
            2 => membership.members.extend(membership.members.last().cloned()),
            _ => {}
        }
        membership
    }

    fn random_change(&mut self) -> ChangeSet {
        let mut changes = Vec::new();
        let count = self.rng.u64(..4).min(1 + self.rng.u64(..4));
        for _ in 0..count {
            let id = match self.rng.u64(..4) {
                0 => NodeId(self.near(&[1, 2, 3])),
                id => NodeId(id),
            };
            let (address, context) = (Arc::from(self.requests.to_string()), Bytes::new());
            changes.push(match self.rng.u64(..7) {
                0 => Change::AddLearner { address, context, auto_promote: false },
                1 => Change::AddLearner { address, context, auto_promote: true },
                2 => Change::Promote(id),
                3 => Change::Demote(id),
                4 => Change::Remove(id),
                5 => Change::Replace { old: id, address, context },
                _ => Change::Update { id, address, context },
            });
        }
        let expect = (self.rng.u64(..8) == 0).then(|| self.random_id());
        ChangeSet { changes, expect }
    }

    /// Generates arbitrary snapshot metadata. The driver verifies only the checksums.
    fn random_snapshot(&mut self) -> Input {
        let membership = match self.rng.u64(..3) {
            0 => self.random_membership(),
            _ => Membership::clone(self.core.status().membership),
        };
        let meta = SnapshotMeta { last: self.random_id(), membership: Arc::new(membership) };
        Input::SnapshotReceived { from: NodeId(self.rng.u64(..7)), meta }
    }

    /// Generates a readmission, sometimes for the node's current incarnation.
    fn random_readmission(&mut self) -> Option<Readmission> {
        let life = match self.rng.u64(..4) {
            0 => return None,
            1 => self.near(&[]),
            _ => self.incarnation?,
        };
        Some(Readmission { life, upto: self.random_index() })
    }

    /// Returns `session` as a correct follower would echo it.
    fn echo(&self, from: NodeId, session: Session) -> Session {
        let is_witness = self.core.status().membership.is_witness(from);
        Session(session.get() | if is_witness { FROM_WITNESS } else { 0 })
    }

    /// Generates a reply, sometimes that of a correct, up-to-date follower.
    fn random_append_reply(&mut self, from: NodeId) -> Body {
        let last = self.core.status().last.index;
        let (session, newest_round) = self.sent.get(&from).copied().unwrap_or_default();
        if self.rng.u64(..3) == 0 {
            return Body::AppendEntriesReply(AppendEntriesReply {
                session: self.echo(from, session),
                round: newest_round,
                received: last,
                result: AppendResult::Match(last),
                report: Report::default(),
            });
        }
        let session = if self.rng.bool() { session } else { Session(self.rng.u64(..5)) };
        let result = if self.rng.bool() {
            AppendResult::Match(self.random_index())
        } else {
            AppendResult::Conflict { prev: self.random_id(), hint: self.random_id() }
        };
        let fault = self.rng.u64(..60);
        Body::AppendEntriesReply(AppendEntriesReply {
            session,
            round: Round(self.near(&[self.now.0])),
            received: self.random_index(),
            result,
            report: Report {
                priority: 0,
                is_full: self.rng.u64(..8) == 0,
                damaged: (fault == 0).then(|| self.rng.u64(..3)),
                needs_snapshot: (fault == 1).then(|| self.random_index()),
            },
        })
    }

    fn random_index(&mut self) -> Index {
        let status = self.core.status();
        let anchors = [
            status.commit_index.get(),
            status.last.index.get(),
            status.log_start.index.get(),
            status.durable_index.get(),
        ];
        Index(self.near(&anchors))
    }

    /// Generates an entry ID, often one from the log so that appends are accepted.
    fn random_id(&mut self) -> EntryId {
        if self.rng.bool() && !self.log.is_empty() {
            return self.log[self.rng.usize(..self.log.len())].id;
        }
        let (index, term) = (self.random_index(), self.core.status().term());
        EntryId { index, term: Term(self.near(&[term.get(), self.log_start.term.get()])) }
    }

    /// Generates a value that is usually an anchor, and otherwise adjacent to one or arbitrary.
    fn near(&mut self, anchors: &[u64]) -> u64 {
        match self.rng.u64(..12) {
            0 => 0,
            1 => self.rng.u64(..5),
            2 => match self.rng.u64(..4) {
                0 => u64::MAX,
                1 => u64::MAX - 1,
                2 => u64::MAX / 2,
                _ => self.rng.u64(..),
            },
            choice => {
                if anchors.is_empty() {
                    return self.rng.u64(..9);
                }
                let at = self.rng.usize(..anchors.len());
                match choice {
                    3 => anchors[at].wrapping_sub(1),
                    4 => anchors[at].wrapping_add(1),
                    _ => anchors[at],
                }
            }
        }
    }
}
