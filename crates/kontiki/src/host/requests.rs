//! The requests of this host that have no answer yet, and what each of them waits for.
//!
//! A request has one number from the handle to the answer, the [`RequestId`] that its host gave
//! it. The core gives one outcome for each input, and what leaves this node is numbered there, so
//! a request can be submitted again under the same number once it was refused.
//!
//! ```text
//!              ┌───────────── rejected, certainly not appended ────────────┐
//!              ▼                                                           │
//!   opened ► waiting ── a leader is known ──► submitted ── appended at ──► appended ──► applying
//!              │                                 │             │               │
//!              └──── deadline: rejected          └─────────────┴── deadline: unknown
//! ```
//!
//! On a follower the entry can be applied before the leader's reply says that it is the one of
//! this request. Then the request goes from submitted to *overtaken*: the state machine has
//! responded, and the host has kept the response.
//!
//! A change of the membership goes the same way, and is answered when the entry that completes
//! it is about to be applied: its own, or the one that ends the joint membership.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use kontiki_raft::{
    Bytes, ChangeSet, Entry, EntryId, Index, Membership, Payload, ReadMode, Rejection, Term,
    Timestamp,
};

use crate::{Answer, RequestId};

/// Answers that are to be given, in order.
pub(crate) type Answers = Vec<(RequestId, Answer)>;

/// All open requests.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    open: BTreeMap<RequestId, Request>,
    /// Every open request, by its deadline.
    deadlines: BTreeSet<(Timestamp, RequestId)>,
    /// Refused for now, to be tried again.
    waiting: BTreeSet<RequestId>,
    /// Proposals that are with a leader elsewhere, by the checksum of their commands: an entry
    /// with another checksum is none of them.
    forwarded: BTreeSet<(u32, RequestId)>,
    /// Proposals that stand in a log and are not applied, by place. An entry id names one entry,
    /// so one proposal.
    appended: BTreeMap<(Index, Term), RequestId>,
    /// Changes of the membership whose first step is committed, by its place.
    changing: BTreeSet<(Index, RequestId)>,
    /// Reads that need the state machine to have applied an index.
    ready: BTreeSet<(Index, RequestId)>,
    /// Commands that are not in a log yet, in bytes.
    command_bytes: usize,
    /// Open reads.
    read_count: usize,
    /// See [`Replica::keep_responses`](crate::Replica::keep_responses). If not, a proposal is
    /// forgotten here when its entry is handed to the state machine.
    pub(crate) keeps_responses: bool,
}

#[derive(Debug)]
struct Request {
    deadline: Timestamp,
    what: What,
    stage: Stage,
}

/// What is asked for.
#[derive(Clone, Debug)]
pub(crate) enum What {
    /// To append this. Empty once it is appended: the log holds it then.
    Proposal { command: Bytes, is_session: bool },
    /// To change the membership.
    Change(ChangeSet),
    /// To read what is committed.
    Read(ReadMode),
}

impl What {
    /// What it takes of the room for commands that no log holds yet. Changes of members are few and
    /// short, and may be what helps a cluster that has too much to do.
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
    /// The core has it and will say what became of it. With a checksum if it may be on its way to
    /// a leader elsewhere.
    Submitted(Option<u32>),
    /// Refused for this reason, certainly without a trace.
    Waiting(Rejection),
    /// Stands in a log under this id.
    Appended(EntryId),
    /// Its entry is with the state machine, and the host answers with what that says.
    Applying(EntryId),
    /// The same, but the state machine was given the entry before it was known whose it is.
    Overtaken(EntryId),
    /// The first step of the change is committed at this place.
    Changing(EntryId),
    /// May be served when this is applied.
    Ready(Index),
}

impl Requests {
    /// Commands that no log holds yet, in bytes.
    pub(crate) fn command_bytes(&self) -> usize {
        self.command_bytes
    }

    /// Reads without an answer.
    pub(crate) fn read_count(&self) -> usize {
        self.read_count
    }

