//! A compact form for the proposals that a leader appends itself.
//!
//! Proposals that arrive together get consecutive request IDs and entries, and usually one deadline. One
//! *run* records all of them, and a single proposal is a run of one. A run can only be applied. Before
//! anything else happens to it, it is [expanded](Requests::expand_runs) into a record per request, so
//! that only [`Requests`] decides whether a proposal is retried, rejected or unknown.

use std::collections::VecDeque;

use kontiki_raft::{Bytes, EntryId, Index, Term, Timestamp};

use super::{Operation, Request, RequestId, Requests, Stage};

/// A command that the node has accepted.
#[derive(Debug)]
pub(crate) struct Submission {
    pub(crate) id: RequestId,
    pub(crate) command: Bytes,
    pub(crate) is_session: bool,
    /// See [`Operation::Proposal`].
    pub(crate) term: Option<Term>,
    pub(crate) deadline: Timestamp,
}

#[derive(Debug, Default)]
pub(super) struct Runs {
    /// The proposals for which the next poll of the core has an outcome, in that order.
    submitted: VecDeque<Submission>,
    /// The proposals that are appended and not yet applied, in log order.
    appended: VecDeque<Run>,
    /// The deadlines of `appended` that no later run undercuts, each with the last index that has it. Both
    /// ascend, so the first is the earliest.
    deadlines: VecDeque<(Timestamp, Index)>,
    /// The last index that was dispatched to the state machine.
    dispatched: Index,
}

#[derive(Clone, Copy, Debug)]
struct Run {
    /// The first request, and its entry.
    id: RequestId,
    at: EntryId,
    count: u64,
    deadline: Timestamp,
}

impl Run {
    fn nth(&self, nth: u64) -> (RequestId, EntryId) {
        let index = Index(self.at.index.get() + nth);
        (RequestId(self.id.0.wrapping_add(nth)), EntryId { index, ..self.at })
    }

    /// Returns the number of its entries up to `index`.
    fn count_upto(&self, index: Index) -> u64 {
        index.next().get().saturating_sub(self.at.index.get()).min(self.count)
    }
}

impl Runs {
    pub(super) fn next_deadline(&self) -> Option<Timestamp> {
        let submitted = self.submitted.iter().map(|submission| submission.deadline);
        submitted.chain(self.deadlines.front().map(|&(deadline, _)| deadline)).min()
    }

    /// Adds the oldest submitted proposal to a run, if that is `id`. Returns the size of its command.
    #[inline]
    pub(super) fn on_appended(&mut self, id: RequestId, at: EntryId) -> Option<usize> {
        let Submission { command, deadline, .. } =
            self.submitted.pop_front_if(|oldest| oldest.id == id)?;
        match self.appended.back_mut() {
            Some(run) if run.nth(run.count) == (id, at) && run.deadline == deadline => {
                run.count += 1;
            }
            _ => self.appended.push_back(Run { id, at, count: 1, deadline }),
        }
        while self.deadlines.pop_back_if(|(former, _)| deadline <= *former).is_some() {}
        self.deadlines.push_back((deadline, at.index));
        Some(command.len())
    }

    /// Forgets the proposals up to `index`, which the state machine has answered.
    pub(super) fn remove_upto(&mut self, index: Index) {
        while self.appended.pop_front_if(|run| run.count_upto(index) == run.count).is_some() {}
        while self.deadlines.pop_front_if(|(_, last)| *last <= index).is_some() {}
        if let Some(run) = self.appended.front_mut() {
            let count = run.count_upto(index);
            (run.id, run.at) = run.nth(count);
            run.count -= count;
        }
    }

    pub(super) fn shrink_to_fit(&mut self) {
        self.submitted.shrink_to_fit();
        self.appended.shrink_to_fit();
        self.deadlines.shrink_to_fit();
    }
}

impl Requests {
    /// Registers a proposal before submission. `here` is true on the leader.
    #[inline]
    pub(crate) fn open_proposal(&mut self, submission: Submission, here: bool) {
        if here {
            self.command_bytes += submission.command.len();
            self.runs.submitted.push_back(submission);
        } else {
            self.record(submission, false);
        }
    }

    fn record(&mut self, submission: Submission, here: bool) {
        let Submission { id, command, is_session, term, deadline } = submission;
        self.open(id, deadline, Operation::Proposal { command, is_session, term }, here);
    }

    /// Adds the requests of runs whose entries from `first` to `last` are dispatched to `waiters`, which
    /// stays sorted. Returns their number.
    pub(crate) fn dispatch_runs(
        &mut self,
        (first, last): (Index, Index),
        waiters: &mut Vec<(Index, RequestId)>,
    ) -> usize {
        let others = waiters.len();
        let runs = &mut self.runs;
        let start = runs.appended.partition_point(|run| run.count_upto(first.prev()) == run.count);
        for run in runs.appended.range(start..).take_while(|run| run.at.index <= last) {
            let requests =
                (run.count_upto(first.prev())..run.count_upto(last)).map(|nth| run.nth(nth));
            waiters.extend(requests.map(|(id, at)| (at.index, id)));
        }
        runs.dispatched = last;
        if 0 < others && others < waiters.len() {
            waiters.sort_unstable();
        }
        waiters.len() - others
    }

    /// Gives each submitted proposal a record, because one of them may not be appended.
    pub(crate) fn expand_submitted(&mut self) {
        while let Some(submission) = self.runs.submitted.pop_front() {
            self.command_bytes -= submission.command.len();
            self.record(submission, true);
        }
    }

    /// Gives every proposal a record.
    pub(crate) fn expand_runs(&mut self) {
        let runs = std::mem::take(&mut self.runs.appended);
        self.runs.deadlines.clear();
        let all =
            || runs.iter().flat_map(|run| (0..run.count).map(|nth| (run.nth(nth), run.deadline)));
        self.deadlines.merge(all().map(|((id, _), deadline)| ((deadline, id), ())));
        self.appended.merge(all().map(|((id, at), _)| ((at.index, at.term), id)));
        self.open.merge(all().map(|((id, at), deadline)| {
            // Only a forwarded command is proposed again after it was appended.
            let what = Operation::Proposal { command: Bytes::new(), is_session: false, term: None };
            let is_dispatched = at.index <= self.runs.dispatched;
            let stage = if is_dispatched { Stage::Applying(at) } else { Stage::Appended(at) };
            (id, Request { deadline, what, stage, retained: None })
        }));
        self.expand_submitted();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_deadline_is_the_earliest_of_the_unapplied_proposals() {
        for order in 0..3_u64.pow(5) {
            let deadlines: Vec<_> =
                (0..5).map(|nth| Timestamp(order / 3_u64.pow(nth) % 3)).collect();
            let mut runs = Runs::default();
            for (number, &deadline) in (1..).zip(&deadlines) {
                let id = RequestId(number);
                let command = Bytes::new();
                runs.submitted.push_back(Submission {
                    id,
                    command,
                    is_session: false,
                    term: None,
                    deadline,
                });
                runs.on_appended(id, EntryId::new(number, 1));
            }
            // Equal and falling deadlines replace their predecessors, so no append revisits them.
            assert!(runs.deadlines.iter().is_sorted_by(|first, second| first.0 < second.0));
            for applied in 0..=5 {
                runs.remove_upto(Index(applied as u64));
                assert_eq!(runs.next_deadline(), deadlines[applied..].iter().copied().min());
            }
        }
    }
}
