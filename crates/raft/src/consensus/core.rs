//! The protocol state machine of one node, and its top-level control flow (Figure 2).
//!
//! [`RaftCore::step`] processes one input, and [`RaftCore::poll`] returns the accumulated effects.
//! This module only dispatches each input to the current role, which operates on the state that all
//! roles share, the `Node`. The roles are implemented in `election` (§5.2, §5.4.1), `append` and
//! `replicate` (§5.3, §5.4.2), `read` (thesis §6.4), `propose` and `transfer` (thesis §3.10).
//!
//! The core reads no clock, performs no I/O and derives all randomness from its seed. Once it is
//! constructed, its operations are infallible.

use std::{collections::BTreeMap, sync::Arc};

use crate::{
    Body, Config, Effects, EntryId, Index, Input, Message, NodeId, Recovered, RestoreError, Role,
    SoftState, Status, Term, Timestamp, VoteKind, WriteTicket,
    api::membership::VOTERS_MAX,
    consensus::append::Following,
    consensus::election::{Election, can_skip_stickiness},
    consensus::node::Node,
    consensus::replicate::Leading,
    health::disk::Storage,
    health::reports::Reports,
    leadership::priority::Tenures,
    leadership::slowness::Observations,
    log::apply::Applying,
    log::sizes::Sizes,
    log::view::LogView,
    log::writes::Writes,
    membership::history::Memberships,
    repair::corruption::{Corruption, check_corruption},
    repair::state_loss::check_state,
    requests::forwarded::Forwarded,
    requests::forwarded_reads::ForwardedReads,
    rng::Rng,
};

/// The Raft protocol state of one node.
///
/// The driver must follow these rules:
///
/// 1. Send messages at any time. Messages that depend on a pending write are withheld by the core.
/// 2. Execute writes in order, and return each ticket in [`Input::Persisted`] once the write is
///    durable.
/// 3. Apply entries in order. They are committed *and* locally durable, unless the driver has called
///    [`apply_early`](Self::apply_early).
/// 4. Pass [`Input::Timeout`] at [`next_deadline`](Self::next_deadline). A late timeout affects
///    liveness but not safety.
#[doc(alias = "RawNode")]
#[derive(Clone, Debug)]
pub struct RaftCore {
    pub(crate) node: Node,
    pub(crate) state: State,
    reported: Option<SoftState>,
    /// The entry of the membership last reported to the driver.
    reported_membership: Option<EntryId>,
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
    pub fn new(config: Config, recovered: Recovered, now: Timestamp) -> Result<Self, RestoreError> {
        Self::restore(config, recovered, false, now)
    }

