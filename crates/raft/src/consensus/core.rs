//! The protocol state machine of one node, and its top-level control flow (Figure 2).
//!
//! [`RaftCore::step`] processes one input, and [`RaftCore::poll`] returns the accumulated effects.
//! This module only dispatches each input to the current role or to an extension.
//!
//! The core reads no clock, performs no I/O and derives all randomness from its seed. Once it is
//! constructed, its operations are infallible.

use std::sync::Arc;

use super::{
    append::{Contradiction, Following},
    election::Election,
    leader::Leading,
    node::Node,
};
use crate::{
    Apply, Body, Config, Effects, EntryId, Input, Message, NodeId, Options, ProposalOutcome,
    ReadOutcome, Recovered, Rejection, RestoreError, Role, SoftState, Status, Term, Timestamp,
    VoteKind, WriteTicket,
    api::id::NUMBER_MAX,
    health::reports::Reports,
    leadership::{placement::Placement, slowness::Observations},
    log::{
        apply::QueueLimit,
        early,
        retention::{self, Retention},
    },
    repair::{
        corruption::{Corruption, check_corruption},
        readmission,
        state_loss::check_state,
    },
    requests::{forwarded::Forwarded, forwarded_reads::ForwardedReads},
    rng::Rng,
    witness::state::WitnessState,
};

/// The Raft protocol state of one node.
///
/// The driver must follow these rules:
///
/// 1. Send messages at any time. Messages that depend on a pending write are withheld by the core.
/// 2. Execute writes in order, and return each ticket in [`Input::Persisted`] once the write is
///    durable.
/// 3. Apply entries in order. They are committed *and* locally durable, unless they are
///    [applied early](Options::needs_durable_log).
/// 4. Pass [`Input::Timeout`] at [`next_deadline`](Self::next_deadline). A late timeout affects
///    liveness but not safety.
/// 5. Persist [`Effects::lost`]. Otherwise, a restart lets a node vote that has lost acknowledged
///    entries.
/// 6. Check [`contradiction`](Self::contradiction) after each poll, and stop the node if there is one.
#[doc(alias = "RawNode")]
#[derive(Clone, Debug)]
pub struct RaftCore {
    pub(crate) node: Node,
    pub(crate) state: State,
    pub(super) contradiction: Option<Contradiction>,
    pub(super) second_leader: Option<NodeId>,
    /// The voters that the last failed election of an empty log lacked.
    pub(crate) missing_votes: Vec<NodeId>,
    reported: Option<SoftState>,
    /// The entry of the membership last reported to the driver.
    reported_membership: Option<EntryId>,

    // The extensions whose state outlives a role.
    pub(crate) forwarded: Forwarded,
    pub(crate) forwarded_reads: ForwardedReads,
    pub(crate) retention: Retention,
    pub(crate) reports: Reports,
    pub(crate) observations: Observations,
    pub(crate) placement: Placement,
    pub(crate) witness: WitnessState,
}

/// The current role and its role-specific state. A role change drops all of that state, so no flag
/// survives a step-down (pitfall B17).
#[derive(Clone, Debug)]
pub(crate) enum State {
    Follower(Following),
    PreCandidate(Election),
    Candidate(Election),
    Leader(Box<Leading>),
    Stopped,
}

impl State {
    /// Returns the leader state, if this node is the leader.
    pub(crate) fn leading(&self) -> Option<&Leading> {
        if let Self::Leader(leading) = self { Some(leading) } else { None }
    }

    /// Returns the election, if this node is a candidate or a pre-candidate.
    pub(super) fn election(&self) -> Option<&Election> {
        match self {
            Self::PreCandidate(election) | Self::Candidate(election) => Some(election),
            Self::Follower(_) | Self::Leader(_) | Self::Stopped => None,
        }
    }
}

/// A role transition to perform after an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub(crate) enum Next {
    /// Keep the current role.
    Same,
    /// Become a follower with no known leader.
    Follower,
    /// Campaign in the given term.
    Candidate(VoteKind, Term),
    /// Become the leader.
    Leader,
}

