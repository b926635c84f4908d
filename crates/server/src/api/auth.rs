//! The `Auth` service.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;

use crate::{
    api::access::{Admitted, Permit},
    config::options::Password,
    proto::{
        authpb::{Permission, Role, User, permission},
        etcdserverpb as pb,
    },
    state::{
        auth::{AuthChange, AuthState, AuthTable, ROOT, Tokens, spans::span, text},
        machine::{command, import},
        service::Service,
    },
    status::{self, Failure, Refusal},
};

/// Applies `edit` to the auth table atomically, and returns the response header.
///
/// The command takes effect only on the version of the table that authorized it.
pub(super) async fn change(
    service: &Service,
    permit: &Permit,
    edit: impl Fn(&mut AuthTable) -> Result<(), Refusal>,
) -> Result<Option<pb::ResponseHeader>, Failure> {
    change_if(service, |state| permit.check(service, state).map(drop), edit).await
}

/// Like [`change`], with `authorize` in place of a client's permit.
pub(crate) async fn change_if(
    service: &Service,
    authorize: impl Fn(&AuthState) -> Result<(), Failure>,
    edit: impl Fn(&mut AuthTable) -> Result<(), Refusal>,
) -> Result<Option<pb::ResponseHeader>, Failure> {
    let timeout = service.settings.timing.request_timeout;
    let _turn = service
        .env
        .timeout(timeout, service.auth.change_lock.lock())
        .await
        .ok_or(Refusal::TooManyRequests)?;
    loop {
        let state = service.auth.state();
        authorize(&state)?;
        let mut table = state.table.clone();
        edit(&mut table)?;
        if table == state.table {
            break;
        }
        if (table.users != state.table.users) || (table.roles != state.table.roles) {
            table.revision += 1;
        }
        table.pin_password_revisions(&state.table);
        let command = command::auth_change(&AuthChange::new(&state, &table));
        // Without an outcome, another change came first, and this member has applied it.
        if service.try_propose(command).await?.is_some() {
            break;
        }
    }
    Ok(Some(service.header(service.store.revision())))
}

/// Hashes a new password, unless the client has supplied the hash.
pub(crate) async fn hash(
    service: &Service,
    password: String,
    hashed: &str,
) -> Result<Bytes, Failure> {
    if !hashed.is_empty() {
        let hash = STANDARD.decode(hashed).ok();
        return hash.map(Into::into).ok_or_else(|| Refusal::InvalidAuthManagement.into());
    }
    if Password::BYTES_MAX < password.len() {
        return Err(status::password_too_long().into());
    }
    let (cost, salt) = (service.settings.auth.bcrypt_cost, service.env.random());
    let hash = service.run_bcrypt(move || bcrypt::hash_with_salt(password, cost, salt)).await?;
    Ok(hash.map_err(|_| status::password_too_long())?.to_string().into())
}

/// A new signing key for simple tokens.
pub(crate) fn new_secret(service: &Service) -> Bytes {
    Bytes::copy_from_slice(&service.env.random::<32>())
}

pub(crate) async fn auth_status(
    service: &Service,
    _: Admitted<pb::AuthStatusRequest>,
) -> Result<pb::AuthStatusResponse, Failure> {
    let header = Some(service.header(service.store.revision()));
    let table = &service.auth.state().table;
    let (enabled, auth_revision) = (table.is_enabled, table.public_revision());
    Ok(pb::AuthStatusResponse { header, enabled, auth_revision })
}

