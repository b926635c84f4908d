//! The checker's record of one node across restarts.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::RangeInclusive,
};

use kontiki_raft::{EntryId, HardState, Index, NodeId, Recovered, Term};

use crate::check::{
    invariants::Violation,
    log_view::{Delta, LogView},
};

/// The writes, votes and injected corruption of one node.
#[derive(Clone, Debug)]
pub(crate) struct NodeHistory {
    pub(crate) id: NodeId,
    /// Submitted to the log.
    pub(crate) view: LogView,
    /// Acknowledged by the disk.
    pub(crate) durable: LogView,
    /// Acknowledged by the disk.
    pub(crate) hard_state: HardState,
    /// Submitted to the log.
    pub(crate) newest: HardState,
    /// Submitted, but not written yet.
    pub(crate) waiting: VecDeque<Pending>,
    /// Written as one record, but not synced yet.
    pub(crate) record: Vec<Pending>,
    /// Terms and votes whose write failed because the disk was full. They may have reached the
    /// disk.
    pub(crate) tried: Vec<Pending>,
    pub(crate) votes: BTreeMap<Term, NodeId>,
    /// Entries up to this index may have been purged.
    pub(crate) purged: Index,
    /// The acknowledged log before each corruption, including one during a repair. A leader may
    /// still count these acknowledgments, because a quorum without this node decides before it
    /// participates again.
    lost: Vec<LogView>,
    /// Corruption was injected since the log was last opened.
    pub(crate) may_be_corrupt: bool,
    /// The disk was rolled back, so a leader may report lost entries.
    pub(crate) was_rolled_back: bool,
    /// The last entry before the rollback. All peers had it, so it will be restored.
    rolled_back_from: EntryId,
    /// It has lost acknowledged entries and has not reported a repair.
    pub(crate) is_damaged: bool,
    pub(crate) incarnation: Incarnation,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Pending {
    pub(crate) delta: Delta,
    pub(crate) hard_state: Option<HardState>,
    pub(crate) is_repaired: bool,
}

/// The state of one process, which a crash discards.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Incarnation {
    pub(crate) term: Term,
    pub(crate) leads: Option<Term>,
    pub(crate) commit: Index,
    pub(crate) applied: Index,
    /// The last index submitted to the state machine.
    pub(crate) dispatched: Index,
    /// The snapshot that replaced the log or is being restored, until it is applied.
    pub(crate) installs: Option<EntryId>,
    pub(crate) is_stopped: bool,
    /// Its log starts after its applied index, so it must install a snapshot first.
    pub(crate) needs_snapshot: bool,
    /// The application has asked for a snapshot, although the log may continue its state.
    pub(crate) has_requested_snapshot: bool,
}

impl NodeHistory {
    pub(crate) fn new(id: NodeId) -> Self {
        Self {
            id,
            view: LogView::new(),
            durable: LogView::new(),
            hard_state: HardState::default(),
            newest: HardState::default(),
            waiting: VecDeque::new(),
            record: Vec::new(),
            tried: Vec::new(),
            votes: BTreeMap::new(),
            purged: Index::ZERO,
            lost: Vec::new(),
            may_be_corrupt: false,
            was_rolled_back: false,
            rolled_back_from: EntryId::ZERO,
            is_damaged: false,
            incarnation: Incarnation::default(),
        }
    }

    /// Marks a write as durable and checks its vote.
    pub(crate) fn acknowledge(&mut self, pending: &Pending) -> Result<(), Violation> {
        self.durable.write(&pending.delta)?;
        let Some(state) = pending.hard_state else {
            self.is_damaged &= !pending.is_repaired;
            return Ok(());
        };
        self.assert_hard_state(self.hard_state, state)?;
        self.is_damaged &= !pending.is_repaired;
        self.hard_state = state;
        if let Some(vote) = state.voted_for {
            let earlier = self.votes.insert(state.term, vote);
            // A repaired node votes for its leader, in a term in which it cannot have voted before.
            if earlier.is_some_and(|earlier| earlier != vote) {
                return Err(format!(
                    "{} voted for {vote} in term {}, but had already voted for {earlier:?}",
                    self.id, state.term
                ));
            }
        }
        Ok(())
    }

