//! The rules for applying, sending, leading and committing.

use kontiki_raft::{
    AppendResult, Body, Bytes, Entry, EntryId, Envelope, Index, Membership, NodeId, Payload,
    Recovered, Role, Status, Term, VoteKind,
};

use super::{InvariantChecker, Violation, index_of, place_of, position};
use crate::check::{log_view::LogView, node_history::Incarnation};

impl InvariantChecker {
    /// Checks entries that a node submits to its state machine.
    pub(crate) fn on_apply(
        &mut self,
        id: NodeId,
        first: Index,
        last: Index,
    ) -> Result<(), Violation> {
        let committed = self.committed_index();
        let history = self.history(id);
        if first != history.incarnation.handed.next() || last < first {
            let handed = history.incarnation.handed;
            return Err(format!("{id} applies {first} to {last} after {handed}"));
        }
        if committed < last {
            return Err(format!("{id} applies {last}, but only {committed} is committed"));
        }
        if history.durable.last().index < last {
            let durable = history.durable.last();
            return Err(format!("{id} applies {last}, but its disk holds only {durable}"));
        }
        self.history_mut(id).incarnation.handed = last;
        Ok(())
    }

    /// Checks a snapshot that a node installs. It must be committed, and the log must continue from
    /// it.
    pub(crate) fn on_apply_snapshot(&mut self, id: NodeId, last: EntryId) -> Result<(), Violation> {
        let is_committed = position(last.index).and_then(|at| self.committed.get(at));
        let history = self.history(id);
        let (handed, start) = (history.incarnation.handed, history.durable.start());
        // A node that has lost only its state keeps its log.
        let goes_on = history.incarnation.needs_snapshot && start.index <= last.index;
        let is_held = start == last || (goes_on && history.durable.holds(last));
        if is_committed != Some(&last.term) || last.index <= handed || !is_held {
            return Err(format!(
                "{id} applies a snapshot of {last} after {handed}, with a log after {start}"
            ));
        }
        self.history_mut(id).incarnation.handed = last.index;
        Ok(())
    }

    /// Checks that an applied command is that of the committed entry `at`.
    pub(crate) fn assert_command(
        &self,
        id: NodeId,
        at: EntryId,
        command: &Bytes,
    ) -> Result<(), Violation> {
        let committed = position(at.index).and_then(|at| self.committed.get(at));
        let entry = self.known(at).filter(|_| committed == Some(&at.term));
        let is_same = entry.is_some_and(|known| match &known.entry.payload {
            Payload::Command(data) => data == command,
            Payload::Session(content) => content.ends_with(command),
            Payload::Blank | Payload::Membership(_) => false,
        });
        if is_same {
            Ok(())
        } else {
            Err(format!("{id} is given a command of {at} that it is not"))
        }
    }

    /// A state machine applies this entry.
    pub(crate) fn on_applied(&self, id: NodeId, entry: &Entry) -> Result<(), Violation> {
        let committed = position(entry.id.index).and_then(|at| self.committed.get(at));
        if committed != Some(&entry.id.term) {
            return Err(format!("{id} applies {}, but {committed:?} is committed", entry.id));
        }
        if self.known(entry.id).is_none_or(|known| known.entry != *entry) {
            return Err(format!("{id} applies another {} than was committed", entry.id));
        }
        Ok(())
    }

    /// A message leaves a node. Whatever it claims must be durable (thesis §3.8).
    pub(crate) fn on_send(&self, id: NodeId, envelope: &Envelope) -> Result<(), Violation> {
        let (term, history) = (envelope.message.term, self.history(id));
        if history.incarnation.is_stopped {
            let said = &envelope.message.body;
            return Err(format!("{id} speaks after its log has failed (pitfall D4): {said:?}"));
        }
        if history.hard_state.term < term {
            let durable = history.hard_state.term;
            return Err(format!("{id} speaks in term {term}, but only {durable} is durable"));
        }
        if term < history.hard_state.term {
            let durable = history.hard_state.term;
            return Err(format!("{id} speaks in term {term}, though it knows of term {durable}"));
        }
        match &envelope.message.body {
            Body::RequestVoteReply(reply) if reply.granted && reply.kind != VoteKind::PreVote => {
                history.assert_voted(reply.for_term, envelope.to)
            }
            Body::RequestVote(request) if request.kind != VoteKind::PreVote => {
                history.assert_voted(request.for_term, id)
            }
            Body::AppendEntriesReply(reply) => {
                let AppendResult::Match(index) = reply.result else { return Ok(()) };
                self.assert_match(id, term, envelope.to, index)
            }
            Body::AppendEntries(append) => self.assert_append(id, term, append),
            Body::RequestVoteReply(_)
            | Body::RequestVote(_)
            | Body::TimeoutNow { .. }
            | Body::Propose(_)
            | Body::ChangeMembership { .. }
            | Body::ProposeReply(_)
            | Body::ReadIndex { .. }
            | Body::ReadIndexReply { .. } => Ok(()),
        }
    }

