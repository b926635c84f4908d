//! The invariants (Figure 3 and more), checked after every event.
//!
//! The checker observes every submitted write, completed `fdatasync` and sent message, and each
//! node's status after every event. It does not trust the nodes' bookkeeping. Commitment is derived
//! from what the *disks* have acknowledged, including those of crashed nodes. After each restart, a
//! disk's contents are compared with its acknowledgments.
//!
//! All checks are incremental: an event costs as much as it changed.
//!
//! | invariant | where |
//! | --- | --- |
//! | at most one leader per term (§5.2) | [`InvariantChecker::observe`] |
//! | one durable vote per term, across restarts (§5.2) | [`InvariantChecker::on_durable`] |
//! | a leader has a quorum of durable votes (§5.2) | [`InvariantChecker::observe`] |
//! | same index and term imply the same entry and prefix (§5.3) | [`InvariantChecker::on_write`] |
//! | a leader does not truncate its log (§5.3) | [`InvariantChecker::on_write`] |
//! | an elected leader has all committed entries (§5.4) | [`InvariantChecker::observe`] |
//! | committed on a quorum of disks, in the leader's term (§5.4.2) | [`InvariantChecker::observe`] |
//! | committed entries never change; indexes never decrease | [`InvariantChecker::observe`] |
//! | entries are applied in order, once committed (§5.4.3) | [`InvariantChecker::on_apply`] |
//! | they are also locally durable, unless they may be applied early | [`InvariantChecker::assert_durable`] |
//! | stored state and snapshots lie within the durable log | [`InvariantChecker::assert_within_log`] |
//! | messages report only durable state (thesis §3.8) | [`InvariantChecker::on_send`] |
//! | a disk retains acknowledged writes, unless corruption was injected | [`InvariantChecker::on_restart`] |
//! | membership changes are valid and occur one at a time (§6) | [`InvariantChecker::observe`] |
//! | a log is reset only to a snapshot whose last entry it lacks (§7) | [`InvariantChecker::on_write`] |

#[cfg(feature = "server")]
mod rebuild;
mod reopen;
mod rules;
mod witnesses;

use std::{collections::BTreeMap, sync::Arc};

use kontiki_raft::{
    Entry, EntryId, HardState, Index, Membership, NodeId, Payload, Recovered, SnapshotMeta, Term,
    WriteBatch,
};

use self::witnesses::{Witnesses, is_copy_of};
use crate::{
    check::{
        log_view::Delta,
        node_history::{Incarnation, NodeHistory, Pending},
    },
    workload::command::command_of,
};

/// Describes a violated invariant.
pub(crate) type Violation = String;

/// The externally observed history of all nodes.
#[derive(Debug)]
pub(crate) struct InvariantChecker {
    /// Every entry that was ever written at each index, one per term. Starts at index 1.
    entries: Vec<Vec<Known>>,
    /// The term of each committed entry, starting at index 1. Append-only.
    committed: Vec<Term>,
    /// For each committed entry, the term of the leader that committed it.
    committed_in: Vec<Term>,
    /// The elected leader of each term.
    leaders: BTreeMap<Term, NodeId>,
    histories: Vec<NodeHistory>,
    /// Every membership in any log, with its entry. The first is the initial one.
    memberships: Vec<(EntryId, Arc<Membership>)>,
    /// Unchecked membership changes: the leader and the position in `memberships`.
    changes: Vec<(NodeId, usize)>,
    /// Entries committed since the last call of `take_newly_committed`.
    newly_committed: Vec<Entry>,
    witnesses: Witnesses,
    pub(crate) leader_changes: u64,
    pub(crate) truncations: u64,
    pub(crate) torn_records: u64,
    pub(crate) membership_changes: u64,
    pub(crate) joint_changes: u64,
    /// Restarts with a log that had lost acknowledged entries.
    pub(crate) damaged_restarts: u64,
    /// Completed log repairs.
    pub(crate) repairs: u64,
    /// Log rollbacks that were detected.
    pub(crate) told_lost: u64,
}

