//! Tracks the cluster's [feature level](features).

use kontiki::{FeatureLevels, NodeId, state::LevelStatement};

use super::{Inner, Member, MemberRegistry, data_nodes};
use crate::{
    config::features::{self, Outgrown},
    status::{self, Failure},
};

/// The cluster's feature level, as stored in each record.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ClusterLevel {
    /// See [`FeatureLevels`]. 0 means that none is recorded, and counts as 1.
    pub(crate) level: u64,
    /// The version of the server that raised the level, for upgrade advice.
    pub(crate) version: String,
}

impl Inner {
    /// Returns the level to record for `members`, if it is higher than theirs.
    ///
    /// Every member supports the lowest level, so neither a silent member nor an enabled downgrade
    /// holds it back.
    pub(super) fn next_level(&self, members: &[Member]) -> Option<u64> {
        let is_held = members.iter().any(|member| !member.downgrade_target.is_empty());
        let agreed = self.levels.due(data_nodes(members)).filter(|_| !is_held);
        let lowest = self.pinned_members().next().is_none().then_some(features::LEVEL_MIN);
        let is_higher =
            |level: &u64| members.iter().all(|member| member.cluster_level.level < *level);
        agreed.max(lowest).filter(is_higher)
    }

    /// The members of 0.1.5 that run with a lower `--feature-level-max` than the lowest level. They
    /// apply all commands of that level, but would exit if the level were recorded.
    fn pinned_members(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| {
            self.levels.known_by(member.node).is_some_and(|level| level < features::LEVEL_MIN)
                && self.announced.get(&member.id).is_some_and(|info| self.started_after < info.at)
        })
    }
}

impl MemberRegistry {
    /// Returns the feature level part of this server's announcement.
    pub(crate) fn level_statement(&self, is_question: bool) -> LevelStatement {
        self.inner().levels.statement(is_question)
    }

    /// Caps the feature level that this server supports.
    pub(crate) fn limit_level(&self, level_max: u64) {
        self.inner_mut().levels = FeatureLevels::new(features::LEVEL.min(level_max));
    }

    /// Returns the cluster's level and the level that each member has reported.
    pub(crate) fn levels(&self) -> (u64, Vec<(Member, Option<u64>)>) {
        let inner = self.inner();
        let known = inner.members.iter().map(|m| (m.clone(), inner.levels.known_by(m.node)));
        (inner.levels.level(), known.collect())
    }

    /// Returns the running members whose `--feature-level-max` keeps the lowest level from being
    /// recorded.
    pub(crate) fn pinned_nodes(&self) -> Vec<NodeId> {
        let inner = self.inner();
        let is_held = inner.levels.level() < features::LEVEL_MIN;
        inner.pinned_members().filter(|_| is_held).map(|member| member.node).collect()
    }

    /// Whether an existing cluster is below the lowest level, and a member has yet to report its own.
    pub(crate) fn awaits_reports(&self) -> bool {
        let inner = self.inner();
        inner.levels.level() < features::LEVEL_MIN
            && inner.members.iter().any(|member| member.is_recorded)
            && inner.levels.due(data_nodes(&inner.members)).is_none()
    }

    /// Returns whether the cluster has reached `level`.
    pub(crate) fn has_level(&self, level: u64) -> bool {
        level <= self.inner().levels.level()
    }

    /// Fails if the cluster has not reached `level`. The error names the lagging members.
    pub(crate) fn require(&self, level: u64) -> Result<(), Failure> {
        let Err(too_low) = self.inner().levels.require(level) else { return Ok(()) };
        let lagging = too_low.lagging.iter().map(|(node, known)| match known {
            Some(known) => format!("{} supports level {known}", self.name_of(*node)),
            None => format!("{} has not reported its level", self.name_of(*node)),
        });
        Err(status::level_too_low(level, too_low.level, &lagging.collect::<Vec<_>>()).into())
    }

    /// Returns an error if the cluster's level exceeds what this server supports.
    pub(crate) fn outgrown(&self) -> Option<Outgrown> {
        let inner = self.inner();
        let (known, ClusterLevel { level, version }) = (inner.levels.known(), &inner.cluster_level);
        (known < *level).then(|| Outgrown { known, level: *level, version: version.clone() })
    }

    /// Returns the target version of an enabled downgrade, or an empty string.
    pub(crate) fn downgrade_target(&self) -> String {
        let inner = self.inner();
        let mut targets = inner.members.iter().map(|member| &member.downgrade_target);
        targets.find(|target| !target.is_empty()).cloned().unwrap_or_default()
    }
}