impl RaftCore {
    /// Creates a node from its recovered state. The node always starts as a follower.
    ///
    /// # Errors
    ///
    /// Returns an error if the configuration is invalid or the recovered state is inconsistent.
    pub fn new(
        mut config: Config,
        mut recovered: Recovered,
        now: Timestamp,
    ) -> Result<Self, RestoreError> {
        if config.is_witness {
            // A witness applies nothing, supplies no entries, and cannot be the only member.
            recovered.applied = recovered.log_start.index;
            config.log_keep_bytes = 0;
            config.log_cache_bytes_max = 0;
            config.has_had_peers = true;
        }
        config.validate().map_err(RestoreError::Config)?;
        recovered.validate()?;
        check_corruption(config.id, &recovered, config.has_had_peers)?;
        check_state(config.id, &recovered, config.has_had_peers)?;
        let mut rng = Rng::new(config.seed);
        let forwarded = Forwarded::new(rng.next_u64());
        let forwarded_reads = ForwardedReads::new(rng.next_u64());
        let mut node = Node::restore(config, recovered, rng, now)?;
        node.arm_first_election();
        let core = Self {
            node,
            state: State::Follower(Following::default()),
            contradiction: None,
            second_leader: None,
            missing_votes: Vec::new(),
            reported: None,
            reported_membership: None,
            forwarded,
            forwarded_reads,
            retention: Retention::default(),
            reports: Reports::default(),
            observations: Observations::default(),
            placement: Placement::default(),
            witness: WitnessState::default(),
        };
        core.assert_invariants();
        Ok(core)
    }

