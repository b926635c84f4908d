//! Proposals: appending on the leader, and forwarding from followers (§8, thesis §6.2).
//!
//! Each proposal has exactly one outcome, and *rejected* is never confused with *unknown*: a client
//! can safely retry only the former. For this reason, a node that is not the leader does not reply
//! to forwarded proposals. It may have been the leader a moment ago, and have appended an earlier
//! copy of the same message.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::{
    Body, ChangeSet, EntryId, NodeId, Payload, Proposal, ProposalId, ProposalOutcome, RaftCore,
    Rejection, Timestamp, consensus::append::Following, consensus::core::State,
    consensus::node::Node, consensus::replicate::Leading,
};

/// Local proposals that are being forwarded to the leader.
#[derive(Clone, Debug)]
pub(crate) struct Forwarded {
    /// The next wire ID. It starts at a random value in each incarnation, so that replies to an
    /// earlier incarnation do not match.
    next_number: u64,
    /// Proposals to send at the next poll.
    unsent: Vec<Proposal>,
    unsent_changes: Vec<(ProposalId, ChangeSet)>,
    /// Proposals that await an outcome, keyed by wire ID.
    open: BTreeMap<u64, Open>,
    open_bytes: usize,
}

#[derive(Clone, Copy, Debug)]
struct Open {
    id: ProposalId,
    bytes: usize,
    since: Timestamp,
}

impl Forwarded {
    pub(crate) fn new(first_number: u64) -> Self {
        // Halved, so that counting up does not overflow.
        Self {
            next_number: first_number / 2,
            unsent: Vec::new(),
            unsent_changes: Vec::new(),
            open: BTreeMap::new(),
            open_bytes: 0,
        }
    }

    fn push(&mut self, proposal: Proposal, now: Timestamp) {
        let number = self.open(proposal.id, proposal.command.len(), now);
        self.unsent.push(Proposal { id: number, ..proposal });
    }

    /// Queues a membership change. Changes are rare and small, so they do not count towards the
    /// byte limit.
    pub(crate) fn push_change(&mut self, id: ProposalId, change: ChangeSet, now: Timestamp) {
        let number = self.open(id, 0, now);
        self.unsent_changes.push((number, change));
    }

    /// Registers a pending proposal and returns its wire ID.
    fn open(&mut self, id: ProposalId, bytes: usize, now: Timestamp) -> ProposalId {
        let number = self.next_number;
        self.next_number += 1;
        self.open.insert(number, Open { id, bytes, since: now });
        self.open_bytes += bytes;
        ProposalId(number)
    }

    fn close(&mut self, number: u64) -> Option<ProposalId> {
        let open = self.open.remove(&number)?;
        self.open_bytes -= open.bytes;
        Some(open.id)
    }
}

/// The IDs of the proposals recently forwarded by one follower, so that a duplicated message is not
/// appended twice. The set is bounded, on the assumption that no network delivers a duplicate after
/// thousands of later proposals.
#[derive(Clone, Debug, Default)]
pub(crate) struct Seen {
    numbers: BTreeSet<ProposalId>,
    order: VecDeque<ProposalId>,
}

const SEEN_MAX: usize = 16_384;

impl Seen {
    /// Records an ID, and returns whether it is new.
    pub(crate) fn insert(&mut self, number: ProposalId) -> bool {
        if !self.numbers.insert(number) {
            return false;
        }
        self.order.push_back(number);
        if SEEN_MAX < self.order.len()
            && let Some(oldest) = self.order.pop_front()
        {
            self.numbers.remove(&oldest);
        }
        true
    }
}

impl RaftCore {
    /// Returns whether a proposal would be forwarded only after a pending write of the term or vote.
    /// On a stalled disk, that can be long after the proposal's deadline.
    #[must_use]
    pub fn would_delay_proposals(&self) -> bool {
        !self.node.writes.is_hard_state_durable()
    }

