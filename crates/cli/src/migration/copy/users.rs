//! Copies users, roles and permissions.
//!
//! The API never reveals passwords, so their hashes are read from a snapshot of the source. If that
//! is impossible, each created user gets a random password and cannot log in until it is reset.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::Write as _,
};

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE},
};
use kontiki_server::proto::{
    authpb::{Permission, User},
    etcdserverpb as pb,
    kontikipb::{ImportAction, SnapshotRequest},
};
use ring::rand::{SecureRandom as _, SystemRandom};
use serde::{Deserialize, Serialize};
use tonic::{Code, Status};

use super::{Copy, exact, side::Side, spool};
use crate::failure::{Failure, with_causes};

/// Has all permissions and cannot be modified.
pub(super) const ROOT: &str = "root";

/// Sends one idempotent request to a side.
macro_rules! call {
    ($side:expr, $method:ident, $request:expr) => {{
        let request = $request;
        $side.ask(async |mut server| server.$method(Clone::clone(&request)).await).await
    }};
}
pub(super) use call;

/// The users and roles that an import has copied. They are stored at the destination, so that a
/// resumed import also deletes those that the source has lost in the meantime.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Copied {
    users: BTreeSet<String>,
    roles: BTreeSet<String>,
    /// The users that were created with `--no-password`.
    #[serde(default)]
    no_password: BTreeSet<String>,
    /// Whether root was created before the cutover, so that its password must follow the source.
    #[serde(default)]
    has_root: bool,
}

/// What remains for the operator to do.
#[expect(clippy::struct_excessive_bools, reason = "the findings are independent")]
#[derive(Debug, Default)]
pub(crate) struct Users {
    /// The users that need a password.
    pub(crate) without_password: BTreeSet<String>,
    /// Whether the source has the user root, and the destination has not.
    pub(crate) is_without_root: bool,
    /// Whether authentication is enabled at the source but not at the destination.
    pub(crate) needs_auth_enabled: bool,
    /// Whether the destination's root user was copied from the source, and has no password.
    pub(crate) has_passwordless_root: bool,
    /// Whether authentication is enabled at the destination.
    pub(crate) is_auth_enabled: bool,
}

/// Synchronizes users and roles. Those that were never at the source are kept.
#[derive(Default)]
pub(crate) struct UserCopier {
    copied: Copied,
    /// The users in the latest snapshot of the source, and its auth revision.
    snapshot: BTreeMap<String, User>,
    snapshot_revision: Option<u64>,
    /// The hashes that this process has set. A password that the operator sets afterwards is
    /// replaced only if it changes at the source too.
    hashes: BTreeMap<String, bytes::Bytes>,
    without_password: BTreeSet<String>,
}

impl UserCopier {
    pub(crate) fn resuming(copied: Copied) -> Self {
        Self { without_password: copied.users.clone(), copied, ..Self::default() }
    }

    /// Returns `None` if the source does not list its users. `save` stores the names before they are
    /// created. The user root is copied only at the cutover, so that the operator can add it earlier,
    /// unless the destination needs it for its [protection](super::Protection).
    pub(crate) async fn copy(
        &mut self,
        copy: &Copy,
        is_cutover: bool,
        save: impl AsyncFn(&Copied) -> Result<(), Failure>,
    ) -> Result<Option<Users>, Failure> {
        let Copy { from, to, .. } = copy;
        let wanted = match Table::of(from).await {
            Err(status) if status.code() == Code::PermissionDenied => return Ok(None),
            wanted => wanted.map_err(|status| from.failure(&status))?,
        };
        let mut had = Table::of(to).await.map_err(|status| to.failure(&status))?;
        // etcd 3.4 has no auth revision, and does not accept hashes.
        let is_current = wanted.revision.is_some() && wanted.revision == self.snapshot_revision;
        if !wanted.users.is_empty() && !is_current && had.revision.is_some() {
            match download_users(from).await {
                Ok(users) => (self.snapshot, self.snapshot_revision) = (users, wanted.revision),
                Err(failure) if self.snapshot.is_empty() => {
                    copy.progress.print_line(&format!("Cannot read password hashes: {failure}"));
                }
                // Otherwise an outdated password would be reported as copied.
                Err(failure) => return Err(failure),
            }
        }
        let mut copied = self.copied.clone();
        for (name, user) in &self.snapshot {
            let no_password = user.options.as_ref().is_some_and(|options| options.no_password);
            let has_changed = if no_password {
                copied.no_password.insert(name.clone())
            } else {
                copied.no_password.remove(name)
            };
            // The option cannot be changed, so the user is created again.
            let is_protected = name == ROOT || to.user() == Some(name);
            if has_changed && !is_protected && copied.users.contains(name) {
                let delete = pb::AuthUserDeleteRequest { name: name.clone() };
                unless_done(call!(to, user_delete, delete)).map_err(|it| to.failure(&it))?;
                had.users.remove(name);
            }
        }
        copied.users.extend(wanted.users.keys().cloned());
        copied.roles.extend(wanted.roles.keys().cloned());
        copied.has_root |= copy.importer.is_some()
            && wanted.is_enabled
            && self.snapshot.contains_key(ROOT)
            && !had.users.contains_key(ROOT);
        if copied != self.copied {
            save(&copied).await?;
            self.copied = copied;
        }
        let written = async {
            write_roles(to, &wanted, &had).await?;
            let has_root = self.write_users(to, &wanted, &had, is_cutover).await?;
            self.delete_vanished(to, &wanted, &had).await.map(|()| has_root)
        };
        let has_root = written.await.map_err(|status| to.failure(&status))?;
        self.without_password.retain(|name| name != ROOT && wanted.users.contains_key(name));
        Ok(Some(Users {
            without_password: self.without_password.clone(),
            is_without_root: wanted.users.contains_key(ROOT) && !has_root,
            needs_auth_enabled: wanted.is_enabled && !had.is_enabled,
            has_passwordless_root: self.copied.has_root && self.copied.no_password.contains(ROOT),
            is_auth_enabled: had.is_enabled,
        }))
    }