/// `Auth.Authenticate`: exchanges a password for a token.
pub(crate) async fn authenticate(
    service: &Service,
    call: Admitted<pb::AuthenticateRequest>,
) -> Result<pb::AuthenticateResponse, Failure> {
    let pb::AuthenticateRequest { name, password } = call.message;
    // An unknown name may be a password that was typed into the wrong field.
    if service.auth.state().user(&name).is_some() {
        call.permit.note_login(&name);
    }
    // The hash that the password was last compared with, and whether it matched.
    let mut verified: Option<(Bytes, bool)> = None;
    // Each step takes time in which the table may change. The token is issued from the same
    // version of the table that holds the verified hash.
    loop {
        let state = service.auth.state();
        if !state.table.is_enabled {
            return Err(Refusal::AuthNotEnabled.into());
        }
        let stored = state.user(&name).map(|user| user.password.clone()).unwrap_or_default();
        let Some(&(_, is_match)) = verified.as_ref().filter(|(hash, _)| *hash == stored) else {
            let (password, hash) = (password.clone(), text(&stored));
            let verify = move || bcrypt::verify(password, &hash).unwrap_or(false);
            verified = Some((stored, service.run_bcrypt(verify).await?));
            service.read_barrier().await?;
            continue;
        };
        if !is_match {
            return Err(Refusal::AuthFailed.into());
        }
        // A backup has no signing key.
        if state.table.secret.is_empty() && matches!(service.auth.tokens, Tokens::Simple(_)) {
            change(service, &call.permit, |table| {
                if table.secret.is_empty() {
                    table.secret = new_secret(service);
                }
                Ok(())
            })
            .await?;
            continue;
        }
        call.permit.note_login(&name);
        let token = service.auth.tokens.issue(&service.env, &state, &name)?;
        let header = Some(service.header(service.store.revision()));
        return Ok(pb::AuthenticateResponse { header, token });
    }
}

pub(crate) async fn auth_enable(
    service: &Service,
    call: Admitted<pb::AuthEnableRequest>,
) -> Result<pb::AuthEnableResponse, Failure> {
    let secret = new_secret(service);
    let root = service.auth.state().user(ROOT).cloned();
    if root.is_some_and(|root| root.password.is_empty()) && !service.settings.auth.needs_no_password
    {
        return Err(status::root_cannot_log_in().into());
    }
    let header = change(service, &call.permit, |table| {
        let root = table.user(ROOT).map_err(|_| Refusal::RootUserNotFound)?;
        if !root.roles.iter().any(|role| role == ROOT) {
            return Err(Refusal::RootRoleNotGranted);
        }
        if !table.is_enabled {
            table.is_enabled = true;
            table.secret = secret.clone();
        }
        Ok(())
    });
    Ok(pb::AuthEnableResponse { header: header.await? })
}

pub(crate) async fn auth_disable(
    service: &Service,
    call: Admitted<pb::AuthDisableRequest>,
) -> Result<pb::AuthDisableResponse, Failure> {
    let header = change(service, &call.permit, |table| {
        table.revision += u64::from(table.is_enabled);
        table.is_enabled = false;
        Ok(())
    });
    Ok(pb::AuthDisableResponse { header: header.await? })
}

pub(crate) async fn user_add(
    service: &Service,
    call: Admitted<pb::AuthUserAddRequest>,
) -> Result<pb::AuthUserAddResponse, Failure> {
    let pb::AuthUserAddRequest { name, password, options, hashed_password } = call.message;
    if name.is_empty() {
        return Err(Refusal::UserEmpty.into());
    }
    let has_password = !options.as_ref().is_some_and(|options| options.no_password);
    let password = match has_password {
        true => hash(service, password, &hashed_password).await?,
        false => Bytes::new(),
    };
    let imported_hash = if name == ROOT { import::root_hash(&service.store) } else { None };
    let header = change(service, &call.permit, |table| {
        let (is_enabled, mut roles) = (table.is_enabled, Vec::new());
        if let Ok(user) = table.user(&name) {
            // Migration scripts add root after an import, which may have copied it already.
            if is_enabled || imported_hash.as_ref() != Some(&user.password) {
                return Err(Refusal::UserExists);
            }
            roles.clone_from(&user.roles);
            table.users.retain(|user| user.name != name);
        }
        table.note_password(&name);
        let (name, password) = (name.clone().into(), password.clone());
        table.users.push(User { name, password, roles, options });
        table.users.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(())
    });
    Ok(pb::AuthUserAddResponse { header: header.await? })
}

