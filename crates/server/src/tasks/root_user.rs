//! Enables authentication in a new cluster before this member serves its first request.

use crate::{
    api::auth,
    config::options::Password,
    proto::authpb::{Role, User},
    state::{
        auth::{AuthTable, ROOT},
        service::Service,
    },
    status::Failure,
};

/// Creates `root`, unless the cluster has been used. The member must have caught up. All founders
/// try this, and the first change of the table wins.
pub(super) async fn create(service: &Service, password: &Password) -> Result<(), Failure> {
    let is_unused =
        |table: &AuthTable| *table == AuthTable::default() && service.store.revision() == 1;
    if is_unused(&service.auth.state().table) {
        let password = auth::hash(service, password.expose().to_owned(), "").await?;
        let root = User { name: ROOT.into(), password, roles: vec![ROOT.into()], options: None };
        let secret = auth::new_secret(service);
        let edit = |table: &mut AuthTable| {
            if is_unused(table) {
                table.note_password(ROOT);
                table.users.push(root.clone());
                table.roles.push(Role { name: ROOT.into(), ..Role::default() });
                table.secret = secret.clone();
                table.is_enabled = true;
            }
            Ok(())
        };
        auth::change_if(service, |_| Ok(()), edit).await?;
    }
    if service.auth.is_enabled() {
        tracing::info!("authentication is enabled in the new cluster");
    }
    Ok(())
}