    /// Returns whether the destination has the user root.
    async fn write_users(
        &mut self,
        to: &Side,
        wanted: &Table,
        had: &Table,
        is_cutover: bool,
    ) -> Result<bool, Status> {
        let mut has_root = had.users.contains_key(ROOT);
        for (name, roles) in &wanted.users {
            let stored = self.snapshot.get(name).cloned();
            let follows_root = name == ROOT && self.copied.has_root;
            if name == ROOT && (!has_root || (follows_root && stored.is_some())) {
                let Some(root) = stored.as_ref().filter(|_| is_cutover || follows_root) else {
                    continue;
                };
                // Only Kontiki lets `user add root` replace it, which existing scripts rely on.
                let mut adopt = exact::request(ImportAction::AdoptRoot);
                adopt.root_hash = root.password.clone();
                if exact::send(to, &adopt).await.is_err() {
                    continue;
                }
                has_root = true;
            }
            if !had.users.contains_key(name) {
                let User { password: hash, options, .. } = stored.clone().unwrap_or_default();
                let (name, password) = (name.clone(), unknown_password()?);
                self.without_password.insert(name.clone());
                self.hashes.remove(&name);
                let add = pb::AuthUserAddRequest {
                    name,
                    password,
                    options,
                    hashed_password: STANDARD.encode(hash),
                };
                unless_done(call!(to, user_add, add))?;
            }
            // The import must not lock itself, or the operator, out.
            let is_protected = name == ROOT || to.user() == Some(name);
            if let Some(user) =
                stored.filter(|_| !is_protected || (follows_root && to.user() != Some(ROOT)))
            {
                self.set_password(to, name, user.password).await?;
            }
            let before = had.users.get(name).map_or(&[][..], Vec::as_slice);
            for role in roles.iter().filter(|role| !before.contains(role)) {
                call!(
                    to,
                    user_grant_role,
                    pb::AuthUserGrantRoleRequest { user: name.clone(), role: role.clone() }
                )?;
            }
            for role in before.iter().filter(|role| !is_protected && !roles.contains(role)) {
                let revoke =
                    pb::AuthUserRevokeRoleRequest { name: name.clone(), role: role.clone() };
                unless_done(call!(to, user_revoke_role, revoke))?;
            }
        }
        Ok(has_root)
    }

    /// etcd ignores the hash in `UserAdd`, but accepts it here if the password is empty.
    async fn set_password(
        &mut self,
        to: &Side,
        name: &str,
        hash: bytes::Bytes,
    ) -> Result<(), Status> {
        if self.hashes.get(name) != Some(&hash) {
            let password = if hash.is_empty() { unknown_password()? } else { String::new() };
            let hashed_password = STANDARD.encode(&hash);
            let change = pb::AuthUserChangePasswordRequest {
                name: name.to_owned(),
                password,
                hashed_password,
            };
            call!(to, user_change_password, change)?;
            self.hashes.insert(name.to_owned(), hash);
        }
        self.without_password.remove(name);
        Ok(())
    }

    async fn delete_vanished(&self, to: &Side, wanted: &Table, had: &Table) -> Result<(), Status> {
        for name in self.copied.users.iter().filter(|name| *name != ROOT && to.user() != Some(name))
        {
            if had.users.contains_key(name) && !wanted.users.contains_key(name) {
                unless_done(call!(
                    to,
                    user_delete,
                    pb::AuthUserDeleteRequest { name: name.clone() }
                ))?;
            }
        }
        for role in self.copied.roles.iter().filter(|role| *role != ROOT) {
            if had.roles.contains_key(role) && !wanted.roles.contains_key(role) {
                unless_done(call!(
                    to,
                    role_delete,
                    pb::AuthRoleDeleteRequest { role: role.clone() }
                ))?;
            }
        }
        Ok(())
    }
}