/// An entry as it was first written by any node.
#[derive(Clone, Debug)]
struct Known {
    entry: Entry,
    /// The term of the preceding entry. With it, an entry ID identifies the entire prefix.
    prev_term: Term,
    /// The request that proposed this entry's command.
    request: Option<u64>,
    /// The number of commands up to here. The labs do not count no-op entries.
    commands: u64,
    /// The membership in effect from this entry on.
    membership: usize,
}

impl InvariantChecker {
    pub(crate) fn new(genesis: Arc<Membership>) -> Self {
        let mut witnesses = Witnesses::default();
        witnesses.learn(&genesis, NodeId(0));
        Self {
            witnesses,
            memberships: vec![(EntryId::ZERO, genesis)],
            changes: Vec::new(),
            membership_changes: 0,
            joint_changes: 0,
            damaged_restarts: 0,
            repairs: 0,
            told_lost: 0,
            entries: Vec::new(),
            committed: Vec::new(),
            committed_in: Vec::new(),
            leaders: BTreeMap::new(),
            histories: Vec::new(),
            newly_committed: Vec::new(),
            leader_changes: 0,
            truncations: 0,
            torn_records: 0,
        }
    }

    /// Registers a node that has never run.
    pub(crate) fn add(&mut self, id: NodeId) {
        self.histories.push(NodeHistory::new(id));
    }

    /// Appends an entry that every node has committed and purged before its first start.
    pub(crate) fn assume_purged(&mut self, entry: Entry) {
        let (id, prev_term) = (entry.id, self.committed.last().copied().unwrap_or_default());
        self.entries.push(vec![Known {
            entry,
            prev_term,
            request: None,
            commands: 0,
            membership: 0,
        }]);
        self.committed.push(id.term);
        self.committed_in.push(id.term);
        for history in &mut self.histories {
            history.view.reset(id);
            history.durable.reset(id);
            history.purged = id.index;
            history.hard_state = HardState { term: id.term, voted_for: None, commit: id.index };
        }
    }

    fn history(&self, id: NodeId) -> &NodeHistory {
        &self.histories[place(id)]
    }

    fn history_mut(&mut self, id: NodeId) -> &mut NodeHistory {
        &mut self.histories[place(id)]
    }

    /// The last committed index.
    pub(crate) fn committed_index(&self) -> Index {
        index_of(self.committed.len())
    }

    /// Returns the committed entries, in order.
    pub(crate) fn committed_entries(&self) -> impl Iterator<Item = &Entry> {
        let ids =
            (1..).zip(&self.committed).map(|(index, &term)| EntryId { index: Index(index), term });
        ids.filter_map(|id| Some(&self.known(id)?.entry))
    }

    /// Returns the entries committed since the last call, in order.
    pub(crate) fn take_newly_committed(&mut self) -> Vec<Entry> {
        std::mem::take(&mut self.newly_committed)
    }

    /// Returns the number of commands in a log up to and including this entry.
    pub(crate) fn commands_upto(&self, id: EntryId) -> Option<u64> {
        if id == EntryId::ZERO {
            return Some(0);
        }
        self.known(id).map(|known| known.commands)
    }

    /// Returns the number of commands up to this committed index.
    pub(crate) fn commands_at(&self, index: Index) -> u64 {
        let term = position(index).and_then(|at| self.committed.get(at));
        let id = term.map(|&term| EntryId { index, term });
        id.and_then(|id| self.commands_upto(id)).unwrap_or_default()
    }

    /// The request whose command this entry carries.
    pub(crate) fn request_at(&self, id: EntryId) -> Option<u64> {
        self.known(id)?.request
    }

    /// Returns the latest committed membership and its entry.
    pub(crate) fn committed_membership(&self) -> &(EntryId, Arc<Membership>) {
        let last =
            self.committed.last().map(|&term| EntryId { index: self.committed_index(), term });
        &self.memberships[self.membership_at(last.unwrap_or(EntryId::ZERO))]
    }

