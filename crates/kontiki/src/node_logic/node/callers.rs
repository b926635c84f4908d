//! Remembers the callers, and gives each of them one outcome.

use std::{sync::Arc, time::Duration};

use kontiki_raft::{EntryId, Rejection, Role, Timestamp};

use super::{Node, NodeAction};
use crate::{
    ReadError, StateMachine,
    node_logic::{
        Answer, ApplyJob, ReadFn, Reply, RequestId, WatchFn,
        requests::{
            Submission,
            promotions::{Promoted, Promotions},
            sequence_map::SequenceMap,
            session_maintenance::SessionMaintenance,
            surveys::Surveys,
            unclaimed::Unclaimed,
        },
    },
};

/// A survey ends after this time even with a longer election timeout, because its callers time out.
const SURVEY_TIME_MAX: Duration = Duration::from_secs(2);

/// The requests whose callers wait for an outcome.
pub(super) struct Callers<S: StateMachine, W> {
    /// The pending requests.
    waiters: SequenceMap<RequestId, Waiter<S, W>>,
    next_request: u64,
    /// Cached responses to entries that may belong to forwarded proposals.
    unclaimed: Unclaimed<Reply<S::Response>>,
    /// Responses that wait for a required second copy of their entries.
    withheld: Vec<(RequestId, EntryId, Reply<S::Response>)>,
    surveys: Surveys<W>,
    pub(super) promotions: Promotions,
    session_maintenance: SessionMaintenance,
    /// Counts the reads queued for the state machine. Each holds a clone.
    queued_reads: Arc<()>,
}

/// The recipient of a request's outcome.
pub(super) enum Waiter<S, W> {
    Driver(W),
    Read(ReadFn<S>),
    SessionMaintenance,
}

impl<S: StateMachine, W> Callers<S, W> {
    pub(super) fn new() -> Self {
        Self {
            waiters: SequenceMap::default(),
            next_request: 0,
            unclaimed: Unclaimed::new(),
            withheld: Vec::new(),
            surveys: Surveys::new(),
            promotions: Promotions::default(),
            session_maintenance: SessionMaintenance::default(),
            queued_reads: Arc::new(()),
        }
    }

    /// Assigns the next request ID to `waiter`.
    #[inline]
    pub(super) fn register(&mut self, waiter: Waiter<S, W>) -> RequestId {
        let id = RequestId(self.next_request);
        self.next_request += 1;
        self.waiters.insert(id, waiter);
        id
    }

