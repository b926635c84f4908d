//! Proposes the entries of the user's log, and tracks them until their proposer has the result.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    sync::Arc,
};

use kontiki::{
    Bytes, NodeId, Term,
    session::{SessionId, SessionRefusal},
};

use super::{sessions::Reply, unencoded::Original};
use crate::{Failure, Outcome, World, report::trace::Note, workload::envelope::ENVELOPE};

/// An entry to propose.
#[derive(Clone)]
pub(super) struct Proposal {
    pub(super) data: Bytes,
    pub(super) is_session: bool,
    /// Names the entry in reports.
    pub(super) text: Arc<str>,
    /// The term of the leadership handle that proposes it.
    pub(super) term: Option<Term>,
    /// Shared by all attempts. The one that is applied takes it.
    pub(super) original: Rc<Cell<Original>>,
}

impl Proposal {
    /// Creates an entry that the library proposes for its own purposes.
    pub(super) fn internal(data: Bytes, is_session: bool, text: &str) -> Self {
        Self { data, is_session, text: text.into(), term: None, original: Rc::default() }
    }
}

/// The result of a proposal, as far as it determines what its client does next.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Status {
    InFlight,
    /// The entry is not committed, and never will be.
    Failed,
    Unknown,
    Opened(SessionId),
    Expired,
    Done,
}

/// The proposals of a run, by request number. A proposal may commit while it is being sent, so no
/// borrow outlives a method.
#[derive(Default)]
pub(super) struct Proposals {
    uncommitted: RefCell<BTreeMap<u64, Proposal>>,
    committed: RefCell<BTreeMap<u64, Status>>,
}

impl Proposals {
    /// Returns the request number.
    pub(super) fn send(
        &self,
        world: &mut World,
        node: NodeId,
        proposal: &Proposal,
    ) -> Result<u64, Failure> {
        let request = world.requests.next_number();
        world.note(Note::Annotation(format!("#{request} is {}", proposal.text)));
        self.uncommitted.borrow_mut().insert(request, proposal.clone());
        world.propose_for_application(node, ENVELOPE, &proposal.data, proposal.term)
    }

    pub(super) fn take_committed(&self, request: u64) -> Option<Proposal> {
        self.uncommitted.borrow_mut().remove(&request)
    }

    /// Records the reply that the proposing node will return. The node is checked against it.
    pub(super) fn on_reply(&self, request: u64, reply: &Reply) {
        let status = match reply {
            Reply::Opened(session) => Status::Opened(*session),
            Reply::Refused(SessionRefusal::Expired) => Status::Expired,
            _ => Status::Done,
        };
        self.committed.borrow_mut().insert(request, status);
    }

    pub(super) fn status(&self, world: &World, request: u64) -> Status {
        match world.request(request).and_then(|request| request.outcome.as_ref()) {
            None => Status::InFlight,
            Some((_, Outcome::Applied(_))) => {
                self.committed.borrow().get(&request).copied().unwrap_or(Status::Unknown)
            }
            Some((_, Outcome::Rejected(_) | Outcome::Superseded)) => Status::Failed,
            Some(_) => Status::Unknown,
        }
    }
}
