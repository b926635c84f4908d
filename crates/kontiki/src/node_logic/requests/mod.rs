//! Tracks the state of pending requests.
//!
//! A request keeps its [`RequestId`] until it completes. The core reports one outcome per input and
//! numbers forwarded requests separately, so a rejected request can be resubmitted under the same
//! ID.
//!
//! ```text
//!              ┌───────────── rejected, certainly not appended ────────────┐
//!              ▼                                                           │
//!   opened ► waiting ── a leader is known ──► submitted ── appended at ──► appended ──► applying
//!              │                                 │             │               │
//!              └──── deadline: rejected          └─────────────┴── deadline: unknown
//! ```
//!
//! A follower may apply an entry before the leader's reply matches it to a request. The request
//! then moves from submitted to *overtaken*, and the node supplies the cached response.
//! If the leader fails, [`forwarded`] decides the outcome.
//!
//! A membership change follows the same states. It completes when its own entry, or the entry that
//! leaves the joint membership, is about to be applied.

pub(super) mod allowance;
pub(super) mod answer;
mod forwarded;
pub(super) mod promotions;
mod runs;
pub(crate) mod sequence_map;
pub(super) mod session_maintenance;
pub(super) mod surveys;
pub(crate) mod unclaimed;

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
};

use kontiki_raft::{
    Bytes, ChangeSet, Entry, EntryId, Index, Membership, Payload, ReadMode, Rejection, Term,
    Timestamp,
};

pub(crate) use self::runs::Submission;
use self::{
    answer::{Answer, RequestId},
    forwarded::{Forwarded, Sent},
    runs::Runs,
    sequence_map::SequenceMap,
};

/// All pending requests.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    /// These proposals are in none of the following maps.
    runs: Runs,
    open: SequenceMap<RequestId, Request>,
    /// Pending requests ordered by deadline.
    deadlines: SequenceMap<(Timestamp, RequestId), ()>,
    /// Rejected requests that await a retry.
    waiting: BTreeSet<RequestId>,
    forwarded: Forwarded,
    /// Appended but unapplied proposals, keyed by entry ID.
    appended: SequenceMap<(Index, Term), RequestId>,
    /// Membership changes whose first step is committed, keyed by its index.
    changing: BTreeSet<(Index, RequestId)>,
    /// Confirmed reads, keyed by the index that must be applied first.
    ready: BTreeSet<(Index, RequestId)>,
    /// The total size of the commands that are not appended yet.
    command_bytes: usize,
    /// Number of pending reads.
    read_count: usize,
    /// The outcomes that the next poll delivers, in order.
    answers: VecDeque<(RequestId, Answer)>,
}

#[derive(Debug)]
struct Request {
    deadline: Timestamp,
    what: Operation,
    stage: Stage,
    /// The command of a forwarded proposal, from its append until it is committed.
    retained: Option<Bytes>,
}

/// The requested operation.
#[derive(Clone, Debug)]
pub(crate) enum Operation {
    /// A command. Cleared once the log holds it. With a `term`, only this node may append it, as
    /// the leader of that term.
    Proposal { command: Bytes, is_session: bool, term: Option<Term> },
    /// A membership change.
    Change(ChangeSet),
    /// A linearizable read.
    Read(ReadMode),
}

impl Operation {
    /// Size charged to the pending command limit. Membership changes are exempt: they are rare and
    /// may be needed to relieve an overloaded cluster.
    pub(crate) fn byte_len(&self) -> usize {
        match self {
            Self::Proposal { command, .. } => command.len(),
            Self::Change(_) | Self::Read(_) => 0,
        }
    }

    /// The checksum of the entry that a proposal becomes.
    fn checksum(&self) -> Option<u32> {
        let Self::Proposal { command, .. } = self else { return None };
        Some(Entry::new(EntryId::ZERO, Payload::Command(command.clone())).checksum)
    }
}

#[derive(Debug)]
enum Stage {
    /// Awaiting an outcome from the core. Has a value if it may have been forwarded.
    Submitted(Option<Sent>),
    /// Rejected, and definitely not appended.
    Waiting(Rejection),
    /// Appended with this entry ID.
    Appended(EntryId),
    /// Dispatched to the state machine, whose response is pending.
    Applying(EntryId),
    /// Dispatched to the state machine, but the response must wait for a required second copy.
    Unconfirmed(EntryId),
    /// Dispatched to the state machine before the entry was matched to this request.
    Overtaken(EntryId),
    /// The first step of the membership change is committed at this entry.
    Changing(EntryId),
    /// The read can be served once this index is applied.
    Ready(Index),
}

