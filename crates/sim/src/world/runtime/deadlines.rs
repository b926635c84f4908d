//! Proposals that have a deadline or are canceled, and the check that none is submitted afterwards.

use kontiki_raft::{Body, Bytes, Entry, NodeId, Payload, Rejection, Term, Timestamp};

use crate::{
    check::requests::Outcome,
    workload::command::Command,
    world::{Checked, World},
};

impl World {
    /// Requires that `id` does not submit the request `number` after `limit` on its own clock.
    pub(crate) fn limit_submission(&mut self, id: NodeId, number: u64, limit: Timestamp) {
        if let Ok(process) = self.process(id) {
            let known = process.calls.submission_limits.entry(number).or_insert(limit);
            *known = limit.min(*known);
        }
    }

    /// Drops the future of a pending proposal, as a caller that gives up does.
    pub(crate) fn cancel_proposal(&mut self, id: NodeId, number: u64) -> Checked {
        let now = self.now;
        let process = self.process(id)?;
        if !process.calls.cancel(number) {
            return Ok(());
        }
        let limit = process.clock.at(now);
        self.limit_submission(id, number, limit);
        self.requests.close(id, self.now(), number, Outcome::Unknown)
    }

    /// Drops the future of a proposal that the node has not collected yet. It must never be committed.
    pub(crate) fn cancel_queued(&mut self, id: NodeId, number: u64) -> Checked {
        if !self.process(id)?.calls.drop_call(number) {
            return Ok(());
        }
        self.requests.close(id, self.now(), number, Outcome::Rejected(Rejection::Stopped))
    }

    /// Checks the proposals that `id` forwards to the leader.
    pub(super) fn assert_forwarded_in_time(&self, id: NodeId, body: &Body) -> Checked {
        let Body::Propose(proposals) = body else { return Ok(()) };
        let mut plain = proposals.iter().filter(|proposal| !proposal.is_session);
        plain.try_for_each(|proposal| self.assert_in_time(id, &proposal.command))
    }

    /// Checks the entries that `id` writes, of which those of the term that it `leads` are new.
    pub(super) fn assert_appended_in_time(
        &self,
        id: NodeId,
        entries: &[Entry],
        leads: Option<Term>,
    ) -> Checked {
        entries.iter().try_for_each(|entry| match &entry.payload {
            Payload::Command(data) if leads == Some(entry.id.term) => self.assert_in_time(id, data),
            _ => Ok(()),
        })
    }

    fn assert_in_time(&self, id: NodeId, data: &Bytes) -> Checked {
        let Some(process) = &self.node(id).process else { return Ok(()) };
        let limits = &process.calls.submission_limits;
        if limits.is_empty() {
            return Ok(());
        }
        let Some(Command { request, .. }) = Command::decode(data) else { return Ok(()) };
        let now = process.clock.at(self.now);
        match limits.get(&request) {
            Some(&limit) if limit < now => Err(format!(
                "a request was submitted after its deadline or cancellation: {id} submitted \
                 #{request} {:?} late",
                now - limit
            )),
            _ => Ok(()),
        }
    }
}