    /// Checks that a node's effective membership is the initial one or comes from a log.
    pub(crate) fn assert_membership(
        &self,
        id: NodeId,
        at: EntryId,
        membership: &Membership,
    ) -> Result<(), Violation> {
        let is_known = self.memberships.iter().any(|(known, m)| *known == at && **m == *membership);
        // A snapshot's membership takes effect at its last entry.
        let is_of_snapshot = || {
            self.snapshot_meta(at.index)
                .is_some_and(|m| m.last == at && *m.membership == *membership)
        };
        if is_known || at == EntryId::ZERO || is_of_snapshot() {
            return Ok(());
        }
        Err(format!("{id} uses a membership at {at} that was never written: {membership:?}"))
    }

    /// Checks a membership that was reported to a client as committed.
    pub(crate) fn assert_committed_membership(
        &self,
        id: NodeId,
        at: EntryId,
        membership: &Membership,
    ) -> Result<(), Violation> {
        self.assert_membership(id, at, membership)?;
        let committed = position(at.index).and_then(|at| self.committed.get(at));
        if membership.is_joint() || committed != Some(&at.term) {
            return Err(format!(
                "{id} reports the joint or uncommitted membership at {at} as final"
            ));
        }
        Ok(())
    }

    /// The membership in effect after this entry.
    fn membership_at(&self, id: EntryId) -> usize {
        self.known(id).map_or(0, |known| known.membership)
    }

    /// The metadata of a snapshot at this committed index.
    pub(crate) fn snapshot_meta(&self, index: Index) -> Option<SnapshotMeta> {
        let term = *self.committed.get(position(index)?)?;
        let last = EntryId { index, term };
        let (_, membership) = &self.memberships[self.membership_at(last)];
        Some(SnapshotMeta { last, membership: Arc::clone(membership) })
    }

    /// Every membership that may need a quorum: the committed one, and later ones in these nodes'
    /// logs.
    pub(crate) fn memberships_of(
        &self,
        nodes: impl Iterator<Item = NodeId>,
    ) -> Vec<Arc<Membership>> {
        let mut found = vec![Arc::clone(&self.committed_membership().1)];
        for id in nodes {
            let history = self.history(id);
            for last in [history.view.last(), history.durable.last()] {
                let (_, membership) = &self.memberships[self.membership_at(last)];
                if !found.contains(membership) {
                    found.push(Arc::clone(membership));
                }
            }
        }
        found
    }

    /// Whether no election among `nodes` can succeed, because a candidate's superseded membership
    /// needs the vote of a witness that has a newer log and is still a learner in it. A data learner
    /// would campaign instead. See "Membership" in `docs/internals/protocol.md`.
    pub(crate) fn is_blocked_by_learner(&self, nodes: &[NodeId]) -> bool {
        let last = |id: NodeId| self.history(id).view.last();
        let membership = |id: NodeId| &self.memberships[self.membership_at(last(id))].1;
        let blocks = |&learner: &NodeId| {
            let is_needed_by = |&id: &NodeId| {
                membership(id).is_voter(learner) && last(id).term < last(learner).term
            };
            let own = membership(learner);
            own.is_witness(learner) && !own.is_voter(learner) && nodes.iter().any(is_needed_by)
        };
        nodes.iter().any(blocks) && !nodes.iter().any(|&id| self.can_win(id, nodes))
    }

    /// Whether the logs of `nodes` let them elect `id`.
    fn can_win(&self, id: NodeId, nodes: &[NodeId]) -> bool {
        let rank = |id| (self.last(id).term, self.last(id).index);
        let (_, membership) = &self.memberships[self.membership_at(self.last(id))];
        membership.is_voter(id)
            && !self.is_witness(id)
            && membership.has_quorum(|voter| nodes.contains(&voter) && rank(voter) <= rank(id))
    }