impl Requests {
    /// `retained_bytes_max` limits the appended commands that are kept for a retry. `is_unique` is
    /// [`StateMachine::is_unique`](crate::StateMachine::is_unique).
    pub(crate) fn new(
        retained_bytes_max: usize,
        dispatched: Index,
        is_unique: fn(&Bytes) -> bool,
    ) -> Self {
        Self {
            forwarded: Forwarded::new(retained_bytes_max, dispatched, is_unique),
            ..Self::default()
        }
    }

    /// Total size of the commands that the requests hold.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.command_bytes + self.forwarded.retained_bytes()
    }

    pub(crate) fn shrink_to_fit(&mut self) {
        self.runs.shrink_to_fit();
        self.open.shrink_to_fit();
        self.deadlines.shrink_to_fit();
        self.appended.shrink_to_fit();
        self.answers.shrink_to_fit();
    }

    /// Total size of the commands that are not appended yet.
    pub(crate) fn command_bytes(&self) -> usize {
        self.command_bytes
    }

    /// Number of pending reads.
    pub(crate) fn read_count(&self) -> usize {
        self.read_count
    }

    /// Whether a request awaits a retry.
    pub(crate) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Whether a forwarded proposal awaits the leader's reply.
    pub(crate) fn has_forwarded(&self) -> bool {
        !self.forwarded.is_empty()
    }

    /// Whether a membership change awaits its final step.
    pub(crate) fn has_changing(&self) -> bool {
        !self.changing.is_empty()
    }

    /// The earliest request deadline.
    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        let first = self.deadlines.first().map(|((deadline, _), ())| deadline);
        first.into_iter().chain(self.runs.next_deadline()).min()
    }

    /// Registers a request before submission. `here` is true on the leader.
    pub(crate) fn open(&mut self, id: RequestId, deadline: Timestamp, what: Operation, here: bool) {
        self.deadlines.insert((deadline, id), ());
        self.command_bytes += what.byte_len();
        self.read_count += usize::from(matches!(what, Operation::Read(_)));
        let stage = self.submitted(id, &what, here);
        let earlier = self.open.insert(id, Request { deadline, what, stage, retained: None });
        assert!(earlier.is_none(), "duplicate request ID {id:?}");
    }

    /// Whether the request has not completed yet.
    pub(crate) fn is_open(&self, id: RequestId) -> bool {
        self.open.get(id).is_some()
    }

    /// Rejects the waiting requests whose callers have given up, so that they are not resubmitted.
    pub(crate) fn drop_canceled(&mut self, is_canceled: &dyn Fn(RequestId) -> bool) {
        let canceled: Vec<_> = self.waiting.iter().copied().filter(|&id| is_canceled(id)).collect();
        for id in canceled {
            self.give_up(id, Rejection::NoQuorum);
        }
    }

    /// Keeps a dispatched proposal open until its copies are confirmed or its deadline passes.
    /// Returns `false` if it is not tracked any longer.
    pub(crate) fn await_copies(&mut self, id: RequestId) -> bool {
        let Some(request) = self.open.get_mut(id) else { return false };
        let Stage::Applying(at) = request.stage else { return false };
        request.stage = Stage::Unconfirmed(at);
        self.appended.remove((at.index, at.term));
        true
    }

    /// Returns whether the response to `id` may be delivered, given which entries have their copies.
    #[inline]
    pub(crate) fn try_release(
        &mut self,
        id: RequestId,
        has_copies: impl Fn(Index) -> bool,
    ) -> bool {
        match self.open.get(id) {
            Some(&Request { stage: Stage::Unconfirmed(at), .. }) => {
                has_copies(at.index) && self.remove(id).is_some()
            }
            _ => true,
        }
    }

    /// Resubmits all waiting requests, oldest first.
    pub(crate) fn retry(&mut self, here: bool, mut submit: impl FnMut(RequestId, Operation)) {
        for id in std::mem::take(&mut self.waiting) {
            let Some(request) = self.open.get(id) else { continue };
            let what = request.what.clone();
            let stage = self.submitted(id, &what, here);
            if let Some(request) = self.open.get_mut(id) {
                request.stage = stage;
            }
            submit(id, what);
        }
    }

    fn submitted(&mut self, id: RequestId, what: &Operation, here: bool) -> Stage {
        let checksum = if here { None } else { what.checksum() };
        Stage::Submitted(checksum.map(|checksum| self.forwarded.insert(id, checksum)))
    }

    /// Returns a submitted request whose outcome the core has just reported.
    fn leave_submitted(&mut self, id: RequestId) -> Option<&mut Request> {
        let request = self.open.get_mut(id)?;
        let Stage::Submitted(sent) = &mut request.stage else { return None };
        if let Some(sent) = sent.take() {
            self.forwarded.remove(id, sent);
        }
        Some(request)
    }

    /// Records that the proposal was appended at `at`, which is not applied locally yet.
    #[inline]
    pub(crate) fn on_appended(&mut self, id: RequestId, at: EntryId) {
        if let Some(bytes) = self.runs.on_appended(id, at) {
            self.command_bytes -= bytes;
            return;
        }
        self.retain(id);
        self.place(id, Stage::Appended(at), at);
    }

    fn place(&mut self, id: RequestId, stage: Stage, at: EntryId) {
        let Some(request) = self.leave_submitted(id) else { return };
        request.stage = stage;
        let bytes = request.what.byte_len();
        match &mut request.what {
            // Clearing the command would keep its buffer alive.
            Operation::Proposal { command, .. } => *command = Bytes::new(),
            Operation::Change(change) => change.changes.clear(),
            Operation::Read(_) => {}
        }
        self.command_bytes -= bytes;
        if let Some(other) = self.appended.insert((at.index, at.term), id) {
            // The leader reported the same entry for two proposals, so the outcome is unknown.
            self.close(other, Answer::Unknown { at: None });
            self.appended.insert((at.index, at.term), id);
        }
    }

    /// Handles a request whose entry was dispatched before it was matched. The outcome of a
    /// membership change is known. That of a proposal is known only if the node has cached the
    /// response.
    pub(crate) fn on_overtaken(&mut self, id: RequestId, at: EntryId, applied: Index) {
        match self.open.get(id).map(|request| &request.what) {
            Some(Operation::Change(_)) => {
                self.place(id, Stage::Appended(at), at);
                self.begin_change(id, at);
            }
            Some(_) if applied < at.index => {
                self.place(id, Stage::Overtaken(at), at);
            }
            _ => self.close(id, Answer::Unknown { at: Some(at) }),
        }
    }

    /// The first step of a change is committed.
    fn begin_change(&mut self, id: RequestId, at: EntryId) {
        let Some(request) = self.open.get_mut(id) else { return };
        self.appended.remove((at.index, at.term));
        request.stage = Stage::Changing(at);
        self.changing.insert((at.index, id));
    }

    /// Completes the changes that end with the membership committed at `at`.
    pub(crate) fn on_membership(&mut self, at: EntryId, membership: &Arc<Membership>) {
        if membership.is_joint() {
            return;
        }
        while let Some(&(index, id)) = self.changing.first()
            && index <= at.index
        {
            self.changing.pop_first();
            let membership = Arc::clone(membership);
            self.close(id, Answer::MembershipChanged { at, membership });
        }
    }

    /// Handles a definite rejection, and queues the request if it is retryable.
    pub(crate) fn on_rejected(&mut self, id: RequestId, why: Rejection) {
        let Some(request) = self.leave_submitted(id) else { return };
        match why {
            Rejection::NotLeader { .. }
            | Rejection::NotReady
            | Rejection::NoState
            | Rejection::Transferring { .. }
            | Rejection::MembershipInProgress { .. } => {
                request.stage = Stage::Waiting(why);
                self.waiting.insert(id);
            }
            Rejection::Busy
            | Rejection::TooLarge { .. }
            | Rejection::NoQuorum
            | Rejection::MembershipChanged { .. }
            | Rejection::InvalidChange(_)
            | Rejection::NoSpace
            | Rejection::NoSessions
            | Rejection::Stopped => self.close(id, Answer::Rejected(why)),
        }
    }

    /// Completes the request with `answer`.
    pub(crate) fn close(&mut self, id: RequestId, answer: Answer) {
        if self.remove(id).is_some() {
            self.answers.push_back((id, answer));
        }
    }

    /// Rejects a request that was never opened.
    pub(crate) fn reject(&mut self, id: RequestId, why: Rejection) {
        self.answers.push_back((id, Answer::Rejected(why)));
    }

    /// Returns the oldest outcome that has not been delivered.
    pub(crate) fn take_answer(&mut self) -> Option<(RequestId, Answer)> {
        self.answers.pop_front()
    }

    /// Delays the read until `index` is applied.
    pub(crate) fn on_ready(&mut self, id: RequestId, index: Index) {
        let Some(request) = self.open.get_mut(id) else { return };
        request.stage = Stage::Ready(index);
        self.ready.insert((index, id));
    }

    /// Completes the reads and overtaken proposals that waited for `applied`.
    pub(crate) fn on_applied(&mut self, applied: Index) {
        self.runs.remove_upto(applied);
        while let Some(&(index, id)) = self.ready.first()
            && index <= applied
        {
            self.ready.pop_first();
            self.close(id, Answer::ReadReady { index });
        }
        while let Some(((index, term), &id)) = self.appended.first()
            && index <= applied
        {
            self.appended.remove((index, term));
            let request = self.remove(id);
            if let Some(Request { stage: Stage::Overtaken(_), .. }) = request {
                self.answers.push_back((id, Answer::Unknown { at: Some(EntryId { index, term }) }));
            }
        }
    }

    /// Matches the entries from `first` to `last` to local proposals before they are applied. A
    /// proposal whose index holds a different entry has definitely failed.
    pub(crate) fn settle(
        &mut self,
        (first, last): (Index, Index),
        term_at: impl Fn(Index) -> Option<Term>,
    ) -> Vec<(Index, RequestId)> {
        let places = (first, Term(0))..=(last, Term(u64::MAX));
        let placed: Vec<_> = self.appended.range(places).map(|(at, id)| (at, *id)).collect();
        let mut waiters = Vec::with_capacity(placed.len());
        for ((index, term), id) in placed {
            let at = EntryId { index, term };
            if term_at(index) != Some(term) {
                self.on_superseded(id, at);
                continue;
            }
            match self.open.get_mut(id) {
                Some(Request { what: Operation::Change(_), .. }) => self.begin_change(id, at),
                Some(request) => {
                    waiters.push((index, id));
                    request.stage = Stage::Applying(at);
                    self.forwarded.release(request.retained.take());
                }
                None => {}
            }
        }
        waiters
    }

    /// Handles a snapshot that replaces the entries up to `last`. It shows only that no entry up to
    /// there has a later term, and which term the last one has.
    pub(crate) fn skip(&mut self, last: EntryId) {
        self.expand_runs();
        let places = (Index::ZERO, Term(0))..=(last.index, Term(u64::MAX));
        let placed: Vec<_> = self.appended.range(places).map(|(at, id)| (at, *id)).collect();
        for ((index, term), id) in placed {
            let stage = self.open.get(id).map(|request| &request.stage);
            if !matches!(stage, Some(Stage::Appended(_))) {
                continue; // already dispatched to the state machine
            }
            let at = EntryId { index, term };
            let answer = if last.term < term || (index == last.index && term != last.term) {
                Answer::Superseded { at }
            } else {
                Answer::Unknown { at: Some(at) }
            };
            self.close(id, answer);
        }
    }

    /// Fails every request whose deadline has passed.
    pub(crate) fn expire(&mut self, now: Timestamp) {
        self.expand_runs();
        while let Some(((deadline, id), ())) = self.deadlines.first()
            && deadline <= now
        {
            self.give_up(id, Rejection::NoQuorum);
        }
    }

    /// Rejects all requests that await a retry, because this node was removed.
    pub(crate) fn reject_waiting(&mut self) {
        for id in std::mem::take(&mut self.waiting) {
            self.close(id, Answer::Rejected(Rejection::Stopped));
        }
    }

    /// Fails all requests when the node stops, except those dispatched to the state machine.
    pub(crate) fn stop(&mut self) {
        self.expand_runs();
        let is_open = |request: &Request| !matches!(request.stage, Stage::Applying(_));
        let open = self.open.iter_mut().filter(|(_, request)| is_open(request));
        let ids: Vec<_> = open
            .map(|(id, request)| {
                if let Stage::Waiting(why) = &mut request.stage {
                    *why = Rejection::Stopped;
                }
                id
            })
            .collect();
        for id in ids {
            self.give_up(id, Rejection::Stopped);
        }
    }

    /// Fails a request with the most precise outcome that is known.
    fn give_up(&mut self, id: RequestId, read: Rejection) {
        let Some(request) = self.remove(id) else { return };
        let answer = match (request.what, request.stage) {
            (Operation::Read(_), _) => Answer::Rejected(read),
            (_, Stage::Waiting(why)) => Answer::Rejected(why),
            (
                _,
                Stage::Appended(at)
                | Stage::Applying(at)
                | Stage::Unconfirmed(at)
                | Stage::Overtaken(at)
                | Stage::Changing(at),
            ) => Answer::Unknown { at: Some(at) },
            (_, Stage::Submitted(_) | Stage::Ready(_)) => Answer::Unknown { at: None },
        };
        self.answers.push_back((id, answer));
    }

    /// Removes a request from all indexes. Returns `None` if it already completed.
    fn remove(&mut self, id: RequestId) -> Option<Request> {
        let mut request = self.open.remove(id)?;
        self.forwarded.release(request.retained.take());
        self.deadlines.remove((request.deadline, id));
        self.command_bytes -= request.what.byte_len();
        self.read_count -= usize::from(matches!(request.what, Operation::Read(_)));
        match request.stage {
            Stage::Submitted(sent) => {
                if let Some(sent) = sent {
                    self.forwarded.remove(id, sent);
                }
            }
            Stage::Waiting(_) => {
                self.waiting.remove(&id);
            }
            Stage::Appended(at) | Stage::Applying(at) | Stage::Overtaken(at) => {
                self.appended.remove((at.index, at.term));
            }
            Stage::Unconfirmed(_) => {}
            Stage::Changing(at) => {
                self.changing.remove(&(at.index, id));
            }
            Stage::Ready(index) => {
                self.ready.remove(&(index, id));
            }
        }
        Some(request)
    }
}
