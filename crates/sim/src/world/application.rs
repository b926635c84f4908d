//! Hooks for running an application, such as the server, on the simulated nodes.

use std::{any::Any, fmt, io};

use kontiki::{
    Fault,
    state::{DurableLog, StateHash},
};
use kontiki_raft::{Bytes, Entry, EntryId, Membership, NodeId, Term};
#[cfg(feature = "store")]
use kontiki_store::Store;

use super::{Checked, World, machine::SimSnapshot, node::Asked};
use crate::{
    Ask,
    report::trace::Failure,
    workload::command::{Action, Command},
    world::what::What,
};

impl World {
    /// Proposes an application's command in an envelope of the given kind. With a `term`, the node
    /// may only append it as the leader of that term. Returns the request number.
    pub(crate) fn propose_for_application(
        &mut self,
        id: NodeId,
        envelope: u64,
        command: &Bytes,
        term: Option<Term>,
    ) -> Result<u64, Failure> {
        self.ask_in_envelope(id, envelope, command, |command| match term {
            Some(term) => Asked::ProposeInTerm { command, term },
            None => Asked::Propose { command, is_session: false },
        })
    }

    /// Wraps an application's command, and makes the request that `asked` builds from the result.
    pub(crate) fn ask_in_envelope(
        &mut self,
        id: NodeId,
        envelope: u64,
        command: &Bytes,
        asked: impl FnOnce(Bytes) -> Asked,
    ) -> Result<u64, Failure> {
        let (request, action) =
            (self.requests.next_number(), Action::Note { value: envelope, padding: 0 });
        let header = Command { request, stamp: None, is_guarded: false, action: action.clone() };
        let is_unique = self.application.as_ref().is_some_and(|it| it.is_unique(command));
        let header = header.encode_as(is_unique);
        let command = [&header[..], command].concat().into();
        self.ask(id, Ask::Write { action, stamp: None }, asked(command))
    }

    /// Lets a running node handle the calls that an application has made on its handle directly.
    #[cfg(feature = "server")]
    pub(crate) fn accept_calls(&mut self, id: NodeId) -> Result<(), Failure> {
        let now = self.now;
        let accepted = self.process(id).map(|it| it.node.accept_requests(it.clock.at(now)));
        accepted.and_then(|()| self.finish(id)).map_err(|broken| self.failure(broken))
    }
}

/// A node's store, in which an application keeps its state.
#[cfg_attr(not(feature = "server"), expect(dead_code, reason = "only the server has a store"))]
pub(crate) struct OpenedStore {
    #[cfg(feature = "store")]
    pub(crate) store: std::sync::Arc<Store>,
    pub(crate) was_quarantined: bool,
}

/// An application with its own clients and checkers: the server, or a user's state machine.
pub(crate) trait Application: fmt::Debug {
    /// Called whenever virtual time advances, with the nanoseconds since the start.
    fn set_time(&self, _now: u64) {}

    /// Creates the state machine of a process that is starting. The start may still fail.
    fn open(
        &self,
        world: &World,
        id: NodeId,
        store: Option<OpenedStore>,
    ) -> io::Result<Box<dyn ApplicationMachine>>;

    /// Called after recovery, before the process applies any entry.
    fn on_start(&self, world: &World, id: NodeId);

    /// Called when a process ends. Must release its store.
    fn on_stop(&self, id: NodeId);

    /// Called once per committed entry, in log order, before any node applies it.
    fn on_commit(&self, entry: &Entry) -> Checked;

    /// See [`kontiki::StateMachine::is_unique`].
    fn is_unique(&self, _command: &Bytes) -> bool {
        false
    }

    /// Checks a store against the committed log.
    #[cfg(feature = "store")]
    fn audit(&self, _id: NodeId, _store: &Store) -> Checked {
        Ok(())
    }

    /// Called when a node stops with `fault`. Returns true if the application recovers from it.
    fn on_fault(&self, _id: NodeId, _fault: &Fault) -> bool {
        false
    }

    /// Runs everything that is runnable. Called after every event.
    fn poll(&self, world: &mut World) -> Result<(), Failure>;

    /// Requests a membership change through the application's own API. Returns false if it has none.
    fn change_members(&self, _via: NodeId, _what: What, _member: NodeId, _arg: u64) -> bool {
        false
    }

    /// Installs the current version for a node's next start. Returns false if it already has it.
    fn upgrade(&self, id: NodeId) -> bool;
}

/// An object-safe subset of [`kontiki::StateMachine`]. It delivers its responses itself.
pub(crate) trait ApplicationMachine: Any + fmt::Debug + Send {
    /// Applies commands, each given with its entry and request number.
    fn apply(&mut self, commands: &[(EntryId, u64, Bytes)], upto: EntryId) -> io::Result<()>;

    fn snapshot(&mut self) -> io::Result<SimSnapshot>;

    fn restore(&mut self, at: EntryId, from: &mut dyn io::Read) -> io::Result<()>;

    fn membership_changed(&mut self, at: EntryId, membership: &Membership);

    fn state_hash(&self) -> Option<StateHash>;

    fn follow_log(&mut self, _log: DurableLog) -> bool {
        false
    }

    fn allows_log_recycling(&self) -> bool {
        true
    }

    /// Whether it skips entries and snapshots for lack of memory.
    fn is_blocked(&self) -> bool {
        false
    }

    fn is_storage_full(&self) -> bool {
        false
    }
}
