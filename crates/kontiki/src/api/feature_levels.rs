//! Feature level negotiation for rolling upgrades.
//!
//! ```text
//!                        question           every member has answered: the level may rise
//!   n1  new  ───────────────┼──────────── 2 ─┼──►
//!   n2  new  ───────────────┼─────── 2 ──────┼──►
//!   n3  old ── stops   new ─┘ 2 ── 2 ────────┼──►
//! ```
//!
//! A starting member queries the supported levels of all members through the log. A statement
//! counts only if its sender had applied the latest query. The level therefore rises only after a
//! moment at which every member supported it. Until then, any member can be downgraded without
//! coordination: the older version either issues a new query or does not respond.

use std::{collections::BTreeMap, fmt};

use kontiki_raft::{Index, NodeId};

/// The level of the first version, and of members that report no level.
const FIRST: u64 = 1;

/// Tracks the cluster's feature level during rolling upgrades.
///
/// Assign a level to each version of your command set. Nodes report the highest level they support,
/// and you propose a command only if the cluster's [`level`](Self::level) allows it. The level
/// never decreases. It rises only after a moment at which all members supported the new level, so a
/// member that was stopped for a downgrade blocks the increase.
///
/// This type performs no I/O and belongs in your state machine. `docs/library/upgrades.md` shows
/// how to replicate the reports and store the level.
#[doc(alias = "cluster_version")]
#[derive(Clone, Debug)]
pub struct FeatureLevels {
    known: u64,
    level: u64,
    members: Vec<NodeId>,
    /// Index of the latest query. Statements made before applying it do not count.
    queried_at: Index,
    statements: BTreeMap<NodeId, LevelStatement>,
}

/// A member's report of its supported level, replicated as an application command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LevelStatement {
    /// The highest level that the member supports. Versions that predate feature levels report 0.
    pub level: u64,
    /// The index of the latest query that the member had applied.
    pub answers: Index,
    /// Whether this report also queries the other members. Set it in the first report after a
    /// process starts or restores a snapshot.
    pub is_question: bool,
}

impl LevelStatement {
    /// Creates a statement from the fields of a decoded command.
    #[must_use]
    pub const fn new(level: u64, answers: Index, is_question: bool) -> Self {
        Self { level, answers, is_question }
    }
}

/// The error returned when an operation requires a higher feature level than the cluster has.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub struct FeatureLevelTooLow {
    /// The required level.
    pub needed: u64,
    /// The cluster's current level.
    pub level: u64,
    /// The members that block the required level, with the levels they reported. `None` means that
    /// the member has not reported yet.
    pub lagging: Vec<(NodeId, Option<u64>)>,
}

impl fmt::Display for FeatureLevelTooLow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { needed, level, lagging } = self;
        write!(f, "feature level {needed} is required, but the cluster is at level {level}")?;
        for (at, (id, known)) in lagging.iter().enumerate() {
            f.write_str(if at == 0 { ": " } else { ", " })?;
            match known {
                Some(known) => write!(f, "{id} supports level {known}")?,
                None => write!(f, "{id} has not reported its level")?,
            }
        }
        Ok(())
    }
}

impl FeatureLevels {
    /// Creates a tracker for a program that supports levels up to `known`.
    #[must_use]
    pub fn new(known: u64) -> Self {
        Self {
            known: known.max(FIRST),
            level: FIRST,
            members: Vec::new(),
            queried_at: Index::ZERO,
            statements: BTreeMap::new(),
        }
    }

    /// Returns the highest level that this program supports.
    #[doc(alias = "supported")]
    #[must_use]
    pub const fn known(&self) -> u64 {
        self.known
    }

    /// Returns the cluster's level. If it exceeds [`known`](Self::known), the node must stop before
    /// applying further entries.
    #[must_use]
    pub const fn level(&self) -> u64 {
        self.level
    }

    /// Records the membership at entry `at` and the level stored with it. Call this from
    /// [`StateMachine::membership_changed`](crate::StateMachine::membership_changed).
    #[doc(alias = "on_membership")]
    pub fn follow(&mut self, at: Index, members: impl IntoIterator<Item = NodeId>, level: u64) {
        self.level = self.level.max(level);
        let members: Vec<NodeId> = members.into_iter().collect();
        // Removing a lagging member may unblock a higher level. The remaining members may have been
        // downgraded meanwhile, so they must report again.
        if self.level < self.known && members != self.members {
            self.queried_at = self.queried_at.max(at);
        }
        self.statements.retain(|id, _| members.contains(id));
        self.members = members;
    }

    /// Records a member's statement from the entry at index `at`.
    #[doc(alias("on_statement", "record"))]
    pub fn hear(&mut self, at: Index, from: NodeId, statement: LevelStatement) {
        if statement.is_question {
            self.queried_at = self.queried_at.max(at);
        }
        if self.members.contains(&from) {
            let level = statement.level.max(FIRST);
            self.statements.insert(from, LevelStatement { level, ..statement });
        }
    }

    /// Returns this node's statement. Create it immediately before proposing it.
    #[must_use]
    pub const fn statement(&self, is_question: bool) -> LevelStatement {
        LevelStatement { level: self.known, answers: self.queried_at, is_question }
    }

    /// Returns whether this node, `me`, has yet to respond to the latest query.
    #[must_use]
    pub fn owes_answer(&self, me: NodeId) -> bool {
        self.members.contains(&me) && self.reported_level(me).is_none()
    }

    /// Returns the level that a member last reported.
    #[must_use]
    pub fn known_by(&self, id: NodeId) -> Option<u64> {
        self.statements.get(&id).map(|statement| statement.level)
    }