    /// Returns the configuration.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.node.config
    }

    /// Returns the optional behavior that is enabled.
    #[must_use]
    pub fn options(&self) -> Options {
        self.node.options
    }

    /// Replaces all options. A change of [`reporting`](Options::reporting) discards the received reports.
    pub fn set_options(&mut self, options: Options) {
        let former = std::mem::replace(&mut self.node.options, options);
        if former.reporting != options.reporting {
            self.restart_reports();
        }
    }

    /// Processes one input. This is cheap, infallible and returns no effects: call it for every
    /// pending input, then call [`poll`](Self::poll) once.
    ///
    /// `now` should be monotonic. An earlier value is clamped to the latest time seen.
    pub fn step(&mut self, now: Timestamp, input: Input) {
        if self.is_quiescent() && input.ends_quiescence() {
            self.wake(now);
        }
        let node = &mut self.node;
        node.now = node.now.max(now);
        if matches!(self.state, State::Stopped) {
            self.step_stopped(input);
            return;
        }
        let Node { term, commit_index, .. } = *node;
        match input {
            Input::Message { from, message } => self.on_message(from, message),
            Input::Propose(proposals) => self.on_propose(proposals),
            Input::Read { id, mode } => self.on_read(id, mode),
            Input::Persisted(ticket) => self.on_persisted(&ticket),
            Input::WriteFailed(ticket) => self.on_write_failed(&ticket),
            Input::Applied { upto, durable } => self.on_applied(upto, durable),
            Input::EntriesUnavailable { to, session, why } => {
                self.on_entries_unavailable(to, session, why);
            }
            Input::Purged { upto } => node.on_purged(upto),
            Input::PeerUnreachable { id } => self.on_unreachable(id),
            Input::PeerExited { id } => self.on_peer_exited(id),
            Input::NotSent(envelope) => self.forwarded.on_not_sent(node, &envelope.message.body),
            Input::ChangeMembership { id, change } => self.on_change_membership(id, change),
            Input::PeerStore { id, store } => self.on_peer_store(id, store),
            Input::SnapshotReceived { .. } if node.is_witness => {}
            Input::SnapshotReceived { from, meta } => self.on_snapshot_received(from, meta),
            Input::SnapshotSent { to, session, sent } => {
                self.lead(|leading, node| {
                    leading.replication.on_snapshot_sent(node, to, session, sent);
                });
            }
            Input::StorageSpace { is_full } => self.on_storage_space(is_full),
            Input::Campaign => self.on_campaign(),
            Input::TransferLeadership { to } => self.on_transfer_leadership(to),
            Input::Timeout => self.on_timeout(),
            Input::Extension { from, extension } => self.on_extension(from, extension),
            Input::ExtensionUnsupported { id } => self.on_extension_unsupported(id),
            Input::DiskProbed => self.on_disk_probed(),
        }
        self.settle();
        let node = &mut self.node;
        if commit_index < node.commit_index {
            node.peer_stores.forget_settled(&node.memberships, node.commit_index);
        }
        self.assert_progressed(term, commit_index);
        self.assert_invariants();
    }

    /// Replaces the contents of `effects` with the work accumulated since the last call. The work
    /// is coalesced into one write, one reply to the leader, and as few messages per follower as
    /// the size limits allow.
    #[doc(alias = "ready")]
    pub fn poll(&mut self, now: Timestamp, effects: &mut Effects) {
        effects.clear();
        let Self { node, state, .. } = self;
        node.now = node.now.max(now);
        let mut catch_up_floor = None;
        match state {
            State::Leader(leading) => {
                leading.flush(node, &mut self.reports, &mut self.witness);
                catch_up_floor = leading.replication.catch_up_floor(node);
            }
            State::Follower(following) => {
                if let Some(leader) = following.reachable_leader() {
                    let has_extensions = self.reports.is_supported_by(node, leader);
                    if has_extensions && self.forwarded.has_unsent() {
                        following.committing.maybe_offer(node, leader);
                    }
                    self.forwarded.flush(node, leader);
                    self.forwarded_reads.flush(node, leader, following.received(), has_extensions);
                }
                following.maybe_reply_to_leader(node);
            }
            State::PreCandidate(_) | State::Candidate(_) | State::Stopped => {}
        }
        if !matches!(state, State::Stopped) {
            effects.write = node.emit_write();
        }
        node.release_waiting();
        effects.messages.append(&mut node.outbox.ready);
        emit_apply(node, &mut effects.apply);
        effects.proposals.append(&mut node.outbox.proposals);
        effects.reads.append(&mut node.outbox.reads);
        let delivery_floor = || state.leading()?.replication.delivery_floor(node);
        effects.purge = self.retention.maybe_purge(node, catch_up_floor, delivery_floor);
        if let Some(upto) = effects.purge {
            node.applying.on_purge(upto.index);
        }
        effects.snapshots.append(&mut node.outbox.snapshots);
        if !matches!(state, State::Stopped) {
            self.emit_reports();
        }
        effects.extensions.append(&mut self.node.outbox.extensions);
        effects.probes_disk = self.node.disk.take_probe(self.node.now);
        effects.lost = self.node.corruption.as_mut().and_then(Corruption::take_unreported);
        effects.second_leader = self.second_leader.take();
        let soft_state = self.soft_state();
        let node = &mut self.node;
        if self.reported != Some(soft_state) {
            self.reported = Some(soft_state);
            if let Some(leader) = soft_state.leader {
                self.placement.note_leader(node, leader);
            }
            effects.soft_state = Some(soft_state);
        }
        let membership_at = node.memberships.current_at();
        if self.reported_membership != Some(membership_at) {
            self.reported_membership = Some(membership_at);
            effects.membership = Some((membership_at, Arc::clone(node.memberships.current())));
        }
        retention::evict_cache(node);
        self.assert_invariants();
    }

    /// Returns the time at which the driver should pass [`Input::Timeout`], or `None` if no timer
    /// is pending. A late timeout affects liveness but not safety.
    #[doc(alias = "tick")]
    pub fn next_deadline(&self) -> Option<Timestamp> {
        let node = &self.node;
        let role = match &self.state {
            _ if self.is_quiescent() => None,
            State::Follower(following) => {
                let batch = following.reachable_leader().and(self.forwarded_reads.next_batch_at());
                batch.into_iter().chain([node.timer.deadline]).min()
            }
            State::PreCandidate(election) | State::Candidate(election) => {
                Some(node.timer.deadline.min(election.resend_at()))
            }
            State::Leader(leading) => Some(leading.leader_deadline(node)),
            State::Stopped => None,
        };
        let report = self.reports.deadline().filter(|_| !matches!(self.state, State::Stopped));
        role.into_iter().chain(self.forwarded_deadline()).chain(report).min()
    }

    /// Returns the current status of this node.
    pub fn status(&self) -> Status<'_> {
        let node = &self.node;
        let leading = self.state.leading();
        let lease_until = leading.and_then(|leading| leading.lease_until(node));
        Status {
            id: node.config.id,
            soft_state: self.soft_state(),
            voted_for: node.voted_for,
            commit_index: node.commit_index,
            applied_index: node.applying.applied(),
            log_start: node.log.start(),
            last: node.log.last(),
            durable_index: node.writes.durable_index(),
            membership: node.memberships.current(),
            membership_at: node.memberships.current_at(),
            lease_until: lease_until.filter(|&until| node.now < until),
            transfer_to: leading.and_then(Leading::transfer_to),
            damaged: node.corruption.as_ref().map(Corruption::range),
            needs_snapshot: node.needs_snapshot(),
            log_bytes: node.log.sizes().total(),
            is_storage_full: node.disk.is_full(),
            oldest_write: node.writes.oldest(),
            progress: leading
                .map(|leading| leading.replication.progress_status())
                .unwrap_or_default(),
        }
    }

    pub(crate) fn soft_state(&self) -> SoftState {
        let (role, leader) = match &self.state {
            State::Follower(following) => (Role::Follower, following.leader()),
            State::PreCandidate(_) => (Role::PreCandidate, None),
            State::Candidate(_) => (Role::Candidate, None),
            State::Leader(_) => (Role::Leader, Some(self.node.config.id)),
            State::Stopped => (Role::Stopped, None),
        };
        SoftState { role, term: self.node.term, leader }
    }

    /// Returns whether this node is a follower of `leader`.
    pub(crate) fn follows(&self, leader: NodeId) -> bool {
        matches!(&self.state, State::Follower(following) if following.leader() == Some(leader))
    }

    /// Runs `act` if this node is the leader.
    pub(crate) fn lead(&mut self, act: impl FnOnce(&mut Leading, &mut Node)) {
        if let State::Leader(leading) = &mut self.state {
            act(leading, &mut self.node);
        }
    }

    /// Compares the message's term with the local term (§5.1), then dispatches the message.
    fn on_message(&mut self, from: NodeId, message: Message) {
        let Message { term, body } = message;
        let node = &self.node;
        if from == node.config.id || from.get() == 0 || !node.accepts_from(from, &body) {
            return; // an invalid sender, or a forwarded request from a non-member
        }
        if NUMBER_MAX <= term.get() {
            return; // an impossible term, which could overflow (pitfall D15)
        }
        if let Body::RequestVote(request) = &body {
            self.lead(|leading, node| leading.replication.remind_removed(node, from, true));
            if request.kind != VoteKind::Transfer && self.is_sticky() {
                // Leader stickiness: a node that cannot reach a live leader must not depose it,
                // either by winning votes or by spreading a higher term (thesis §4.2.3). Deviation:
                // in §5.1, any higher term deposes a leader.
                self.node.reject_vote(from, *request);
                return;
            }
        }
        if self.node.term < term {
            self.become_follower(term, None);
        }
        if term < self.node.term {
            self.reject_stale(from, &body);
            return;
        }
        match body {
            Body::RequestVote(request) => self.on_request_vote(from, request),
            Body::RequestVoteReply(reply) => self.on_request_vote_reply(from, reply),
            Body::AppendEntries(append) => self.on_append_entries(from, append),
            Body::AppendEntriesReply(reply) => {
                self.lead(|leading, node| leading.on_append_entries_reply(node, from, reply));
            }
            Body::TimeoutNow { last } => self.on_timeout_now(from, last),
            Body::Propose(proposals) => {
                self.lead(|leading, node| leading.on_forwarded_proposals(node, from, proposals));
            }
            Body::ChangeMembership { id, change } => {
                self.on_forwarded_change(from, id, change);
            }
            Body::ReadIndex { batch } => {
                self.lead(|leading, node| {
                    leading.reads.on_read_index(node, &leading.replication, from, batch);
                });
            }
            Body::ProposeReply(results) if self.follows(from) => {
                self.forwarded.on_propose_reply(&mut self.node, results);
            }
            Body::ReadIndexReply { batch, result } if self.follows(from) => {
                if let (State::Follower(following), Ok(index)) = (&mut self.state, &result) {
                    following.on_committed(&mut self.node, *index);
                }
                self.forwarded_reads.on_read_index_reply(&mut self.node, batch, &result);
            }
            Body::ProposeReply(_) | Body::ReadIndexReply { .. } => {} // from a former leader
        }
    }

    /// Rejects a vote or append request from an earlier term. The reply carries the current term,
    /// so that a deposed leader or stale candidate steps down instead of retrying forever (pitfall
    /// B9). Other stale messages are ignored.
    fn reject_stale(&mut self, from: NodeId, body: &Body) {
        if let Body::RequestVote(request) = body {
            self.node.reject_vote(from, *request);
        } else if let Body::AppendEntries(append) = body {
            self.node.reject_append(from, append);
        }
    }

    /// Returns whether leader stickiness is in effect: within the last election timeout, this node
    /// has received an append from a leader or restarted, or, as the leader, has been acknowledged
    /// by a quorum.
    fn is_sticky(&self) -> bool {
        let leading = self.state.leading();
        let until = leading.map(|leading| leading.quorum_expires(&self.node));
        self.node.now < until.unwrap_or(self.node.timer.sticky_until)
    }

    /// Becomes a follower of `leader`, if known, in `term`. Drops the state of the previous role
    /// and resolves all pending client requests (pitfall M19).
    pub(crate) fn become_follower(&mut self, term: Term, leader: Option<NodeId>) {
        let node = &mut self.node;
        assert!(node.term <= term, "term decreased from {} to {term}", node.term);
        if node.term < term {
            node.term = term;
            node.voted_for = None;
            node.writes.note_hard_state();
            node.outbox.waiting.clear(); // these messages belong to the old term
            if node.timer.failover.take().is_some() {
                node.arm_election(); // give the candidate of that term time to win
            }
        }
        if node.timer.wake().is_some() {
            node.resume_election(None);
        }
        let former = std::mem::replace(&mut self.state, State::Follower(Following::of(leader)));
        if let State::Leader(leading) = former {
            leading.resign(node, leader);
            node.arm_election();
        }
        self.forwarded.abandon(node);
        self.forwarded_reads.abandon(node);
    }

    /// Performs a role transition.
    pub(super) fn enter(&mut self, next: Next) {
        match next {
            Next::Same => {}
            Next::Follower => self.become_follower(self.node.term, None),
            Next::Candidate(kind, term) => self.become_candidate(kind, term),
            Next::Leader => self.become_leader(),
        }
    }

    /// Performs any work that the last input has made possible. Runs after every input.
    fn settle(&mut self) {
        let next = match &mut self.state {
            State::Leader(leading) => {
                leading.settle(&mut self.node, &mut self.reports, &mut self.witness)
            }
            State::Follower(following) => {
                if let Some(leader) = following.leader() {
                    let received = following.received();
                    readmission::maybe_recover(&mut self.node, leader, received);
                    following.committing.maybe_commit_with_leader(&mut self.node, received);
                    self.forwarded_reads.complete_committed(&mut self.node);
                }
                Next::Same
            }
            State::PreCandidate(_) | State::Candidate(_) | State::Stopped => Next::Same,
        };
        self.enter(next);
    }

    fn on_timeout(&mut self) {
        let node = &mut self.node;
        let is_quiescent = node.timer.is_quiescent();
        let is_election_due = node.timer.deadline <= node.now && !is_quiescent;
        match &mut self.state {
            State::Leader(_) | State::PreCandidate(_) | State::Candidate(_) if is_quiescent => {}
            State::Leader(_) => {
                let next = self.on_leader_timeout();
                return self.enter(next);
            }
            State::Follower(following) => {
                self.forwarded.expire(node);
                self.forwarded_reads.expire(node, following.reachable_leader());
            }
            State::PreCandidate(election) | State::Candidate(election) => {
                if !is_election_due {
                    election.maybe_resend_requests(node);
                }
            }
            State::Stopped => return,
        }
        if is_election_due {
            self.on_election_timeout();
        }
    }

    fn on_persisted(&mut self, ticket: &WriteTicket) {
        let Node { config, writes, .. } = &mut self.node;
        assert!(ticket.node == config.id, "write ticket belongs to another node: {}", ticket.node);
        let mut emitted_at = None;
        if ticket.is_hard_state_only {
            writes.hard_state_persisted(ticket.sequence);
        } else {
            emitted_at = writes.persisted(ticket.sequence);
        }
        self.on_synced(emitted_at);
        self.maybe_win();
    }

    /// Stops the node. The state of the disk is unknown, so the node must not vote or acknowledge
    /// anything, and a successful retry would not prove durability (pitfall D4).
    fn on_write_failed(&mut self, _ticket: &WriteTicket) {
        self.become_follower(self.node.term, None);
        self.state = State::Stopped;
        self.pause_early_apply(true);
        self.node.outbox.waiting.clear();
        self.node.outbox.ready.clear();
    }

    /// Handles a broken connection. A leader assumes that messages in flight may be lost. A
    /// follower that has lost its leader shortens its election timer.
    pub(crate) fn on_unreachable(&mut self, id: NodeId) {
        match &mut self.state {
            State::Leader(leading) => {
                let replication = &mut leading.replication;
                if let Some(progress) = replication.progress.get_mut(&id) {
                    progress.on_unreachable(replication.round, self.node.log.start().index);
                }
            }
            State::Follower(following) if following.leader() == Some(id) => {
                following.note_leader_unreachable();
                self.node.hurry_election();
            }
            State::Follower(_) | State::PreCandidate(_) | State::Candidate(_) | State::Stopped => {}
        }
    }

    /// Handles an input on a stopped node. Requests are rejected, and most other inputs are
    /// ignored.
    fn step_stopped(&mut self, input: Input) {
        let node = &mut self.node;
        match input {
            Input::Propose(proposals) => {
                node.outbox.proposals.extend(proposals.into_iter().map(|proposal| {
                    ProposalOutcome::Rejected { id: proposal.id, why: Rejection::Stopped }
                }));
            }
            Input::Read { id, .. } => {
                node.outbox.reads.push(ReadOutcome::Rejected { id, why: Rejection::Stopped });
            }
            Input::Applied { upto, durable } => node.applying.on_applied(upto, durable),
            Input::ChangeMembership { id, .. } => {
                let why = Rejection::Stopped;
                node.outbox.proposals.push(ProposalOutcome::Rejected { id, why });
            }
            Input::SnapshotReceived { .. }
            | Input::SnapshotSent { .. }
            | Input::StorageSpace { .. }
            | Input::PeerStore { .. }
            | Input::Message { .. }
            | Input::Persisted(_)
            | Input::WriteFailed(_)
            | Input::EntriesUnavailable { .. }
            | Input::Purged { .. }
            | Input::PeerUnreachable { .. }
            | Input::PeerExited { .. }
            | Input::NotSent(_)
            | Input::Campaign
            | Input::TransferLeadership { .. }
            | Input::Extension { .. }
            | Input::ExtensionUnsupported { .. }
            | Input::DiskProbed
            | Input::Timeout => {}
        }
    }
}

/// Passes the committed entries to the state machine (§5.3).
fn emit_apply(node: &mut Node, out: &mut Vec<Apply>) {
    let target = node.settled_index();
    if node.is_witness {
        return node.applying.skip_to(target);
    }
    let limit =
        QueueLimit { bytes_max: node.config.unapplied_bytes_max, is_throttled: node.is_throttled };
    let has_room = node.applying.emit_upto(target, &node.log, limit, out);
    if has_room && node.options.needs_durable_log.is_some() {
        let entries = early::early_entries(node, node.applying.emitted().next());
        node.applying.emit_early(entries, out);
    }
}