/// All roles with their permissions, and all users with their roles.
struct Table {
    roles: BTreeMap<String, Vec<Permission>>,
    users: BTreeMap<String, Vec<String>>,
    is_enabled: bool,
    revision: Option<u64>,
}

impl Table {
    async fn of(side: &Side) -> Result<Self, Status> {
        // etcd 3.4 lacks `AuthStatus`. Holding a token implies that authentication is enabled.
        let status = call!(side, auth_status, pb::AuthStatusRequest {}).ok();
        let is_enabled = status.map_or(side.server().0.is_logged_in(), |status| status.enabled);
        let (mut roles, mut users) = (BTreeMap::new(), BTreeMap::new());
        let is_deleted = |status: &Status| status.message().ends_with("name not found");
        for role in call!(side, role_list, pb::AuthRoleListRequest {})?.roles {
            match call!(side, role_get, pb::AuthRoleGetRequest { role: role.clone() }) {
                Err(status) if is_deleted(&status) => {}
                found => drop(roles.insert(role, found?.perm)),
            }
        }
        for name in call!(side, user_list, pb::AuthUserListRequest {})?.users {
            match call!(side, user_get, pb::AuthUserGetRequest { name: name.clone() }) {
                Err(status) if is_deleted(&status) => {}
                found => {
                    // A role that was added since the listing is left to the next synchronization.
                    let granted =
                        found?.roles.into_iter().filter(|it| it == ROOT || roles.contains_key(it));
                    users.insert(name, granted.collect());
                }
            }
        }
        Ok(Self { roles, users, is_enabled, revision: status.map(|status| status.auth_revision) })
    }
}

async fn write_roles(to: &Side, wanted: &Table, had: &Table) -> Result<(), Status> {
    for (role, permissions) in &wanted.roles {
        if !had.roles.contains_key(role) {
            unless_done(call!(to, role_add, pb::AuthRoleAddRequest { name: role.clone() }))?;
        }
        if role == ROOT {
            continue;
        }
        let before = had.roles.get(role).map_or(&[][..], Vec::as_slice);
        for old in before {
            let is_same = |new: &Permission| new.key == old.key && new.range_end == old.range_end;
            if !permissions.iter().any(is_same) {
                let (key, range_end) = (old.key.clone(), old.range_end.clone());
                let revoke =
                    pb::AuthRoleRevokePermissionRequest { role: role.clone(), key, range_end };
                unless_done(call!(to, role_revoke_permission, revoke))?;
            }
        }
        for permission in permissions.iter().filter(|permission| !before.contains(permission)) {
            let perm = Some(permission.clone());
            call!(
                to,
                role_grant_permission,
                pb::AuthRoleGrantPermissionRequest { name: role.clone(), perm }
            )?;
        }
    }
    Ok(())
}

/// Downloads a snapshot into a private temporary file, and reads its users.
async fn download_users(from: &Side) -> Result<BTreeMap<String, User>, Failure> {
    let download = from.retry(async |mut server| {
        let mut file = match tempfile::NamedTempFile::new() {
            Ok(file) => file,
            Err(error) => return Ok(Err(error)),
        };
        let mut chunks = server.snapshot(SnapshotRequest::requiring_quorum()).await?;
        while let Some(chunk) = chunks.message().await? {
            if let Err(error) = file.write_all(&chunk.blob) {
                return Ok(Err(error));
            }
        }
        Ok(Ok(file))
    });
    let written = download.await.map_err(|status| from.failure(&status))?;
    let file = written.map_err(|error| spool::failed(&error))?;
    // Leases are renewed on this thread in the meantime.
    let users =
        tokio::task::spawn_blocking(move || kontiki_server::backup_users(file.path())).await;
    let users = users.map_err(Failure::new)?.map_err(|error| Failure::new(with_causes(&error)))?;
    Ok(users
        .into_iter()
        .map(|user| (String::from_utf8_lossy(&user.name).into_owned(), user))
        .collect())
}

/// A request whose response was lost may have been applied.
pub(super) fn unless_done<T>(response: Result<T, Status>) -> Result<(), Status> {
    let is_done = |status: &Status| {
        ["already exists", "is not granted to the", "name not found"]
            .iter()
            .any(|it| status.message().contains(it))
    };
    match response {
        Err(status) if !is_done(&status) => Err(status),
        _ => Ok(()),
    }
}

fn unknown_password() -> Result<String, Status> {
    let mut bytes = [0; 24];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map_err(|_| Status::internal("failed to generate a random password"))?;
    Ok(URL_SAFE.encode(bytes))
}
