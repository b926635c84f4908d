//! Forced recovery: decides how one survivor's log continues after a permanent loss of quorum.
//!
//! ```text
//!   the log contains the state's entry   ├────── state ────── last ┤ new membership
//!   the state is ahead of the log        ├── last ┤ ─ ─ state ┤ new membership
//!   the log contradicts the state        ├──────  ≠ state ┤ new membership
//! ```
//!
//! The state is that of a persistent state machine or of a snapshot. It holds only committed
//! entries, so it takes precedence: in the last two cases, the log restarts after it.

use std::sync::Arc;

use crate::{
    Entry, EntryId, HardState, Membership, NodeId, Payload, Recovered, SnapshotMeta, Term,
    WriteBatch,
};

/// What a forced recovery keeps of a stopped node. The caller supplies the new membership, changes
/// the cluster ID and then executes the [`write`](Self::write).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ForcePlan {
    /// The last entry that is kept.
    pub kept: EntryId,
    /// Whether the log's entries are discarded, so that it starts after `kept`.
    pub restarts_log: bool,
    /// The number of kept entries that were not known to be committed.
    pub declared_committed: u64,
    /// The latest membership of the old cluster that the node knows.
    pub old_membership: Arc<Membership>,
    /// The entry of the new membership, which follows `kept` in a new term.
    pub membership_at: EntryId,
    is_damaged: bool,
}

impl ForcePlan {
    /// `applied` is the last entry that a persistent state machine has stored, with term 0 if it
    /// stores only the index. `snapshot` is the newest intact one.
    #[must_use]
    pub fn new(log: &Recovered, applied: Option<EntryId>, snapshot: Option<&SnapshotMeta>) -> Self {
        // If an intact log does not continue from a snapshot, that was never installed. But nobody sends
        // one to a sole member, so its log must have been rolled back.
        let is_own = |meta: &SnapshotMeta| {
            let is_current =
                log.memberships.iter().all(|(_, known)| known.next_id <= meta.membership.next_id);
            is_current && meta.membership.replicas().len() == 1 && log.last.index < meta.last.index
        };
        let snapshot = snapshot.filter(|meta| {
            is_own(meta)
                || log.damaged.is_some()
                || log.term_at(meta.last.index) == Some(meta.last.term)
        });
        let states = applied.into_iter().chain(snapshot.map(|meta| meta.last));
        let term = states
            .clone()
            .fold(log.hard_state.term.max(log.last.term), |highest, state| highest.max(state.term));
        // Of two states at one index, this prefers the one whose term is known.
        let state = states.max_by_key(|state| (state.index, state.term)).unwrap_or(EntryId::ZERO);
        let restarts_log = !continues_from(log, state);
        let kept = match state {
            _ if !restarts_log => log.last,
            // The log must start at some term, and the new cluster compares it with no other.
            EntryId { index, term: Term(0) } => {
                EntryId { index, term: log.term_at(index).unwrap_or(term) }
            }
            state => state,
        };
        // The entries that the log has lost may have changed the membership.
        let old_membership = match snapshot.filter(|meta| !continues_from(log, meta.last)) {
            Some(meta) => Arc::clone(&meta.membership),
            None => {
                log.memberships.last().map(|(_, newest)| Arc::clone(newest)).unwrap_or_default()
            }
        };
        let committed = log.hard_state.commit.max(log.log_start.index).max(state.index);
        Self {
            kept,
            restarts_log,
            declared_committed: kept.index.get().saturating_sub(committed.get()),
            old_membership,
            membership_at: EntryId { index: kept.index.next(), term: term.next() },
            is_damaged: log.damaged.is_some(),
        }
    }

    /// Returns the write that commits the kept entries and then `membership` on the survivor `node`.
    #[must_use]
    pub fn write(&self, node: NodeId, membership: Membership) -> WriteBatch {
        let at = self.membership_at;
        let start = SnapshotMeta { last: self.kept, membership: Arc::clone(&self.old_membership) };
        WriteBatch {
            hard_state: Some(HardState { term: at.term, voted_for: Some(node), commit: at.index }),
            entries: vec![Entry::new(at, Payload::Membership(Arc::new(membership)))],
            is_repaired: self.is_damaged,
            reset_to: self.restarts_log.then_some(start),
        }
    }
}