    /// Like [`new`](Self::new), for a driver that records outside the log whether this node has
    /// ever contacted a peer.
    ///
    /// A corrupted log may have lost the entries that added the other members. If `has_had_peers`
    /// is true, such a node starts and waits for a leader even though it appears to be the only
    /// member.
    ///
    /// # Errors
    ///
    /// See [`new`](Self::new).
    pub fn restore(
        config: Config,
        recovered: Recovered,
        has_had_peers: bool,
        now: Timestamp,
    ) -> Result<Self, RestoreError> {
        config.validate().map_err(RestoreError::Config)?;
        check(&recovered)?;
        check_corruption(config.id, &recovered, has_had_peers)?;
        check_state(config.id, &recovered, has_had_peers)?;
        let can_skip_stickiness = can_skip_stickiness(config.id, &recovered);
        let Recovered { hard_state, log_start, term_runs, last, applied, .. } = recovered;
        let memberships = Memberships::new(recovered.memberships).ok_or(RestoreError::NoVoters)?;
        let ends = (log_start.index, last.index);
        let sizes = Sizes::new(config.log_bytes_max, &recovered.log_sizes, ends);
        let mut rng = Rng::new(config.seed);
        // Applied and purged entries were committed, even if the persisted commit index is lower
        // (pitfall D8). In a corrupt log, this holds only before the corrupt range. Later entries
        // were appended since then, and may come from a deposed leader.
        let corrupt_from = recovered.damaged.as_ref().map(|damaged| damaged.start().prev());
        let certain = corrupt_from.unwrap_or(last.index).min(last.index);
        let commit_index = hard_state.commit.max(applied).min(certain).max(log_start.index);
        // Leader stickiness may have been in effect just before the restart (pitfall R9).
        let sticky_until = if can_skip_stickiness { now } else { now + config.election_timeout };
        let mut node = Node {
            now,
            term: hard_state.term,
            voted_for: hard_state.voted_for,
            commit_index,
            log: LogView::new(log_start, &term_runs, last, sizes),
            memberships,
            peer_stores: BTreeMap::new(),
            corrupt_peers: BTreeMap::new(),
            writes: Writes::new(last.index),
            applying: Applying::new(applied, log_start.index),
            early: None,
            forwarded: Forwarded::new(rng.next_u64()),
            forwarded_reads: ForwardedReads::new(rng.next_u64()),
            sticky_until,
            election_deadline: now,
            allows_fast_failover: false,
            failover: None,
            is_witness: false,
            is_rejected_by_witness: false,
            single_copy_filter: None,
            copies_confirmed: Index::ZERO,
            unblocking: None,
            has_rejected_log: false,
            reports: Reports::default(),
            observations: Observations::default(),
            is_throttled: false,
            skips_heartbeats: false,
            evicts_eagerly: false,
            quiescent: None,
            held_by_all: log_start.index,
            catch_up_bytes_max: 0,
            ready: Vec::new(),
            waiting: Vec::new(),
            proposal_outcomes: Vec::new(),
            read_outcomes: Vec::new(),
            snapshot_effects: Vec::new(),
            corruption: recovered
                .damaged
                .map(|range| Corruption::new(range, rng.next_u64() ^ now.0, applied)),
            storage: Storage::default(),
            tenures: Tenures::default(),
            stuck_in: None,
            contradiction: None,
            rng,
            config,
        };
        node.arm_first_election();
        let state = State::Follower(Following::default());
        let core = Self { node, state, reported: None, reported_membership: None };
        core.assert_invariants();
        Ok(core)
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
            node.step_stopped(input);
            return;
        }
        let before = (node.term, node.commit_index);
        match input {
            Input::Message { from, message } => self.on_message(from, message),
            Input::Propose(proposals) => self.on_propose(proposals),
            Input::Read { id, mode } => self.on_read(id, mode),
            Input::Persisted(ticket) => self.on_persisted(&ticket),
            Input::WriteFailed(ticket) => self.on_write_failed(&ticket),
            Input::Applied { upto, durable } => self.on_applied(upto, durable),
            Input::EntriesUnavailable { to, session, why } => {
                self.lead(|leading, node| leading.on_entries_unavailable(node, to, session, why));
            }
            Input::Purged { upto } => node.on_purged(upto),
            Input::PeerUnreachable { id } => self.on_unreachable(id),
            Input::PeerExited { id } => self.on_peer_exited(id),
            Input::NotSent(envelope) => node.on_not_sent(&envelope.message.body),
            Input::ChangeMembership { id, change } => self.on_change_membership(id, change),
            Input::PeerStore { id, store } => self.on_peer_store(id, store),
            Input::SnapshotReceived { .. } if node.is_witness => {}
            Input::SnapshotReceived { from, meta } => self.on_snapshot_received(from, meta),
            Input::SnapshotSent { to, session, sent } => {
                self.lead(|leading, node| leading.on_snapshot_sent(node, to, session, sent));
            }
            Input::StorageSpace { is_full } => self.on_storage_space(is_full),
            Input::Campaign => self.on_campaign(),
            Input::TransferLeadership { to } => {
                self.lead(|leading, node| leading.on_transfer_leadership(node, to));
            }
            Input::Timeout => self.on_timeout(),
            Input::Extension { from, extension } => self.on_extension(from, extension),
            Input::ExtensionUnsupported { id } => node.on_extension_unsupported(id),
            Input::DiskProbed => node.on_disk_probed(),
        }
        self.settle();
        if before.1 < self.node.commit_index {
            self.node.forget_peer_stores();
        }
        self.assert_progressed(before);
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
                leading.update_withholding(node);
                leading.replicate(node);
                leading.note_caught_up(node);
                leading.update_held_by_all(node);
                leading.update_confirmed_copies(node);
                catch_up_floor = leading.catch_up_floor(node);
            }
            State::Follower(following) => {
                if let Some(leader) = following.reachable_leader() {
                    node.flush_forwarded(leader);
                    node.flush_forwarded_reads(leader, following.received());
                }
                following.maybe_reply_to_leader(node);
            }
            State::PreCandidate(_) | State::Candidate(_) | State::Stopped => {}
        }
        if !matches!(state, State::Stopped) {
            effects.write = node.emit_write();
        }
        node.release_waiting();
        effects.messages.append(&mut node.ready);
        node.emit_apply(&mut effects.apply);
        effects.proposals.append(&mut node.proposal_outcomes);
        effects.reads.append(&mut node.read_outcomes);
        effects.purge = node.maybe_purge(catch_up_floor);
        effects.snapshots.append(&mut node.snapshot_effects);
        if !matches!(state, State::Stopped) {
            self.emit_reports();
        }
        let soft_state = self.soft_state();
        let node = &mut self.node;
        if self.reported != Some(soft_state) {
            self.reported = Some(soft_state);
            if let Some(leader) = soft_state.leader {
                node.note_leader(leader);
            }
            effects.soft_state = Some(soft_state);
        }
        let membership_at = node.memberships.current_at();
        if self.reported_membership != Some(membership_at) {
            self.reported_membership = Some(membership_at);
            effects.membership = Some((membership_at, Arc::clone(node.memberships.current())));
        }
        node.evict_cache();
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
                let batch = following.reachable_leader().and(node.forwarded_reads.next_batch_at());
                batch.into_iter().chain([node.election_deadline]).min()
            }
            State::PreCandidate(election) | State::Candidate(election) => {
                Some(node.election_deadline.min(election.resend_at()))
            }
            State::Leader(leading) => Some(leading.leader_deadline(node)),
            State::Stopped => None,
        };
        let report = node.reports.deadline().filter(|_| !matches!(self.state, State::Stopped));
        role.into_iter().chain(node.forwarded_deadline()).chain(report).min()
    }

    /// Returns the current status of this node.
    pub fn status(&self) -> Status<'_> {
        let (node, leading) = (&self.node, self.state.leading());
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
            is_storage_full: node.storage.is_full,
            oldest_write: node.writes.oldest(),
            progress: leading.map(Leading::progress_status).unwrap_or_default(),
        }
    }

    /// Returns whether this node is a follower of `leader`.
    pub(crate) fn follows(&self, leader: NodeId) -> bool {
        matches!(&self.state, State::Follower(following) if following.leader == Some(leader))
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
            self.lead(|leading, node| leading.remind_removed(node, from, true));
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
            self.node.reject_stale(from, &body);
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
                self.lead(|leading, node| leading.on_forwarded_change(node, from, id, change));
            }
            Body::ReadIndex { batch } => {
                self.lead(|leading, node| leading.on_read_index(node, from, batch));
            }
            Body::ProposeReply(results) if self.follows(from) => {
                self.node.on_propose_reply(results);
            }
            Body::ReadIndexReply { batch, result } if self.follows(from) => {
                if let (State::Follower(following), Ok(index)) = (&mut self.state, &result) {
                    following.on_committed(&mut self.node, *index);
                }
                self.node.on_read_index_reply(batch, &result);
            }
            Body::ProposeReply(_) | Body::ReadIndexReply { .. } => {} // from a former leader
        }
    }

    /// Returns whether leader stickiness is in effect: within the last election timeout, this node
    /// has received an append from a leader or restarted, or, as the leader, has been acknowledged
    /// by a quorum.
    fn is_sticky(&self) -> bool {
        let leading = self.state.leading();
        let until = leading.map(|leading| leading.quorum_expires(&self.node));
        self.node.now < until.unwrap_or(self.node.sticky_until)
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
            node.waiting.clear(); // these messages belong to the old term
            if node.failover.take().is_some() {
                node.arm_election(); // give the candidate of that term time to win
            }
        }
        if node.quiescent.take().is_some() {
            node.resume_election(None);
        }
        let former = std::mem::replace(&mut self.state, State::Follower(Following::of(leader)));
        if let State::Leader(leading) = former {
            leading.resign(node, leader);
            node.arm_election();
        }
        node.abandon_forwarded();
    }

    /// Performs a role transition.
    pub(crate) fn enter(&mut self, next: Next) {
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
            State::Leader(leading) => leading.settle(&mut self.node),
            State::Follower(following) => {
                following.maybe_recover(&mut self.node);
                Next::Same
            }
            State::PreCandidate(_) | State::Candidate(_) | State::Stopped => Next::Same,
        };
        self.enter(next);
    }

    fn on_timeout(&mut self) {
        let node = &mut self.node;
        let is_quiescent = node.quiescent.is_some();
        let is_election_due = node.election_deadline <= node.now && !is_quiescent;
        match &mut self.state {
            State::Leader(_) | State::PreCandidate(_) | State::Candidate(_) if is_quiescent => {}
            State::Leader(leading) => {
                let next = leading.on_leader_timeout(node);
                return self.enter(next);
            }
            State::Follower(following) => node.expire_forwarded(following.reachable_leader()),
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
        if ticket.is_hard_state_only {
            writes.hard_state_persisted(ticket.sequence);
        } else {
            if let Some(since) = writes.persisted(ticket.sequence) {
                self.node.note_sync_time(since);
            }
        }
        self.node.reports.note_synced(self.node.now);
        self.maybe_win();
    }

    /// Stops the node. The state of the disk is unknown, so the node must not vote or acknowledge
    /// anything, and a successful retry would not prove durability (pitfall D4).
    fn on_write_failed(&mut self, _ticket: &WriteTicket) {
        self.become_follower(self.node.term, None);
        self.state = State::Stopped;
        self.pause_early_apply(true);
        self.node.waiting.clear();
        self.node.ready.clear();
    }

    pub(crate) fn soft_state(&self) -> SoftState {
        let (role, leader) = match &self.state {
            State::Follower(following) => (Role::Follower, following.leader),
            State::PreCandidate(_) => (Role::PreCandidate, None),
            State::Candidate(_) => (Role::Candidate, None),
            State::Leader(_) => (Role::Leader, Some(self.node.config.id)),
            State::Stopped => (Role::Stopped, None),
        };
        SoftState { role, term: self.node.term, leader }
    }
}

