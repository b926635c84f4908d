//! The state that all roles share: the term and vote, the log, pending writes and outgoing
//! messages.

use std::collections::BTreeMap;

use crate::{
    Body, Bytes, Config, EntryId, Envelope, HardState, Index, Input, LogWrite, Message, NodeId,
    Outbound, ProposalOutcome, Purpose, ReadOutcome, Rejection, Report, SnapshotEffect, StoreId,
    Term, Timestamp, WriteBatch, WriteTicket, consensus::append::Contradiction,
    health::disk::Storage, health::reports::Reports, leadership::failover::Failover,
    leadership::priority::Tenures, leadership::slowness::Observations, log::apply::Applying,
    log::early::Early, log::view::LogView, log::writes::Writes, membership::history::Memberships,
    repair::corruption::Corruption, requests::forwarded::Forwarded,
    requests::forwarded_reads::ForwardedReads, rng::Rng, witness::copies::Unblocking,
};

/// The role-independent state of a node. Role-specific state is in types such as
/// [`Leading`](crate::consensus::replicate::Leading).
#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) config: Config,
    pub(crate) rng: Rng,
    pub(crate) now: Timestamp,
    pub(crate) term: Term,
    pub(crate) voted_for: Option<NodeId>,
    /// The commit index. It never decreases, and a restart with an intact log restores it to at
    /// least the applied index.
    pub(crate) commit_index: Index,
    pub(crate) log: LogView,
    pub(crate) memberships: Memberships,
    /// The first store ID seen for each peer, until a leader records it in the membership.
    pub(crate) peer_stores: BTreeMap<NodeId, StoreId>,
    /// Followers that reported corruption to this node as the leader: the incarnation ID, and the
    /// term of the first report.
    pub(crate) corrupt_peers: BTreeMap<NodeId, (u64, Term)>,
    pub(crate) writes: Writes,
    pub(crate) applying: Applying,
    /// See [`RaftCore::apply_early`](crate::RaftCore::apply_early).
    pub(crate) early: Option<Early>,
    pub(crate) forwarded: Forwarded,
    pub(crate) forwarded_reads: ForwardedReads,
    /// The end of leader stickiness. Until then, this node neither votes nor campaigns, except in a
    /// transfer election (thesis §4.2.3, §6.4.1).
    pub(crate) sticky_until: Timestamp,
    /// When to campaign, unless a leader makes contact first.
    pub(crate) election_deadline: Timestamp,
    /// See [`RaftCore::allow_fast_failover`](crate::RaftCore::allow_fast_failover).
    pub(crate) allows_fast_failover: bool,
    pub(crate) failover: Option<Failover>,
    /// Whether this node stores no commands. Its log may not contain the membership that says so.
    pub(crate) is_witness: bool,
    /// Whether a witness has rejected this node's latest vote request since it last had a leader.
    pub(crate) is_rejected_by_witness: bool,
    /// If set, only the commands that pass this filter may be committed with a single copy.
    pub(crate) single_copy_filter: Option<fn(&Bytes) -> bool>,
    /// The committed entries up to this index are known to have the copies that a leader requires.
    pub(crate) copies_confirmed: Index,
    /// Set while this node campaigns because a failed data voter blocked its log.
    pub(crate) unblocking: Option<Unblocking>,
    /// Whether this node has rejected a candidate's log since it last had a leader.
    pub(crate) has_rejected_log: bool,
    pub(crate) reports: Reports,
    pub(crate) observations: Observations,
    /// See [`RaftCore::throttle`](crate::RaftCore::throttle).
    pub(crate) is_throttled: bool,
    /// See [`RaftCore::skip_redundant_heartbeats`](crate::RaftCore::skip_redundant_heartbeats).
    pub(crate) skips_heartbeats: bool,
    /// See [`RaftCore::evict_eagerly`](crate::RaftCore::evict_eagerly).
    pub(crate) evicts_eagerly: bool,
    /// Set while the timers are suspended: the time of the last leader contact.
    pub(crate) quiescent: Option<Timestamp>,
    /// The highest committed index known to be durable on every member.
    pub(crate) held_by_all: Index,
    /// How far the log may exceed `log_bytes_max` while a follower catches up through a snapshot.
    pub(crate) catch_up_bytes_max: u64,
    /// Messages that are ready to send.
    pub(crate) ready: Vec<Outbound>,
    /// Messages withheld until their term or vote is durable, each with the sequence number of the
    /// write that it depends on (thesis §3.8).
    pub(crate) waiting: Vec<(u64, Envelope)>,
    pub(crate) proposal_outcomes: Vec<ProposalOutcome>,
    pub(crate) read_outcomes: Vec<ReadOutcome>,
    pub(crate) snapshot_effects: Vec<SnapshotEffect>,
    /// Set while the log is corrupt and not yet resynchronized.
    pub(crate) corruption: Option<Corruption>,
    pub(crate) storage: Storage,
    pub(crate) tenures: Tenures,
    /// See [`RaftCore::stuck_in`](crate::RaftCore::stuck_in).
    pub(crate) stuck_in: Option<Term>,
    /// See [`RaftCore::contradiction`](crate::RaftCore::contradiction).
    pub(crate) contradiction: Option<Contradiction>,
}

