//! Enables authentication at the destination of an exact import, before any key of a source with
//! authentication arrives there. It stays enabled after the import.
//!
//! The import then needs credentials of its own, also when it is resumed. It creates a temporary
//! user with the root role, whose password it derives from the credentials for the source.

use std::{fs, path::Path, rc::Rc};

use base64::{Engine as _, engine::general_purpose::URL_SAFE};
use kontiki_server::proto::etcdserverpb as pb;
use ring::hmac;
use tonic::{Code, Status};

use super::{
    side::Side,
    users::{ROOT, call, unless_done},
};
use crate::failure::Failure;

/// The temporary user. It exists only if an import has enabled authentication.
const USER: &str = "kontiki-import";

pub(crate) struct Protection {
    to: Rc<Side>,
    /// `None` if the import has no credentials for the source.
    password: Option<String>,
}

impl Protection {
    /// Logs in as the temporary user, if an interrupted import has left one. `key` is the private key
    /// of the client certificate for the source.
    pub(crate) async fn resume(
        from: &Side,
        key: Option<&Path>,
        to: Rc<Side>,
    ) -> Result<Self, Failure> {
        let secret = match (from.password(), key) {
            (Some(password), _) => Some(password.into()),
            (None, Some(key)) => Some(
                fs::read(key)
                    .map_err(|error| Failure::new(format!("{}: {error}", key.display())))?,
            ),
            (None, None) => None,
        };
        let password = secret.map(|secret: Vec<u8>| {
            URL_SAFE
                .encode(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &secret), USER.as_bytes()))
        });
        if let Some(password) = password.as_ref().filter(|_| to.user().is_none())
            && is_enabled(&to).await.unwrap_or(false)
        {
            // If the operator has enabled authentication, the next request asks for --user.
            drop(to.log_in(USER, password).await);
        }
        Ok(Self { to, password })
    }

    /// Returns whether only the source requires authentication.
    pub(crate) async fn would_expose(from: &Side, to: &Side) -> Result<bool, Failure> {
        Ok(requires_auth(from).await? && !requires_auth(to).await?)
    }

    /// Enables authentication, unless it is enabled already. Returns whether it did.
    pub(crate) async fn enable(&self, has_passwordless_root: bool) -> Result<bool, Failure> {
        let to = &self.to;
        if is_enabled(to).await.map_err(|status| to.failure(&status))? {
            return Ok(false);
        }
        let enabled = match &self.password {
            // Under the name `etcd`, the server would allow this lockout.
            _ if has_passwordless_root && !to.has_certificate() => Err(Failure::new(
                "its root user has no password, so no client could log in as root",
            )),
            Some(password) => self.enable_with(password).await.map_err(|it| to.failure(&it)),
            None => Err(Failure::new("the import has no password or key for the source")),
        };
        enabled.map(|()| true).map_err(|cause| {
            Failure::new(format!(
                "cannot enable authentication, which the source's keys require: {cause}; create \
                 the user root and enable authentication at the destination, then rerun the \
                 import with --user root"
            ))
        })
    }

    async fn enable_with(&self, password: &str) -> Result<(), Status> {
        let to = &self.to;
        let grant =
            |user: &str| pb::AuthUserGrantRoleRequest { user: user.into(), role: ROOT.into() };
        call!(to, user_grant_role, grant(ROOT))?;
        // An earlier attempt may have used another password.
        Self::delete_user(to).await?;
        let add = pb::AuthUserAddRequest {
            name: USER.into(),
            password: password.into(),
            ..Default::default()
        };
        unless_done(call!(to, user_add, add))?;
        call!(to, user_grant_role, grant(USER))?;
        // If a response is lost, the retry is rejected because authentication is enabled.
        let enabled = call!(to, auth_enable, pb::AuthEnableRequest {});
        if let Err(status) = enabled
            && !is_enabled(to).await?
        {
            // Otherwise it would become a second root when the operator enables authentication.
            Self::delete_user(to).await?;
            return Err(status);
        }
        to.log_in(USER, password).await
    }

    /// Deletes the temporary user, if it exists.
    pub(crate) async fn delete_user(to: &Side) -> Result<(), Status> {
        unless_done(call!(to, user_delete, pb::AuthUserDeleteRequest { name: USER.into() }))
    }
}

async fn is_enabled(side: &Side) -> Result<bool, Status> {
    Ok(call!(side, auth_status, pb::AuthStatusRequest {})?.enabled)
}

/// Like [`is_enabled`], also for a user without the root role, and for etcd 3.4.
async fn requires_auth(side: &Side) -> Result<bool, Failure> {
    match is_enabled(side).await {
        Err(status) if status.code() == Code::PermissionDenied => Ok(true),
        Err(status) if status.code() == Code::Unimplemented => Ok(side.server().0.is_logged_in()),
        enabled => enabled.map_err(|status| side.failure(&status)),
    }
}