/// An upper bound on terms and indexes that no real cluster reaches. External values at or above it
/// are rejected, so that incrementing a term or index never overflows.
pub(crate) const NUMBER_MAX: u64 = u64::MAX / 2;

/// Checks that the recovered state is consistent. Never panics on disk contents (pitfall D8).
fn check(recovered: &Recovered) -> Result<(), RestoreError> {
    check_memberships(recovered)?;
    let Recovered { hard_state, log_start, term_runs, last, applied, .. } = recovered;
    let terms = [hard_state.term, log_start.term, last.term].map(Term::get);
    let indexes = [hard_state.commit, log_start.index, last.index].map(Index::get);
    if terms.iter().chain(&indexes).any(|&number| NUMBER_MAX <= number) {
        return Err(RestoreError::TermsOutOfOrder { at: *last });
    }
    let mut before = EntryId::ZERO;
    for &run in term_runs {
        if run.term <= before.term || run.index <= before.index || last.index < run.index {
            return Err(RestoreError::TermsOutOfOrder { at: run });
        }
        before = run;
    }
    let is_last_in_last_run =
        term_runs.last().map_or(*last == *log_start, |run| run.term == last.term);
    let has_first_run = log_start.index == last.index
        || term_runs.first().is_some_and(|run| run.index <= log_start.index.next());
    let is_in_order = log_start.index <= last.index && last.term <= hard_state.term;
    if !is_last_in_last_run || !has_first_run || !is_in_order {
        return Err(RestoreError::TermsOutOfOrder { at: *last });
    }
    if last.index < hard_state.commit && recovered.damaged.is_none() {
        return Err(RestoreError::CommitBeyondLog { commit: hard_state.commit, last: *last });
    }
    if last.index < *applied && recovered.damaged.is_none() {
        return Err(RestoreError::AppliedBeyondLog { applied: *applied, last: *last });
    }
    Ok(())
}

/// Checks the invariants that log truncation relies on: every membership is well-formed, their
/// indexes ascend, and the first is committed, so that it cannot be truncated.
fn check_memberships(recovered: &Recovered) -> Result<(), RestoreError> {
    let Recovered { hard_state, log_start, last, memberships, .. } = recovered;
    let settled = hard_state.commit.max(recovered.applied).max(log_start.index);
    let mut before = None;
    for (at, membership) in memberships {
        match membership.voters().count() {
            0 => return Err(RestoreError::NoVoters),
            count if VOTERS_MAX < count => return Err(RestoreError::TooManyVoters { count }),
            _ => {}
        }
        let is_first_settled = before.is_some() || at.index <= settled;
        let is_in_order = before < Some(at.index) && at.index <= last.index;
        if !membership.is_sound() || !is_first_settled || !is_in_order {
            return Err(RestoreError::MembershipImpossible { at: *at });
        }
        before = Some(at.index);
    }
    Ok(())
}
