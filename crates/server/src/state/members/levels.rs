//! Tracks the cluster's [feature level](features).

use kontiki::{FeatureLevels, LevelStatement};

use super::{Member, MemberRegistry};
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

impl MemberRegistry {
    /// Returns the feature level part of this server's announcement.
    pub(crate) fn level_statement(&self, is_question: bool) -> LevelStatement {
        self.inner().levels.statement(is_question)
    }

    /// Caps the feature level that this server supports.
    pub(crate) fn limit_level(&self, level_max: u64) {
        let mut inner = self.inner_mut();
        inner.founding.on_report(level_max);
        inner.levels = FeatureLevels::new(features::LEVEL.min(level_max));
    }

    /// Returns the cluster's level and the level that each member has reported.
    pub(crate) fn levels(&self) -> (u64, Vec<(Member, Option<u64>)>) {
        let inner = self.inner();
        let known = inner.members.iter().map(|m| (m.clone(), inner.levels.known_by(m.node)));
        (inner.levels.level(), known.collect())
    }

    /// Whether the cluster has reached a feature level.
    pub(crate) fn has_level(&self, level: u64) -> bool {
        level <= self.inner().levels.level()
    }

    /// False while a corrupted log lacks the membership, which holds the level, at the applied index.
    pub(crate) fn is_level_known(&self) -> bool {
        self.inner().applied.is_some()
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
