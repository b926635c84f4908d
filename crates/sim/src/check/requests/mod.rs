//! Checks that every request gets exactly one outcome, and that the outcome is correct.
//!
//! - A rejected or superseded command is never committed. An acknowledged command is applied once.
//!   No proposal is committed twice.
//! - A request is ordered after every request that completed before it was sent: a read sees all
//!   such writes, and a write follows them in the log. Together with the value checks in
//!   `check::model`, this verifies linearizability one response at a time.
//! - A session's operation takes effect once, after it was first sent, however often it is retried.
//! - Every request gets exactly one response, at most a grace period after its deadline.

mod equal;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use kontiki::session::{SessionId, SessionRefusal};
use kontiki_raft::{
    Bytes, EntryId, Index, Member, MemberRole, Membership, NodeId, Promotion, Rejection,
};

use crate::{
    check::{
        invariants::Violation,
        linear::{Action, Operation},
    },
    report::trace::How,
    workload::command::{Action as Change, Stamp},
};

/// A client request and its outcome.
#[derive(Clone, Debug)]
pub struct Request {
    /// The node that received the request.
    pub node: NodeId,
    /// The virtual time at which the request was sent.
    pub asked: Duration,
    /// The requested operation.
    pub ask: Ask,
    /// The completion time and outcome, or `None` while the request is in flight.
    pub outcome: Option<(Duration, Outcome)>,
    /// The log entry in which the command was committed, if any.
    pub committed: Option<EntryId>,
    /// The highest index acknowledged before it was sent.
    floor: Index,
    deadline: Duration,
}

/// The operation that a client requests.
#[doc(alias = "Operation", alias = "RequestKind")]
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "a checker must handle every variant")]
pub enum Ask {
    /// Proposes a command.
    Write {
        /// The command's effect on the state machine.
        action: Change,
        /// Identifies the operation across retries, if the client has a session.
        stamp: Option<Stamp>,
    },
    /// Reads the value of a key.
    Read {
        /// The key.
        key: u64,
    },
    /// Opens a client session.
    Open {
        /// The client's ID.
        client: u64,
    },
    /// Changes the membership.
    Change {
        /// If set, the request completes when the member added at this address is a voter.
        awaited: Option<Arc<str>>,
    },
}

/// The outcome reported to a client.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "a checker must handle every outcome")]
pub enum Outcome {
    /// The command was applied as this entry.
    Applied(EntryId),
    /// This session was opened.
    Opened(SessionId),
    /// The request is an outdated retry. The session has already acknowledged its response.
    Stale,
    /// The read returned this value.
    Read(Option<Bytes>),
    /// The membership change completed with this entry.
    Changed(EntryId),
    /// The request was rejected and had no effect.
    Rejected(Rejection),
    /// The proposal's entry was overwritten and will never be committed.
    Superseded,
    /// The request may or may not have taken effect.
    Unknown,
    /// The process exited before it responded. The outcome is unknown.
    Gone,
}

impl Request {
    /// The key that it appends to.
    pub(crate) fn appends_to(&self) -> Option<u64> {
        match &self.ask {
            Ask::Write { action: Change::Append { key, .. }, .. } => Some(*key),
            Ask::Write { .. } | Ask::Read { .. } | Ask::Open { .. } | Ask::Change { .. } => None,
        }
    }

    /// The operation for the linearizability checker. `None` if it had no effect and no result, or
    /// does not concern a register.
    pub(crate) fn operation(&self) -> Option<Operation<u64, Bytes>> {
        let nanos = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        let start = nanos(self.asked);
        let end_of = |outcome: Option<&(Duration, Outcome)>| match outcome {
            Some((at, Outcome::Applied(_))) => Some(nanos(*at)),
            _ => None,
        };
        let (key, action, end) = match (&self.ask, &self.outcome) {
            (_, Some((_, Outcome::Rejected(_) | Outcome::Superseded))) => return None,
            (Ask::Write { action: Change::Put { key, value }, stamp: None }, outcome) => {
                (*key, Action::Write(Some(value.clone())), end_of(outcome.as_ref()))
            }
            (Ask::Write { action: Change::Delete { key }, stamp: None }, outcome) => {
                (*key, Action::Write(None), end_of(outcome.as_ref()))
            }
            (Ask::Read { key }, Some((at, Outcome::Read(value)))) => {
                (*key, Action::Read(value.clone()), Some(nanos(*at)))
            }
            (Ask::Write { .. } | Ask::Read { .. } | Ask::Open { .. } | Ask::Change { .. }, _) => {
                return None;
            }
        };
        Some(Operation { key, action, start, end })
    }
}

