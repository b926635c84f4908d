//! Proposals that reach a node in one batch, and the checks that each keeps its own deadline and limits.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use kontiki_raft::{Entry, Index, NodeId, Payload, Term, Timestamp};

use super::{Checked, World, node::Asked};
use crate::{
    check::requests::Ask,
    report::trace::{Failure, Note},
    workload::command::{Action, Command},
};

/// One command of a batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Batched {
    pub(crate) padding: usize,
    pub(crate) deadline: Deadline,
    /// Whether its caller gives up before the node has collected the batch.
    pub(crate) is_canceled: bool,
}

/// When a caller stops waiting.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Deadline {
    /// After the node's request timeout.
    Default,
    After(Duration),
    /// At the next full second of the node's clock, like the callers of other batches.
    Shared,
}

impl Deadline {
    fn at(self, now: Timestamp) -> Option<Timestamp> {
        match self {
            Self::Default => None,
            Self::After(timeout) => Some(now + timeout),
            Self::Shared => Some(Timestamp(now.get().next_multiple_of(1_000_000_000))),
        }
    }
}

/// What the checks remember about one process.
#[derive(Debug, Default)]
pub(crate) struct BatchChecks {
    /// By request number, the deadlines on the node's clock.
    deadlines: BTreeMap<u64, Timestamp>,
    /// The term, the index and the size of the commands that it has appended as the leader.
    uncommitted: VecDeque<(Term, Index, usize)>,
}

impl World {
    /// Queues all commands before the node's next turn. Returns their request numbers.
    pub(crate) fn write_batch(
        &mut self,
        id: NodeId,
        batch: &[Batched],
    ) -> Result<Vec<u64>, Failure> {
        if !self.is_serving(id) {
            return Ok(Vec::new());
        }
        let numbers: Checked<Vec<u64>> =
            batch.iter().map(|&command| self.queue(id, command)).collect();
        let numbers = numbers.and_then(|numbers| {
            self.accept_batch(id)?;
            self.finish(id).map(|()| numbers)
        });
        numbers.map_err(|broken| self.failure(broken))
    }

    /// Cancels a proposal, if it is still pending.
    pub(crate) fn give_up(&mut self, id: NodeId, number: u64) -> Result<(), Failure> {
        if !self.is_serving(id) {
            return Ok(());
        }
        self.cancel_proposal(id, number).map_err(|broken| self.failure(broken))
    }

    fn is_serving(&self, id: NodeId) -> bool {
        let process = self.node(id).process.as_ref();
        !self.is_paused(id) && process.is_some_and(|process| process.node.fault().is_none())
    }

    fn queue(&mut self, id: NodeId, batched: Batched) -> Checked<u64> {
        let request = self.requests.next_number();
        let action = Action::Note { value: request, padding: batched.padding };
        let ask = Ask::Write { action: action.clone(), stamp: None };
        self.requests.ask(id, self.now(), self.now() + self.setup.request_timeout, ask);
        self.note(Note::Asked { node: id, request, is_read: false });
        let command = Command { request, stamp: None, is_guarded: false, action }.encode();
        let now = self.now;
        let process = self.process(id)?;
        let asked = match batched.deadline.at(process.clock.at(now)) {
            None => Asked::Propose { command, is_session: false },
            Some(deadline) => {
                process.calls.batches.deadlines.insert(request, deadline);
                self.limit_submission(id, request, deadline);
                Asked::ProposeUntil { command, deadline }
            }
        };
        self.start_call(id, request, asked)?;
        if batched.is_canceled {
            self.cancel_queued(id, request)?;
        }
        Ok(request)
    }

    /// Checks after a turn that no command has outlived its deadline, or could before the next turn.
    pub(super) fn assert_deadlines(&mut self, id: NodeId) -> Checked {
        let Self { nodes, requests, now, .. } = self;
        let process = nodes[super::place(id)].process.as_mut();
        let Some(process) = process.filter(|process| process.node.fault().is_none()) else {
            return Ok(());
        };
        let deadlines = &mut process.calls.batches.deadlines;
        deadlines.retain(|&number, _| {
            requests.get(number).is_some_and(|request| request.outcome.is_none())
        });
        let Some((number, &deadline)) = deadlines.iter().min_by_key(|(_, deadline)| **deadline)
        else {
            return Ok(());
        };
        let wakes_in_time = process.node.next_deadline().is_some_and(|wakeup| wakeup <= deadline);
        if deadline <= process.clock.at(*now) || !wakes_in_time {
            return Err(format!("{id} does not observe the deadline of request #{number}"));
        }
        Ok(())
    }

    /// Checks that the leader of `term` stays within its limit of uncommitted commands.
    pub(super) fn assert_uncommitted_bytes(
        &mut self,
        id: NodeId,
        term: Term,
        written: &[Entry],
    ) -> Checked {
        let bytes_max = self.setup.config.uncommitted_bytes_max;
        let process = self.process(id)?;
        let commit_index = process.node.status().commit_index;
        let uncommitted = &mut process.calls.batches.uncommitted;
        for Entry { id: at, payload, .. } in written.iter().filter(|entry| entry.id.term == term) {
            if let Payload::Command(command) | Payload::Session(command) = payload {
                uncommitted.push_back((term, at.index, command.len()));
            }
        }
        uncommitted.retain(|&(appended_in, index, _)| appended_in == term && commit_index < index);
        let bytes: usize = uncommitted.iter().map(|(_, _, bytes)| bytes).sum();
        if bytes_max < bytes {
            return Err(format!(
                "{id} has {bytes} bytes of uncommitted commands, above {bytes_max}"
            ));
        }
        Ok(())
    }
}
