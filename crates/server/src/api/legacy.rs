//! What requests must do for a store that has its users and roles in the [`legacy`] form.

use crate::{
    api::access::Permit,
    state::{
        auth::{AuthChange, legacy},
        machine::command,
        service::Service,
    },
    status::Failure,
};

/// Empties a store that has no other key. The start of an import would count that key as data, and
/// its rule cannot change without a new feature level.
pub(super) async fn delete_auth_key(service: &Service, permit: &Permit) -> Result<(), Failure> {
    if !service.auth.has_legacy_key() || service.store.key_count() != 1 {
        return Ok(());
    }
    // From the first change on, the table is stored as records and the key is ignored.
    loop {
        let state = service.auth.state();
        if state.has_records {
            return permit.propose(service, &legacy::deletion()).await.map(drop);
        }
        permit.check(service, &state)?;
        service.try_propose(command::auth_change(&AuthChange::new(&state, &state.table))).await?;
    }
}