    /// A follower claims that its durable log agrees with its leader's up to `index`.
    fn assert_match(
        &self,
        id: NodeId,
        term: Term,
        to: NodeId,
        index: Index,
    ) -> Result<(), Violation> {
        let durable = &self.history(id).durable;
        let Some(durable_term) = durable.term_at(index) else {
            let last = durable.last();
            if index < durable.start().index {
                return Ok(()); // purged, so held by all
            }
            return Err(format!("{id} acknowledges {index}, but its disk holds only {last}"));
        };
        let leader = self.history(to);
        // A leader's log of an older term is not known any more.
        if leader.incarnation.leads == Some(term)
            && leader.view.term_at(index).is_some_and(|expected| expected != durable_term)
        {
            let expected = leader.view.term_at(index);
            return Err(format!(
                "{id} acknowledges {index}, but holds term {durable_term} there, and {to} \
                 holds {expected:?}"
            ));
        }
        Ok(())
    }

    /// A leader sends only what it has, and entries follow each other (pitfall M14).
    fn assert_append(
        &self,
        id: NodeId,
        term: Term,
        append: &kontiki_raft::AppendEntries,
    ) -> Result<(), Violation> {
        if self.leaders.get(&term) != Some(&id) {
            return Err(format!("{id} sends AppendEntries in term {term}, which it does not lead"));
        }
        let mut prev = append.prev;
        for entry in &append.entries {
            if entry.id.index != prev.index.next() || entry.id.term < prev.term {
                return Err(format!("{id} sends {} after {prev}", entry.id));
            }
            if term < entry.id.term {
                return Err(format!("{id} sends {} in the older term {term}", entry.id));
            }
            let is_other = self
                .known(entry.id)
                .is_some_and(|known| known.prev_term != prev.term || known.entry != *entry);
            if is_other {
                return Err(format!("{id} sends another {} than was written", entry.id));
            }
            prev = entry.id;
        }
        Ok(())
    }

    /// Whether the node's commit index has advanced since it was last observed.
    pub(crate) fn is_ahead(&self, status: &Status<'_>) -> bool {
        self.history(status.id).incarnation.commit < status.commit_index
    }

    /// Checks a node's status after an event.
    pub(crate) fn observe(&mut self, status: &Status<'_>) -> Result<(), Violation> {
        let id = status.id;
        let incarnation = self.history(id).incarnation;
        let term = status.soft_state.term;
        if term < incarnation.term {
            return Err(format!("{id} goes back from term {} to {term}", incarnation.term));
        }
        if status.commit_index < incarnation.commit || status.applied_index < incarnation.applied {
            return Err(format!(
                "{id} goes back from commit {} and applied {} to {} and {}",
                incarnation.commit, incarnation.applied, status.commit_index, status.applied_index
            ));
        }
        // A corrupted log may end before the applied index until it is repaired.
        let is_damaged = self.history(id).is_damaged;
        if (status.commit_index < status.applied_index && !is_damaged)
            || status.last.index < status.commit_index
            || (status.applied_index < status.log_start.index
                && incarnation.installs.is_none()
                && !incarnation.needs_snapshot)
        {
            return Err(format!(
                "{id}: log start {} <= applied {} <= commit {} <= last {} does not hold",
                status.log_start, status.applied_index, status.commit_index, status.last
            ));
        }
        let leads = (status.soft_state.role == Role::Leader).then_some(term);
        if leads.is_some() && leads != incarnation.leads {
            self.on_elected(id, term)?;
        }
        if self.is_ahead(status) {
            self.on_commit(id, incarnation.commit, status)?;
        }
        self.history_mut(id).incarnation = Incarnation {
            term,
            leads,
            commit: status.commit_index,
            applied: status.applied_index,
            handed: incarnation.handed,
            installs: incarnation.installs.filter(|last| status.applied_index < last.index),
            is_stopped: status.soft_state.role == Role::Stopped,
            needs_snapshot: incarnation.needs_snapshot
                && status.applied_index < status.log_start.index,
        };
        for (by, at) in std::mem::take(&mut self.changes) {
            self.on_change(by, at)?;
        }
        Ok(())
    }

