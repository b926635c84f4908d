//! The state that the simulated clients share with the members and the checkers.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
};

use kontiki::{Index, NodeId};

use super::{Coverage, check::Model, draw::Parameters, executor::Scheduler, member::Member};
use crate::report::trace::Note;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// Clients work while faults are injected.
    Faults,
    /// The faults have ended for a quorum. Clients abandon their leases, and only watchers remain.
    Recovering,
    /// The quorum has caught up, and every service must work.
    Recovered,
}

pub(super) struct Cluster {
    pub(super) parameters: Parameters,
    /// The clients' scheduler. Its clock is exact.
    pub(super) scheduler: Scheduler,
    pub(super) phase: Cell<Phase>,
    pub(super) members: RefCell<BTreeMap<NodeId, Member>>,
    /// For each member, the oldest state that it may serve: what was committed when it last
    /// started with an empty store.
    pub(super) floors: RefCell<BTreeMap<NodeId, Index>>,
    /// The intact voters of the connected quorum, once it has recovered.
    pub(super) healthy: RefCell<Vec<NodeId>>,
    pub(super) model: RefCell<Model>,
    /// Trace events that the world has not recorded yet.
    pub(super) notes: RefCell<Vec<Note>>,
    /// The first check that failed in a client.
    pub(super) violation: RefCell<Option<String>>,
}

impl Cluster {
    pub(super) fn new(parameters: Parameters, scheduler: Scheduler, model: Model) -> Self {
        Self {
            parameters,
            scheduler,
            phase: Cell::new(Phase::Faults),
            members: RefCell::default(),
            floors: RefCell::default(),
            healthy: RefCell::default(),
            model: RefCell::new(model),
            notes: RefCell::default(),
            violation: RefCell::default(),
        }
    }

    pub(super) fn coverage(&self) -> Coverage {
        self.model.borrow().coverage.clone()
    }
}
