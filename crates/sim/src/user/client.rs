//! A client session that opens, numbers and retries commands as `Raft::execute` does.

use std::time::Duration;

use kontiki::{
    Bytes, NodeId,
    session::{SessionCommand, SessionId},
};

use super::proposals::{Proposal, Proposals, Status};
use crate::{Draws, Failure, World};

/// The time for which `execute` retries.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The percentage of responses that are treated as lost, so that runs without faults also retry.
const LOST_PERCENT: u64 = 15;

/// The access of a client to the cluster, for one turn.
pub(super) struct Connection<'a> {
    pub(super) world: &'a mut World,
    pub(super) proposals: &'a Proposals,
    pub(super) node: NodeId,
    /// The entry with which that node opens a session.
    pub(super) open: Bytes,
}

#[derive(Default)]
pub(super) struct Client {
    /// The session and its last sequence number.
    session: Option<(SessionId, u64)>,
    /// The request that opens a session.
    opening: Option<u64>,
    calls: Vec<Call>,
}

struct Call {
    command: Proposal,
    numbered: Option<Numbered>,
    request: Option<u64>,
    /// No attempt can have been applied.
    is_certain: bool,
    deadline: Duration,
    /// How often the command is sent again after a response.
    repeats: u64,
}

struct Numbered {
    session: SessionId,
    sequence: u64,
    entry: Proposal,
}

impl Client {
    pub(super) fn call_count(&self) -> usize {
        self.calls.len()
    }

    pub(super) fn submit(&mut self, now: Duration, command: Proposal, repeats: u64) {
        let deadline = now + TIMEOUT;
        let (numbered, request) = (None, None);
        self.calls.push(Call { command, numbered, request, is_certain: true, deadline, repeats });
    }

    /// Handles the results so far, and sends every command that is not in flight.
    pub(super) fn poll(&mut self, to: &mut Connection<'_>, rng: &mut Draws) -> Result<(), Failure> {
        self.receive(to, rng);
        if self.session.is_none()
            && self.opening.is_none()
            && self.calls.iter().any(|call| call.numbered.is_none())
        {
            let open = Proposal::internal(to.open.clone(), true, "(open a session)");
            self.opening = Some(to.proposals.send(to.world, to.node, &open)?);
        }
        self.number();
        for call in self.calls.iter_mut().filter(|call| call.request.is_none()) {
            if let Some(Numbered { entry, .. }) = &call.numbered {
                call.request = Some(to.proposals.send(to.world, to.node, entry)?);
            }
        }
        Ok(())
    }

    fn receive(&mut self, Connection { world, proposals, .. }: &Connection<'_>, rng: &mut Draws) {
        match self.opening.map(|request| proposals.status(world, request)) {
            None | Some(Status::InFlight) => {}
            Some(Status::Opened(id)) => (self.session, self.opening) = (Some((id, 0)), None),
            Some(_) => self.opening = None,
        }
        self.calls.retain_mut(|call| {
            match call.request.map(|request| proposals.status(world, request)) {
                Some(Status::InFlight) => return true,
                None | Some(Status::Failed) => {}
                Some(Status::Expired) => {
                    let expired = call.numbered.take().map(|it| it.session);
                    self.session.take_if(|(id, _)| Some(*id) == expired);
                    if !call.is_certain {
                        return false;
                    }
                }
                Some(Status::Unknown) => call.is_certain = false,
                Some(Status::Done | Status::Opened(_)) => {
                    if call.repeats == 0 && !rng.percent(LOST_PERCENT) {
                        return false;
                    }
                    (call.repeats, call.is_certain) = (call.repeats.saturating_sub(1), false);
                }
            }
            call.request = None;
            world.now() < call.deadline
        });
    }

    fn number(&mut self) {
        let Some((session, last)) = &mut self.session else { return };
        let numbered = self.calls.iter().filter_map(|call| call.numbered.as_ref());
        let unanswered = numbered.filter(|it| it.session == *session).map(|it| it.sequence);
        let lowest_unanswered = unanswered.min().unwrap_or(*last + 1);
        for call in self.calls.iter_mut().filter(|call| call.numbered.is_none()) {
            *last += 1;
            let (session, sequence, command) = (*session, *last, call.command.data.clone());
            let data =
                SessionCommand::Command { session, sequence, lowest_unanswered, command }.encode();
            let entry = Proposal { data, is_session: true, ..call.command.clone() };
            call.numbered = Some(Numbered { session, sequence, entry });
        }
    }
}