/// All requests of a run.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    all: Vec<Request>,
    /// The deadline and number of each request in flight.
    open: BTreeSet<(Duration, u64)>,
    /// The highest index that any response has reflected.
    floor: Index,
    /// The floor at the first attempt of each operation.
    operations: BTreeMap<Stamp, Index>,
    /// The session of each client that has one.
    sessions: BTreeMap<u64, SessionId>,
    /// The committed entries of each pair of equal commands, by the first request number.
    pairs: BTreeMap<u64, Vec<EntryId>>,
}

/// How long after its deadline a response may arrive, to allow for late timers and paused nodes.
const GRACE: Duration = Duration::from_secs(3);

impl Requests {
    pub(crate) fn ask(&mut self, node: NodeId, now: Duration, deadline: Duration, ask: Ask) -> u64 {
        let number = self.next_number();
        if let Ask::Write { stamp: Some(stamp), .. } = &ask {
            self.operations.entry(*stamp).or_insert(self.floor);
        }
        self.all.push(Request {
            node,
            asked: now,
            ask,
            outcome: None,
            committed: None,
            floor: self.floor,
            deadline,
        });
        self.open.insert((deadline, number));
        number
    }

    /// The number that the next request gets.
    pub(crate) fn next_number(&self) -> u64 {
        u64::try_from(self.all.len()).unwrap_or(u64::MAX)
    }

    /// The highest index that any response has reflected.
    pub(crate) const fn floor(&self) -> Index {
        self.floor
    }

    pub(crate) fn all(&self) -> &[Request] {
        &self.all
    }

    pub(crate) fn get(&self, number: u64) -> Option<&Request> {
        self.all.get(usize::try_from(number).ok()?)
    }

    fn get_mut(&mut self, number: u64) -> Result<&mut Request, Violation> {
        usize::try_from(number)
            .ok()
            .and_then(|at| self.all.get_mut(at))
            .ok_or_else(|| format!("unknown request #{number}"))
    }

    /// Checks the response to a command. It took effect at `effect`, which is earlier for a retry.
    pub(crate) fn on_applied(
        &mut self,
        node: NodeId,
        now: Duration,
        number: u64,
        (at, effect): (EntryId, Index),
    ) -> Result<How, Violation> {
        self.claim(number, at)?;
        let request = self.get_mut(number)?;
        if request.committed != Some(at) {
            return Err(format!(
                "{node} completed request #{number} with the wrong entry {at}: {request:?}"
            ));
        }
        let (floor, stamp) = match &request.ask {
            Ask::Write { stamp, .. } => (request.floor, *stamp),
            Ask::Read { .. } | Ask::Open { .. } | Ask::Change { .. } => (request.floor, None),
        };
        let floor = match stamp {
            Some(stamp) => self.operations.get(&stamp).copied(),
            None => Some(floor),
        };
        if floor.is_none_or(|floor| effect <= floor) {
            return Err(format!(
                "request #{number} took effect at {effect}, but {floor:?} had completed before it \
                 was sent"
            ));
        }
        self.close(node, now, number, Outcome::Applied(at))?;
        self.floor = self.floor.max(at.index);
        Ok(How::Applied(at))
    }

    /// Records a new session.
    pub(crate) fn on_opened(
        &mut self,
        node: NodeId,
        now: Duration,
        number: u64,
        session: SessionId,
        at: EntryId,
    ) -> Result<How, Violation> {
        let request = self.get_mut(number)?;
        let Ask::Open { client } = request.ask else {
            return Err(format!("request #{number} unexpectedly opened {session}: {request:?}"));
        };
        self.close(node, now, number, Outcome::Opened(session))?;
        // The first acknowledged attempt wins.
        self.sessions.entry(client).or_insert(session);
        Ok(How::Applied(at))
    }

    /// The session of a client, if it has one.
    pub(crate) fn session_of(&self, client: u64) -> Option<SessionId> {
        self.sessions.get(&client).copied()
    }

    /// Checks the rejection of a session command. There are too few sessions for any to expire.
    pub(crate) fn on_refused(
        &mut self,
        node: NodeId,
        now: Duration,
        number: u64,
        why: SessionRefusal,
        at: EntryId,
    ) -> Result<How, Violation> {
        let request = self.get_mut(number)?;
        if why != SessionRefusal::Answered {
            return Err(format!(
                "request #{number} was unexpectedly rejected ({why}): {request:?}"
            ));
        }
        self.close(node, now, number, Outcome::Stale)?;
        Ok(How::Applied(at))
    }

