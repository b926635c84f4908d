//! The service `Auth`.

use std::sync::Arc;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use kontiki_store::{
    Compare, CompareResult, CompareTarget, Outcome, PutRequest, Request, RequestOp, Response,
    TxnRequest,
};
use prost::Message as _;

use crate::{
    config::features,
    net::grpc::Received,
    proto::{
        authpb::{Permission, Role, User},
        etcdserverpb as pb,
    },
    state::{
        auth::{AuthTable, KEY, ROOT, Tokens, spans::span, text, tokens},
        service::Service,
    },
    status::{self, Failure, Refusal},
};

impl AuthTable {
    fn user(&mut self, name: &str) -> Result<&mut User, Refusal> {
        self.users.iter_mut().find(|user| user.name == name).ok_or(Refusal::UserNotFound)
    }

    fn role(&mut self, name: &str) -> Result<&mut Role, Refusal> {
        self.roles.iter_mut().find(|role| role.name == name).ok_or(Refusal::RoleNotFound)
    }

    /// Refuses what would lock everybody out.
    fn keep_root(&self, name: &str) -> Result<(), Refusal> {
        let is_needed = self.is_enabled && name == ROOT;
        if is_needed { Err(Refusal::InvalidAuthManagement) } else { Ok(()) }
    }
}

/// Changes users and roles, in one step and after all changes before. Returns the header of the answer.
pub(super) async fn change(
    service: &Service,
    edit: impl Fn(&mut AuthTable) -> Result<(), Refusal>,
) -> Result<Option<pb::ResponseHeader>, Failure> {
    service.wait_for_level(features::AUTH).await?;
    loop {
        service.read_barrier().await?;
        let state = service.auth.state();
        let mut saved = state.saved.clone();
        edit(&mut saved)?;
        if saved == state.saved {
            return Ok(Some(service.header(service.store.revision())));
        }
        if (saved.users != state.saved.users) || (saved.roles != state.saved.roles) {
            saved.revision += 1;
        }
        let unchanged = Compare {
            result: CompareResult::Equal,
            target: CompareTarget::Mod(state.written_at),
            key: KEY,
            range_end: Bytes::new(),
        };
        let value = saved.encode_to_vec().into();
        let put = RequestOp::Put(PutRequest { key: KEY, value, ..PutRequest::default() });
        let txn = TxnRequest { compare: vec![unchanged], success: vec![put], failure: Vec::new() };
        let answer = service.propose(Request::Txn(txn).encode()).await?;
        let Outcome::Response(Response::Txn(answer)) = answer else {
            unreachable!("a transaction was answered by {answer:?}")
        };
        if answer.succeeded {
            return Ok(Some(service.header(answer.revision)));
        }
    }
}

/// The hash of a new password, made beside the network thread.
pub(super) async fn hash(
    service: &Arc<Service>,
    password: String,
    hashed: &str,
) -> Result<Bytes, Failure> {
    if !hashed.is_empty() {
        let hash = STANDARD.decode(hashed).ok();
        return hash.map(Into::into).ok_or_else(|| Refusal::InvalidAuthManagement.into());
    }
    let hash = move |service: &Service, _: &dyn Fn() -> bool| {
        let hash = bcrypt::non_truncating_hash(password, service.settings.auth.bcrypt_cost);
        hash.map(Into::into).map_err(|_| status::password_too_long().into())
    };
    service.run_blocking(hash).await
}

pub(crate) async fn auth_status(
    service: &Service,
    _: Received<pb::AuthStatusRequest>,
) -> Result<pb::AuthStatusResponse, Failure> {
    let header = Some(service.header(service.store.revision()));
    let saved = &service.auth.state().saved;
    let (enabled, auth_revision) = (saved.is_enabled, saved.told_revision());
    Ok(pb::AuthStatusResponse { header, enabled, auth_revision })
}

/// A password for a token.
pub(crate) async fn authenticate(
    service: &Arc<Service>,
    call: Received<pb::AuthenticateRequest>,
) -> Result<pb::AuthenticateResponse, Failure> {
    if !service.auth.is_enabled() {
        return Err(Refusal::AuthNotEnabled.into());
    }
    service.read_barrier().await?;
    let pb::AuthenticateRequest { name, password } = call.message;
    let state = service.auth.state();
    let stored = state.user(&name).map(|user| text(&user.password)).unwrap_or_default();
    let is_right = move |_: &Service, _: &dyn Fn() -> bool| {
        Ok(bcrypt::verify(password, &stored).unwrap_or(false))
    };
    if !service.run_blocking(is_right).await? {
        return Err(Refusal::AuthFailed.into());
    }
    if state.saved.secret.is_empty() && matches!(service.auth.tokens, Tokens::Simple(_)) {
        let secret = tokens::secret()?;
        let make = |saved: &mut AuthTable| {
            if saved.secret.is_empty() {
                saved.secret = Bytes::copy_from_slice(&secret);
            }
            Ok(())
        };
        change(service, make).await?;
    }
    let token = service.auth.tokens.issue(&service.auth.state(), &name)?;
    let header = Some(service.header(service.store.revision()));
    Ok(pb::AuthenticateResponse { header, token })
}