    /// A leader has appended a membership: the one before it must be committed, and so must an
    /// entry of its own term (§6; the bug of single-server changes).
    fn on_change(&mut self, by: NodeId, at: usize) -> Result<(), Violation> {
        let (id, next) = &self.memberships[at];
        let prev = self.history(by).view.term_at(id.index.prev()).unwrap_or_default();
        let prev = EntryId { index: id.index.prev(), term: prev };
        let (before, former) = &self.memberships[self.membership_at(prev)];
        if self.committed_index() < before.index {
            return Err(format!("{by} appends {next:?} while {before} is not committed"));
        }
        // It may have been deposed without knowing it: then later terms have commits, too.
        if self.committed.binary_search(&id.term).is_err() {
            return Err(format!("{by} appends {next:?} before it has committed in {}", id.term));
        }
        assert_successor(former, next).map_err(|why| {
            format!("{by} appends the membership {next:?} after {former:?}: {why}")
        })?;
        let is_joint = next.is_joint();
        self.membership_changes += 1;
        self.joint_changes += u64::from(is_joint);
        Ok(())
    }

    /// Election Safety and Leader Completeness.
    fn on_elected(&mut self, id: NodeId, term: Term) -> Result<(), Violation> {
        if let Some(other) = self.leaders.insert(term, id) {
            return Err(format!("{id} is elected in term {term}, which {other} has led"));
        }
        if self.history(id).is_damaged {
            return Err(format!("{id} is elected in term {term} with a damaged log"));
        }
        self.leader_changes += 1;
        let (at, membership) = &self.memberships[self.membership_at(self.history(id).view.last())];
        let votes = |voter| self.history(voter).votes.get(&term) == Some(&id);
        if !membership.has_quorum(votes) {
            let votes = self.histories.iter().filter(|w| w.votes.get(&term) == Some(&id)).count();
            return Err(format!(
                "{id} is elected in term {term} with {votes} durable votes, no quorum of {at}"
            ));
        }
        // Entries appended by the winning poll are not in the view yet. Late votes can elect a
        // leader of a past term. It cannot commit anything, so it need not have the entries that
        // later terms committed.
        let index = index_of(self.committed_in.partition_point(|&by| by < term));
        let committed = position(index).and_then(|at| self.committed.get(at));
        let view = &self.history(id).view;
        let holds = |committed: &Term| match view.term_at(index) {
            Some(found) => found == *committed,
            None => index < view.start().index,
        };
        if !committed.is_none_or(holds) {
            let (expected, found) = (committed, view.term_at(index));
            return Err(format!(
                "{id} is elected in term {term} without the committed {index}: \
                 {expected:?} is committed, it holds {found:?}"
            ));
        }
        Ok(())
    }

