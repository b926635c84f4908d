//! Marks the errors of a state machine that a snapshot from a peer can repair.

use std::io;

use crate::Fault;

/// After this error, a node waits for a snapshot instead of stopping.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(crate) struct StateLost(pub(crate) io::Error);

impl StateLost {
    pub(crate) fn of(error: &io::Error) -> Option<&Self> {
        error.get_ref()?.downcast_ref()
    }

    pub(crate) fn is_cause_of(fault: &Fault) -> bool {
        let (Fault::Machine { source, .. } | Fault::Restore { source, .. }) = fault else {
            return false;
        };
        Self::of(source).is_some()
    }
}
