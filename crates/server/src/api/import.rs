//! `kontikipb.Maintenance.Import`: writes the events of another cluster with their revisions.

use std::sync::Arc;

use crate::{
    api::{access::Admitted, legacy},
    proto::kontikipb::{ImportAction, ImportRequest, ImportResponse},
    state::{
        lanes::Lane,
        machine::{command, import},
        service::Service,
    },
    status::Failure,
};

/// Performs one step of an import, and returns the resulting state.
pub(crate) async fn import(
    service: &Arc<Service>,
    call: Admitted<ImportRequest>,
) -> Result<ImportResponse, Failure> {
    let (request, mut response) = (call.message, ImportResponse::default());
    if request.action() == ImportAction::Begin {
        legacy::delete_auth_key(service, &call.permit).await?;
    }
    match request.action() {
        ImportAction::Get => {
            let read = |service: &Service, _: &dyn Fn() -> bool| Ok(import::notes(&service.store));
            response.notes = service.run_blocking(read).await?;
        }
        ImportAction::AdoptRoot => {
            call.permit.propose(service, &import::set_root_hash(request.root_hash)).await?;
        }
        ImportAction::HashHistory => {
            let revisions = (request.start_revision, request.revision);
            let hash = move |service: &Service, is_wanted: &dyn Fn() -> bool| {
                let hashed = import::hash_history(&service.store, revisions, is_wanted);
                Ok(service.report_corruption(hashed)?)
            };
            (response.history_hash, response.start_revision) =
                service.run_on(Lane::Bulk, call.share.connection_id(), hash).await?;
            call.permit.recheck(service)?;
        }
        _ if !request.events.is_empty() && service.is_over_quota() => {
            return Err(service.reject_for_quota().await);
        }
        // A stale guard is replaced, or reports that the permission was revoked.
        _ => loop {
            let command = command::import(call.permit.guard(service)?, &request);
            if service.try_propose(command).await?.is_some() {
                break;
            }
        },
    }
    response.state = Some(service.restrictions.borrow().import);
    response.accepts_follows_deletion = true;
    response.header = Some(service.header(service.store.revision()));
    Ok(response)
}