pub(crate) async fn user_get(
    service: &Service,
    call: Admitted<pb::AuthUserGetRequest>,
) -> Result<pb::AuthUserGetResponse, Failure> {
    let state = service.auth.state();
    let user = state.user(&call.message.name).ok_or(Refusal::UserNotFound)?;
    let header = Some(service.header(service.store.revision()));
    Ok(pb::AuthUserGetResponse { header, roles: user.roles.clone() })
}

pub(crate) async fn user_list(
    service: &Service,
    _: Admitted<pb::AuthUserListRequest>,
) -> Result<pb::AuthUserListResponse, Failure> {
    let users = service.auth.state().table.users.iter().map(|user| text(&user.name)).collect();
    let header = Some(service.header(service.store.revision()));
    Ok(pb::AuthUserListResponse { header, users })
}

pub(crate) async fn user_delete(
    service: &Service,
    call: Admitted<pb::AuthUserDeleteRequest>,
) -> Result<pb::AuthUserDeleteResponse, Failure> {
    let name = call.message.name;
    let header = change(service, &call.permit, |table| {
        table.keep_root(&name)?;
        table.user(&name)?;
        table.users.retain(|user| user.name != name);
        table.passwords.remove(&name);
        Ok(())
    });
    Ok(pb::AuthUserDeleteResponse { header: header.await? })
}

pub(crate) async fn user_change_password(
    service: &Service,
    call: Admitted<pb::AuthUserChangePasswordRequest>,
) -> Result<pb::AuthUserChangePasswordResponse, Failure> {
    let pb::AuthUserChangePasswordRequest { name, password, hashed_password } = call.message;
    // As in etcd, an empty password disables password login.
    let password = if password.is_empty() && hashed_password.is_empty() {
        Bytes::new()
    } else {
        hash(service, password, &hashed_password).await?
    };
    let header = change(service, &call.permit, |table| {
        if password.is_empty() && !service.settings.auth.needs_no_password {
            table.keep_root(&name)?;
        }
        let user = table.user(&name)?;
        if !user.options.as_ref().is_some_and(|options| options.no_password)
            && user.password != password
        {
            user.password = password.clone();
            table.note_password(&name);
        }
        Ok(())
    });
    Ok(pb::AuthUserChangePasswordResponse { header: header.await? })
}

pub(crate) async fn user_grant_role(
    service: &Service,
    call: Admitted<pb::AuthUserGrantRoleRequest>,
) -> Result<pb::AuthUserGrantRoleResponse, Failure> {
    let pb::AuthUserGrantRoleRequest { user, role } = call.message;
    let header = change(service, &call.permit, |table| {
        table.user(&user)?;
        if role != ROOT {
            table.role(&role)?;
        }
        let user = table.user(&user)?;
        if !user.roles.contains(&role) {
            user.roles.push(role.clone());
            user.roles.sort();
        }
        Ok(())
    });
    Ok(pb::AuthUserGrantRoleResponse { header: header.await? })
}

pub(crate) async fn user_revoke_role(
    service: &Service,
    call: Admitted<pb::AuthUserRevokeRoleRequest>,
) -> Result<pb::AuthUserRevokeRoleResponse, Failure> {
    let pb::AuthUserRevokeRoleRequest { name, role } = call.message;
    let header = change(service, &call.permit, |table| {
        if role == ROOT {
            table.keep_root(&name)?;
        }
        let user = table.user(&name)?;
        if !user.roles.contains(&role) {
            return Err(Refusal::RoleNotGranted);
        }
        user.roles.retain(|other| *other != role);
        Ok(())
    });
    Ok(pb::AuthUserRevokeRoleResponse { header: header.await? })
}