    /// Returns the terms and votes of the first `count` waiting writes, without their entries.
    pub(crate) fn hard_states_of(&self, count: usize) -> Vec<Pending> {
        let commit = self.hard_state.commit; // a newer one may refer to the waiting entries
        let alone = |write: &Pending| {
            let hard_state = write.hard_state.map(|own| HardState { commit, ..own });
            Pending { hard_state, ..Pending::default() }
        };
        self.waiting.iter().take(count).map(alone).collect()
    }

    /// Checks a recovered log. It must contain exactly the acknowledged writes, optionally followed
    /// by the complete in-flight record. Returns whether that record was lost.
    ///
    /// A corrupted log may end earlier if it reports the loss.
    pub(crate) fn restart(&mut self, recovered: &Recovered) -> Result<bool, Violation> {
        let (found, state) = (LogView::of(recovered), recovered.hard_state);
        if let Some(damaged) = &recovered.damaged {
            self.restart_corrupt(&found, damaged)?;
            self.begin_incarnation(found, recovered);
            return Ok(false);
        }
        if self.is_damaged {
            // The in-flight record may have completed the repair.
            let mut repaired = self.clone();
            for pending in std::mem::take(&mut repaired.record) {
                repaired.acknowledge(&pending)?;
            }
            if repaired.is_damaged || !repaired.is_durable(&found, state) {
                return Err(format!(
                    "{} no longer reports its log as corrupt, but it was not repaired",
                    self.id
                ));
            }
            *self = repaired;
        }
        if !self.is_durable(&found, state) {
            let mut with_tried = self.clone();
            for pending in std::mem::take(&mut with_tried.tried) {
                with_tried.acknowledge(&pending)?;
                // An earlier attempt may have reached the disk, and the later ones not.
                if with_tried.is_durable(&found, state) {
                    *self = with_tried;
                    break;
                }
            }
        }
        let mut is_torn = !self.record.is_empty();
        if !self.is_durable(&found, state) {
            is_torn = false;
            let before = (self.durable.last(), self.hard_state);
            for pending in std::mem::take(&mut self.record) {
                self.acknowledge(&pending)?;
            }
            if !self.is_durable(&found, state) {
                return Err(format!(
                    "the disk of {} lost acknowledged data: expected last entry {}, log start {} \
                     and {:?}, purged up to at most {}; found last entry {}, log start {} and \
                     {state:?}",
                    self.id,
                    before.0,
                    self.durable.start(),
                    before.1,
                    self.purged,
                    found.last(),
                    found.start(),
                ));
            }
        }
        self.begin_incarnation(found, recovered);
        Ok(is_torn)
    }

    /// The history that corresponds to a copy of the disk after a power loss.
    pub(crate) fn back_up(&self) -> Self {
        Self { waiting: VecDeque::new(), incarnation: Incarnation::default(), ..self.clone() }
    }

