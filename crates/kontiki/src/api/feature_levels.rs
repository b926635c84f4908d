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

/// The feature level of a cluster: the lowest that its members know.
///
/// A state machine whose commands change from version to version counts its versions: a node says
/// what it knows, and a command that is newer than the cluster's [`level`](Self::level) is not
/// proposed. The level only rises, once all members know the next one and none of them can be one
/// that was stopped to go back.
///
/// It is a value without I/O that belongs to the state machine. See `docs/library.md` for how the
/// statements travel and where the level is kept.
#[derive(Clone, Debug)]
pub struct FeatureLevels {
    known: u64,
    level: u64,
    members: Vec<NodeId>,
    /// Index of the latest query. Statements made before applying it do not count.
    asked_at: Index,
    said: BTreeMap<NodeId, LevelStatement>,
}

/// What a member says of itself, in a command of its own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LevelStatement {
    /// The highest level that it knows. 0 is said by versions from before there were levels.
    pub level: u64,
    /// The newest question that it had applied.
    pub answers: Index,
    /// It asks all others to say the same: the first thing that a process says, and the first
    /// after a snapshot.
    pub is_question: bool,
}

impl LevelStatement {
    /// A statement as it was read from a command.
    #[must_use]
    pub const fn new(level: u64, answers: Index, is_question: bool) -> Self {
        Self { level, answers, is_question }
    }
}

/// Something is not used yet, for not all members know it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub struct FeatureLevelTooLow {
    /// What is needed.
    pub needed: u64,
    /// What the cluster has.
    pub level: u64,
    /// The members that do not know it, and what they have said that they know. `None`: nothing
    /// yet.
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
    /// Of a program that knows everything up to the level `known`.
    #[must_use]
    pub fn new(known: u64) -> Self {
        Self {
            known: known.max(FIRST),
            level: FIRST,
            members: Vec::new(),
            asked_at: Index::ZERO,
            said: BTreeMap::new(),
        }
    }

    /// What this program knows.
    #[must_use]
    pub const fn known(&self) -> u64 {
        self.known
    }

    /// What the cluster uses. If that is more than this program [knows](Self::known) it must stop
    /// before it applies anything else.
    #[must_use]
    pub const fn level(&self) -> u64 {
        self.level
    }

    /// These are the members since the entry `at`, and what is kept with them says this level. To
    /// be called from [`StateMachine::membership_changed`](crate::StateMachine::membership_changed).
    pub fn follow(&mut self, at: Index, members: impl IntoIterator<Item = NodeId>, level: u64) {
        self.level = self.level.max(level);
        let members: Vec<NodeId> = members.into_iter().collect();
        // Removing a lagging member may unblock a higher level. The remaining members may have been
        // downgraded meanwhile, so they must report again.
        if self.level < self.known && members != self.members {
            self.asked_at = self.asked_at.max(at);
        }
        self.said.retain(|id, _| members.contains(id));
        self.members = members;
    }

    /// A member has said this, in the entry `at`.
    pub fn hear(&mut self, at: Index, from: NodeId, statement: LevelStatement) {
        if statement.is_question {
            self.asked_at = self.asked_at.max(at);
        }
        if self.members.contains(&from) {
            let level = statement.level.max(FIRST);
            self.said.insert(from, LevelStatement { level, ..statement });
        }
    }

    /// What this node is to say. Made when it is proposed, not earlier.
    #[must_use]
    pub const fn statement(&self, is_question: bool) -> LevelStatement {
        LevelStatement { level: self.known, answers: self.asked_at, is_question }
    }

    /// Whether `me`, this node, has something to say: it has not answered the newest question.
    #[must_use]
    pub fn owes_answer(&self, me: NodeId) -> bool {
        self.members.contains(&me) && self.answer_of(me).is_none()
    }

    /// What a member has said last that it knows.
    #[must_use]
    pub fn known_by(&self, id: NodeId) -> Option<u64> {
        self.said.get(&id).map(|statement| statement.level)
    }

    /// The level to which the cluster can rise now, if that is more than it has. `members` are
    /// those of the membership that is changed by it.
    #[must_use]
    pub fn due(&self, members: impl IntoIterator<Item = NodeId>) -> Option<u64> {
        if !members.into_iter().eq(self.members.iter().copied()) {
            return None; // this node has not applied that membership yet
        }
        let levels: Option<Vec<u64>> = self.members.iter().map(|&id| self.answer_of(id)).collect();
        let lowest = levels?.into_iter().min()?.min(self.known);
        (self.level < lowest).then_some(lowest)
    }

    /// Whether something may be used that is known from this level on.
    ///
    /// # Errors
    ///
    /// When the cluster has not reached it: who keeps it back.
    pub fn require(&self, needed: u64) -> Result<(), FeatureLevelTooLow> {
        if needed <= self.level {
            return Ok(());
        }
        let members = self.members.iter().map(|&id| (id, self.known_by(id)));
        let lagging = members.filter(|(_, known)| known.is_none_or(|known| known < needed));
        Err(FeatureLevelTooLow { needed, level: self.level, lagging: lagging.collect() })
    }

    /// Returns a member's supported level if it has responded to the latest query.
    fn answer_of(&self, id: NodeId) -> Option<u64> {
        let said = self.said.get(&id)?;
        (self.asked_at <= said.answers).then_some(said.level)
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

        fn says(&mut self, from: u64, level: u64, answers: u64, is_question: bool) -> u64 {
            self.1 += 1;
            let statement = LevelStatement::new(level, Index(answers), is_question);
            self.0.hear(Index(self.1), NodeId(from), statement);
            self.1
        }

        /// A process starts: it asks, and those who run answer.
        fn starts(&mut self, id: u64, level: u64, others: &[(u64, u64)]) {
            let asked = self.says(id, level, 0, true);
            for &(id, level) in [(id, level)].iter().chain(others) {
                self.says(id, level, asked, false);
            }
        }

        fn due(&self) -> Option<u64> {
            self.0.due(MEMBERS)
        }
    }

    #[test]
    fn the_level_rises_when_the_last_member_knows_it() {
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

    /// It was new, and is stopped to go back, while the others become new.
    #[test]
    fn a_member_that_is_down_keeps_the_level() {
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

    /// What was proposed by a process that is gone may come into the log late.
    #[test]
    fn what_was_said_before_the_question_is_no_answer() {
        let mut log = Log::new(2);
        log.starts(2, 2, &[(1, 2)]);
        log.says(3, 2, 1, true);
        log.says(3, 2, 1, false);
        assert_eq!(log.due(), None);
        assert!(log.0.owes_answer(NodeId(1)));
    }

    #[test]
    fn all_are_asked_again_when_a_member_is_removed() {
        let mut log = Log::new(2);
        log.starts(1, 2, &[(2, 2), (3, 0)]);
        let rest = [NodeId(1), NodeId(2)];
        assert_eq!(log.0.due(rest), None, "it has not been applied here");
        log.0.follow(Index(20), rest, 0);
        assert_eq!(log.0.due(rest), None);
        assert!(log.0.owes_answer(NodeId(1)));
        log.says(1, 2, 20, false);
        log.says(2, 2, 20, false);
        assert_eq!(log.0.due(rest), Some(2));
    }

    #[test]
    fn an_old_membership_that_is_applied_again_lowers_nothing() {
        let mut levels = FeatureLevels::new(1);
        levels.follow(Index(0), MEMBERS, 2);
        levels.follow(Index(3), MEMBERS, 0);
        assert!(levels.known() < levels.level());
    }
}