/// Whether the log's entries after `state` can be applied to that state.
fn continues_from(log: &Recovered, state: EntryId) -> bool {
    if log.last.index < state.index {
        return false;
    }
    // A repair that has not finished may have put the entries of a deposed leader in the place of
    // those that were applied. Only an equal term proves that they are the same (§5.3).
    let is_doubtful = log.log_start.index < state.index
        && log.damaged.as_ref().is_some_and(|damaged| *damaged.start() <= state.index);
    !is_doubtful || log.term_at(state.index) == Some(state.term)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Index;

    /// A log with the entries 3 to 6 of term 1 and 7 to 10 of term 2, and commit index 4.
    fn log(damaged_from: Option<u64>) -> Recovered {
        Recovered {
            hard_state: HardState { term: Term(3), voted_for: None, commit: Index(4) },
            log_start: EntryId::new(2, 1),
            term_runs: vec![EntryId::new(3, 1), EntryId::new(7, 2)],
            last: EntryId::new(10, 2),
            memberships: vec![(EntryId::ZERO, members(2))],
            damaged: damaged_from.map(|first| Index(first)..=Index(12)),
            ..Recovered::default()
        }
    }

    fn members(count: u64) -> Arc<Membership> {
        Arc::new(Membership::of_voters((1..=count).map(|id| (NodeId(id), id.to_string()))))
    }

    #[test]
    fn the_log_restarts_after_a_state_that_it_may_not_continue_from() {
        let id = |(index, term)| EntryId::new(index, term);
        // The first corrupt index, the applied entry, the snapshot, and the new start of the log.
        let cases = [
            (None, None, None, None),
            (None, Some((8, 0)), None, None),
            (None, Some((11, 5)), None, Some((11, 5))),
            (None, None, Some((11, 5)), None),
            (Some(7), Some((1, 1)), None, None),
            (Some(7), Some((6, 0)), None, None),
            (Some(7), Some((8, 2)), None, None),
            (Some(7), Some((8, 3)), None, Some((8, 3))),
            (Some(7), Some((8, 0)), None, Some((8, 2))),
            (Some(7), Some((11, 0)), None, Some((11, 3))),
            (Some(7), Some((8, 0)), Some((8, 2)), None),
            (Some(7), None, Some((8, 3)), Some((8, 3))),
            (Some(7), Some((5, 1)), Some((11, 4)), Some((11, 4))),
            (Some(7), Some((12, 0)), Some((11, 4)), Some((12, 4))),
        ];
        for case @ (damaged_from, applied, snapshot, start) in cases {
            let log = log(damaged_from);
            let snapshot = snapshot.map(|it| SnapshotMeta { last: id(it), membership: members(3) });
            let plan = ForcePlan::new(&log, applied.map(id), snapshot.as_ref());
            let write = plan.write(NodeId(1), Membership::default());
            assert_eq!(write.reset_to.map(|it| it.last), start.map(id), "{case:?}");
            assert_eq!(plan.kept, start.map_or(log.last, id), "{case:?}");
            assert!(plan.kept.term.max(Term(3)) < plan.membership_at.term, "{case:?}");
        }
    }

    #[test]
    fn applied_entries_were_committed_before() {
        let declared = |applied| ForcePlan::new(&log(None), applied, None).declared_committed;
        assert_eq!(declared(None), 6);
        assert_eq!(declared(Some(EntryId::new(8, 2))), 2);
        assert_eq!(declared(Some(EntryId::new(11, 2))), 0);
    }

    #[test]
    fn only_a_snapshot_beyond_the_log_supplies_the_membership() {
        for (index, count) in [(8, 2), (11, 3)] {
            let snapshot = SnapshotMeta { last: EntryId::new(index, 2), membership: members(3) };
            let plan = ForcePlan::new(&log(Some(7)), None, Some(&snapshot));
            assert_eq!(plan.old_membership, members(count));
        }
    }
}