    /// Returns the size of the entries after `index` in a node's log.
    pub(crate) fn bytes_after(&self, id: NodeId, index: Index) -> usize {
        let view = &self.history(id).view;
        let from = index.max(view.start().index).get() + 1;
        (from..=view.last().index.get())
            .filter_map(|index| {
                let index = Index(index);
                let id = EntryId { index, term: view.term_at(index)? };
                Some(self.known(id)?.entry.byte_len())
            })
            .sum()
    }

    /// The last entry that this node has submitted to its log.
    pub(crate) fn last(&self, id: NodeId) -> EntryId {
        self.history(id).view.last()
    }

    /// The last entry that this node's disk has acknowledged.
    pub(crate) fn durable_last(&self, id: NodeId) -> EntryId {
        self.history(id).durable.last()
    }

    /// The entry that precedes the log on this node's disk.
    pub(crate) fn durable_start(&self, id: NodeId) -> EntryId {
        self.history(id).durable.start()
    }

    /// Whether this node's disk has acknowledged `entry`, and still has it.
    pub(crate) fn is_durable(&self, id: NodeId, entry: EntryId) -> bool {
        self.history(id).durable.holds(entry)
    }

    fn known(&self, id: EntryId) -> Option<&Known> {
        self.entries.get(position(id.index)?)?.iter().find(|known| known.entry.id.term == id.term)
    }

    /// Records a submitted write. `leads` is the node's term if it was the leader after that poll.
    pub(crate) fn on_write(
        &mut self,
        id: NodeId,
        batch: &WriteBatch,
        leads: Option<Term>,
    ) -> Result<(), Violation> {
        if let Some(meta) = &batch.reset_to {
            self.on_reset(id, meta)?;
        }
        for entry in &batch.entries {
            self.assert_storable(id, entry)?;
            self.learn(id, entry, leads)?;
            // Add the entry to the view now, because the next one is checked against it.
            let terms = vec![entry.id.term];
            let delta = Delta { reset_to: None, first: entry.id.index, terms };
            let history = self.history_mut(id);
            if entry.id.index <= history.view.last().index {
                let cut = history.view.last();
                if leads.is_some() && leads == history.incarnation.leads {
                    return Err(format!("leader {id} truncated its own log from {}", entry.id));
                }
                if !history.view.holds(entry.id) || cut.index != entry.id.index {
                    self.truncations += 1;
                }
            }
            self.history_mut(id).view.write(&delta)?;
        }
        let history = self.history_mut(id);
        if let Some(state) = batch.hard_state {
            history.assert_hard_state(history.newest, state)?;
            history.newest = state;
        }
        let first = batch.entries.first().map_or(Index::ZERO, |entry| entry.id.index);
        let terms = batch.entries.iter().map(|entry| entry.id.term).collect();
        let reset_to = batch.reset_to.as_ref().map(|meta| meta.last);
        let delta = Delta { reset_to, first, terms };
        let hard_state = batch.hard_state;
        history.waiting.push_back(Pending { delta, hard_state, is_repaired: batch.is_repaired });
        Ok(())
    }

    /// Checks a log reset (§7). The snapshot must be committed, and the log must not contain its
    /// last entry: otherwise the reset could discard later, acknowledged entries.
    fn on_reset(&mut self, id: NodeId, meta: &SnapshotMeta) -> Result<(), Violation> {
        if self.snapshot_meta(meta.last.index).as_ref() != Some(meta) {
            return Err(format!(
                "{id} installed a snapshot that does not match the committed log: {meta:?}"
            ));
        }
        let history = self.history_mut(id);
        if history.view.covers(meta.last) {
            return Err(format!(
                "{id} reset its log to snapshot {}, but already has that entry",
                meta.last
            ));
        }
        history.view.reset(meta.last);
        history.purged = history.purged.max(meta.last.index);
        history.incarnation.installs = Some(meta.last);
        Ok(())
    }

