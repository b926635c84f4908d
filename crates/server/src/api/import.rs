//! `kontikipb.Maintenance.Import`: writes the events of another cluster with their revisions.

use std::sync::Arc;

use crate::{
    api::access::Admitted,
    config::features,
    proto::kontikipb::{ImportAction, ImportRequest, ImportResponse},
    state::{command, import, service::Service},
    status::{Failure, Refusal},
};

/// Performs one step of an import, and returns the resulting state.
pub(crate) async fn import(
    service: &Arc<Service>,
    call: Admitted<ImportRequest>,
) -> Result<ImportResponse, Failure> {
    service.wait_for_level(features::IMPORT).await?;
    let (request, mut response) = (call.message, ImportResponse::default());
    if !request.follows_deletion.is_empty() {
        service.wait_for_level(features::IMPORT_AFTER_DELETION).await?;
    }
    let quota = service.settings.limits.quota_bytes.unwrap_or(u64::MAX);
    match request.action() {
        ImportAction::Get => {
            let read = |service: &Service, _: &dyn Fn() -> bool| Ok(import::notes(&service.store));
            response.notes = service.run_blocking(read).await?;
        }
        ImportAction::AdoptRoot => {
            call.permit.propose(service, &import::set_root_hash(request.root_hash)).await?;
        }
        _ if !request.events.is_empty() && quota <= service.store.quota_usage_bytes() => {
            return Err(Refusal::NoSpace.into());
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
    response.accepts_follows_deletion = service.registry.has_level(features::IMPORT_AFTER_DELETION);
    response.header = Some(service.header(service.store.revision()));
    Ok(response)
}
