//! Client and operator requests, and the clients of a store that run inside the event loop.

#[cfg(feature = "store")]
pub(crate) mod caller;
#[cfg(feature = "store")]
pub(crate) mod leases;
#[cfg(feature = "store")]
pub(crate) mod locks;
#[cfg(feature = "store")]
pub(crate) mod watchers;

use kontiki::{
    session::{SessionCommand, SessionLimits},
    unstable::SessionPolicy,
};
use kontiki_raft::{Bytes, Input, NodeId, ReadMode};

use super::{World, place};
use crate::{
    check::requests::Ask,
    report::trace::{Failure, Note},
    workload::command::{Action, Command, Stamp, number},
    world::{
        machine::MachineKind,
        node::{Asked, NodeEvent},
    },
};

impl World {
    /// Proposes a command on a node. Returns the request number.
    ///
    /// # Errors
    ///
    /// Returns an error if an invariant is violated.
    pub fn write(
        &mut self,
        id: NodeId,
        key: Option<u64>,
        value: u64,
        padding: usize,
    ) -> Result<u64, Failure> {
        let action = match key {
            None => Action::Note { value, padding },
            Some(key) => {
                let mut bytes = number(value).to_vec();
                bytes.resize(bytes.len() + padding, 0x5a);
                Action::Put { key, value: bytes.into() }
            }
        };
        self.call(id, action, None)
    }

    /// Sends or retries an operation. Returns the request number.
    ///
    /// Retries need a session. If the client has none, this opens one, the outcome is
    /// [`Opened`](crate::Outcome::Opened), and the client must call again. A store has no sessions,
    /// so a transaction guards the operation instead.
    ///
    /// # Errors
    ///
    /// Returns an error if an invariant is violated.
    pub fn call(
        &mut self,
        id: NodeId,
        action: Action,
        stamp: Option<Stamp>,
    ) -> Result<u64, Failure> {
        let is_store = self.setup.machine == MachineKind::Store;
        let (request, is_guarded) = (self.requests.next_number(), is_store && stamp.is_some());
        let command = Command { request, stamp, is_guarded, action: action.clone() };
        let command = command.encode_as(self.is_unique(request));
        let write = Ask::Write { action, stamp };
        let Some(Stamp { session: client, sequence }) = stamp.filter(|_| !is_store) else {
            return self.propose(id, write, command, false);
        };
        let Some(session) = self.requests.session_of(client) else {
            let open = SessionPolicy::new(SessionLimits::default()).encode_open();
            return self.propose(id, Ask::Open { client }, open, true);
        };
        // A client has one request in flight. Earlier ones are complete or abandoned.
        let lowest_unanswered = sequence;
        let command = SessionCommand::Command { session, sequence, lowest_unanswered, command };
        self.propose(id, write, command.encode(), true)
    }

    /// Whether the state machine declares the command of this request unique.
    pub(crate) fn is_unique(&self, request: u64) -> bool {
        self.has_failover && request.is_multiple_of(2)
    }

    /// Proposes the same bytes on both nodes.
    pub(crate) fn write_equal(&mut self, nodes: [NodeId; 2]) -> Result<(), Failure> {
        let (request, action) = (self.requests.begin_pair(), Action::Note { value: 0, padding: 0 });
        let command = Command { request, stamp: None, is_guarded: false, action };
        for id in nodes {
            let write = Ask::Write { action: command.action.clone(), stamp: None };
            self.propose(id, write, command.encode(), false)?;
        }
        Ok(())
    }

    fn propose(
        &mut self,
        id: NodeId,
        ask: Ask,
        command: Bytes,
        is_session: bool,
    ) -> Result<u64, Failure> {
        self.ask(id, ask, Asked::Propose { command, is_session })
    }

    /// Reads a register on a node. Returns the request number.
    ///
    /// # Errors
    ///
    /// Returns an error if an invariant is violated.
    pub fn read(&mut self, id: NodeId, key: u64) -> Result<u64, Failure> {
        self.read_with(id, key, ReadMode::ReadIndex)
    }

    /// Like [`read`](Self::read), with the given read mode.
    ///
    /// # Errors
    ///
    /// Returns an error if an invariant is violated.
    pub fn read_with(&mut self, id: NodeId, key: u64, mode: ReadMode) -> Result<u64, Failure> {
        self.ask(id, Ask::Read { key }, Asked::Read(mode))
    }

    pub(crate) fn ask(&mut self, id: NodeId, ask: Ask, asked: Asked) -> Result<u64, Failure> {
        let deadline = self.now() + self.setup.request_timeout;
        let is_read = matches!(ask, Ask::Read { .. });
        let number = self.requests.ask(id, self.now(), deadline, ask);
        self.note(Note::Asked { node: id, request: number, is_read });
        let Some(process) = &self.nodes[place(id)].process else {
            // The node is down.
            self.requests.on_down(id, self.now());
            return Ok(number);
        };
        let node_event = NodeEvent::Asked { incarnation: process.incarnation, number, asked };
        self.dispatch(id, node_event).map_err(|broken| self.failure(broken))?;
        Ok(number)
    }

    /// Asks a node to transfer its leadership.
    ///
    /// # Errors
    ///
    /// Returns an error if an invariant is violated.
    pub fn transfer_leadership(&mut self, id: NodeId, to: Option<NodeId>) -> Result<(), Failure> {
        let Some(process) = &self.nodes[place(id)].process else { return Ok(()) };
        let incarnation = process.incarnation;
        let event = Input::TransferLeadership { to };
        self.dispatch(id, NodeEvent::Event { incarnation, event })
            .map_err(|broken| self.failure(broken))
    }
}
