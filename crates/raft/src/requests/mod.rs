//! Proposals and reads: each role's response to them (§8, thesis §6.2).
//!
//! Each proposal has exactly one outcome, and *rejected* is never confused with *unknown*: a client
//! can safely retry only the former. For this reason, a node that is not the leader does not reply
//! to forwarded proposals. It may have been the leader a moment ago, and have appended an earlier
//! copy of the same message.

pub(crate) mod forwarded;
pub(crate) mod forwarded_reads;
pub(crate) mod lease;
mod narrow;
mod overlap;
pub(crate) mod read;
pub(crate) mod seen;
mod space;

use self::{read::Origin, space::Space};
use crate::{
    Body, Entry, EntryId, NodeId, Payload, Proposal, ProposalId, ProposalOutcome, RaftCore, ReadId,
    ReadMode, ReadOutcome, ReadRequest, Rejection, Timestamp,
    consensus::{core::State, leader::Leading, node::Node},
    witness::copies,
};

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
        let leader = match &mut self.state {
            State::Leader(leading) => {
                return leading.append_proposals(node, proposals, |node, id, result| {
                    node.outbox.proposals.push(outcome_of(id, result));
                });
            }
            State::Follower(following) if node.is_witness => following.leader(),
            State::Follower(following) if following.reachable_leader().is_some() => {
                return self.forwarded.forward(node, proposals); // the leader reports the outcomes
            }
            State::Follower(_) | State::PreCandidate(_) | State::Candidate(_) | State::Stopped => {
                None
            }
        };
        let reject =
            |proposal: &Proposal| outcome_of(proposal.id, Err(Rejection::NotLeader { leader }));
        node.outbox.proposals.extend(proposals.iter().map(reject));
    }

    pub(crate) fn on_read(&mut self, id: ReadId, mode: ReadMode) {
        let node = &mut self.node;
        let result = match &mut self.state {
            State::Leader(leading) => leading.on_read(node, id, mode),
            State::Follower(following) if node.is_witness => {
                Err(Rejection::NotLeader { leader: following.leader() })
            }
            State::Follower(following) if following.reachable_leader().is_some() => {
                self.forwarded_reads.try_collect_read(node, id, mode)
            }
            State::Follower(_) | State::PreCandidate(_) | State::Candidate(_) | State::Stopped => {
                Err(Rejection::NotLeader { leader: None })
            }
        };
        if let Err(why) = result {
            node.outbox.reads.push(ReadOutcome::Rejected { id, why });
        }
    }

    /// Returns when a forwarded request must be retried or expired.
    pub(crate) fn forwarded_deadline(&self) -> Option<Timestamp> {
        let proposals = self.forwarded.deadline(&self.node.config);
        proposals.into_iter().chain(self.forwarded_reads.deadline(&self.node.config)).min()
    }
}

fn outcome_of(id: ProposalId, result: Result<EntryId, Rejection>) -> ProposalOutcome {
    match result {
        Ok(at) => ProposalOutcome::Appended { id, at },
        Err(why) => ProposalOutcome::Rejected { id, why },
    }
}

/// The proposals that the leader has admitted, and appends together.
struct Admitted {
    entries: Vec<Entry>,
    /// Includes `entries`.
    uncommitted_bytes: usize,
    /// The space for a command that may commit with a witness.
    space: Space,
    /// Whether a proposal got [`Rejection::NotReady`]. Its node retries it, so no later one may overtake
    /// it. The other rejections that a node retries apply to all proposals alike.
    is_deferred: bool,
}

/// Proposals.
impl Leading {
    /// Appends the acceptable proposals as consecutive entries, and reports the result of each.
    fn append_proposals(
        &mut self,
        node: &mut Node,
        proposals: Vec<Proposal>,
        mut report: impl FnMut(&mut Node, ProposalId, Result<EntryId, Rejection>),
    ) {
        let mut batch = Admitted {
            entries: Vec::with_capacity(proposals.len()),
            uncommitted_bytes: self.replication.uncommitted_bytes,
            space: Space::of(node, &self.replication, false),
            is_deferred: false,
        };
        for proposal in proposals {
            let id = proposal.id;
            let result = self.admit(node, &mut batch, proposal);
            batch.is_deferred |= matches!(result, Err(Rejection::NotReady));
            report(node, id, result);
        }
        self.replication.append_entries(node, batch.entries);
    }