pub(crate) async fn role_add(
    service: &Service,
    call: Admitted<pb::AuthRoleAddRequest>,
) -> Result<pb::AuthRoleAddResponse, Failure> {
    let name = call.message.name;
    if name.is_empty() {
        return Err(Refusal::RoleEmpty.into());
    }
    let header = change(service, &call.permit, |table| {
        if table.role(&name).is_ok() {
            return Err(Refusal::RoleExists);
        }
        table.roles.push(Role { name: name.clone().into(), key_permission: Vec::new() });
        table.roles.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(())
    });
    Ok(pb::AuthRoleAddResponse { header: header.await? })
}

pub(crate) async fn role_get(
    service: &Service,
    call: Admitted<pb::AuthRoleGetRequest>,
) -> Result<pb::AuthRoleGetResponse, Failure> {
    let state = service.auth.state();
    let role = state.role(&call.message.role).ok_or(Refusal::RoleNotFound)?;
    let perm = if role.name == ROOT {
        let (perm_type, range_end) = (permission::Type::Readwrite.into(), Bytes::from_static(&[0]));
        vec![Permission { perm_type, key: Bytes::new(), range_end }]
    } else {
        role.key_permission.clone()
    };
    let header = Some(service.header(service.store.revision()));
    Ok(pb::AuthRoleGetResponse { header, perm })
}

pub(crate) async fn role_list(
    service: &Service,
    _: Admitted<pb::AuthRoleListRequest>,
) -> Result<pb::AuthRoleListResponse, Failure> {
    let roles = service.auth.state().table.roles.iter().map(|role| text(&role.name)).collect();
    let header = Some(service.header(service.store.revision()));
    Ok(pb::AuthRoleListResponse { header, roles })
}

pub(crate) async fn role_delete(
    service: &Service,
    call: Admitted<pb::AuthRoleDeleteRequest>,
) -> Result<pb::AuthRoleDeleteResponse, Failure> {
    let name = call.message.role;
    let header = change(service, &call.permit, |table| {
        table.keep_root(&name)?;
        table.role(&name)?;
        table.roles.retain(|role| role.name != name);
        table.users.iter_mut().for_each(|user| user.roles.retain(|role| *role != name));
        Ok(())
    });
    Ok(pb::AuthRoleDeleteResponse { header: header.await? })
}

pub(crate) async fn role_grant_permission(
    service: &Service,
    call: Admitted<pb::AuthRoleGrantPermissionRequest>,
) -> Result<pb::AuthRoleGrantPermissionResponse, Failure> {
    let pb::AuthRoleGrantPermissionRequest { name, perm } = call.message;
    let permission = perm.ok_or(Refusal::PermissionNotGiven)?;
    let Permission { key, range_end, .. } = &permission;
    if key.is_empty() || span(key, range_end).is_none() {
        return Err(Refusal::InvalidAuthManagement.into());
    }
    let header = change(service, &call.permit, |table| {
        let permissions = &mut table.role(&name)?.key_permission;
        permissions.retain(|it| (&it.key, &it.range_end) != (key, range_end));
        permissions.push(permission.clone());
        permissions.sort_by(|a, b| (&a.key, &a.range_end).cmp(&(&b.key, &b.range_end)));
        Ok(())
    });
    Ok(pb::AuthRoleGrantPermissionResponse { header: header.await? })
}

pub(crate) async fn role_revoke_permission(
    service: &Service,
    call: Admitted<pb::AuthRoleRevokePermissionRequest>,
) -> Result<pb::AuthRoleRevokePermissionResponse, Failure> {
    let pb::AuthRoleRevokePermissionRequest { role, key, range_end } = call.message;
    let header = change(service, &call.permit, |table| {
        let permissions = &mut table.role(&role)?.key_permission;
        let count = permissions.len();
        permissions.retain(|it| (&it.key, &it.range_end) != (&key, &range_end));
        if permissions.len() == count {
            return Err(Refusal::PermissionNotGranted);
        }
        Ok(())
    });
    Ok(pb::AuthRoleRevokePermissionResponse { header: header.await? })
}
