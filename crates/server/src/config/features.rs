//! The feature level: the features that all servers of a cluster support.
//!
//! A command, log field, size limit or `apply` rule that the previous version does not support is
//! assigned the next level here. It is used only once
//! [`MemberRegistry::require`](crate::state::members::MemberRegistry::require) allows it.
//! [`kontiki::FeatureLevels`] decides when the level rises, and the member records store it.
//!
//! | level | features |
//! | --- | --- |
//! | 6 | everything that version 0.1.5 supports |
//! | 7 | recycled log segments |

use super::ConfigError;

/// The level that every member supports. Its features are used whichever level is recorded.
pub(crate) const LEVEL_MIN: u64 = 6;

/// The highest level that this version supports.
pub(crate) const LEVEL: u64 = 7;

/// The level from which a member overwrites purged log segments.
pub(crate) const LOG_RECYCLING: u64 = 7;

/// The highest level that the previous release supports.
pub(crate) const PREVIOUS_LEVEL: u64 = 6;

/// Validates `--feature-level-max`.
pub(crate) fn check_limit(level_max: Option<u64>) -> Result<(), ConfigError> {
    let Some(level) = level_max.filter(|level| *level < LEVEL_MIN) else { return Ok(()) };
    let why = format!(
        "this release cannot run at level {level}, because its lowest level is {LEVEL_MIN}; before \
         you upgrade, restart every member with 0.1.5 and without this flag"
    );
    Err(ConfigError::new("feature-level-max", why))
}

/// The cluster's feature level is higher than this server supports.
#[doc(alias = "UnsupportedFeatureLevel")]
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster is at feature level {level}, but this server is limited to level {known}, and \
     the level cannot be lowered; run kontiki {version} or newer, without a lower \
     --feature-level-max"
)]
pub struct Outgrown {
    /// The highest level that this server supports, or its configured limit.
    pub(crate) known: u64,
    pub(crate) level: u64,
    pub(crate) version: String,
}
