//! Divergence detection.
//!
//! Each node broadcasts its [`AppliedHash`]es and compares them with those of the current members.
//! A hash reported by a quorum of voters is authoritative:
//!
//! ```text
//!   at 4096      n1 7f3a   n2 7f3a   n3 01c9      n3 has diverged and discards its state
//!   at 4096      n1 7f3a   n2 down   n3 01c9      no quorum: unresolved conflict
//! ```
//!
//! The runtime and the simulator run the comparison once per second.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_raft::{Index, Membership, NodeId};

use crate::node_logic::AppliedHash;

/// The number of hashes retained per member, for comparison with members that lag behind.
const KEPT: usize = 1024;

/// The maximum number of hashes per broadcast, covering about 250,000 entries. A node that applies
/// more per second sends only the latest ones.
const BROADCAST_MAX: usize = 256;

/// The number of turns after which the latest hash is broadcast again, in case the message was lost
/// or a member was down.
const REPEAT_CALLS: u32 = 10;

/// The number of turns that a conflict must persist before it is reported. Until then, hashes from
/// other members may resolve it.
const CONFLICT_CALLS: u32 = 5;

/// An action or result of a hash comparison.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "a driver must handle every variant")]
pub enum Finding {
    /// Hash the current state with [`ApplyJob::Hash`](crate::node_logic::ApplyJob::Hash).
    Hash,
    /// Broadcast these hashes.
    Tell(Vec<AppliedHash>),
    /// This node's state at this index differs from that of a quorum of voters.
    Diverged(Index),
}

/// Collects the members' state hashes and detects divergence.
#[doc(alias = "DivergenceDetector")]
#[derive(Clone, Debug)]
pub struct Comparison {
    id: NodeId,
    /// The reported hashes, by member (including this node) and index.
    reports: BTreeMap<NodeId, BTreeMap<Index, AppliedHash>>,
    /// The indexes with new reports since the last turn.
    updated: BTreeSet<Index>,
    /// The last index whose hash was broadcast.
    broadcast_index: Index,
    calls_since_broadcast: u32,
    /// The applied index at the last turn.
    applied: Index,
    /// The applied index at the last call of `rest_at`.
    rested_at: Index,
    /// The latest index at which this node matched a quorum.
    agreed: Index,
    conflict: Option<Conflict>,
}

/// A disagreement between members in which no hash has a quorum.
#[derive(Clone, Copy, Debug)]
struct Conflict {
    /// The latest index at which the conflict was observed.
    at: Index,
    /// The number of turns in which it was observed.
    calls: u32,
    /// Only the history hashes differed. The difference may never affect the state hash, so a later
    /// match does not resolve the conflict.
    is_hidden: bool,
}

/// The result of comparing the members' hashes at one index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    /// This node's state matches that of a quorum.
    Agreed,
    /// A quorum agrees on a hash that differs from this node's.
    Diverged,
    /// The hashes differ, and none has a quorum.
    Conflict { is_hidden: bool },
    /// There are too few reports to decide.
    Open,
}

impl Comparison {
    /// Creates an empty comparison for node `id`.
    #[must_use]
    pub fn new(id: NodeId) -> Self {
        Self {
            id,
            reports: BTreeMap::new(),
            updated: BTreeSet::new(),
            broadcast_index: Index::ZERO,
            calls_since_broadcast: 0,
            applied: Index::ZERO,
            rested_at: Index::ZERO,
            agreed: Index::ZERO,
            conflict: None,
        }
    }

    /// Records hashes from a member, which may be this node.
    #[doc(alias = "on_hashes")]
    pub fn hear(&mut self, from: NodeId, hashes: impl IntoIterator<Item = AppliedHash>) {
        let reports = self.reports.entry(from).or_default();
        for hash in hashes {
            reports.insert(hash.at, hash);
            self.updated.insert(hash.at);
        }
        let disputed = self.conflict.map(|conflict| conflict.at);
        while KEPT < reports.len()
            && let Some(oldest) = reports.keys().copied().find(|at| Some(*at) != disputed)
        {
            reports.remove(&oldest);
        }
    }

    /// Prepares for a period without new entries by dropping the hashes before `applied`. Returns
    /// whether a [`turn`](Self::turn) is needed to hash that state or to compare new reports.
    pub(crate) fn rest_at(&mut self, applied: Index) -> bool {
        let is_new = self.rested_at != applied;
        (self.rested_at, self.applied) = (applied, applied);
        let disputed = self.conflict.map(|conflict| conflict.at);
        for reports in self.reports.values_mut() {
            reports.retain(|at, _| {
                applied <= *at || self.updated.contains(at) || Some(*at) == disputed
            });
        }
        is_new || !self.updated.is_empty()
    }

    /// Returns the latest index at which this node matched a quorum.
    #[must_use]
    pub fn agreed(&self) -> Index {
        self.agreed
    }