    /// Deviation: §8 redirects clients to the leader. Here, a follower forwards the command and
    /// reports the entry ID that the leader assigned.
    pub(crate) fn on_propose(&mut self, proposals: Vec<Proposal>) {
        let node = &mut self.node;
        for proposal in proposals {
            let id = proposal.id;
            let outcome = match &mut self.state {
                State::Follower(following) if node.is_witness => ProposalOutcome::Rejected {
                    id,
                    why: Rejection::NotLeader { leader: following.leader },
                },
                State::Leader(leading) => match leading.try_append(node, proposal) {
                    Ok(at) => ProposalOutcome::Appended { id, at },
                    Err(why) => ProposalOutcome::Rejected { id, why },
                },
                State::Follower(following) if following.reachable_leader().is_some() => {
                    match node.try_forward(proposal) {
                        Ok(()) => continue, // the leader reports the outcome
                        Err(why) => ProposalOutcome::Rejected { id, why },
                    }
                }
                State::Follower(_)
                | State::PreCandidate(_)
                | State::Candidate(_)
                | State::Stopped => {
                    ProposalOutcome::Rejected { id, why: Rejection::NotLeader { leader: None } }
                }
            };
            node.proposal_outcomes.push(outcome);
        }
    }
}

impl Leading {
    fn try_append(&mut self, node: &mut Node, proposal: Proposal) -> Result<EntryId, Rejection> {
        if let Some(transfer) = &self.transfer {
            return Err(Rejection::Transferring { to: transfer.to });
        }
        let needs_two_copies = node.needs_two_copies(&proposal);
        if needs_two_copies {
            self.check_second_copy(node)?;
        }
        if !self.has_space_for(node, &proposal, needs_two_copies) {
            return Err(Rejection::NoSpace);
        }
        if node.applying.is_awaiting_snapshot() {
            return Err(Rejection::NoState);
        }
        if proposal.is_session && !node.config.keeps_sessions {
            return Err(Rejection::NoSessions);
        }
        let bytes = proposal.command.len();
        node.check_size(bytes)?;
        if node.config.uncommitted_bytes_max < self.uncommitted_bytes + bytes || node.is_throttled {
            return Err(Rejection::Busy);
        }
        if node.storage.exceeds_window(self.uncommitted_bytes, bytes) {
            return Err(Rejection::Busy);
        }
        let payload = if proposal.is_session { Payload::Session } else { Payload::Command };
        let payload = payload(proposal.command);
        if payload.is_stripped() {
            return Err(Rejection::NoSessions); // no data node would accept this entry
        }
        let at = self.append(node, payload);
        if needs_two_copies {
            self.require_copies(at.index);
        }
        Ok(at)
    }

    /// Handles proposals forwarded by a follower, ignoring duplicates.
    pub(crate) fn on_forwarded_proposals(
        &mut self,
        node: &mut Node,
        from: NodeId,
        proposals: Vec<Proposal>,
    ) {
        let mut results = Vec::with_capacity(proposals.len());
        for proposal in proposals {
            let number = proposal.id;
            if self.seen.entry(from).or_default().insert(number) {
                results.push((number, self.try_append(node, proposal)));
            }
        }
        if !results.is_empty() {
            node.send(from, Body::ProposeReply(results));
        }
    }
}

impl Following {
    /// Returns the leader, unless the connection to it is broken. In that case, a rejection is more
    /// useful to the client than forwarding with an unknown outcome.
    pub(crate) fn reachable_leader(&self) -> Option<NodeId> {
        self.leader.filter(|_| !self.is_leader_unreachable)
    }
}

impl Node {
    fn try_forward(&mut self, proposal: Proposal) -> Result<(), Rejection> {
        let bytes = proposal.command.len();
        self.check_size(bytes)?;
        if self.config.uncommitted_bytes_max < self.forwarded.open_bytes + bytes {
            return Err(Rejection::Busy);
        }
        self.forwarded.push(proposal, self.now);
        Ok(())
    }

