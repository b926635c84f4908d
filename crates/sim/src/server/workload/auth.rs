//! The administrator, who keeps revoking and restoring access.

use kontiki::NodeId;
use kontiki_server::{
    proto::{
        authpb::{Permission, permission::Type},
        etcdserverpb as pb,
    },
    simulation::Status,
};

use super::{PREFIXES, prefix_end};
use crate::server::{
    check::{AuthEdit, Intent, ROOT},
    client::{Client, USERS},
};

pub(crate) async fn administer(client: Client) {
    while client.is_active() {
        while client.is_active()
            && let Some(edit) = next_setup_step(&client)
        {
            if send_edit(&client, client.any_member(), edit).await.is_err() {
                client.pause(400).await;
            }
        }
        for _ in 0..=client.below(3) {
            client.pause(client.cluster.parameters.auth_pause_millis).await;
            if !client.is_active() {
                return;
            }
            drop(send_edit(&client, client.any_member(), random_edit(&client)).await);
        }
        client.pause(4_000).await;
    }
}

/// The next change towards enabled authentication with full access for all users.
pub(super) fn next_setup_step(client: &Client) -> Option<AuthEdit> {
    let model = client.model();
    let auth = &model.current().auth;
    [ROOT].into_iter().chain(USERS).find_map(|name| {
        match (auth.users.get(name), auth.roles.get(name)) {
            (None, _) => Some(AuthEdit::AddUser(name, client.nonce())),
            (_, None) => Some(AuthEdit::AddRole(name)),
            (Some(user), _) if !user.has_role => Some(AuthEdit::SetRole(name, true)),
            _ if name == ROOT => (!auth.is_enabled).then_some(AuthEdit::SetEnabled(true)),
            (_, Some(role)) => {
                let missing = PREFIXES
                    .into_iter()
                    .find(|prefix| role.get(prefix) != Some(&Type::Readwrite))?;
                Some(AuthEdit::SetPermission(name, missing, Some(Type::Readwrite)))
            }
        }
    })
}

pub(super) fn random_edit(client: &Client) -> AuthEdit {
    let name = client.pick(&USERS);
    match client.below(20) {
        0..2 => AuthEdit::SetEnabled(false),
        2 => AuthEdit::DeleteUser(name),
        3 => AuthEdit::DeleteRole(name),
        4..7 => AuthEdit::SetRole(name, false),
        7..14 => AuthEdit::SetPassword(name, client.nonce()),
        _ => AuthEdit::SetPermission(
            name,
            client.pick(&PREFIXES),
            client.pick(&[None, Some(Type::Read), Some(Type::Write)]),
        ),
    }
}

pub(super) async fn send_edit(
    client: &Client,
    member: NodeId,
    edit: AuthEdit,
) -> Result<(), Status> {
    macro_rules! call {
        ($request:expr) => {
            client.call(member, Intent::Edit(edit), $request).await.map(drop)
        };
    }
    match edit {
        AuthEdit::SetEnabled(true) => call!(pb::AuthEnableRequest {}),
        AuthEdit::SetEnabled(false) => call!(pb::AuthDisableRequest {}),
        AuthEdit::AddUser(name, password) => call!(pb::AuthUserAddRequest {
            name: name.into(),
            password: password.to_string(),
            ..Default::default()
        }),
        AuthEdit::DeleteUser(name) => call!(pb::AuthUserDeleteRequest { name: name.into() }),
        AuthEdit::SetPassword(name, password) => call!(pb::AuthUserChangePasswordRequest {
            name: name.into(),
            password: password.to_string(),
            ..Default::default()
        }),
        AuthEdit::AddRole(name) => call!(pb::AuthRoleAddRequest { name: name.into() }),
        AuthEdit::DeleteRole(name) => call!(pb::AuthRoleDeleteRequest { role: name.into() }),
        AuthEdit::SetRole(name, true) => {
            call!(pb::AuthUserGrantRoleRequest { user: name.into(), role: name.into() })
        }
        AuthEdit::SetRole(name, false) => {
            call!(pb::AuthUserRevokeRoleRequest { name: name.into(), role: name.into() })
        }
        AuthEdit::SetPermission(name, prefix, Some(kind)) => {
            let permission = Permission {
                perm_type: kind.into(),
                key: prefix.into(),
                range_end: prefix_end(prefix),
            };
            call!(pb::AuthRoleGrantPermissionRequest { name: name.into(), perm: Some(permission) })
        }
        AuthEdit::SetPermission(name, prefix, None) => call!(pb::AuthRoleRevokePermissionRequest {
            role: name.into(),
            key: prefix.into(),
            range_end: prefix_end(prefix)
        }),
    }
}
