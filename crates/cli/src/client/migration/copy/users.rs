//! Copies users, roles and permissions.
//!
//! Servers never reveal passwords, so each created user gets a random one and cannot log in until
//! it is reset. The user root is not created: enabling authentication with an unknown root password
//! would lock everyone out.

use std::{collections::BTreeSet, rc::Rc};

use base64::{Engine as _, engine::general_purpose::URL_SAFE};
use kontiki_server::proto::{
    authpb::{Permission, UserAddOptions},
    etcdserverpb as pb,
};
use ring::rand::{SecureRandom as _, SystemRandom};
use tonic::{Code, Status};

use super::side::Side;
use crate::{client::Connection, failure::Failure};

/// Has all permissions and cannot be modified.
const ROOT: &str = "root";

/// What was copied.
#[derive(Debug, Default)]
pub(in crate::client) struct Users {
    /// The users that need a password.
    pub(in crate::client) made: BTreeSet<String>,
    /// Whether the source has the user root, and the destination has not.
    pub(in crate::client) is_without_root: bool,
    /// Whether authentication is enabled at the source but not at the destination.
    pub(in crate::client) needs_auth_enabled: bool,
}

/// Copies the source's users and roles, and revokes grants that they lack at the source. Other
/// users and roles are kept. Returns `None` if the source does not list them. After an interrupted
/// import, all users count as created.
pub(in crate::client) async fn copy_users(
    from: &Rc<Side>,
    to: &Rc<Side>,
    is_continued: bool,
) -> Result<Option<Users>, Failure> {
    let roles = from.ask(async |server| Roles::of(server).await).await;
    let roles = match roles {
        Err(status) if status.code() == Code::PermissionDenied => return Ok(None),
        roles => roles.map_err(|status| from.failure(&status))?,
    };
    let had = to.ask(async |server| Roles::of(server).await).await;
    let had = had.map_err(|status| to.failure(&status))?;
    let made = to.ask(async |server| write(server, &roles, &had).await).await;
    let mut made = made.map_err(|status| to.failure(&status))?;
    if is_continued {
        made.extend(roles.users.iter().map(|(name, _)| name.clone()).filter(|name| name != ROOT));
    }
    Ok(Some(Users {
        made,
        is_without_root: roles.user(ROOT).is_some() && had.user(ROOT).is_none(),
        needs_auth_enabled: roles.are_asked_for && !had.are_asked_for,
    }))
}

/// All roles with their permissions, and all users with their roles.
struct Roles {
    roles: Vec<(String, Vec<Permission>)>,
    users: Vec<(String, Vec<String>)>,
    are_asked_for: bool,
}

impl Roles {
    async fn of(mut server: Connection) -> Result<Self, Status> {
        // etcd 3.4 lacks `AuthStatus`. Holding a token implies that authentication is enabled.
        let status = server.auth_status(pb::AuthStatusRequest {}).await;
        let are_asked_for = status.map_or(server.is_logged_in(), |status| status.enabled);
        let (mut roles, mut users) = (Vec::new(), Vec::new());
        for role in server.role_list(pb::AuthRoleListRequest {}).await?.roles {
            let get = pb::AuthRoleGetRequest { role: role.clone() };
            roles.push((role, server.role_get(get).await?.perm));
        }
        for name in server.user_list(pb::AuthUserListRequest {}).await?.users {
            let get = pb::AuthUserGetRequest { name: name.clone() };
            users.push((name, server.user_get(get).await?.roles));
        }
        Ok(Self { roles, users, are_asked_for })
    }

    fn role(&self, name: &str) -> Option<&[Permission]> {
        let found = self.roles.iter().find(|(role, _)| role == name);
        found.map(|(_, permissions)| &permissions[..])
    }

    fn user(&self, name: &str) -> Option<&[String]> {
        self.users.iter().find(|(user, _)| user == name).map(|(_, roles)| &roles[..])
    }
}

/// Returns the created users. Idempotent.
async fn write(
    mut server: Connection,
    wanted: &Roles,
    had: &Roles,
) -> Result<BTreeSet<String>, Status> {
    for (role, permissions) in &wanted.roles {
        if had.role(role).is_none() {
            let add = pb::AuthRoleAddRequest { name: role.clone() };
            unless_there(server.role_add(add).await)?;
        }
        if role == ROOT {
            continue;
        }
        let before = had.role(role).unwrap_or_default();
        for old in before {
            let is_same = |new: &Permission| new.key == old.key && new.range_end == old.range_end;
            if !permissions.iter().any(is_same) {
                let (key, range_end) = (old.key.clone(), old.range_end.clone());
                let revoke =
                    pb::AuthRoleRevokePermissionRequest { role: role.clone(), key, range_end };
                unless_there(server.role_revoke_permission(revoke).await)?;
            }
        }
        for permission in permissions.iter().filter(|permission| !before.contains(permission)) {
            let perm = Some(permission.clone());
            let grant = pb::AuthRoleGrantPermissionRequest { name: role.clone(), perm };
            server.role_grant_permission(grant).await?;
        }
    }
    let mut made = BTreeSet::new();
    for (user, roles) in &wanted.users {
        if had.user(user).is_none() {
            if user == ROOT {
                continue;
            }
            let add = pb::AuthUserAddRequest {
                name: user.clone(),
                password: unknown_password()?,
                options: Some(UserAddOptions { no_password: false }),
                hashed_password: String::new(),
            };
            unless_there(server.user_add(add).await)?;
            made.insert(user.clone());
        }
        let before: BTreeSet<&String> = had.user(user).unwrap_or_default().iter().collect();
        for role in roles.iter().filter(|role| !before.contains(role)) {
            let grant = pb::AuthUserGrantRoleRequest { user: user.clone(), role: role.clone() };
            server.user_grant_role(grant).await?;
        }
        for role in before.into_iter().filter(|role| user != ROOT && !roles.contains(role)) {
            let revoke = pb::AuthUserRevokeRoleRequest { name: user.clone(), role: role.clone() };
            unless_there(server.user_revoke_role(revoke).await)?;
        }
    }
    Ok(made)
}

/// A request whose response was lost may have been applied.
fn unless_there<T>(answer: Result<T, Status>) -> Result<(), Status> {
    match answer {
        Err(status) if status.message().ends_with("already exists") => Ok(()),
        Err(status) if status.message().contains("is not granted to the") => Ok(()),
        answer => answer.map(drop),
    }
}

fn unknown_password() -> Result<String, Status> {
    let mut bytes = [0; 24];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map_err(|_| Status::internal("failed to generate a random password"))?;
    Ok(URL_SAFE.encode(bytes))
}