    pub(crate) fn check_size(&self, bytes: usize) -> Result<(), Rejection> {
        let bytes_max = self.config.entry_bytes_max;
        if bytes_max < bytes { Err(Rejection::TooLarge { bytes_max }) } else { Ok(()) }
    }

    /// Handles the leader's results for forwarded proposals.
    pub(crate) fn on_propose_reply(
        &mut self,
        results: Vec<(ProposalId, Result<EntryId, Rejection>)>,
    ) {
        for (number, result) in results {
            if let Some(id) = self.forwarded.close(number.get()) {
                self.proposal_outcomes.push(match result {
                    Ok(at) => ProposalOutcome::Appended { id, at },
                    Err(why) => ProposalOutcome::Rejected { id, why },
                });
            }
        }
    }

    /// Forwards the queued proposals to the leader in one message, and the membership changes.
    pub(crate) fn flush_forwarded(&mut self, leader: NodeId) {
        if !self.forwarded.unsent.is_empty() {
            let proposals = std::mem::take(&mut self.forwarded.unsent);
            self.send(leader, Body::Propose(proposals));
        }
        for (id, change) in std::mem::take(&mut self.forwarded.unsent_changes) {
            self.send(leader, Body::ChangeMembership { id, change });
        }
    }

    /// Resolves all forwarded requests after a leader change. Unsent proposals are rejected,
    /// because they cannot have been appended. The outcome of sent proposals is unknown.
    pub(crate) fn abandon_forwarded(&mut self) {
        let changes = std::mem::take(&mut self.forwarded.unsent_changes).into_iter();
        let proposals = std::mem::take(&mut self.forwarded.unsent).into_iter();
        let unsent = proposals.map(|proposal| proposal.id).chain(changes.map(|(id, _)| id));
        for number in unsent.collect::<Vec<_>>() {
            if let Some(id) = self.forwarded.close(number.get()) {
                let why = Rejection::NotLeader { leader: None };
                self.proposal_outcomes.push(ProposalOutcome::Rejected { id, why });
            }
        }
        self.forwarded.open_bytes = 0;
        for (_, open) in std::mem::take(&mut self.forwarded.open) {
            self.proposal_outcomes.push(ProposalOutcome::Unknown { id: open.id });
        }
        self.abandon_forwarded_reads();
    }

    /// Rejects forwarded proposals that the transport never sent. They cannot have been appended,
    /// so they are safe to retry.
    pub(crate) fn on_not_sent(&mut self, body: &Body) {
        let numbers: Vec<ProposalId> = if let Body::Propose(proposals) = body {
            proposals.iter().map(|proposal| proposal.id).collect()
        } else if let Body::ChangeMembership { id, .. } = body {
            vec![*id]
        } else {
            return; // other messages are retried automatically
        };
        for number in numbers {
            if let Some(id) = self.forwarded.close(number.get()) {
                let why = Rejection::NotLeader { leader: None };
                self.proposal_outcomes.push(ProposalOutcome::Rejected { id, why });
            }
        }
    }

    /// Times out forwarded requests after one election timeout.
    pub(crate) fn expire_forwarded(&mut self, leader: Option<NodeId>) {
        let now = self.now;
        let timeout = self.config.election_timeout;
        // IDs increase over time, so the oldest proposal is first.
        while let Some((&number, open)) = self.forwarded.open.first_key_value()
            && open.since + timeout <= now
        {
            if let Some(id) = self.forwarded.close(number) {
                self.proposal_outcomes.push(ProposalOutcome::Unknown { id });
            }
        }
        self.expire_forwarded_reads(leader);
    }

    pub(crate) fn forwarded_deadline(&self) -> Option<Timestamp> {
        let proposals = self
            .forwarded
            .open
            .first_key_value()
            .map(|(_, open)| open.since + self.config.election_timeout);
        proposals.into_iter().chain(self.forwarded_reads_deadline()).min()
    }
}