    /// Returns an index at which members have diverged and no quorum agrees, if any.
    #[must_use]
    pub fn conflict(&self) -> Option<Index> {
        let conflict = self.conflict.filter(|conflict| CONFLICT_CALLS <= conflict.calls);
        conflict.map(|conflict| conflict.at)
    }

    /// Compares the recorded hashes. Call this once per second with the local applied index.
    #[doc(alias = "tick")]
    pub fn turn(&mut self, applied: Index, membership: &Membership) -> Vec<Finding> {
        let members = membership.replicas();
        self.reports.retain(|id, _| members.contains(id) || *id == self.id);
        let mut findings = Vec::new();
        if let Some(at) = self.compare_updated(membership) {
            findings.push(Finding::Diverged(at));
        }
        let own = self.reports.get(&self.id);
        let is_hashed = own.is_some_and(|own| own.contains_key(&applied));
        if applied == self.applied && applied != Index::ZERO && !is_hashed {
            findings.push(Finding::Hash); // all members rest here
        }
        self.applied = applied;
        findings.extend(self.next_broadcast());
        findings
    }

    /// Compares the hashes at each index with new reports. Returns the index at which this node has
    /// diverged, if any.
    fn compare_updated(&mut self, membership: &Membership) -> Option<Index> {
        let mut updated = std::mem::take(&mut self.updated);
        updated.extend(self.conflict.map(|conflict| conflict.at));
        let calls = self.conflict.map_or(0, |conflict| conflict.calls).saturating_add(1);
        for at in updated {
            match self.compare(at, membership) {
                Verdict::Diverged => return Some(at),
                Verdict::Agreed => {
                    self.agreed = self.agreed.max(at);
                    // Matching state at a later index means that the diverged node was repaired.
                    self.conflict =
                        self.conflict.filter(|old| at < old.at || (old.at != at && old.is_hidden));
                }
                Verdict::Conflict { is_hidden } => {
                    let is_hidden = is_hidden || self.conflict.is_some_and(|old| old.is_hidden);
                    self.conflict = Some(Conflict { at, calls, is_hidden });
                }
                // The node that disagreed is no longer a member.
                Verdict::Open => self.conflict = self.conflict.filter(|old| at != old.at),
            }
        }
        None
    }

    fn compare(&self, at: Index, membership: &Membership) -> Verdict {
        let reports = |id| self.reports.get(&id).and_then(|reports| reports.get(&at)).copied();
        let state = |id| reports(id).filter(|hash| hash.scheme != 0).map(|h| (h.scheme, h.state));
        let history = |id| reports(id).and_then(|hash| Some((hash.scheme, hash.history?)));
        match (self.compare_by(state, membership), self.compare_by(history, membership)) {
            (Verdict::Diverged, _) | (_, Verdict::Diverged) => Verdict::Diverged,
            (Verdict::Conflict { .. }, _) => Verdict::Conflict { is_hidden: false },
            (_, Verdict::Conflict { .. }) => Verdict::Conflict { is_hidden: true },
            (Verdict::Agreed, _) | (_, Verdict::Agreed) => Verdict::Agreed,
            (Verdict::Open, Verdict::Open) => Verdict::Open,
        }
    }

    /// Compares the members by one hash, which `value` returns together with its scheme.
    fn compare_by(
        &self,
        value: impl Fn(NodeId) -> Option<(u32, u64)>,
        membership: &Membership,
    ) -> Verdict {
        let values: BTreeSet<(u32, u64)> =
            membership.replicas().into_iter().filter_map(&value).collect();
        let own = value(self.id);
        let agreed = values.iter().find(|&&v| membership.has_quorum(|id| value(id) == Some(v)));
        match (agreed, own) {
            (Some(agreed), Some(own)) if *agreed == own => Verdict::Agreed,
            (Some(agreed), Some(own)) if agreed.0 == own.0 => Verdict::Diverged,
            (Some(_), _) => Verdict::Open,
            // The values are sorted by scheme, so comparable ones are adjacent.
            (None, _) if values.iter().zip(values.iter().skip(1)).any(|(a, b)| a.0 == b.0) => {
                Verdict::Conflict { is_hidden: false }
            }
            (None, _) => Verdict::Open,
        }
    }

    /// Returns the hashes that were not broadcast yet, or periodically the latest one again.
    fn next_broadcast(&mut self) -> Option<Finding> {
        self.calls_since_broadcast = self.calls_since_broadcast.saturating_add(1);
        let own = self.reports.get(&self.id)?;
        let newest = own.last_key_value().map(|(at, _)| *at)?;
        if newest <= self.broadcast_index && self.calls_since_broadcast < REPEAT_CALLS {
            return None;
        }
        let since = self.broadcast_index.min(Index(newest.get().saturating_sub(1)));
        let mut hashes: Vec<AppliedHash> =
            own.iter().rev().take_while(|(at, _)| since < **at).map(|(_, hash)| *hash).collect();
        hashes.truncate(BROADCAST_MAX);
        (self.broadcast_index, self.calls_since_broadcast) = (newest, 0);
        Some(Finding::Tell(hashes))
    }
}
