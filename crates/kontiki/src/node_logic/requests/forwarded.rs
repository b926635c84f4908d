//! Decides the outcome of proposals that were forwarded to a leader that then failed.
//!
//! Only the leader of the term in which a proposal was sent can append it. Once an entry of a later
//! term is committed, no further entry of that term can commit (§5.4). A follower that has seen every
//! entry up to there therefore knows the outcome:
//!
//! | The leader's reply | The committed log | Outcome |
//! | --- | --- | --- |
//! | names an entry | has that entry | its response |
//! | names an entry | lacks it | proposed again |
//! | is missing | has no equal command | proposed again |
//! | is missing | has an equal, [unique](crate::StateMachine::is_unique) command | its response |
//! | is missing | has another equal command, or was not inspected | unknown |
//!
//! The first two rows also settle the proposals that a deposed leader has appended itself. It has not
//! kept their commands, so those that the log lacks are superseded.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_raft::{Bytes, Entry, EntryId, Index, Payload, Rejection, Term};

use super::{Answer, Operation, Request, RequestId, Requests, Stage};

/// The proposals that may have been forwarded to a leader.
#[derive(Debug, Default)]
pub(super) struct Forwarded {
    /// Those without a reply, keyed by command checksum to match them to entries.
    unanswered: BTreeSet<(u32, RequestId)>,
    /// For each of these checksums, the last entry that had it and no known owner.
    matches: BTreeMap<u32, Index>,
    /// Those whose reply the core no longer expects, with the term in which they were sent.
    in_doubt: BTreeMap<RequestId, Term>,
    /// The last index that was dispatched to the state machine.
    dispatched: Index,
    /// The last index that was dispatched without its command, from disk or in a snapshot.
    uninspected: Index,
    /// The term of the last dispatched entry.
    dispatched_term: Term,
    retained_bytes: usize,
    retained_bytes_max: usize,
    is_unique: Option<fn(&Bytes) -> bool>,
}

/// One attempt to forward a proposal.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sent {
    checksum: u32,
    /// The proposal's entry can only follow this index.
    after: Index,
}

impl Forwarded {
    pub(super) fn new(
        retained_bytes_max: usize,
        dispatched: Index,
        is_unique: fn(&Bytes) -> bool,
    ) -> Self {
        Self { dispatched, retained_bytes_max, is_unique: Some(is_unique), ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.unanswered.is_empty()
    }

    pub(super) fn retained_bytes(&self) -> usize {
        self.retained_bytes
    }

    pub(super) fn insert(&mut self, id: RequestId, checksum: u32) -> Sent {
        self.unanswered.insert((checksum, id));
        Sent { checksum, after: self.dispatched }
    }

    pub(super) fn remove(&mut self, id: RequestId, Sent { checksum, .. }: Sent) {
        self.unanswered.remove(&(checksum, id));
        self.in_doubt.remove(&id);
        if self.matches.contains_key(&checksum) && self.with_checksum(checksum).next().is_none() {
            self.matches.remove(&checksum);
        }
    }

    pub(super) fn release(&mut self, retained: Option<Bytes>) {
        self.retained_bytes -= retained.map_or(0, |command| command.len());
    }

    fn with_checksum(&self, checksum: u32) -> impl Iterator<Item = RequestId> {
        let ids = (checksum, RequestId(0))..=(checksum, RequestId(u64::MAX));
        self.unanswered.range(ids).map(|(_, id)| *id)
    }

    /// Whether a dispatched entry could hold the proposal.
    fn may_be_applied(&self, Sent { checksum, after }: Sent) -> bool {
        after < self.uninspected || self.matches.get(&checksum).is_some_and(|last| after < *last)
    }
}

impl Request {
    /// The command of a forwarded proposal that awaits the leader's reply.
    fn unanswered(&self) -> Option<(&Bytes, Sent)> {
        match (&self.what, &self.stage) {
            (Operation::Proposal { command, term: None, .. }, Stage::Submitted(Some(sent))) => {
                Some((command, *sent))
            }
            _ => None,
        }
    }
}

impl Requests {
    /// Keeps the command of a forwarded proposal that the leader has appended, if the limit allows.
    pub(super) fn retain(&mut self, id: RequestId) {
        let forwarded = &mut self.forwarded;
        if !forwarded.is_empty()
            && let Some(request) = self.open.get_mut(id)
            && let Some((command, _)) = request.unanswered()
            && forwarded.retained_bytes + command.len() <= forwarded.retained_bytes_max
        {
            forwarded.retained_bytes += command.len();
            request.retained = Some(command.clone());
        }
    }

    /// Drops the commands that are kept for a retry, because memory is scarce.
    pub(crate) fn release_retained(&mut self) {
        if 0 < self.forwarded.retained_bytes {
            for (_, request) in self.open.iter_mut() {
                self.forwarded.release(request.retained.take());
            }
        }
    }