    /// Log Matching: entries with the same ID have the same content and the same predecessor.
    fn learn(&mut self, id: NodeId, entry: &Entry, leads: Option<Term>) -> Result<(), Violation> {
        let prev_index = entry.id.index.prev();
        let prev_term = self
            .history(id)
            .view
            .term_at(prev_index)
            .ok_or_else(|| format!("{id} wrote entry {} after a gap in its log", entry.id))?;
        let prev = EntryId { index: prev_index, term: prev_term };
        if let Some(known) = self.known(entry.id) {
            if known.prev_term != prev_term || !is_copy_of(entry, &known.entry) {
                return Err(format!(
                    "{id} wrote a conflicting version of entry {} after {prev}",
                    entry.id
                ));
            }
            return Ok(());
        }
        let request = command_of(entry).map(|command| command.request);
        let before = self.commands_upto(prev).ok_or_else(|| {
            format!("{id} wrote entry {} after {prev}, which was never written", entry.id)
        })?;
        let commands = before + u64::from(request.is_some());
        let at =
            position(entry.id.index).ok_or_else(|| format!("{id} wrote an entry at index 0"))?;
        if self.entries.len() <= at {
            self.entries.resize(at + 1, Vec::new());
        }
        let mut membership = self.membership_at(prev);
        if let Payload::Membership(next) = &entry.payload {
            let first = self.committed_membership().1.next_id;
            self.witnesses.learn(next, first);
            membership = self.memberships.len();
            self.memberships.push((entry.id, Arc::clone(next)));
            if leads == Some(entry.id.term) {
                self.changes.push((id, membership));
            }
        }
        let entry = entry.clone();
        let known = Known { entry, prev_term, request, commands, membership };
        self.entries[at].push(known);
        Ok(())
    }

    /// Records that the first `count` queued writes were written as one record.
    pub(crate) fn on_record(&mut self, id: NodeId, count: usize) {
        let history = self.history_mut(id);
        let count = count.min(history.waiting.len());
        let waiting = history.waiting.drain(..count);
        history.record.extend(waiting);
    }

    /// The first `count` queued writes did not fit on the disk. Only their terms and votes are
    /// durable, and `newest` is the last of them.
    pub(crate) fn on_hard_state(
        &mut self,
        id: NodeId,
        count: usize,
        newest: HardState,
    ) -> Result<(), Violation> {
        let history = self.history_mut(id);
        // Writes that were submitted during a sync may not have reached the log worker yet.
        let is_written =
            |own: HardState| (own.term, own.voted_for) == (newest.term, newest.voted_for);
        let mut queued = history.waiting.iter().take(count);
        let Some(last) = queued.rposition(|it| it.hard_state.is_some_and(is_written)) else {
            return Err(format!("{id} wrote {newest:?}, which is outdated or was never submitted"));
        };
        let count = last + 1;
        let alone = history.hard_states_of(count);
        // A later write repeats the durable term and vote, with its own commit index.
        for own in history.waiting.iter_mut().take(count).filter_map(|it| it.hard_state.as_mut()) {
            *own = HardState { commit: own.commit, ..newest };
        }
        history.tried.clear();
        alone.iter().try_for_each(|pending| history.acknowledge(pending))
    }

    /// Writing the terms and votes failed too. They may still have reached the disk.
    pub(crate) fn on_hard_state_tried(&mut self, id: NodeId, count: usize) {
        let history = self.history_mut(id);
        history.tried = history.hard_states_of(count);
    }

    /// Marks the written record as durable.
    pub(crate) fn on_durable(&mut self, id: NodeId) -> Result<EntryId, Violation> {
        let history = self.history_mut(id);
        history.tried.clear();
        let mut repairs = 0;
        for pending in std::mem::take(&mut history.record) {
            repairs += u64::from(pending.is_repaired);
            history.acknowledge(&pending)?;
        }
        let last = history.durable.last();
        self.repairs += repairs;
        Ok(last)
    }