    #[inline]
    fn admit(
        &mut self,
        node: &Node,
        batch: &mut Admitted,
        proposal: Proposal,
    ) -> Result<EntryId, Rejection> {
        if let Some(to) = self.transfer_to() {
            return Err(Rejection::Transferring { to });
        }
        let needs_two_copies = copies::needs_two_copies(node, &proposal);
        if needs_two_copies {
            self.copies.check_second_copy(node, &self.replication, &self.withholding)?;
        }
        let mut space =
            if needs_two_copies { Space::of(node, &self.replication, true) } else { batch.space };
        if space != Space::Available && needs_no_space(node, &proposal) {
            space = Space::Available;
        }
        if space == Space::Lacking {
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
        if batch.is_deferred || space == Space::Unknown {
            return Err(Rejection::NotReady);
        }
        let uncommitted_bytes = batch.uncommitted_bytes;
        if node.config.uncommitted_bytes_max < uncommitted_bytes + bytes || node.is_throttled {
            return Err(Rejection::Busy);
        }
        if node.disk.exceeds_window(uncommitted_bytes, bytes) {
            return Err(Rejection::Busy);
        }
        let payload = if proposal.is_session { Payload::Session } else { Payload::Command };
        let payload = payload(proposal.command);
        if payload.is_stripped() {
            return Err(Rejection::NoSessions); // no data node would accept this entry
        }
        let last = batch.entries.last().map_or(node.log.last(), |entry| entry.id);
        let at = EntryId { index: last.index.next(), term: node.term() };
        let entry = Entry::new(at, payload);
        batch.uncommitted_bytes += entry.byte_len();
        batch.entries.push(entry);
        if needs_two_copies {
            self.copies.require_copies(at.index);
        }
        Ok(at)
    }

    /// Handles proposals forwarded by a follower, ignoring duplicates.
    pub(crate) fn on_forwarded_proposals(
        &mut self,
        node: &mut Node,
        from: NodeId,
        mut proposals: Vec<Proposal>,
    ) {
        let seen = self.seen.entry(from).or_default();
        proposals.retain(|proposal| seen.insert(proposal.id));
        let mut results = Vec::with_capacity(proposals.len());
        let first = node.log.last().index.next();
        self.append_proposals(node, proposals, |_, number, result| results.push((number, result)));
        let last = node.log.last().index;
        if let Some(progress) = self.replication.progress.get_mut(&from).filter(|_| first <= last) {
            progress.note_forwarded(first, last);
        }
        if !results.is_empty() {
            node.send(from, Body::ProposeReply(results));
        }
    }
}

fn needs_no_space(node: &Node, proposal: &Proposal) -> bool {
    let needs_no_space = match proposal.is_session {
        true => node.options.session_needs_no_space,
        false => node.options.needs_no_space,
    };
    needs_no_space.is_some_and(|needs_no_space| needs_no_space(&proposal.command))
}

/// Reads.
impl Leading {
    fn on_read(&mut self, node: &mut Node, id: ReadId, mode: ReadMode) -> Result<(), Rejection> {
        if mode == ReadMode::Lease && self.has_lease(node) {
            return self.reads.accept_confirmed(node, &self.replication, Origin::Here(id));
        }
        self.reads.enqueue_read(node, &self.replication, Origin::Here(id))
    }

    /// Handles an intact follower's request for a read index, without a round if possible.
    ///
    /// The request may be old, so it confirms only its own batch.
    pub(crate) fn on_read_request(&mut self, node: &mut Node, from: NodeId, request: ReadRequest) {
        let batch = request.batch;
        let is_leased = request.mode == ReadMode::Lease && self.has_lease(node);
        if is_leased || read::is_confirmed_by(node, &self.replication, from, request.received) {
            self.reads.on_confirmed_request(node, &mut self.replication, from, batch);
        } else {
            self.reads.on_read_index(node, &self.replication, from, batch);
        }
    }

    fn has_lease(&self, node: &Node) -> bool {
        self.lease_until(node).is_some_and(|until| node.now < until)
    }

    pub(crate) fn lease_until(&self, node: &Node) -> Option<Timestamp> {
        self.lease.lease_until(node, &self.replication, self.transfer.is_some())
    }
}
