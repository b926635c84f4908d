//! Tries a migration on one node while it waits for other members, so that a failure is known before they
//! are upgraded. It decides nothing: all members still try the migration together.

use kontiki_raft::{Index, NodeId, Timestamp};

use super::retries::{Retries, Retry};
use crate::db::{
    MigrationFailure,
    control::record::{Switch, Verdict},
};

#[derive(Debug, Default)]
pub(super) enum EarlyTrial {
    #[default]
    Due,
    /// Only the state machine can run it, so it waits for an entry.
    Requested {
        since: Timestamp,
        target: Switch,
    },
    /// It can no longer be withdrawn, because its verdict would count for the round.
    Running {
        since: Timestamp,
        version: u32,
    },
    Ended {
        since: Timestamp,
        version: u32,
        verdict: Verdict,
    },
    Failed(Retry),
    /// On this member or another one.
    Passed,
    /// All members have tried the migration, which says more.
    Superseded,
}

impl EarlyTrial {
    pub(super) fn retry(&self) -> Option<Retry> {
        if let Self::Failed(retry) = self { Some(*retry) } else { None }
    }

    pub(super) fn target(&self) -> Option<Switch> {
        if let Self::Requested { target, .. } = self { Some(*target) } else { None }
    }

    pub(super) fn is_due(&self, now: Timestamp, retries: &Retries) -> bool {
        matches!(self, Self::Due) || self.retry().is_some_and(|retry| retries.due_at(retry) <= now)
    }

    /// Returns the migration to try, if one is requested.
    pub(super) fn begin(&mut self) -> Option<Switch> {
        let Self::Requested { since, target } = *self else { return None };
        *self = Self::Running { since, version: target.version };
        Some(target)
    }

    /// Returns `verdict` if it belongs to another trial.
    pub(super) fn on_tried(&mut self, verdict: Verdict) -> Option<Verdict> {
        let Self::Running { since, version } = *self else { return Some(verdict) };
        *self = Self::Ended { since, version, verdict };
        None
    }

    /// Moves the result of a trial that has just ended to `failure`.
    pub(super) fn conclude(
        &mut self,
        me: NodeId,
        now: Timestamp,
        retries: &mut Retries,
        failure: &mut Option<MigrationFailure>,
    ) {
        let Self::Ended { since, version, verdict } = self else { return };
        let reason = verdict.failure.take();
        *failure =
            reason.map(|reason| MigrationFailure { version: *version, node: Some(me), reason });
        *self = match failure {
            Some(_) => {
                Self::Failed(retries.on_failure(now, now - *since, 0, Some(Index(verdict.at))))
            }
            None => Self::Passed,
        };
    }
}