    /// Checks a read served by a state machine at index `applied`.
    pub(crate) fn on_read(
        &mut self,
        node: NodeId,
        now: Duration,
        number: u64,
        (index, applied): (Index, Index),
        value: Option<Bytes>,
    ) -> Result<How, Violation> {
        if applied < index {
            return Err(format!(
                "{node} served read #{number} at index {index}, but has only applied {applied}"
            ));
        }
        let request = self.get_mut(number)?;
        if index < request.floor {
            return Err(format!(
                "stale read: {node} served read #{number} at index {index}, but index {} was \
                 acknowledged before the read was sent",
                request.floor
            ));
        }
        self.close(node, now, number, Outcome::Read(value))?;
        self.floor = self.floor.max(applied);
        Ok(How::ReadReady(index))
    }

    /// Checks a completed change: `membership` was committed at `at`.
    pub(crate) fn on_changed(
        &mut self,
        node: NodeId,
        now: Duration,
        number: u64,
        (at, membership): (EntryId, &Membership),
    ) -> Result<(), Violation> {
        let Ask::Change { awaited } = &self.get_mut(number)?.ask else {
            return Err(format!("{node} unexpectedly returned a membership for request #{number}"));
        };
        let is_early = |member: &Member| {
            let by_hand = MemberRole::Learner { promotion: Promotion::ByHand };
            Some(&member.address) == awaited.as_ref()
                && member.role != MemberRole::Voter
                && member.role != by_hand
        };
        if let Some(early) = membership.members.iter().find(|member| is_early(member)) {
            return Err(format!(
                "{node} completed request #{number} before {} became a voter",
                early.id
            ));
        }
        self.close(node, now, number, Outcome::Changed(at))
    }

    /// Records a request's outcome.
    pub(crate) fn close(
        &mut self,
        node: NodeId,
        now: Duration,
        number: u64,
        outcome: Outcome,
    ) -> Result<(), Violation> {
        let request = self.get_mut(number)?;
        if request.node != node || request.outcome.is_some() {
            return Err(format!(
                "{node} sent a duplicate response {outcome:?} to request #{number}: {request:?}"
            ));
        }
        let is_lost = matches!(outcome, Outcome::Rejected(_) | Outcome::Superseded);
        if let (true, Some(at)) = (is_lost, request.committed) {
            return Err(format!(
                "{node} returned {outcome:?} for #{number}, which was committed as {at}"
            ));
        }
        request.outcome = Some((now, outcome));
        let deadline = request.deadline;
        self.open.remove(&(deadline, number));
        self.check_pair(number)
    }

    /// Ends the in-flight requests of a process that has stopped.
    pub(crate) fn on_down(&mut self, node: NodeId, now: Duration) {
        for (number, request) in (0_u64..).zip(&mut self.all) {
            if request.node == node && request.outcome.is_none() {
                request.outcome = Some((now, Outcome::Gone));
                self.open.remove(&(request.deadline, number));
            }
        }
    }

    /// Records that a command was committed.
    pub(crate) fn on_committed(&mut self, number: u64, at: EntryId) -> Result<(), Violation> {
        if let Some(entries) = self.pairs.get_mut(&number) {
            entries.push(at);
            return self.check_pair(number);
        }
        let request = self.get_mut(number)?;
        if let Some(earlier) = request.committed.replace(at) {
            return Err(format!("request #{number} was committed twice, as {earlier} and as {at}"));
        }
        match &request.outcome {
            Some((_, lost @ (Outcome::Rejected(_) | Outcome::Superseded))) => Err(format!(
                "request #{number} was committed as {at}, but had failed with {lost:?}"
            )),
            _ => Ok(()),
        }
    }

    /// Fails on the first overdue request. `is_excused` selects nodes that cannot respond.
    pub(crate) fn overdue(
        &self,
        now: Duration,
        mut is_excused: impl FnMut(NodeId) -> bool,
    ) -> Result<(), Violation> {
        for &(deadline, number) in &self.open {
            if now < deadline + GRACE {
                return Ok(());
            }
            let Some(request) = self.get(number) else { continue };
            if !is_excused(request.node) {
                let node = request.node;
                return Err(format!(
                    "{node} did not respond to request #{number} by its deadline of {deadline:?}"
                ));
            }
        }
        Ok(())
    }
}
