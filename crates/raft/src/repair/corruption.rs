//! The records of corrupt logs: a node's of its own, and a leader's of its followers'.
//! `readmission` describes the repair.

use std::{collections::BTreeMap, ops::RangeInclusive};

use crate::{Index, NodeId, Readmission, Recovered, RestoreError, Round, Term};

/// The corruption state of this node's log.
#[derive(Clone, Debug)]
pub(crate) struct Corruption {
    range: RangeInclusive<Index>,
    /// A random incarnation ID. A readmission addressed to an earlier incarnation is ignored.
    incarnation: u64,
    /// The state machine's applied index at startup, which may be beyond the end of the log.
    applied: Index,
    /// The term of the latest readmission, and the index that it requires.
    readmission: Option<(Term, Index)>,
    /// Whether the driver has yet to be notified, so that it can persist the corruption marker.
    is_unreported: bool,
}

impl Corruption {
    /// Creates the corruption state, deriving the incarnation ID from a random value.
    pub(crate) fn new(range: RangeInclusive<Index>, random: u64, applied: Index) -> Self {
        let incarnation = random.max(Readmission::LOST + 1);
        Self { range, incarnation, applied, readmission: None, is_unreported: false }
    }

    pub(crate) fn range(&self) -> RangeInclusive<Index> {
        self.range.clone()
    }

    /// Like [`new`](Self::new), for a loss that the driver does not know of yet.
    pub(super) fn detected(range: RangeInclusive<Index>, random: u64) -> Self {
        Self { is_unreported: true, ..Self::new(range, random, Index::ZERO) }
    }

    pub(crate) fn incarnation(&self) -> u64 {
        self.incarnation
    }

    pub(crate) fn applied(&self) -> Index {
        self.applied
    }

    /// Returns the range once, if the driver does not know it.
    pub(crate) fn take_unreported(&mut self) -> Option<RangeInclusive<Index>> {
        std::mem::take(&mut self.is_unreported).then(|| self.range())
    }

    /// Records the index that the leader of `term` requires for readmission, if it is for this incarnation.
    pub(super) fn note_readmission(&mut self, term: Term, readmission: Readmission) {
        if self.incarnation == readmission.life {
            self.readmission = Some((term, readmission.upto));
        }
    }

    /// Returns whether the log is repaired, if it durably matches that of the leader of `current` up to `matched`.
    pub(super) fn is_repaired(&self, current: Term, matched: Index) -> bool {
        // Applied entries were committed, so a correct leader's `upto` already covers them.
        self.readmission
            .is_some_and(|(term, upto)| term == current && upto.max(self.applied) <= matched)
    }
}

/// The leader's record of a follower with a corrupt log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CorruptFollower {
    pub(super) incarnation: u64,
    /// The latest round when this leader received the corruption report.
    pub(super) reported_at: Round,
    /// The leader's last index at that time. Set only if terms were skipped since the first report.
    pub(super) upto: Option<Index>,
}

impl CorruptFollower {
    /// Returns whether the term skip is complete. The follower then counts towards quorums, and
    /// only needs to catch up to be readmitted.
    pub(crate) fn is_proven(self) -> bool {
        self.upto.is_some()
    }

    pub(crate) fn readmission(self) -> Option<Readmission> {
        self.upto.map(|upto| Readmission { life: self.incarnation, upto })
    }
}

/// The followers that reported corruption to this node as the leader: the incarnation ID, and the
/// term of the first report. This outlives the term, because the repair includes an election.
#[derive(Clone, Debug, Default)]
pub(crate) struct CorruptPeers(BTreeMap<NodeId, (u64, Term)>);

impl CorruptPeers {
    /// Records a report in `term`, and returns the term of the first one from that incarnation.
    pub(super) fn first_reported(&mut self, id: NodeId, incarnation: u64, term: Term) -> Term {
        let known = self.0.get(&id).filter(|(known, _)| *known == incarnation);
        let since = known.map_or(term, |&(_, since)| since);
        self.0.insert(id, (incarnation, since));
        since
    }

    pub(super) fn retain(&mut self, is_follower: impl Fn(NodeId) -> bool) {
        self.0.retain(|&id, _| is_follower(id));
    }
}

/// Fails if the log is corrupt and no peer exists to repair it. The corrupt range may include the
/// entries that added the peers, so a node that has ever had one waits for a leader, regardless of
/// the recovered membership.
pub(crate) fn check_corruption(
    id: NodeId,
    recovered: &Recovered,
    has_had_peers: bool,
) -> Result<(), RestoreError> {
    let (Some(damaged), Some((_, membership))) = (&recovered.damaged, recovered.memberships.last())
    else {
        return Ok(());
    };
    let is_alone = membership.is_voter(id) && membership.replicas().len() == 1;
    if is_alone && !has_had_peers {
        return Err(RestoreError::DamagedAlone { damaged: damaged.clone() });
    }
    Ok(())
}
