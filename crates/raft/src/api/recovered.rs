//! The persistent state of Figure 2, as read from disk by the driver at startup.

use std::{fmt, ops::RangeInclusive, sync::Arc};

use super::{id::NUMBER_MAX, membership::VOTERS_MAX};
use crate::{ConfigError, EntryId, Index, Membership, NodeId, Term};

/// The persistent state other than the log (Figure 2). The term and vote must be written
/// atomically; otherwise a node could vote twice in one term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// The latest term this node has seen.
    pub term: Term,
    /// The candidate that this node voted for in `term`.
    pub voted_for: Option<NodeId>,
    /// A lower bound of the commit index. It may lag, because it is only persisted as part of other
    /// writes.
    pub commit: Index,
}

/// Metadata of a snapshot, which replaces the log up to its last entry (§7).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotMeta {
    /// The last entry included in the snapshot.
    pub last: EntryId,
    /// The membership as of `last`.
    pub membership: Arc<Membership>,
}

/// The state that the driver reads from disk before it starts the core.
///
/// The core never accesses storage. It derives the term of every entry from `term_runs` and asks
/// the driver to read entries that are not cached.
#[doc(alias = "InitialState")]
#[derive(Clone, Debug, Default)]
pub struct Recovered {
    /// Term, vote, and a lower bound of the commit index.
    pub hard_state: HardState,
    /// The last compacted entry, or [`EntryId::ZERO`] if the log has never been compacted.
    pub log_start: EntryId,
    /// The first entry of each term in the log, in ascending order.
    pub term_runs: Vec<EntryId>,
    /// The last log entry, or `log_start` if the log is empty.
    pub last: EntryId,
    /// The initial membership or the snapshot's membership, followed by those in the log in
    /// ascending order.
    pub memberships: Vec<(EntryId, Arc<Membership>)>,
    /// The first index and approximate size in bytes of each log segment, in ascending order.
    pub log_sizes: Vec<(Index, u64)>,
    /// A range of previously durable entries that are corrupt or missing. The recovered log ends
    /// before it. The node neither votes nor campaigns until a leader has resynchronized it.
    #[doc(alias("corrupt", "corruption"))]
    pub damaged: Option<RangeInclusive<Index>>,
    /// The state machine's applied index. If it is below `log_start`, the node waits for a snapshot
    /// from the leader before it applies any entries.
    pub applied: Index,
    /// Whether the data directory has never been used by a node of this cluster. A new node skips
    /// the leader stickiness period that follows a restart.
    #[doc(alias = "fresh")]
    pub is_pristine: bool,
}

impl Recovered {
    /// Returns the term of the entry at `index`, if it is in the log or is the last compacted entry.
    #[must_use]
    pub fn term_at(&self, index: Index) -> Option<Term> {
        if index == self.log_start.index {
            return Some(self.log_start.term);
        }
        let runs = self.term_runs.partition_point(|run| run.index <= index);
        let run = self.term_runs.get(runs.checked_sub(1)?)?;
        (self.log_start.index < index && index <= self.last.index).then_some(run.term)
    }

    /// Checks that the recovered state is consistent. Never panics on disk contents (pitfall D8).
    pub(crate) fn validate(&self) -> Result<(), RestoreError> {
        self.validate_memberships()?;
        let Self { hard_state, log_start, term_runs, last, applied, .. } = self;
        let terms = [hard_state.term, log_start.term, last.term].map(Term::get);
        let indexes = [hard_state.commit, log_start.index, last.index].map(Index::get);
        if terms.iter().chain(&indexes).any(|&number| NUMBER_MAX <= number) {
            return Err(RestoreError::TermsOutOfOrder { at: *last });
        }
        let mut before = EntryId::ZERO;
        for &run in term_runs {
            if run.term <= before.term || run.index <= before.index || last.index < run.index {
                return Err(RestoreError::TermsOutOfOrder { at: run });
            }
            before = run;
        }
        let is_last_in_last_run =
            term_runs.last().map_or(*last == *log_start, |run| run.term == last.term);
        let has_first_run = log_start.index == last.index
            || term_runs.first().is_some_and(|run| run.index <= log_start.index.next());
        let is_in_order = log_start.index <= last.index && last.term <= hard_state.term;
        if !is_last_in_last_run || !has_first_run || !is_in_order {
            return Err(RestoreError::TermsOutOfOrder { at: *last });
        }
        if last.index < hard_state.commit && self.damaged.is_none() {
            return Err(RestoreError::CommitBeyondLog { commit: hard_state.commit, last: *last });
        }
        if last.index < *applied && self.damaged.is_none() {
            return Err(RestoreError::AppliedBeyondLog { applied: *applied, last: *last });
        }
        Ok(())
    }