pub(crate) async fn auth_enable(
    service: &Service,
    _: Received<pb::AuthEnableRequest>,
) -> Result<pb::AuthEnableResponse, Failure> {
    let secret = tokens::secret()?;
    let root = service.auth.state().user(ROOT).cloned();
    if root.is_some_and(|root| root.password.is_empty()) && !service.settings.auth.needs_no_password
    {
        return Err(status::root_cannot_log_in().into());
    }
    let header = change(service, |saved| {
        let root = saved.user(ROOT).map_err(|_| Refusal::RootUserNotFound)?;
        if !root.roles.iter().any(|role| role == ROOT) {
            return Err(Refusal::RootRoleNotGranted);
        }
        if !saved.is_enabled {
            saved.is_enabled = true;
            saved.secret = Bytes::copy_from_slice(&secret);
        }
        Ok(())
    });
    Ok(pb::AuthEnableResponse { header: header.await? })
}

pub(crate) async fn auth_disable(
    service: &Service,
    _: Received<pb::AuthDisableRequest>,
) -> Result<pb::AuthDisableResponse, Failure> {
    let header = change(service, |saved| {
        saved.revision += u64::from(saved.is_enabled);
        saved.is_enabled = false;
        Ok(())
    });
    Ok(pb::AuthDisableResponse { header: header.await? })
}

pub(crate) async fn user_add(
    service: &Arc<Service>,
    call: Received<pb::AuthUserAddRequest>,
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
    let header = change(service, |saved| {
        if saved.user(&name).is_ok() {
            return Err(Refusal::UserExists);
        }
        saved.note_password(&name);
        let (name, password) = (name.clone().into(), password.clone());
        saved.users.push(User { name, password, roles: Vec::new(), options });
        saved.users.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(())
    });
    Ok(pb::AuthUserAddResponse { header: header.await? })
}

pub(crate) async fn user_get(
    service: &Service,
    call: Received<pb::AuthUserGetRequest>,
) -> Result<pb::AuthUserGetResponse, Failure> {
    service.read_barrier().await?;
    let state = service.auth.state();
    let user = state.user(&call.message.name).ok_or(Refusal::UserNotFound)?;
    let header = Some(service.header(service.store.revision()));
    Ok(pb::AuthUserGetResponse { header, roles: user.roles.clone() })
}

pub(crate) async fn user_list(
    service: &Service,
    _: Received<pb::AuthUserListRequest>,
) -> Result<pb::AuthUserListResponse, Failure> {
    service.read_barrier().await?;
    let users = service.auth.state().saved.users.iter().map(|user| text(&user.name)).collect();
    let header = Some(service.header(service.store.revision()));
    Ok(pb::AuthUserListResponse { header, users })
}

pub(crate) async fn user_delete(
    service: &Service,
    call: Received<pb::AuthUserDeleteRequest>,
) -> Result<pb::AuthUserDeleteResponse, Failure> {
    let name = call.message.name;
    let header = change(service, |saved| {
        saved.keep_root(&name)?;
        saved.user(&name)?;
        saved.users.retain(|user| user.name != name);
        saved.passwords.remove(&name);
        Ok(())
    });
    Ok(pb::AuthUserDeleteResponse { header: header.await? })
}

pub(crate) async fn user_change_password(
    service: &Arc<Service>,
    call: Received<pb::AuthUserChangePasswordRequest>,
) -> Result<pb::AuthUserChangePasswordResponse, Failure> {
    let pb::AuthUserChangePasswordRequest { name, password, hashed_password } = call.message;
    let password = hash(service, password, &hashed_password).await?;
    let header = change(service, |saved| {
        let user = saved.user(&name)?;
        if !user.options.as_ref().is_some_and(|options| options.no_password) {
            user.password = password.clone();
            saved.note_password(&name);
        }
        Ok(())
    });
    Ok(pb::AuthUserChangePasswordResponse { header: header.await? })
}