    /// Whether a rollback loses entries without violating safety, even if no leader notices. The
    /// vote must be unchanged, and `others` must have the log.
    pub(crate) fn can_roll_back<'a>(
        &self,
        copy: &Self,
        mut others: impl Iterator<Item = &'a Self>,
    ) -> bool {
        let ballot = |state: HardState| (state.term, state.voted_for);
        let last = self.durable.last();
        copy.durable.last() != last
            && ballot(self.hard_state) == ballot(copy.hard_state)
            && !copy.is_damaged
            && !copy.may_be_corrupt
            && others.all(|other| other.durable.covers(last))
    }

    /// Rolls back to the copy.
    pub(crate) fn roll_back(&mut self, copy: Self) {
        let (purged, lost) = (self.purged.max(copy.purged), vec![self.durable.clone()]);
        let (votes, rolled_back_from) = (std::mem::take(&mut self.votes), self.durable.last());
        *self = Self { votes, purged, lost, was_rolled_back: true, rolled_back_from, ..copy };
    }

    /// Whether entries lost in a rollback are still missing, detected or not.
    pub(crate) fn lacks_entries(&self) -> bool {
        !self.durable.covers(self.rolled_back_from)
    }

    fn begin_incarnation(&mut self, found: LogView, recovered: &Recovered) {
        let state = recovered.hard_state;
        self.record.clear();
        self.tried.clear();
        self.may_be_corrupt = false;
        self.durable = found.clone();
        self.view = found;
        self.hard_state = state;
        self.newest = state;
        self.incarnation = Incarnation {
            term: state.term,
            applied: recovered.applied,
            dispatched: recovered.applied,
            needs_snapshot: recovered.applied < recovered.log_start.index,
            ..Incarnation::default()
        };
    }

    /// Checks that a corrupted log is a prefix of the acknowledged one and reports what is missing.
    fn restart_corrupt(
        &mut self,
        found: &LogView,
        damaged: &RangeInclusive<Index>,
    ) -> Result<(), Violation> {
        if !self.may_be_corrupt && !self.is_damaged && !self.was_rolled_back {
            return Err(format!(
                "the log of {} is corrupt, but no corruption was injected",
                self.id
            ));
        }
        let (last, lost) = (found.last().index, *damaged.start());
        // The in-flight record may have survived.
        let mut with_record = self.durable.clone();
        for pending in &self.record {
            with_record.write(&pending.delta)?;
        }
        let is_front_of = |held: &LogView| {
            let start = held.start().index.max(found.start().index);
            let agrees = (start.get()..=last.get().min(held.last().index.get()))
                .all(|index| found.term_at(Index(index)) == held.term_at(Index(index)));
            // An earlier repair may be incomplete, or its completion record may be corrupt. A
            // leader may also have truncated the log.
            let may_be_known = self.is_damaged || self.may_be_corrupt;
            let is_known = may_be_known && lost <= last.next();
            agrees && (is_known || (self.is_damaged && found.last() == held.last()))
        };
        if !is_front_of(&self.durable) && !is_front_of(&with_record) {
            return Err(format!(
                "{} reports lost entries {damaged:?} and last entry {last}, which is inconsistent \
                 with its previous last entry {}",
                self.id,
                self.durable.last()
            ));
        }
        // A completely lost log restarts at the applied index. The node would not start otherwise.
        self.purged = self.purged.max(found.start().index);
        if !self.is_damaged {
            self.lost.clear();
        }
        self.lost.push(self.durable.clone());
        self.is_damaged = true;
        Ok(())
    }

    /// Whether this state matches what the disk acknowledged. The log may start earlier, because a
    /// purge is not immediately durable. It may also start later, because a failed purge can take
    /// partial effect.
    fn is_durable(&self, found: &LogView, state: HardState) -> bool {
        let start = self.durable.start().index.max(found.start().index);
        let last = self.durable.last();
        state == self.hard_state
            && found.last() == last
            && found.start().index <= self.purged
            && (start.get()..=last.index.get())
                .all(|index| found.term_at(Index(index)) == self.durable.term_at(Index(index)))
    }

    /// Whether the disk has acknowledged this entry and has not overwritten it since.
    pub(crate) fn holds(&self, id: EntryId) -> bool {
        let lost = || self.is_damaged && self.lost.iter().any(|lost| lost.holds(id));
        self.durable.holds(id) || lost()
    }

    pub(crate) fn assert_voted(&self, term: Term, candidate: NodeId) -> Result<(), Violation> {
        if self.votes.get(&term) == Some(&candidate) {
            return Ok(());
        }
        Err(format!(
            "{} sent its vote for {candidate} in term {term}, but its durable state is {:?}",
            self.id, self.hard_state
        ))
    }

    /// Checks that term, vote and commit index are monotonic. The commit index may fall after
    /// corruption.
    pub(crate) fn assert_hard_state(
        &self,
        before: HardState,
        after: HardState,
    ) -> Result<(), Violation> {
        let keeps_vote = before.term < after.term
            || before.voted_for.is_none()
            || before.voted_for == after.voted_for;
        let keeps_commit = self.is_damaged || before.commit <= after.commit;
        if after.term < before.term || !keeps_vote || !keeps_commit {
            return Err(format!(
                "the hard state of {} regressed from {before:?} to {after:?}",
                self.id
            ));
        }
        Ok(())
    }
}