impl Node {
    /// Returns whether to accept this message from `from`. Forwarded requests are accepted only
    /// from members. Other messages are accepted from any node: a new member must follow a leader
    /// and vote for a candidate that its log does not list yet, and a removed node may still be the
    /// leader (thesis §4.1, pitfall B18).
    pub(crate) fn accepts_from(&self, from: NodeId, body: &Body) -> bool {
        match body.purpose() {
            Purpose::Lead | Purpose::Answer => true,
            Purpose::Propose | Purpose::Ask => self.memberships.current().member(from).is_some(),
        }
    }

    /// Returns the status that this node includes in replies to the leader.
    pub(crate) fn report(&self) -> Report {
        Report {
            priority: self.config.priority,
            is_full: self.storage.is_full,
            damaged: self.corruption.as_ref().map(|corruption| corruption.incarnation),
            needs_snapshot: self.needs_snapshot(),
        }
    }

    /// Rejects a vote or append request from an earlier term. The reply carries the current term,
    /// so that a deposed leader or stale candidate steps down instead of retrying forever (pitfall
    /// B9). Other stale messages are ignored.
    pub(crate) fn reject_stale(&mut self, from: NodeId, body: &Body) {
        if let Body::RequestVote(request) = body {
            self.reject_vote(from, *request);
        } else if let Body::AppendEntries(append) = body {
            self.reject_append(from, append);
        }
    }

    pub(crate) fn on_purged(&mut self, upto: EntryId) {
        if upto.index <= self.log.start().index {
            return;
        }
        assert!(
            upto.index <= self.applying.emitted() && self.log.id_at(upto.index) == Some(upto),
            "cannot purge up to {upto}: entry is not in the log or not yet dispatched for apply",
        );
        self.log.purge(upto);
        self.memberships.purge(upto.index);
    }

    /// Handles an input on a stopped node. Requests are rejected, and most other inputs are
    /// ignored.
    pub(crate) fn step_stopped(&mut self, input: Input) {
        match input {
            Input::Propose(proposals) => {
                self.proposal_outcomes.extend(proposals.into_iter().map(|proposal| {
                    ProposalOutcome::Rejected { id: proposal.id, why: Rejection::Stopped }
                }));
            }
            Input::Read { id, .. } => {
                self.read_outcomes.push(ReadOutcome::Rejected { id, why: Rejection::Stopped });
            }
            Input::Applied { upto, durable } => self.applying.on_applied(upto, durable),
            Input::ChangeMembership { id, .. } => {
                let why = Rejection::Stopped;
                self.proposal_outcomes.push(ProposalOutcome::Rejected { id, why });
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

    /// Queues a message. It carries the current term, so it is withheld until the term and vote are
    /// durable (thesis §3.8).
    pub(crate) fn send(&mut self, to: NodeId, body: Body) {
        let envelope = Envelope { to, message: Message { term: self.term, body } };
        if self.writes.is_hard_state_durable() {
            self.ready.push(Outbound::Send(envelope));
        } else {
            self.waiting.push((self.writes.hard_state_sequence(), envelope));
        }
    }

    /// Returns all voters except this node.
    pub(crate) fn other_voters(&self) -> Vec<NodeId> {
        let id = self.config.id;
        let membership = self.memberships.current();
        let mut others: Vec<NodeId> = membership.replicas().into_iter().collect();
        others.retain(|&other| other != id && membership.is_voter(other));
        others
    }

    pub(crate) fn release_waiting(&mut self) {
        let Self { waiting, ready, writes, .. } = self;
        waiting.retain(|(sequence, envelope)| {
            let is_durable = writes.has_durable_hard_state(*sequence);
            if is_durable {
                ready.push(Outbound::Send(envelope.clone()));
            }
            !is_durable
        });
    }

    /// Emits one write with all changes since the previous one: the new entries, together with the
    /// term and vote under which they were accepted (pitfall B5).
    pub(crate) fn emit_write(&mut self) -> Option<LogWrite> {
        let last = self.log.last().index;
        let first = self.writes.unwritten_from();
        let is_idle = !self.writes.is_hard_state_pending() && !self.writes.is_reset_pending();
        if is_idle && last < first {
            return None;
        }
        let entries = self.log.cached(first..=last, usize::MAX);
        let expected = last.get() + 1 - first.get();
        assert!(
            u64::try_from(entries.len()) == Ok(expected),
            "unwritten entries {first} to {last} must be cached, found {}",
            entries.len(),
        );
        let hard_state =
            HardState { term: self.term, voted_for: self.voted_for, commit: self.commit_index };
        let (sequence, reset_to, is_repaired) = self.writes.emit(last, self.now);
        let batch = WriteBatch { hard_state: Some(hard_state), entries, reset_to, is_repaired };
        Some(LogWrite { batch, ticket: WriteTicket::new(self.config.id, sequence) })
    }
}