    /// Returns the level that the cluster can move to, if it is higher than the current one.
    /// `members` must list the membership that will store the new level.
    #[doc(alias = "next_level")]
    #[must_use]
    pub fn due(&self, members: impl IntoIterator<Item = NodeId>) -> Option<u64> {
        if !members.into_iter().eq(self.members.iter().copied()) {
            return None; // this node has not applied that membership yet
        }
        self.due_without(&[])
    }

    /// Like [`due`](Self::due) for the current members, but does not wait for those in `skipped`.
    pub(crate) fn due_without(&self, skipped: &[NodeId]) -> Option<u64> {
        let awaited = self.members.iter().filter(|id| !skipped.contains(id));
        let levels: Option<Vec<u64>> = awaited.map(|&id| self.reported_level(id)).collect();
        let lowest = levels?.into_iter().min()?.min(self.known);
        (self.level < lowest).then_some(lowest)
    }

    /// Checks that the cluster's level is at least `needed`.
    ///
    /// # Errors
    ///
    /// If the level is too low, the error lists the members that block the increase.
    pub fn require(&self, needed: u64) -> Result<(), FeatureLevelTooLow> {
        if needed <= self.level {
            return Ok(());
        }
        let members = self.members.iter().map(|&id| (id, self.known_by(id)));
        let lagging = members.filter(|(_, known)| known.is_none_or(|known| known < needed));
        Err(FeatureLevelTooLow { needed, level: self.level, lagging: lagging.collect() })
    }

    /// Returns a member's supported level if it has responded to the latest query.
    fn reported_level(&self, id: NodeId) -> Option<u64> {
        let statement = self.statements.get(&id)?;
        (self.queried_at <= statement.answers).then_some(statement.level)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    /// The log as one member applies it.
    struct Log(FeatureLevels, u64);

    impl Log {
        fn new(known: u64) -> Self {
            let mut levels = FeatureLevels::new(known);
            levels.follow(Index(1), MEMBERS, 0);
            Self(levels, 1)
        }

        fn reports(&mut self, from: u64, level: u64, answers: u64, is_question: bool) -> u64 {
            self.1 += 1;
            let statement = LevelStatement::new(level, Index(answers), is_question);
            self.0.hear(Index(self.1), NodeId(from), statement);
            self.1
        }

        /// Simulates a process start: the member issues a query, and the running members respond.
        fn starts(&mut self, id: u64, level: u64, others: &[(u64, u64)]) {
            let asked = self.reports(id, level, 0, true);
            for &(id, level) in [(id, level)].iter().chain(others) {
                self.reports(id, level, asked, false);
            }
        }

        fn due(&self) -> Option<u64> {
            self.0.due(MEMBERS)
        }
    }

    #[test]
    fn level_rises_when_the_last_member_supports_it() {
        let mut log = Log::new(2);
        log.starts(1, 2, &[(2, 0), (3, 0)]);
        log.starts(2, 2, &[(1, 2), (3, 0)]);
        assert_eq!(log.due(), None);
        let refused = log.0.require(2).unwrap_err();
        let text =
            "feature level 2 is required, but the cluster is at level 1: n3 supports level 1";
        assert_eq!(refused.to_string(), text);
        log.starts(3, 3, &[(1, 2), (2, 2)]);
        assert_eq!(log.due(), Some(2));
        log.0.follow(Index(50), MEMBERS, 2);
        assert_eq!((log.due(), log.0.level(), log.0.require(2)), (None, 2, Ok(())));
    }

    /// An upgraded member is stopped for a downgrade while the other members are upgraded.
    #[test]
    fn a_stopped_member_blocks_the_level_increase() {
        let mut log = Log::new(2);
        log.starts(3, 2, &[(1, 0), (2, 0)]);
        log.starts(1, 2, &[(2, 0)]);
        log.starts(2, 2, &[(1, 2)]);
        assert_eq!(log.due(), None);
        log.starts(3, 0, &[(1, 2), (2, 2)]);
        assert_eq!(log.due(), None);
        log.starts(3, 2, &[(1, 2), (2, 2)]);
        assert_eq!(log.due(), Some(2));
    }

    /// A statement proposed by a process that has since exited may be committed late.
    #[test]
    fn level_reports_from_before_the_query_are_ignored() {
        let mut log = Log::new(2);
        log.starts(2, 2, &[(1, 2)]);
        log.reports(3, 2, 1, true);
        log.reports(3, 2, 1, false);
        assert_eq!(log.due(), None);
        assert!(log.0.owes_answer(NodeId(1)));
    }

    #[test]
    fn removing_a_member_requires_new_level_reports() {
        let mut log = Log::new(2);
        log.starts(1, 2, &[(2, 2), (3, 0)]);
        let rest = [NodeId(1), NodeId(2)];
        assert_eq!(log.0.due(rest), None, "the change is not applied locally");
        log.0.follow(Index(20), rest, 0);
        assert_eq!(log.0.due(rest), None);
        assert!(log.0.owes_answer(NodeId(1)));
        log.reports(1, 2, 20, false);
        log.reports(2, 2, 20, false);
        assert_eq!(log.0.due(rest), Some(2));
    }

    #[test]
    fn replaying_an_old_membership_does_not_lower_the_level() {
        let mut levels = FeatureLevels::new(1);
        levels.follow(Index(0), MEMBERS, 2);
        levels.follow(Index(3), MEMBERS, 0);
        assert!(levels.known() < levels.level());
    }
}