pub(crate) async fn user_grant_role(
    service: &Service,
    call: Received<pb::AuthUserGrantRoleRequest>,
) -> Result<pb::AuthUserGrantRoleResponse, Failure> {
    let pb::AuthUserGrantRoleRequest { user, role } = call.message;
    let header = change(service, |saved| {
        saved.user(&user)?;
        if role != ROOT {
            saved.role(&role)?;
        }
        let user = saved.user(&user)?;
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
    call: Received<pb::AuthUserRevokeRoleRequest>,
) -> Result<pb::AuthUserRevokeRoleResponse, Failure> {
    let pb::AuthUserRevokeRoleRequest { name, role } = call.message;
    let header = change(service, |saved| {
        if role == ROOT {
            saved.keep_root(&name)?;
        }
        let user = saved.user(&name)?;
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
    call: Received<pb::AuthRoleAddRequest>,
) -> Result<pb::AuthRoleAddResponse, Failure> {
    let name = call.message.name;
    if name.is_empty() {
        return Err(Refusal::RoleEmpty.into());
    }
    let header = change(service, |saved| {
        if saved.role(&name).is_ok() {
            return Err(Refusal::RoleExists);
        }
        saved.roles.push(Role { name: name.clone().into(), key_permission: Vec::new() });
        saved.roles.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(())
    });
    Ok(pb::AuthRoleAddResponse { header: header.await? })
}

pub(crate) async fn role_get(
    service: &Service,
    call: Received<pb::AuthRoleGetRequest>,
) -> Result<pb::AuthRoleGetResponse, Failure> {
    service.read_barrier().await?;
    let state = service.auth.state();
    let role = state.role(&call.message.role).ok_or(Refusal::RoleNotFound)?;
    let perm = role.key_permission.clone();
    let header = Some(service.header(service.store.revision()));
    Ok(pb::AuthRoleGetResponse { header, perm })
}

pub(crate) async fn role_list(
    service: &Service,
    _: Received<pb::AuthRoleListRequest>,
) -> Result<pb::AuthRoleListResponse, Failure> {
    service.read_barrier().await?;
    let roles = service.auth.state().saved.roles.iter().map(|role| text(&role.name)).collect();
    let header = Some(service.header(service.store.revision()));
    Ok(pb::AuthRoleListResponse { header, roles })
}

pub(crate) async fn role_delete(
    service: &Service,
    call: Received<pb::AuthRoleDeleteRequest>,
) -> Result<pb::AuthRoleDeleteResponse, Failure> {
    let name = call.message.role;
    let header = change(service, |saved| {
        saved.keep_root(&name)?;
        saved.role(&name)?;
        saved.roles.retain(|role| role.name != name);
        saved.users.iter_mut().for_each(|user| user.roles.retain(|role| *role != name));
        Ok(())
    });
    Ok(pb::AuthRoleDeleteResponse { header: header.await? })
}

pub(crate) async fn role_grant_permission(
    service: &Service,
    call: Received<pb::AuthRoleGrantPermissionRequest>,
) -> Result<pb::AuthRoleGrantPermissionResponse, Failure> {
    let pb::AuthRoleGrantPermissionRequest { name, perm } = call.message;
    let permission = perm.ok_or(Refusal::PermissionNotGiven)?;
    let Permission { key, range_end, .. } = &permission;
    if key.is_empty() || span(key, range_end).is_none() {
        return Err(Refusal::InvalidAuthManagement.into());
    }
    let header = change(service, |saved| {
        let permissions = &mut saved.role(&name)?.key_permission;
        permissions.retain(|it| (&it.key, &it.range_end) != (key, range_end));
        permissions.push(permission.clone());
        permissions.sort_by(|a, b| (&a.key, &a.range_end).cmp(&(&b.key, &b.range_end)));
        Ok(())
    });
    Ok(pb::AuthRoleGrantPermissionResponse { header: header.await? })
}

pub(crate) async fn role_revoke_permission(
    service: &Service,
    call: Received<pb::AuthRoleRevokePermissionRequest>,
) -> Result<pb::AuthRoleRevokePermissionResponse, Failure> {
    let pb::AuthRoleRevokePermissionRequest { role, key, range_end } = call.message;
    let header = change(service, |saved| {
        let permissions = &mut saved.role(&role)?.key_permission;
        let count = permissions.len();
        permissions.retain(|it| (&it.key, &it.range_end) != (&key, &range_end));
        if permissions.len() == count {
            return Err(Refusal::PermissionNotGranted);
        }
        Ok(())
    });
    Ok(pb::AuthRoleRevokePermissionResponse { header: header.await? })
}
