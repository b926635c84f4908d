//! The initial feature level of a new or restored cluster.
//!
//! The level normally rises only after all members have reported theirs. A new cluster cannot wait
//! for that, because a founder may never start. A quorum of founders therefore records
//! [`features::FOUNDING_LEVEL`], or the lowest level that any member has reported.
//!
//! The genesis membership cannot hold the level, because it must equal that of older founders.
//! Instead, a cluster is recognized as new by having no member records, and the level is written
//! together with the first records. An older founder may write them first, without a level. A server
//! that has applied every entry since then can still decide, because it has missed no report.
//!
//! A founder whose `--feature-level-max` is below the recorded level exits if it starts late. To
//! bootstrap at a lower level, every founder therefore needs that flag. At level 3, the first login
//! after a restore advances the revision, because it stores a new signing key.

use super::{Inner, Member, MemberRegistry};
use crate::config::features;

/// What this process has observed of the cluster's creation.
#[derive(Debug)]
pub(super) struct Founding {
    /// A membership without records was applied, and no entry has been skipped since.
    is_observed: bool,
    /// The highest level that a quorum may choose.
    level_max: u64,
}

/// Which founders have reported their feature level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FounderReports {
    Minority,
    Quorum,
    /// More reports would not change the initial level.
    Complete,
}

impl Founding {
    pub(super) fn new() -> Self {
        Self { is_observed: false, level_max: features::FOUNDING_LEVEL }
    }

    pub(super) fn on_membership(&mut self, members: &[Member]) {
        self.is_observed |= has_no_records(members);
    }

    pub(super) fn on_report(&mut self, level: u64) {
        self.level_max = self.level_max.min(level.max(1));
    }
}

fn has_no_records(members: &[Member]) -> bool {
    members.iter().all(|member| !member.is_recorded)
}

impl Inner {
    fn is_founding(&self, members: &[Member]) -> bool {
        let is_undecided =
            |member: &Member| member.cluster_level.level == 0 && member.downgrade_target.is_empty();
        self.founding.is_observed
            && members.iter().all(is_undecided)
            && (1 < self.founding.level_max || has_no_records(members))
    }

    /// Returns the level to record without waiting for all of `members`, if the cluster is new.
    pub(super) fn founding_level(&self, members: &[Member]) -> Option<u64> {
        let level = self.founding.level_max;
        let voters = || members.iter().filter(|member| !member.is_learner);
        let reported = voters().filter(|voter| self.levels.known_by(voter.node).is_some()).count();
        // No report can be lower than 1.
        let is_decided = voters().count() < 2 * reported || level == 1;
        (self.is_founding(members) && is_decided).then_some(level)
    }
}

impl MemberRegistry {
    /// Lets a quorum of founders choose the level that continuous backup needs. Otherwise nothing
    /// would be uploaded while a founder is missing. Call it before [`limit_level`](Self::limit_level).
    pub(crate) fn found_with_archive(&self) {
        self.inner_mut().founding.level_max = features::ARCHIVE;
    }

    /// Whether the cluster is new and its initial level is not recorded yet.
    pub(crate) fn is_founding(&self) -> bool {
        let inner = self.inner();
        inner.is_founding(&inner.members)
    }

    /// Returns the progress towards the initial level.
    pub(crate) fn founder_reports(&self) -> FounderReports {
        let inner = self.inner();
        let all_reported = inner.levels.due(inner.members.iter().map(|it| it.node)).is_some();
        match inner.founding_level(&inner.members) {
            _ if all_reported || !inner.is_founding(&inner.members) => FounderReports::Complete,
            Some(1) => FounderReports::Complete,
            Some(_) => FounderReports::Quorum,
            None => FounderReports::Minority,
        }
    }

    /// Notes that a snapshot has skipped entries, which may have reported a lower level.
    pub(crate) fn on_snapshot_restored(&self) {
        self.inner_mut().founding.is_observed = false;
    }
}

#[cfg(test)]
mod tests {
    use kontiki::{Change, Membership, NodeId};

    use super::*;
    use crate::{
        config::features::{FOUNDING_LEVEL, LEVEL},
        state::members::{
            MemberInfo,
            tests::{AT, apply_announcement, change, member},
        },
    };

    /// The first of three founders.
    struct Founder {
        registry: MemberRegistry,
        membership: Membership,
    }

    impl Founder {
        fn new(level_max: u64) -> Self {
            let voters = (1..).map(NodeId).zip(["a:2380", "b:2380", "c:2380"]);
            Self::start(Membership::of_voters(voters), level_max)
        }

        fn start(membership: Membership, level_max: u64) -> Self {
            let registry = MemberRegistry::new(&["a", "b", "c"].map(member), "t", "a", true);
            registry.limit_level(level_max);
            registry.follow(AT, &membership);
            Self { registry, membership }
        }

        /// An older version has written the first records.
        fn without_level() -> Self {
            let mut founder = Self::new(LEVEL);
            founder.apply(founder.registry.unrecorded(&founder.registry.members()));
            founder
        }

        fn apply(&mut self, changes: Vec<Change>) {
            change(&mut self.membership, changes);
            self.registry.follow(AT, &self.membership);
        }

        /// Applies reports of the first members, and returns the resulting cluster level.
        fn report(&mut self, levels: &[u64]) -> u64 {
            let members = self.registry.members();
            for (member, level) in members.iter().zip(levels) {
                apply_announcement(&self.registry, member.id, MemberInfo::default(), *level);
            }
            self.apply(self.registry.unpublished(&members));
            self.registry.levels().0
        }
    }

    #[test]
    fn a_quorum_chooses_a_level_that_the_previous_release_supports() {
        for mut founder in [Founder::new(LEVEL), Founder::without_level()] {
            assert_eq!(founder.report(&[LEVEL]), 1);
            assert_eq!(founder.registry.founder_reports(), FounderReports::Minority);
            assert_eq!(founder.report(&[LEVEL; 2]), FOUNDING_LEVEL);
            assert!(!founder.registry.is_founding());
            assert_eq!(founder.report(&[LEVEL, LEVEL, FOUNDING_LEVEL]), FOUNDING_LEVEL);
            assert_eq!(founder.report(&[LEVEL; 3]), LEVEL);
        }
    }

    #[test]
    fn a_lower_limit_holds_until_all_members_lift_it() {
        for limit in [1, 2] {
            assert_eq!(Founder::new(limit).report(&[LEVEL; 2]), limit);
            let mut founder = Founder::new(LEVEL);
            assert_eq!(founder.report(&[LEVEL, limit]), limit);
            assert_eq!(founder.report(&[LEVEL; 2]), limit);
            assert_eq!(founder.report(&[LEVEL; 3]), LEVEL);
        }
    }

    #[test]
    fn an_existing_cluster_waits_for_all_members() {
        let restarted = Founder::start(Founder::without_level().membership, LEVEL);
        let mut replayed = Founder::without_level();
        replayed.report(&[0, 0]);
        let from_snapshot = Founder::without_level();
        from_snapshot.registry.on_snapshot_restored();
        for mut founder in [restarted, replayed, from_snapshot] {
            assert!(!founder.registry.is_founding());
            assert_eq!(founder.report(&[LEVEL; 2]), 1);
            assert_eq!(founder.report(&[LEVEL; 3]), LEVEL);
        }
    }
}