    /// Checks that all nodes agree on committed entries. The first to commit must be a leader with
    /// an entry of its own term on a quorum of disks.
    fn on_commit(&mut self, id: NodeId, from: Index, status: &Status<'_>) -> Result<(), Violation> {
        let upto = status.commit_index;
        let known_upto = self.committed_index();
        // By Log Matching the last one stands for all before it.
        let compared = upto.min(known_upto);
        let view = &self.history(id).view;
        if from < compared && view.start().index <= compared {
            let (mine, theirs) = (view.term_at(compared), self.committed[place_of(compared)]);
            if mine.is_some_and(|mine| mine != theirs) {
                return Err(format!(
                    "{id} commits {compared} of term {mine:?}, but it is committed with \
                     term {theirs}"
                ));
            }
        }
        if upto <= known_upto {
            return Ok(());
        }
        let term = view.term_at(upto).unwrap_or_default();
        let top = EntryId { index: upto, term };
        // It may have committed and then stepped down between two observations.
        let leads = match status.soft_state.role {
            Role::Leader => Some(status.soft_state.term),
            _ => self.history(id).incarnation.leads,
        };
        let Some(leads) = leads else {
            return Err(format!("{id} does not lead, and is the first to commit {top}"));
        };
        if term != leads {
            return Err(format!(
                "{id} leads term {leads} and commits {top} of another term by counting (§5.4.2)"
            ));
        }
        // The leader uses the newest membership in its log, unless it appended that in this step,
        // after counting.
        let memberships = [self.membership_at(view.last()), self.membership_at(top)];
        let holds = |id| self.history(id).holds(top);
        // Once a joint membership is committed, in the same step, too, the new one decides alone.
        let has_quorum = |&at: &usize| {
            let (joint_at, membership) = &self.memberships[at];
            let is_committed = membership.has_quorum(|id| self.history(id).holds(*joint_at));
            let alone = Membership { outgoing: Vec::new(), ..Membership::clone(membership) };
            membership.has_quorum(holds) || (is_committed && alone.has_quorum(holds))
        };
        if !memberships.iter().any(has_quorum) {
            let holders: Vec<NodeId> =
                self.histories.iter().filter(|w| w.holds(top)).map(|w| w.id).collect();
            let memberships = memberships.map(|at| self.memberships[at].clone());
            return Err(format!(
                "{id} commits {top}, which only {holders:?} hold, of {memberships:?}"
            ));
        }
        let mut index = known_upto;
        while index < upto {
            index = index.next();
            let view = &self.history(id).view;
            let term = view
                .term_at(index)
                .ok_or_else(|| format!("{id} commits {index}, which it does not hold"))?;
            self.committed.push(term);
            self.committed_in.push(leads);
            if let Some(known) = self.known(EntryId { index, term }) {
                let entry = known.entry.clone();
                self.newly_committed.push(entry);
            }
        }
        Ok(())
    }

    /// Checks logs recovered after a power loss. They must retain all acknowledged entries, and a
    /// quorum must have all committed ones.
    pub(crate) fn audit(&self, recovered: &[(NodeId, Recovered)]) -> Result<(), Violation> {
        let Some(&term) = self.committed.last() else { return Ok(()) };
        let top = EntryId { index: self.committed_index(), term };
        let mut holders = Vec::new();
        for (id, recovered) in recovered {
            self.history(*id).clone().restart(recovered)?;
            if LogView::of(recovered).covers(top) {
                holders.push(*id);
            }
        }
        // An uncommitted membership may already be in effect.
        let memberships = &self.memberships[self.membership_at(top)..];
        if memberships.iter().any(|(_, m)| m.has_quorum(|id| holders.contains(&id))) {
            return Ok(());
        }
        Err(format!("{top} is committed, and only {holders:?} hold it"))
    }
}

/// Whether one membership may follow another in a log (§6, thesis §4.3).
fn assert_successor(former: &Membership, next: &Membership) -> Result<(), &'static str> {
    let voters = |membership: &Membership| membership.voters().collect::<Vec<NodeId>>();
    let (before, after) = (voters(former), voters(next));
    if after.is_empty() {
        return Err("nobody would vote");
    }
    if former.is_joint() && (next.is_joint() || before != after) {
        return Err("a joint membership is followed by the one that it enters");
    }
    if !former.is_joint() && before == after && next.is_joint() {
        return Err("it is joint although no voter changes");
    }
    if !former.is_joint() && before != after && next.outgoing != before {
        return Err("a change of voters has to be joint with those before");
    }
    let is_new = |id: NodeId| former.member(id).is_none() && !former.outgoing.contains(&id);
    let is_given = |id: NodeId| former.next_id <= id && id < next.next_id;
    if !next.members.iter().all(|member| !is_new(member.id) || is_given(member.id)) {
        return Err("an id is given twice");
    }
    Ok(())
}
