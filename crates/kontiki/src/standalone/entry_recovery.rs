//! The settings with which an operator recovers from an entry that no node can apply.

use std::num::NonZeroU64;

use kontiki_raft::Index;

use super::start::{setting, variable};
use crate::{Builder, StartError, StateMachine};

/// The environment variable for [`Builder::apply_before`].
const APPLY_BEFORE: &str = "KONTIKI_APPLY_BEFORE";

impl<S: StateMachine> Builder<S> {
    /// Validates [`apply_before`](Self::apply_before), which may come from the environment.
    pub(super) fn apply_limit(&self) -> Result<Option<Index>, StartError> {
        let index = match self.apply_before {
            Some(0) => return Err(setting("`apply_before` is 0, but log indexes start at 1")),
            None if self.is_database => apply_limit_from_environment()?,
            index => index,
        };
        // A restored cluster continues at the backup's index, so the limit would block it at once.
        if index.is_some() && self.backup.is_some() {
            return Err(setting(format!(
                "cannot restore or import while `apply_before` or {APPLY_BEFORE} is set; remove \
                 that setting from every node"
            )));
        }
        Ok(index.map(Index))
    }
}

fn apply_limit_from_environment() -> Result<Option<u64>, StartError> {
    let Some(value) = variable(APPLY_BEFORE) else { return Ok(None) };
    let index = value.parse::<NonZeroU64>().map_err(|_| {
        setting(format!(
            "{APPLY_BEFORE} is {value:?}, which is not a log index; set it to a positive integer, \
             or unset it"
        ))
    })?;
    Ok(Some(index.get()))
}
