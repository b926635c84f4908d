//! A follower's side of proposals and membership changes, which it forwards to the leader.

use std::collections::VecDeque;

use super::outcome_of;
use crate::{
    Body, ChangeSet, Config, EntryId, NodeId, Proposal, ProposalId, ProposalOutcome, Rejection,
    Timestamp, consensus::node::Node,
};

/// The capacity that an idle follower retains.
const IDLE_CAPACITY: usize = 4;

/// Local proposals that are being forwarded to the leader.
#[derive(Clone, Debug)]
pub(crate) struct Forwarded {
    /// The next wire ID. It starts at a random value in each incarnation, so that replies to an
    /// earlier incarnation do not match.
    next_number: u64,
    /// Proposals to send at the next poll.
    unsent: Vec<Proposal>,
    unsent_changes: Vec<(ProposalId, ChangeSet)>,
    /// One slot for each wire ID, from the oldest proposal that awaits an outcome up to `next_number`.
    open: VecDeque<Option<Open>>,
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
            open: VecDeque::new(),
            open_bytes: 0,
        }
    }

    /// Queues proposals for the leader, and rejects those that exceed a limit.
    pub(crate) fn forward(&mut self, node: &mut Node, proposals: Vec<Proposal>) {
        self.unsent.reserve(proposals.len());
        self.open.reserve(proposals.len());
        for proposal in proposals {
            let id = proposal.id;
            if let Err(why) = self.try_forward(node, proposal) {
                node.outbox.proposals.push(ProposalOutcome::Rejected { id, why });
            }
        }
    }

    fn try_forward(&mut self, node: &Node, proposal: Proposal) -> Result<(), Rejection> {
        let bytes = proposal.command.len();
        node.check_size(bytes)?;
        if node.config.uncommitted_bytes_max < self.open_bytes + bytes {
            return Err(Rejection::Busy);
        }
        let number = self.open(proposal.id, bytes, node.now);
        self.unsent.push(Proposal { id: number, ..proposal });
        Ok(())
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
        self.open.push_back(Some(Open { id, bytes, since: now }));
        self.open_bytes += bytes;
        ProposalId(number)
    }

    fn first_number(&self) -> u64 {
        self.next_number - self.open.len() as u64
    }

    fn close(&mut self, number: u64) -> Option<ProposalId> {
        let slot = usize::try_from(number.checked_sub(self.first_number())?).ok()?;
        let open = self.open.get_mut(slot)?.take()?;
        while self.open.pop_front_if(|slot| slot.is_none()).is_some() {}
        if self.open.is_empty() {
            self.open.shrink_to(IDLE_CAPACITY);
        }
        self.open_bytes -= open.bytes;
        Some(open.id)
    }

    pub(crate) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// Forwards the queued proposals to the leader in one message, and the membership changes.
    pub(crate) fn flush(&mut self, node: &mut Node, leader: NodeId) {
        if self.has_unsent() {
            let proposals = std::mem::take(&mut self.unsent);
            node.send(leader, Body::Propose(proposals));
        }
        for (id, change) in std::mem::take(&mut self.unsent_changes) {
            node.send(leader, Body::ChangeMembership { id, change });
        }
    }

    /// Handles the leader's results for forwarded proposals.
    pub(crate) fn on_propose_reply(
        &mut self,
        node: &mut Node,
        results: Vec<(ProposalId, Result<EntryId, Rejection>)>,
    ) {
        for (number, result) in results {
            if let Some(id) = self.close(number.get()) {
                node.outbox.proposals.push(outcome_of(id, result));
            }
        }
    }

    /// Rejects forwarded proposals that the transport never sent. They cannot have been appended,
    /// so they are safe to retry.
    pub(crate) fn on_not_sent(&mut self, node: &mut Node, body: &Body) {
        let numbers: Vec<ProposalId> = if let Body::Propose(proposals) = body {
            proposals.iter().map(|proposal| proposal.id).collect()
        } else if let Body::ChangeMembership { id, .. } = body {
            vec![*id]
        } else {
            return; // other messages are retried automatically
        };
        for number in numbers {
            if let Some(id) = self.close(number.get()) {
                let why = Rejection::NotLeader { leader: None };
                node.outbox.proposals.push(ProposalOutcome::Rejected { id, why });
            }
        }
    }

    /// Resolves all forwarded requests after a leader change. Unsent proposals are rejected,
    /// because they cannot have been appended. The outcome of sent proposals is unknown.
    pub(crate) fn abandon(&mut self, node: &mut Node) {
        let changes = std::mem::take(&mut self.unsent_changes).into_iter();
        let proposals = std::mem::take(&mut self.unsent).into_iter();
        let unsent = proposals.map(|proposal| proposal.id).chain(changes.map(|(id, _)| id));
        for number in unsent.collect::<Vec<_>>() {
            if let Some(id) = self.close(number.get()) {
                let why = Rejection::NotLeader { leader: None };
                node.outbox.proposals.push(ProposalOutcome::Rejected { id, why });
            }
        }
        self.open_bytes = 0;
        for open in std::mem::take(&mut self.open).into_iter().flatten() {
            node.outbox.proposals.push(ProposalOutcome::Unknown { id: open.id });
        }
    }

    /// Times out forwarded requests after one election timeout.
    pub(crate) fn expire(&mut self, node: &mut Node) {
        let now = node.now;
        let timeout = node.config.election_timeout;
        // IDs increase over time, so the oldest proposal is first.
        while let Some(Some(open)) = self.open.front()
            && open.since + timeout <= now
        {
            if let Some(id) = self.close(self.first_number()) {
                node.outbox.proposals.push(ProposalOutcome::Unknown { id });
            }
        }
    }

    pub(crate) fn deadline(&self, config: &Config) -> Option<Timestamp> {
        self.open.front()?.map(|open| open.since + config.election_timeout)
    }
}