    /// Handles a request whose entry `at` can never commit. A forwarded proposal is retried.
    pub(super) fn on_superseded(&mut self, id: RequestId, at: EntryId) {
        let Some(request) = self.open.get_mut(id) else { return };
        let (Operation::Proposal { command, .. }, Some(retained)) =
            (&mut request.what, request.retained.take())
        else {
            return self.close(id, Answer::Superseded { at });
        };
        self.forwarded.retained_bytes -= retained.len();
        self.command_bytes += retained.len();
        self.appended.remove((at.index, at.term));
        (*command, request.stage) = (retained, Stage::Submitted(None));
        self.on_rejected(id, Rejection::NotLeader { leader: None });
    }

    /// Handles a request that was forwarded in `term`, and for which no reply will be reported.
    pub(crate) fn on_unanswered(&mut self, id: RequestId, term: Term) {
        match self.open.get(id) {
            Some(request) if request.unanswered().is_some() => {
                self.forwarded.in_doubt.insert(id, term);
            }
            // Its command has identified it.
            Some(Request { stage: Stage::Applying(_) | Stage::Unconfirmed(_), .. }) => {}
            _ => self.close(id, Answer::Unknown { at: None }),
        }
    }

    /// Fails the proposals that are in doubt although their leader is alive. A message was lost, and
    /// no later term will decide them.
    pub(crate) fn on_leader_alive(&mut self, term: Term) {
        for id in self.in_doubt(|sent_in| sent_in == term) {
            self.close(id, Answer::Unknown { at: None });
        }
    }

    fn in_doubt(&self, was_sent_in: impl Fn(Term) -> bool) -> Vec<RequestId> {
        let all = self.forwarded.in_doubt.iter();
        all.filter(|(_, term)| was_sent_in(**term)).map(|(id, _)| *id).collect()
    }

    /// Decides the requests of earlier terms, after an entry of `term` was dispatched. Returns whether
    /// it is the first such entry.
    pub(crate) fn resolve_before(&mut self, term: Term) -> bool {
        if term <= self.forwarded.dispatched_term {
            return false;
        }
        self.forwarded.dispatched_term = term;
        for id in self.in_doubt(|sent_in| sent_in < term) {
            let sent = self.open.get(id).and_then(Request::unanswered).map(|(_, sent)| sent);
            if sent.is_some_and(|sent| !self.forwarded.may_be_applied(sent)) {
                self.on_rejected(id, Rejection::NotLeader { leader: None });
            } else {
                self.close(id, Answer::Unknown { at: None });
            }
        }
        // Terms never decrease along the log, so these entries cannot commit, whichever node appended
        // them. The new leader's log may not reach their indexes for a long time.
        let later = (self.forwarded.dispatched.next(), Term(0))..=(Index(u64::MAX), Term(u64::MAX));
        let lost = self.appended.range(later).filter(|((_, appended_in), _)| *appended_in < term);
        for ((index, term), id) in lost.map(|(at, id)| (at, *id)).collect::<Vec<_>>() {
            self.on_superseded(id, EntryId { index, term });
        }
        true
    }

    /// Inspects the entries that are dispatched up to `last`, and adds to `waiters` those that may
    /// belong to forwarded proposals. `entries` is empty if they are not in memory.
    pub(crate) fn match_forwarded(
        &mut self,
        entries: &[Entry],
        last: Index,
        waiters: &mut Vec<(Index, RequestId)>,
    ) {
        self.forwarded.dispatched = last;
        if entries.is_empty() {
            self.forwarded.uninspected = last;
        }
        if self.forwarded.is_empty() {
            return;
        }
        let known = waiters.len();
        for entry in entries {
            let (Payload::Command(_) | Payload::Session(_)) = &entry.payload else { continue };
            let index = entry.id.index;
            if self.forwarded.with_checksum(entry.checksum).next().is_none()
                || waiters[..known].binary_search_by_key(&index, |(at, _)| *at).is_ok()
            {
                continue;
            }
            if let Some(id) = self.owner_of(entry) {
                // `settle` has found no other request for this entry, so this completes none.
                self.place(id, Stage::Applying(entry.id), entry.id);
                waiters.push((index, id));
            } else {
                self.forwarded.matches.insert(entry.checksum, index);
                waiters.push((index, RequestId::UNCLAIMED));
            }
        }
        waiters.sort_unstable();
    }

    /// Returns the request that the entry's command identifies without the leader's reply.
    fn owner_of(&self, entry: &Entry) -> Option<RequestId> {
        let Payload::Command(command) = &entry.payload else { return None };
        self.forwarded.is_unique.filter(|is_unique| is_unique(command))?;
        self.forwarded.with_checksum(entry.checksum).find(|&id| {
            let own = self.open.get(id).and_then(Request::unanswered);
            own.is_some_and(|(own, _)| own == command)
        })
    }
}
