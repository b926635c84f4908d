//! Submits the proposals of a poll as one batch, and retries the requests that were certainly not
//! appended.

use std::collections::BTreeSet;

use kontiki_raft::{
    Bytes, Input, Proposal, ProposalId, ReadId, Rejection, Role, SoftState, Term, Timestamp,
};

use super::Node;
use crate::{
    StateMachine,
    node_logic::{Answer, RequestId, requests::Operation},
};

/// The next batch, and the schedule of retries.
#[derive(Debug, Default)]
pub(super) struct Submitting {
    /// New and retried proposals.
    proposals: Vec<Proposal>,
    /// Those of `proposals` that are bound to a term.
    term_bound: Vec<(RequestId, Term)>,
    /// A state change may have unblocked waiting requests.
    is_retry_due: bool,
    /// Whether proposals wait until this node's term and vote are durable.
    awaits_hard_state: bool,
    /// Time of the next periodic retry, since not every unblocking change is observable.
    retry_at: Option<Timestamp>,
}

impl Submitting {
    #[inline]
    pub(super) fn push(
        &mut self,
        id: RequestId,
        command: Bytes,
        is_session: bool,
        term: Option<Term>,
    ) {
        self.proposals.push(Proposal { id: ProposalId(id.0), command, is_session });
        if let Some(term) = term {
            self.term_bound.push((id, term));
        }
    }

    pub(super) fn retry_at(&self) -> Option<Timestamp> {
        self.retry_at
    }

    pub(super) fn on_persisted(&mut self) {
        self.is_retry_due |= std::mem::take(&mut self.awaits_hard_state);
    }
}

impl<S: StateMachine, W> Node<S, W> {
    /// Submits the new and due requests, and polls the core. Does not retry the requests for which
    /// `is_canceled` is true.
    pub(super) fn submit_and_poll(&mut self, now: Timestamp, is_canceled: &dyn Fn(&W) -> bool) {
        self.expire_requests(now);
        self.submitting.is_retry_due |= self.submitting.retry_at.is_some_and(|at| at <= now);
        self.submit_due(now, is_canceled);
        self.poll_core(now);
        if self.submitting.is_retry_due {
            // The poll reported a leader. Requests that are rejected again wait for the retry timer.
            self.submit_due(now, is_canceled);
            self.poll_core(now);
            self.submitting.is_retry_due = false;
        }
        if self.requests.has_waiting() && self.is_removed() {
            self.requests.reject_waiting();
        }
        if self.requests.has_waiting() {
            self.submitting.retry_at.get_or_insert(now + self.core.config().heartbeat_interval);
        } else {
            self.submitting.retry_at = None;
        }
    }

    /// Records a change that may let the waiting requests succeed.
    pub(super) fn retry_soon(&mut self) {
        self.submitting.is_retry_due |= self.requests.has_waiting();
    }

    /// Fails the requests whose deadline has passed.
    fn expire_requests(&mut self, now: Timestamp) {
        if self.requests.next_deadline().is_some_and(|deadline| deadline <= now) {
            self.requests.expire(now);
            // Some may not have reached the core yet.
            let is_open = |proposal: &Proposal| self.requests.is_open(RequestId(proposal.id.get()));
            self.submitting.proposals.retain(is_open);
        }
    }

    fn submit_due(&mut self, now: Timestamp, is_canceled: &dyn Fn(&W) -> bool) {
        if std::mem::take(&mut self.submitting.is_retry_due) && self.soft_state.leader.is_some() {
            self.requests.drop_canceled(&|id| self.callers.waiter(id).is_some_and(is_canceled));
            self.submitting.retry_at = None;
            let leads = self.leads();
            self.requests.retry(leads, |id, what| match what {
                Operation::Proposal { command, is_session, term } => {
                    self.submitting.push(id, command, is_session, term);
                }
                Operation::Change(change) => {
                    self.core.step(now, Input::ChangeMembership { id: ProposalId(id.0), change });
                }
                Operation::Read(mode) => {
                    self.core.step(now, Input::Read { id: ReadId(id.0), mode });
                }
            });
        }
        self.reject_ended_terms();
        self.defer_until_term_is_durable();
        if !self.submitting.proposals.is_empty() {
            self.core.step(now, Input::Propose(std::mem::take(&mut self.submitting.proposals)));
        }
    }

    /// Rejects the proposals whose term has ended. The core must receive the others before any
    /// other input.
    fn reject_ended_terms(&mut self) {
        if self.submitting.term_bound.is_empty() {
            return;
        }
        let SoftState { role, term, leader } = self.core.status().soft_state;
        let bound = self.submitting.term_bound.drain(..);
        let ended = bound.filter(|(_, bound)| role != Role::Leader || *bound != term);
        let ended: BTreeSet<RequestId> = ended.map(|(id, _)| id).collect();
        self.submitting.proposals.retain(|proposal| !ended.contains(&RequestId(proposal.id.get())));
        for id in ended {
            self.requests.expand_submitted();
            self.requests.close(id, Answer::Rejected(Rejection::NotLeader { leader }));
        }
    }

    /// Makes new proposals wait while the core would hold them back, regardless of their deadlines.
    fn defer_until_term_is_durable(&mut self) {
        if !self.submitting.proposals.is_empty() && self.core.would_delay_proposals() {
            self.submitting.awaits_hard_state = true;
            self.requests.expand_submitted();
            for Proposal { id, .. } in self.submitting.proposals.drain(..) {
                let why = Rejection::NotLeader { leader: self.soft_state.leader };
                self.requests.on_rejected(RequestId(id.get()), why);
            }
        }
    }
}