    /// Whether a request waits to be tried again.
    pub(crate) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Whether a leader elsewhere may still name an entry as that of a request.
    pub(crate) fn has_forwarded(&self) -> bool {
        !self.forwarded.is_empty()
    }

    /// Whether a change of the membership waits for its last step.
    pub(crate) fn has_changing(&self) -> bool {
        !self.changing.is_empty()
    }

    /// When the next request runs out of time.
    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        self.deadlines.first().map(|&(deadline, _)| deadline)
    }

    /// Takes in a request that is about to be submitted, `here` if this node leads.
    pub(crate) fn open(&mut self, id: RequestId, deadline: Timestamp, what: What, here: bool) {
        self.deadlines.insert((deadline, id));
        self.command_bytes += what.byte_len();
        self.read_count += usize::from(matches!(what, What::Read(_)));
        let stage = self.submitted(id, &what, here);
        let earlier = self.open.insert(id, Request { deadline, what, stage });
        assert!(earlier.is_none(), "a request has a number of its own: {id:?} is used twice");
    }

    /// Submits every request that waits once more, oldest first.
    pub(crate) fn retry(&mut self, here: bool, mut submit: impl FnMut(RequestId, What)) {
        for id in std::mem::take(&mut self.waiting) {
            let Some(request) = self.open.get(&id) else { continue };
            let what = request.what.clone();
            let stage = self.submitted(id, &what, here);
            if let Some(request) = self.open.get_mut(&id) {
                request.stage = stage;
            }
            submit(id, what);
        }
    }

    fn submitted(&mut self, id: RequestId, what: &What, here: bool) -> Stage {
        let checksum = if here || !self.keeps_responses { None } else { what.checksum() };
        self.forwarded.extend(checksum.map(|checksum| (checksum, id)));
        Stage::Submitted(checksum)
    }

    /// A request of which the core has just said what became of it.
    fn leave_submitted(&mut self, id: RequestId) -> Option<&mut Request> {
        let request = self.open.get_mut(&id)?;
        let Stage::Submitted(checksum) = &mut request.stage else { return None };
        if let Some(checksum) = checksum.take() {
            self.forwarded.remove(&(checksum, id));
        }
        Some(request)
    }

    /// The proposal stands in a log under `at`, which is still to be applied here.
    pub(crate) fn on_appended(&mut self, id: RequestId, at: EntryId, answers: &mut Answers) {
        self.place(id, Stage::Appended(at), at, answers);
    }

    fn place(&mut self, id: RequestId, stage: Stage, at: EntryId, answers: &mut Answers) {
        let Some(request) = self.leave_submitted(id) else { return };
        request.stage = stage;
        let bytes = request.what.byte_len();
        match &mut request.what {
            What::Proposal { command, .. } => command.clear(),
            What::Change(change) => change.changes.clear(),
            What::Read(_) => {}
        }
        self.command_bytes -= bytes;
        if let Some(other) = self.appended.insert((at.index, at.term), id) {
            // Two proposals in one place: a leader has told us nonsense. Nobody is promised
            // anything.
            self.close(other, Answer::Unknown { at: None }, answers);
            self.appended.insert((at.index, at.term), id);
        }
    }

    /// The entry at `at`, which this request became, was handed to the state machine before it was
    /// known whose it is. A change can be told what came of it; a proposal can if the host has
    /// kept what the state machine said.
    pub(crate) fn on_overtaken(
        &mut self,
        id: RequestId,
        at: EntryId,
        applied: Index,
        answers: &mut Answers,
    ) {
        match self.open.get(&id).map(|request| &request.what) {
            Some(What::Change(_)) => {
                self.place(id, Stage::Appended(at), at, answers);
                self.begin_change(id, at);
            }
            Some(_) if self.keeps_responses && applied < at.index => {
                self.place(id, Stage::Overtaken(at), at, answers);
            }
            _ => self.close(id, Answer::Unknown { at: Some(at) }, answers),
        }
    }

    /// The first step of a change is committed.
    fn begin_change(&mut self, id: RequestId, at: EntryId) {
        let Some(request) = self.open.get_mut(&id) else { return };
        self.appended.remove(&(at.index, at.term));
        request.stage = Stage::Changing(at);
        self.changing.insert((at.index, id));
    }

    /// The membership of `at` is committed: answers the changes that it completes.
    pub(crate) fn on_membership(
        &mut self,
        at: EntryId,
        membership: &Arc<Membership>,
        answers: &mut Answers,
    ) {
        if membership.is_joint() {
            return;
        }
        while let Some(&(index, id)) = self.changing.first()
            && index <= at.index
        {
            self.changing.pop_first();
            let membership = Arc::clone(membership);
            self.close(id, Answer::MembershipChanged { at, membership }, answers);
        }
    }

    /// The request was refused without a trace. Keeps it to be tried again where that may help.
    pub(crate) fn on_rejected(&mut self, id: RequestId, why: Rejection, answers: &mut Answers) {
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
            | Rejection::Stopped => self.close(id, Answer::Rejected(why), answers),
        }
    }

    /// Gives the request its answer.
    pub(crate) fn close(&mut self, id: RequestId, answer: Answer, answers: &mut Answers) {
        if self.remove(id).is_some() {
            answers.push((id, answer));
        }
    }

    /// The read may be served when `index` is applied, which it is not yet.
    pub(crate) fn on_ready(&mut self, id: RequestId, index: Index) {
        let Some(request) = self.open.get_mut(&id) else { return };
        request.stage = Stage::Ready(index);
        self.ready.insert((index, id));
    }

    /// The state machine has applied everything up to `applied`. Answers the reads that waited for
    /// that, and the proposals whose response the host has kept.
    pub(crate) fn on_applied(&mut self, applied: Index, answers: &mut Answers) {
        while let Some(&(index, id)) = self.ready.first()
            && index <= applied
        {
            self.ready.pop_first();
            self.close(id, Answer::ReadReady { index }, answers);
        }
        while let Some((&(index, term), &id)) = self.appended.first_key_value()
            && index <= applied
        {
            self.appended.pop_first();
            let request = self.remove(id);
            if let Some(Request { stage: Stage::Overtaken(_), .. }) = request {
                answers.push((id, Answer::Unknown { at: Some(EntryId { index, term }) }));
            }
        }
    }

    /// The entries from `first` to `last` are about to be applied. Returns those that answer one
    /// of our proposals; a proposal whose place another entry has taken is lost for certain.
    pub(crate) fn settle(
        &mut self,
        (first, last): (Index, Index),
        term_at: impl Fn(Index) -> Option<Term>,
        answers: &mut Answers,
    ) -> Vec<(Index, RequestId)> {
        let places = (first, Term(0))..=(last, Term(u64::MAX));
        let mut waiters = Vec::new();
        let placed: Vec<_> = self.appended.range(places).map(|(at, id)| (*at, *id)).collect();
        for ((index, term), id) in placed {
            let at = EntryId { index, term };
            if term_at(index) != Some(term) {
                self.close(id, Answer::Superseded { at }, answers);
                continue;
            }
            match self.open.get_mut(&id) {
                Some(Request { what: What::Change(_), .. }) => self.begin_change(id, at),
                Some(request) => {
                    waiters.push((index, id));
                    request.stage = Stage::Applying(at);
                    if !self.keeps_responses {
                        self.remove(id);
                    }
                }
                None => {}
            }
        }
        waiters
    }

    /// Adds to `waiters` the entries that may be the ones of proposals which are with a leader
    /// elsewhere: only its reply can tell.
    pub(crate) fn add_unclaimed(&self, entries: &[Entry], waiters: &mut Vec<(Index, RequestId)>) {
        if self.forwarded.is_empty() {
            return;
        }
        let is_known = waiters.len();
        for entry in entries {
            let (Payload::Command(_) | Payload::Session(_)) = &entry.payload else { continue };
            let (sum, index) = (entry.checksum, entry.id.index);
            let mut same = self.forwarded.range((sum, RequestId(0))..=(sum, RequestId(u64::MAX)));
            if same.next().is_some()
                && waiters[..is_known].binary_search_by_key(&index, |(at, _)| *at).is_err()
            {
                waiters.push((index, RequestId::UNCLAIMED));
            }
        }
        waiters.sort_unstable();
    }

    /// The state machine is given a snapshot instead of the entries up to `last`. Whose entries
    /// these were is not known, but for the last one.
    pub(crate) fn skip(&mut self, last: EntryId, answers: &mut Answers) {
        let places = ..=(last.index, Term(u64::MAX));
        let placed: Vec<_> = self.appended.range(places).map(|(at, id)| (*at, *id)).collect();
        for ((index, term), id) in placed {
            let stage = self.open.get(&id).map(|request| &request.stage);
            if !matches!(stage, Some(Stage::Appended(_))) {
                continue; // the state machine was given its entry before
            }
            let at = EntryId { index, term };
            let answer = if index == last.index && term != last.term {
                Answer::Superseded { at }
            } else {
                Answer::Unknown { at: Some(at) }
            };
            self.close(id, answer, answers);
        }
    }

    /// Answers every request whose deadline has passed.
    pub(crate) fn expire(&mut self, now: Timestamp, answers: &mut Answers) {
        while let Some(&(deadline, id)) = self.deadlines.first()
            && deadline <= now
        {
            self.give_up(id, Rejection::NoQuorum, answers);
        }
    }

    /// Refuses every request that waits to be tried again: this node was removed, and no leader will
    /// take it.
    pub(crate) fn refuse_waiting(&mut self, answers: &mut Answers) {
        for id in std::mem::take(&mut self.waiting) {
            self.close(id, Answer::Rejected(Rejection::Stopped), answers);
        }
    }

    /// Answers every request but those that the state machine answers: the node takes part no
    /// more.
    pub(crate) fn stop(&mut self, answers: &mut Answers) {
        let is_open = |request: &Request| !matches!(request.stage, Stage::Applying(_));
        let open = self.open.iter_mut().filter(|(_, request)| is_open(request));
        let ids: Vec<_> = open
            .map(|(id, request)| {
                if let Stage::Waiting(why) = &mut request.stage {
                    *why = Rejection::Stopped;
                }
                *id
            })
            .collect();
        for id in ids {
            self.give_up(id, Rejection::Stopped, answers);
        }
    }

    /// Answers a request with what is certain about it.
    fn give_up(&mut self, id: RequestId, read: Rejection, answers: &mut Answers) {
        let Some(request) = self.remove(id) else { return };
        let answer = match (request.what, request.stage) {
            (What::Read(_), _) => Answer::Rejected(read),
            (_, Stage::Waiting(why)) => Answer::Rejected(why),
            (
                _,
                Stage::Appended(at)
                | Stage::Applying(at)
                | Stage::Overtaken(at)
                | Stage::Changing(at),
            ) => Answer::Unknown { at: Some(at) },
            (_, Stage::Submitted(_) | Stage::Ready(_)) => Answer::Unknown { at: None },
        };
        answers.push((id, answer));
    }

    /// Forgets a request everywhere. `None` if it has had its answer before.
    fn remove(&mut self, id: RequestId) -> Option<Request> {
        let request = self.open.remove(&id)?;
        self.deadlines.remove(&(request.deadline, id));
        self.command_bytes -= request.what.byte_len();
        self.read_count -= usize::from(matches!(request.what, What::Read(_)));
        match request.stage {
            Stage::Submitted(checksum) => {
                if let Some(checksum) = checksum {
                    self.forwarded.remove(&(checksum, id));
                }
            }
            Stage::Waiting(_) => {
                self.waiting.remove(&id);
            }
            Stage::Appended(at) | Stage::Applying(at) | Stage::Overtaken(at) => {
                self.appended.remove(&(at.index, at.term));
            }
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