    /// Records the start of a purge. If it fails partway, the log may start anywhere up to `upto`.
    pub(crate) fn on_purge(&mut self, id: NodeId, upto: EntryId) -> Result<(), Violation> {
        if self.committed.get(position(upto.index).unwrap_or(usize::MAX)) != Some(&upto.term) {
            return Err(format!("{id} purged up to uncommitted entry {upto}"));
        }
        let history = self.history_mut(id);
        history.purged = history.purged.max(upto.index);
        Ok(())
    }

    /// Records a completed purge. Returns whether the start of the log has advanced.
    pub(crate) fn on_purged(&mut self, id: NodeId, upto: EntryId) -> Result<bool, Violation> {
        let history = self.history_mut(id);
        if history.purged < upto.index {
            return Err(format!(
                "{id} was asked to purge up to {}, but purged up to {upto}",
                history.purged
            ));
        }
        let is_later = history.durable.start().index < upto.index;
        history.view.purge(upto);
        history.durable.purge(upto);
        Ok(is_later)
    }

    /// The process has ended, and its queued writes are lost.
    pub(crate) fn on_down(&mut self, id: NodeId) {
        let history = self.history_mut(id);
        history.waiting.clear();
        history.incarnation = Incarnation::default();
    }

    /// Corruption was injected, so the disk may lose acknowledged writes.
    pub(crate) fn on_corruption(&mut self, id: NodeId) {
        self.history_mut(id).may_be_corrupt = true;
    }

    /// Saves this node's history for a later rollback.
    pub(crate) fn back_up(&self, id: NodeId) -> NodeHistory {
        self.history(id).back_up()
    }

    /// Whether a rollback would lose entries without violating safety. `others` are the peers that
    /// may form a quorum with this node.
    pub(crate) fn can_roll_back(&self, id: NodeId, copy: &NodeHistory, others: &[NodeId]) -> bool {
        // With the old membership it could win an election alone or with removed members.
        let (effective, _) = &self.memberships[self.membership_at(copy.durable.last())];
        let others = others.iter().map(|&other| self.history(other));
        *effective == self.committed_membership().0 && self.history(id).can_roll_back(copy, others)
    }

    /// Rolls the node's history back to `copy`.
    pub(crate) fn roll_back(&mut self, id: NodeId, copy: NodeHistory) {
        self.history_mut(id).roll_back(copy);
    }

    /// A node has durably recorded that it lost acknowledged entries.
    pub(crate) fn on_lost(&mut self, id: NodeId) -> Result<(), Violation> {
        let history = self.history_mut(id);
        if !std::mem::take(&mut history.was_rolled_back) {
            return Err(format!("{id} reported a rollback, but its disk was not rolled back"));
        }
        history.is_damaged = true;
        self.told_lost += 1;
        Ok(())
    }

    /// Whether the node has lost acknowledged entries that are not repaired yet.
    pub(crate) fn is_damaged(&self, id: NodeId) -> bool {
        self.history(id).is_damaged || self.history(id).may_be_corrupt
    }

    /// Whether the node's disk was rolled back and has not caught up since.
    pub(crate) fn lacks_entries(&self, id: NodeId) -> bool {
        self.history(id).lacks_entries()
    }

    /// Checks the log that a restarted process has recovered.
    pub(crate) fn on_restart(
        &mut self,
        id: NodeId,
        recovered: &Recovered,
    ) -> Result<(), Violation> {
        let is_torn = self.history_mut(id).restart(recovered)?;
        self.torn_records += u64::from(is_torn);
        self.damaged_restarts += u64::from(recovered.damaged.is_some());
        Ok(())
    }
}

fn place(id: NodeId) -> usize {
    usize::try_from(id.get().saturating_sub(1)).unwrap_or(usize::MAX)
}

fn place_of(index: Index) -> usize {
    position(index).unwrap_or(usize::MAX)
}

/// Returns the position of `index` in a vector that starts at index 1.
fn position(index: Index) -> Option<usize> {
    usize::try_from(index.get().checked_sub(1)?).ok()
}

fn index_of(count: usize) -> Index {
    Index(u64::try_from(count).unwrap_or(u64::MAX))
}
