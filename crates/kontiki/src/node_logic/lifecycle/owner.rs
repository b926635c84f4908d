//! Checks that a persistent state machine belongs to the log that it is started with.
//!
//! Its applied index cannot show that, because every log of sufficient length has that index.

use kontiki_raft::{Index, Recovered, StoreId};

use super::record::is_unused;
use crate::{StartError, StateMachine, machine::snapshots::is_no_space};

/// Rejects a state machine that has another owner than `store`, and marks one that has none. Call
/// this before recovery, which may replace the state.
///
/// # Errors
///
/// Fails if the state belongs to another data directory, or its owner cannot be read or stored.
pub fn check_owner(
    machine: &mut impl StateMachine,
    store: StoreId,
    recovered: &Recovered,
) -> Result<(), StartError> {
    let Some(applied) = machine.durable_applied() else { return Ok(()) };
    let has_data = applied != Index::ZERO;
    // The log was lost. Recovery reports that, and the state must keep the mark of that log.
    if has_data && is_unused(recovered) {
        return Ok(());
    }
    match machine.load_owner().map_err(StartError::Owner)? {
        Some(owner) if owner == store => Ok(()),
        Some(owner) if has_data => Err(StartError::ForeignState { owner, store }),
        _ => match machine.store_owner(store) {
            // A member must be able to start in order to free space. The next start retries.
            Err(error) if is_no_space(&error) && has_data => Ok(()),
            stored => stored.map_err(StartError::Owner),
        },
    }
}