    pub(super) fn waiter(&self, id: RequestId) -> Option<&W> {
        match self.waiters.get(id)? {
            Waiter::Driver(waiter) => Some(waiter),
            Waiter::Read(_) | Waiter::SessionMaintenance => None,
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Timestamp> {
        self.promotions.next_deadline().into_iter().chain(self.surveys.next_deadline()).min()
    }

    pub(super) fn session_maintenance(&mut self) -> &mut SessionMaintenance {
        &mut self.session_maintenance
    }

    pub(super) fn shrink_to_fit(&mut self) {
        self.waiters.shrink_to_fit();
    }
}

impl<S: StateMachine, W> Node<S, W> {
    /// Returns the reply handle of a pending request. Closure reads have none.
    pub fn waiter(&self, id: RequestId) -> Option<&W> {
        self.callers.waiter(id)
    }

    /// Returns whether the response to a request waits for a required second copy of its entry.
    pub(crate) fn is_withheld(&self, id: RequestId) -> bool {
        self.callers.withheld.iter().any(|(withheld, ..)| *withheld == id)
    }

    /// Returns the number of pending requests.
    pub fn waiter_count(&self) -> usize {
        self.callers.waiters.len()
    }

    /// Runs `watch` on the local state after each change, until it returns `true`.
    pub fn watch(&mut self, watch: WatchFn<S>) {
        self.is_poll_due = true;
        self.actions.push(NodeAction::Apply(ApplyJob::Watch(watch)));
    }

    /// Requests new health reports from all members.
    pub(crate) fn survey(&mut self, now: Timestamp, waiter: W) {
        let request = self.core_mut().request_reports(now);
        self.callers.surveys.open(
            waiter,
            request,
            now + self.core.config().election_timeout.min(SURVEY_TIME_MAX),
        );
    }

    pub(super) fn maintain_sessions(&mut self, now: Timestamp) {
        if self.soft_state.role != Role::Leader || self.is_stopping() {
            return;
        }
        for command in self.callers.session_maintenance.take() {
            let id = self.callers.register(Waiter::SessionMaintenance);
            let deadline = now + self.settings.request_timeout;
            self.open_proposal(Submission { id, command, is_session: true, term: None, deadline });
        }
    }

    /// Delivers the state machine's responses, and caches those that no request has claimed yet.
    #[inline]
    pub(super) fn on_responses(
        &mut self,
        now: Timestamp,
        responses: Vec<(RequestId, EntryId, Reply<S::Response>)>,
    ) {
        for (id, at, reply) in responses {
            if id == RequestId::UNCLAIMED {
                self.callers.unclaimed.keep(now + self.settings.request_timeout, at, reply);
            } else {
                self.respond(id, at, reply);
            }
        }
    }

    /// Delivers the withheld responses whose entries now have their required copies.
    pub(super) fn release_withheld(&mut self) {
        for (id, at, reply) in std::mem::take(&mut self.callers.withheld) {
            self.respond(id, at, reply);
        }
    }

    pub(super) fn expire_unclaimed(&mut self, now: Timestamp) {
        if !self.requests.has_forwarded() {
            self.callers.unclaimed.clear();
        }
        self.callers.unclaimed.expire(now);
    }

    pub(super) fn complete_surveys(&mut self, now: Timestamp) {
        for (waiter, health) in self.callers.surveys.take_completed(now, &self.core) {
            self.actions.push(NodeAction::Health { waiter, health });
        }
    }

    /// Delivers the outcomes that do not come from the state machine.
    pub(super) fn deliver_answers(&mut self) {
        while let Some((id, answer)) = self.requests.take_answer() {
            self.answer(id, answer);
        }
    }

    /// Delivers the state machine's response, unless the request has already timed out.
    #[inline]
    fn respond(&mut self, id: RequestId, at: EntryId, reply: Reply<S::Response>) {
        if !self.requests.try_release(id, |index| self.core.has_required_copies(index, None)) {
            return self.callers.withheld.push((id, at, reply));
        }
        match self.callers.waiters.remove(id) {
            Some(Waiter::Driver(waiter)) => {
                self.actions.push(NodeAction::Respond { id, waiter, at, reply });
            }
            Some(Waiter::SessionMaintenance) => self.callers.session_maintenance.on_completed(),
            Some(Waiter::Read(_)) | None => {}
        }
    }

    pub(super) fn answer(&mut self, id: RequestId, answer: Answer) {
        if let Answer::MembershipChanged { at, membership } = &answer
            && self.callers.promotions.on_committed(id, *at, membership)
        {
            return;
        }
        self.callers.promotions.close(id);
        if let Answer::Unknown { at: Some(at) } = answer
            && let Some(reply) = self.callers.unclaimed.take(at)
        {
            return self.respond(id, at, reply);
        }
        let answer = match answer {
            // This also fails backups and the checks of readiness.
            Answer::ReadReady { .. } if self.outvoted_by.is_some() => {
                Answer::Rejected(Rejection::NoState)
            }
            answer => answer,
        };
        match (self.callers.waiters.remove(id), answer) {
            (None, _) => {}
            (Some(Waiter::SessionMaintenance), _) => {
                self.callers.session_maintenance.on_completed();
            }
            (Some(Waiter::Driver(waiter)), answer) => {
                self.actions.push(NodeAction::Answer { id, waiter, answer });
            }
            (Some(Waiter::Read(serve)), Answer::ReadReady { .. }) => self.submit_read(serve),
            (Some(Waiter::Read(serve)), Answer::Rejected(why)) => {
                serve(Err(ReadError::Rejected(why)));
            }
            (Some(Waiter::Read(_)), answer) => {
                unreachable!("a read completed with the outcome of a proposal: {answer:?}")
            }
        }
    }

    /// Completes the membership changes whose promotions have finished or timed out.
    pub(super) fn settle_promotions(&mut self, now: Timestamp) {
        if self.callers.promotions.is_empty() {
            return;
        }
        let newest = self.committed_membership();
        for (id, promoted) in self.callers.promotions.settle(now, newest.as_ref()) {
            let Some(Waiter::Driver(waiter)) = self.callers.waiters.remove(id) else { continue };
            self.actions.push(match promoted {
                Promoted::Done(at, membership) => {
                    let answer = Answer::MembershipChanged { at, membership };
                    NodeAction::Answer { id, waiter, answer }
                }
                Promoted::Unfinished(at) => NodeAction::Unfinished { id, waiter, at },
            });
        }
    }

    /// Queues a read for the state machine, or rejects it if the queue is full.
    pub(super) fn submit_read(&mut self, serve: ReadFn<S>) {
        let waiting = Arc::strong_count(&self.callers.queued_reads) - 1;
        if self.core.config().pending_reads_max <= waiting {
            return serve(Err(ReadError::Rejected(Rejection::Busy)));
        }
        let permit = Arc::clone(&self.callers.queued_reads);
        self.actions.push(NodeAction::Apply(ApplyJob::Read(Box::new(move |machine| {
            serve(machine);
            drop(permit);
        }))));
    }
}
