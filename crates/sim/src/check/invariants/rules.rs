//! The rules for applying, sending, leading and committing.

use kontiki_raft::{
    AppendResult, Body, Bytes, Entry, EntryId, Envelope, Index, Membership, NodeId, Payload,
    Recovered, Role, Status, Term, VoteKind,
};

use super::{InvariantChecker, Violation, index_of, is_copy_of, place_of, position};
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
        if first != history.incarnation.dispatched.next() || last < first {
            let dispatched = history.incarnation.dispatched;
            return Err(format!("{id} applied {first} to {last} out of order, after {dispatched}"));
        }
        if committed < last {
            return Err(format!("{id} applied {last}, but the commit index is {committed}"));
        }
        self.history_mut(id).incarnation.dispatched = last;
        Ok(())
    }

    /// Checks an applied entry that must have waited for the node's own disk.
    pub(crate) fn assert_durable(&self, id: NodeId, index: Index) -> Result<(), Violation> {
        let durable = self.history(id).durable.last();
        if durable.index < index {
            return Err(format!(
                "{id} applied {index}, but its log is only durable up to {durable}"
            ));
        }
        Ok(())
    }

    /// Checks that the durable log has the committed entry at which a stored state or a snapshot ends.
    pub(crate) fn assert_within_log(
        &self,
        id: NodeId,
        stored: Option<Index>,
    ) -> Result<(), Violation> {
        let Some(index) = stored.filter(|&index| index != Index::ZERO) else { return Ok(()) };
        let term = self.committed.get(place_of(index));
        let durable = &self.history(id).durable;
        if self.is_damaged(id) || term.is_some_and(|&term| durable.covers(EntryId { index, term }))
        {
            return Ok(());
        }
        Err(format!(
            "{id} stored its state at {index}, but its durable log lacks that entry and ends at {}",
            durable.last()
        ))
    }

    /// Checks a snapshot that a node installs. It must be committed, and the log must continue from
    /// it.
    pub(crate) fn on_apply_snapshot(&mut self, id: NodeId, last: EntryId) -> Result<(), Violation> {
        let is_committed = position(last.index).and_then(|at| self.committed.get(at));
        let history = self.history(id);
        let (dispatched, start) = (history.incarnation.dispatched, history.durable.start());
        // A node that has lost only its state keeps its log.
        let is_awaited =
            history.incarnation.needs_snapshot || history.incarnation.has_requested_snapshot;
        let continues = is_awaited && start.index <= last.index;
        let is_held = start == last || (continues && history.durable.holds(last));
        if is_committed != Some(&last.term) || last.index <= dispatched || !is_held {
            return Err(format!(
                "{id} applied invalid snapshot {last} (applied index {dispatched}, log start {start})"
            ));
        }
        let incarnation = &mut self.history_mut(id).incarnation;
        incarnation.dispatched = last.index;
        // The log may already have been reset to a later one.
        incarnation.installs =
            incarnation.installs.filter(|it| last.index < it.index).or(Some(last));
        incarnation.has_requested_snapshot = false;
        Ok(())
    }

    #[cfg(feature = "server")]
    pub(crate) fn on_snapshot_requested(&mut self, id: NodeId) {
        self.history_mut(id).incarnation.has_requested_snapshot = true;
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
            Err(format!("{id} applied a command that does not match entry {at}"))
        }
    }

    /// Checks an entry that a state machine applies.
    pub(crate) fn on_applied(&self, id: NodeId, entry: &Entry) -> Result<(), Violation> {
        let committed = position(entry.id.index).and_then(|at| self.committed.get(at));
        if committed != Some(&entry.id.term) {
            return Err(format!(
                "{id} applied {}, but the committed term at that index is {committed:?}",
                entry.id
            ));
        }
        if self.known(entry.id).is_none_or(|known| known.entry != *entry) {
            return Err(format!(
                "{id} applied a version of entry {} that differs from the committed one",
                entry.id
            ));
        }
        Ok(())
    }

    /// Checks an outgoing message. Any state that it reports must be durable (thesis §3.8).
    pub(crate) fn on_send(&self, id: NodeId, envelope: &Envelope) -> Result<(), Violation> {
        let (term, history) = (envelope.message.term, self.history(id));
        if history.incarnation.is_stopped {
            let sent_body = &envelope.message.body;
            return Err(format!("{id} sent a message after its log failed: {sent_body:?}"));
        }
        if history.hard_state.term < term {
            let durable = history.hard_state.term;
            return Err(format!(
                "{id} sent a message in term {term}, but its durable term is {durable}"
            ));
        }
        if term < history.hard_state.term {
            let durable = history.hard_state.term;
            return Err(format!("{id} sent a message in stale term {term}; its term is {durable}"));
        }
        match &envelope.message.body {
            // A request for term 0 cannot be granted. It only asks whether the sender was removed.
            Body::RequestVote(it) if self.is_witness(id) && it.for_term != Term::ZERO => {
                Err(format!("witness {id} campaigned"))
            }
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

    /// Checks a follower's claim that its durable log matches the leader's up to `index`.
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
            return Err(format!(
                "{id} acknowledged {index}, but its log is only durable up to {last}"
            ));
        };
        let leader = self.history(to);
        // The log of an earlier term's leader is no longer available for comparison.
        if leader.incarnation.leads == Some(term)
            && leader.view.term_at(index).is_some_and(|expected| expected != durable_term)
        {
            let expected = leader.view.term_at(index);
            return Err(format!(
                "{id} acknowledged {index} with term {durable_term}, but leader {to} has term \
                 {expected:?} at that index"
            ));
        }
        Ok(())
    }

    /// Checks that a leader sends only contiguous entries from its own log (pitfall M14).
    fn assert_append(
        &self,
        id: NodeId,
        term: Term,
        append: &kontiki_raft::AppendEntries,
    ) -> Result<(), Violation> {
        if self.leaders.get(&term) != Some(&id) {
            return Err(format!("{id} sent AppendEntries in term {term} without being its leader"));
        }
        if let Some(meta) = append.witness_reset() {
            if self.snapshot_meta(meta.last.index).as_ref() == Some(&meta) {
                return Ok(());
            }
            return Err(format!("{id} sent a reset that is not in the committed log: {meta:?}"));
        }
        let mut prev = append.prev;
        for entry in &append.entries {
            if entry.id.index != prev.index.next() || entry.id.term < prev.term {
                return Err(format!("{id} sent entry {}, which does not follow {prev}", entry.id));
            }
            if term < entry.id.term {
                return Err(format!("{id} sent future-term entry {} in term {term}", entry.id));
            }
            let is_other = self.known(entry.id).is_some_and(|known| {
                known.prev_term != prev.term || !is_copy_of(entry, &known.entry)
            });
            if is_other {
                return Err(format!(
                    "{id} sent a version of entry {} that was never written",
                    entry.id
                ));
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
            return Err(format!("the term of {id} decreased from {} to {term}", incarnation.term));
        }
        if status.commit_index < incarnation.commit || status.applied_index < incarnation.applied {
            return Err(format!(
                "the commit and applied indexes of {id} regressed from {} and {} to {} and {}",
                incarnation.commit, incarnation.applied, status.commit_index, status.applied_index
            ));
        }
        // A corrupted log may end before the applied index until it is repaired.
        let is_damaged = self.history(id).is_damaged;
        if (status.commit_index < status.applied_index && !is_damaged)
            || status.last.index < status.commit_index
            || (status.applied_index < status.log_start.index
                && incarnation.installs.is_none_or(|last| last.index < status.log_start.index)
                && !incarnation.needs_snapshot)
        {
            return Err(format!(
                "{id} violates log start {} <= applied {} <= commit {} <= last {}",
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
            dispatched: incarnation.dispatched,
            installs: incarnation.installs.filter(|last| status.applied_index < last.index),
            is_stopped: status.soft_state.role == Role::Stopped,
            needs_snapshot: incarnation.needs_snapshot
                && status.applied_index < status.log_start.index,
            has_requested_snapshot: incarnation.has_requested_snapshot,
        };
        for (by, at) in std::mem::take(&mut self.changes) {
            self.on_change(by, at)?;
        }
        Ok(())
    }

    /// Checks a membership entry that a leader has appended. The previous membership must be
    /// committed, and so must an entry of the leader's term (§6; the single-server change bug).
    fn on_change(&mut self, by: NodeId, at: usize) -> Result<(), Violation> {
        let (id, next) = &self.memberships[at];
        let prev = self.history(by).view.term_at(id.index.prev()).unwrap_or_default();
        let prev = EntryId { index: id.index.prev(), term: prev };
        let (before, former) = &self.memberships[self.membership_at(prev)];
        if self.committed_index() < before.index {
            return Err(format!(
                "{by} appended {next:?} before the membership at {before} was committed"
            ));
        }
        // The leader may have been deposed without knowing it, so later terms may have committed
        // entries too.
        if self.committed.binary_search(&id.term).is_err() {
            return Err(format!(
                "{by} appended {next:?} before committing an entry in term {}",
                id.term
            ));
        }
        assert_successor(former, next).map_err(|why| {
            format!("{by} appended invalid membership {next:?} after {former:?}: {why}")
        })?;
        let is_joint = next.is_joint();
        self.membership_changes += 1;
        self.joint_changes += u64::from(is_joint);
        Ok(())
    }

    /// Election Safety and Leader Completeness.
    fn on_elected(&mut self, id: NodeId, term: Term) -> Result<(), Violation> {
        if let Some(other) = self.leaders.insert(term, id) {
            return Err(format!(
                "{id} was elected in term {term}, which already had leader {other}"
            ));
        }
        if self.history(id).is_damaged {
            return Err(format!("{id} was elected in term {term} with a corrupt log"));
        }
        self.leader_changes += 1;
        let (at, membership) = &self.memberships[self.membership_at(self.history(id).view.last())];
        let votes = |voter| self.history(voter).votes.get(&term) == Some(&id);
        if !membership.has_quorum(votes) {
            let votes = self.histories.iter().filter(|w| w.votes.get(&term) == Some(&id)).count();
            return Err(format!(
                "{id} was elected in term {term} with {votes} durable votes, which is not a quorum \
                 of the membership at {at}"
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
                "{id} was elected in term {term} without committed entry {index}: expected term \
                 {expected:?}, found {found:?}"
            ));
        }
        Ok(())
    }

    /// Checks that all nodes agree on committed entries. The first to commit must have an entry of
    /// its own term on a quorum of disks.
    fn on_commit(&mut self, id: NodeId, from: Index, status: &Status<'_>) -> Result<(), Violation> {
        let upto = status.commit_index;
        let known_upto = self.committed_index();
        // By Log Matching, comparing the last entry is sufficient.
        let compared = upto.min(known_upto);
        let view = &self.history(id).view;
        if from < compared && view.start().index <= compared {
            let (mine, theirs) = (view.term_at(compared), self.committed[place_of(compared)]);
            if mine.is_some_and(|mine| mine != theirs) {
                return Err(format!(
                    "{id} committed index {compared} with term {mine:?}, but it was already \
                     committed with term {theirs}"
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
        match leads {
            Some(leads) => self.assert_leader_may_commit(id, leads, top)?,
            None => self.assert_follower_may_commit(id, top)?,
        }
        let mut index = known_upto;
        while index < upto {
            index = index.next();
            let view = &self.history(id).view;
            let term = view
                .term_at(index)
                .ok_or_else(|| format!("{id} committed index {index}, which is not in its log"))?;
            self.committed.push(term);
            self.committed_in.push(top.term);
            if let Some(known) = self.known(EntryId { index, term }) {
                let entry = known.entry.clone();
                if let Payload::Membership(membership) = &entry.payload {
                    self.witnesses.learn(membership, NodeId(0));
                }
                self.newly_committed.push(entry);
            }
        }
        Ok(())
    }

    /// Checks that `top` is from the term `leads` in which `id` is the leader, and on a quorum of disks.
    fn assert_leader_may_commit(
        &self,
        id: NodeId,
        leads: Term,
        top: EntryId,
    ) -> Result<(), Violation> {
        if top.term != leads {
            return Err(format!(
                "{id}, the leader of term {leads}, committed entry {top} from an earlier term by \
                 counting replicas (§5.4.2)"
            ));
        }
        // The leader uses the newest membership in its log, unless it appended that in this step,
        // after counting.
        let memberships =
            [self.membership_at(self.history(id).view.last()), self.membership_at(top)];
        let holds = |id| self.history(id).holds(top);
        // Once a joint membership is committed, even in this step, a quorum of the new voters is
        // sufficient.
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
                "{id} committed {top} without a quorum: stored on {holders:?}, memberships \
                 {memberships:?}"
            ));
        }
        Ok(())
    }

    /// Checks that `top` is from the follower's term, and on a quorum of just two disks: its own and its
    /// leader's. The membership must be committed, and neither be joint nor have a witness.
    fn assert_follower_may_commit(&self, id: NodeId, top: EntryId) -> Result<(), Violation> {
        // It wrote the entry before the last observation, and may have left the term since.
        let term = self.history(id).incarnation.term;
        if top.term != term {
            return Err(format!(
                "{id}, a follower in term {term}, committed entry {top} from another term by \
                 counting replicas (§5.4.2)"
            ));
        }
        let (at, membership) = &self.memberships[self.membership_at(top)];
        if self.committed_index() < at.index || membership.is_joint() || membership.has_witness() {
            return Err(format!(
                "{id} was the first to commit {top}, which only the leader may with the membership \
                 at {at}: {membership:?}"
            ));
        }
        let Some(&leader) = self.leaders.get(&term).filter(|&&leader| leader != id) else {
            return Err(format!("{id} was the first to commit {top}, but is no follower"));
        };
        let holders: Vec<NodeId> =
            [leader, id].into_iter().filter(|&node| self.history(node).holds(top)).collect();
        if !membership.has_quorum(|voter| holders.contains(&voter)) {
            return Err(format!(
                "{id} committed {top} without a quorum: of it and its leader {leader}, {holders:?} \
                 stored the entry; membership {membership:?}"
            ));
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
        Err(format!("committed entry {top} is only stored on {holders:?}"))
    }
}

/// Whether one membership may follow another in a log (§6, thesis §4.3).
fn assert_successor(former: &Membership, next: &Membership) -> Result<(), &'static str> {
    let voters = |membership: &Membership| membership.voters().collect::<Vec<NodeId>>();
    let (before, after) = (voters(former), voters(next));
    if after.is_empty() {
        return Err("the membership has no voters");
    }
    if former.is_joint() && (next.is_joint() || before != after) {
        return Err("a joint membership must be followed by its incoming membership");
    }
    if !former.is_joint() && before == after && next.is_joint() {
        return Err("the membership is joint, but the voters are unchanged");
    }
    if !former.is_joint() && before != after && next.outgoing != before {
        return Err("a change of voters requires joint consensus with the previous voters");
    }
    let data_voters = next.data_voters().count();
    if data_voters == 0 || data_voters + 1 < after.len() {
        return Err("the voters must include a data node and at most one witness");
    }
    let is_converted =
        |id| next.member(id).is_some_and(|it| it.is_witness() != former.is_witness(id));
    if former.members.iter().any(|member| is_converted(member.id)) {
        return Err("a member changed between witness and data node");
    }
    let is_new = |id: NodeId| former.member(id).is_none() && !former.outgoing.contains(&id);
    let is_given = |id: NodeId| former.next_id <= id && id < next.next_id;
    if !next.members.iter().all(|member| !is_new(member.id) || is_given(member.id)) {
        return Err("a node ID was reused");
    }
    Ok(())
}