    /// Checks the invariants that log truncation relies on: every membership is well-formed, their
    /// indexes ascend, and the first is committed, so that it cannot be truncated.
    fn validate_memberships(&self) -> Result<(), RestoreError> {
        let Self { hard_state, log_start, last, memberships, .. } = self;
        let settled = hard_state.commit.max(self.applied).max(log_start.index);
        let mut before = None;
        for (at, membership) in memberships {
            match membership.voters().count() {
                0 => return Err(RestoreError::NoVoters),
                count if VOTERS_MAX < count => return Err(RestoreError::TooManyVoters { count }),
                _ => {}
            }
            let is_first_settled = before.is_some() || at.index <= settled;
            let is_in_order = before < Some(at.index) && at.index <= last.index;
            if !membership.is_sound() || !is_first_settled || !is_in_order {
                return Err(RestoreError::MembershipImpossible { at: *at });
            }
            before = Some(at.index);
        }
        Ok(())
    }
}

/// The reason a node cannot start from its recovered state.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RestoreError {
    /// The configuration is invalid.
    Config(ConfigError),
    /// The state machine is ahead of the log, so acknowledged entries have been lost.
    AppliedBeyondLog {
        /// The state machine's applied index.
        applied: Index,
        /// The last log entry.
        last: EntryId,
    },
    /// There is a gap between the applied index and the start of the log, and no peer can supply a
    /// snapshot.
    LogStartsAfterApplied {
        /// The state machine's applied index.
        applied: Index,
        /// The last compacted entry.
        log_start: EntryId,
    },
    /// The persisted commit index is beyond the end of the log.
    CommitBeyondLog {
        /// The persisted commit index.
        commit: Index,
        /// The last log entry.
        last: EntryId,
    },
    /// The terms in the log are not in ascending order, or one exceeds the persisted term.
    TermsOutOfOrder {
        /// The offending entry.
        at: EntryId,
    },
    /// The membership is missing or has no voters.
    NoVoters,
    /// The membership exceeds the limit of seven voters.
    TooManyVoters {
        /// The number of voters.
        count: usize,
    },
    /// Acknowledged entries are corrupt, and this node has never had a peer to recover them from.
    #[doc(alias("corrupt", "corruption"))]
    DamagedAlone {
        /// The corrupted range.
        damaged: RangeInclusive<Index>,
    },
    /// A membership is malformed or inconsistent with the log.
    MembershipImpossible {
        /// The entry that contains the membership.
        at: EntryId,
    },
}

impl fmt::Display for RestoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Config(error) => write!(f, "{error}"),
            Self::AppliedBeyondLog { applied, last } => write!(
                f,
                "the state machine has applied index {applied}, but the log ends at {last}: \
                 acknowledged entries are missing from the log"
            ),
            Self::LogStartsAfterApplied { applied, log_start } => write!(
                f,
                "the log starts after {log_start}, but the state machine has applied only index \
                 {applied}: the entries in between are missing, and no peer has them"
            ),
            Self::CommitBeyondLog { commit, last } => write!(
                f,
                "index {commit} was recorded as committed, but the log ends at {last}: \
                 acknowledged entries are missing from the log"
            ),
            Self::TermsOutOfOrder { at } => {
                write!(f, "the log is corrupt: terms are out of order at entry {at}")
            }
            Self::NoVoters => f.write_str("the membership has no voters"),
            Self::TooManyVoters { count } => {
                write!(f, "the membership has {count} voters; at most 7 are supported")
            }
            Self::DamagedAlone { damaged } => write!(
                f,
                "log entries {} to {} are corrupt, and this node has never had a peer to recover \
                 them from; restore a backup, or rebuild the cluster from this node and accept the \
                 loss",
                damaged.start(),
                damaged.end(),
            ),
            Self::MembershipImpossible { at } => {
                write!(f, "the membership at entry {at} is malformed or inconsistent with the log")
            }
        }
    }
}

impl std::error::Error for RestoreError {}
