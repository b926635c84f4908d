//! The `user`, `role` and `auth` commands, with etcdctl's output.

use std::io::{self, Write as _};

use clap::{ArgAction, Args, Subcommand, ValueEnum};
use kontiki_server::proto::{
    authpb::{Permission, UserAddOptions, permission::Type},
    etcdserverpb as pb,
};
use tonic::Status;

use crate::{
    client::{ClientArgs, Connection},
    failure::Failure,
    key_range::prefix_end,
    output::{Answer, quoted, visible},
    password,
    program::Program,
};

/// The role that has all permissions.
const ROOT: &str = "root";

#[derive(Args, Debug)]
pub(crate) struct AuthArgs {
    #[command(subcommand)]
    action: AuthAction,
}

#[derive(Debug, Subcommand)]
#[command(disable_help_subcommand = true)]
enum AuthAction {
    /// Enable authentication; the root user must exist
    Enable,
    /// Disable authentication
    Disable,
    /// Show whether authentication is enabled
    Status,
}

#[derive(Args, Debug)]
pub(crate) struct UserArgs {
    #[command(subcommand)]
    action: UserAction,
}

#[derive(Debug, Subcommand)]
#[command(disable_help_subcommand = true)]
enum UserAction {
    /// Add a user; prompts for the password
    Add {
        /// User name, optionally followed by a colon and the password
        #[arg(value_name = "NAME[:PASSWORD]")]
        name: String,
        /// Password of the new user, instead of prompting for it
        #[arg(long, value_name = "PASSWORD")]
        new_user_password: Option<String>,
        /// Add a user that can only authenticate with a certificate
        #[arg(long)]
        no_password: bool,
        #[command(flatten)]
        prompt: Prompt,
    },
    /// Delete a user
    Delete {
        /// User name
        name: String,
    },
    /// Show the roles of a user
    Get {
        /// User name
        name: String,
        /// Also show the permissions of each role
        #[arg(long)]
        detail: bool,
    },
    /// List all users
    List,
    /// Change the password of a user; prompts for the new one
    Passwd {
        /// User name, optionally followed by a colon and the password
        #[arg(value_name = "NAME[:PASSWORD]")]
        name: String,
        #[command(flatten)]
        prompt: Prompt,
    },
    /// Grant a role to a user
    GrantRole {
        /// User name
        name: String,
        /// Role name
        role: String,
    },
    /// Revoke a role from a user
    RevokeRole {
        /// User name
        name: String,
        /// Role name
        role: String,
    },
}

#[derive(Args, Debug)]
pub(crate) struct RoleArgs {
    #[command(subcommand)]
    action: RoleAction,
}

#[derive(Debug, Subcommand)]
#[command(disable_help_subcommand = true)]
enum RoleAction {
    /// Add a role
    Add {
        /// Role name
        name: String,
    },
    /// Delete a role and revoke it from all users
    Delete {
        /// Role name
        name: String,
    },
    /// Show the permissions of a role
    Get {
        /// Role name
        name: String,
    },
    /// List all roles
    List,
    /// Grant a permission to a role
    GrantPermission {
        /// Role name
        name: String,
        /// Permission type
        #[arg(value_enum)]
        kind: Kind,
        #[command(flatten)]
        keys: Keys,
    },
    /// Revoke a permission from a role
    RevokePermission {
        /// Role name
        name: String,
        #[command(flatten)]
        keys: Keys,
    },
}

/// How a new password is read.
#[derive(Args, Debug)]
struct Prompt {
    /// Prompt for the password on a terminal; set to false to read it from stdin
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_value = "true", default_missing_value = "true")]
    interactive: bool,

    /// Accept an empty password; set when run as `etcdctl`, except for a password typed at the
    /// prompt
    #[arg(long)]
    allow_empty_password: bool,
}

impl Prompt {
    /// Returns the password that was given, or reads one. An empty password is usually a script
    /// error, so it is rejected with `advice` unless it is allowed.
    fn password(&self, user: &str, given: Option<String>, advice: &str) -> Result<String, Failure> {
        let is_scripted = given.is_some() || !self.interactive;
        let is_allowed =
            self.allow_empty_password || (is_scripted && Program::current() == Program::Etcdctl);
        let password = given.map_or_else(|| self.read(user), Ok)?;
        if password.is_empty() {
            if !is_allowed {
                return Err(Failure::new(format!("the password must not be empty; {advice}")));
            }
            drop(writeln!(io::stderr(), "Warning: the password of {} is empty", visible(user)));
        }
        Ok(password)
    }

    fn read(&self, user: &str) -> Result<String, Failure> {
        if self.interactive {
            password::read_new(user)
        } else {
            Ok(password::read_line()?.unwrap_or_default())
        }
    }
}

/// A permission type. The variants have no docs, so that clap's help stays short.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Kind {
    Read,
    Write,
    #[value(name = "readwrite")]
    ReadWrite,
}

/// A key or a key range.
#[derive(Args, Debug)]
struct Keys {
    /// Key, or start of the range
    key: String,
    /// End of the range (exclusive)
    range_end: Option<String>,
    /// Match all keys with the prefix KEY
    #[arg(long, conflicts_with = "range_end")]
    prefix: bool,
    /// Match all keys greater than or equal to KEY
    #[arg(long, conflicts_with_all = ["range_end", "prefix"])]
    from_key: bool,
}

impl Keys {
    fn range(&self) -> (Vec<u8>, Vec<u8>) {
        let key = self.key.clone().into_bytes();
        let end = match &self.range_end {
            Some(end) => end.clone().into_bytes(),
            None if self.prefix => prefix_end(&key),
            None if self.from_key => vec![0],
            None => Vec::new(),
        };
        (if key.is_empty() { vec![0] } else { key }, end)
    }
}

/// Splits NAME:PASSWORD.
fn name_and_password(name: String) -> (String, Option<String>) {
    match name.split_once(':') {
        Some((name, password)) => (name.to_owned(), Some(password.to_owned())),
        None => (name, None),
    }
}

const ADD_ADVICE: &str = "pass it with --new-user-password or on stdin, or use --no-password for \
     a user that authenticates with a certificate";

const PASSWD_ADVICE: &str = "enter it at the prompt or pass it on stdin";

pub(super) async fn auth(
    args: &AuthArgs,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let mut server = client.connect().await?;
    match args.action {
        AuthAction::Enable => {
            // As in etcdctl: no other user could grant the role later.
            let grant = pb::AuthUserGrantRoleRequest { user: ROOT.into(), role: ROOT.into() };
            let granted = server.user_grant_role(grant).await;
            let is_missing = |status: &Status| status.message().ends_with("user name not found");
            if granted.is_err_and(|status| is_missing(&status)) {
                return Err(Failure::new(
                    "cannot enable authentication: the root user does not exist; run `kontiki \
                     user add root`",
                ));
            }
            client.with_timeout(server.auth_enable(pb::AuthEnableRequest {})).await?;
            writeln!(stdout, "Authentication Enabled")?;
        }
        AuthAction::Disable => {
            client.with_timeout(server.auth_disable(pb::AuthDisableRequest {})).await?;
            writeln!(stdout, "Authentication Disabled")?;
        }
        AuthAction::Status => {
            let status = client.with_timeout(server.auth_status(pb::AuthStatusRequest {})).await?;
            let (enabled, revision) = (status.enabled, status.auth_revision);
            let words = format!("Authentication Status: {enabled}\nAuthRevision: {revision}");
            let answer = Answer::new(status.header, words)
                .with_message(&status)
                .with("enabled", enabled)
                .with("authRevision", revision)
                .with_line("Enabled", enabled)
                .with_line("AuthRevision", revision);
            client.output(stdout).answer(&answer)?;
        }
    }
    Ok(())
}

pub(super) async fn user(
    args: UserArgs,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let mut server = client.connect().await?;
    let answer = match args.action {
        UserAction::Add { name, new_user_password, no_password, prompt } => {
            // In etcdctl, an empty flag is unset, and these flags let the name contain a colon.
            let is_etcdctl = Program::current() == Program::Etcdctl;
            let new_user_password = new_user_password.filter(|it| !is_etcdctl || !it.is_empty());
            let is_verbatim = is_etcdctl && (no_password || new_user_password.is_some());
            let (name, given) = if is_verbatim { (name, None) } else { name_and_password(name) };
            let password = if no_password {
                String::new()
            } else {
                prompt.password(&name, given.or(new_user_password), ADD_ADVICE)?
            };
            let add = pb::AuthUserAddRequest {
                name: name.clone(),
                password,
                options: Some(UserAddOptions { no_password }),
                hashed_password: String::new(),
            };
            let done = client.with_timeout(server.user_add(add)).await?;
            Answer::new(done.header, format!("User {} created", visible(&name)))
        }
        UserAction::Delete { name } => {
            let delete = pb::AuthUserDeleteRequest { name: name.clone() };
            let done = client.with_timeout(server.user_delete(delete)).await?;
            Answer::new(done.header, format!("User {} deleted", visible(&name)))
        }
        UserAction::Get { name, detail } => get_user(&mut server, client, &name, detail).await?,
        UserAction::List => {
            let list = client.with_timeout(server.user_list(pb::AuthUserListRequest {})).await?;
            let answer = Answer::new(list.header, listed(&list.users, "\n")).with_message(&list);
            named(answer, ("users", "Users"), &list.users)
        }
        UserAction::Passwd { name, prompt } => {
            let is_verbatim = Program::current() == Program::Etcdctl;
            let (name, given) = if is_verbatim { (name, None) } else { name_and_password(name) };
            let password = prompt.password(&name, given, PASSWD_ADVICE)?;
            let hashed_password = String::new();
            let change = pb::AuthUserChangePasswordRequest { name, password, hashed_password };
            let done = client.with_timeout(server.user_change_password(change)).await?;
            Answer::new(done.header, "Password updated")
        }
        UserAction::GrantRole { name, role } => {
            let grant = pb::AuthUserGrantRoleRequest { user: name.clone(), role: role.clone() };
            let done = client.with_timeout(server.user_grant_role(grant)).await?;
            Answer::new(
                done.header,
                format!("Role {} is granted to user {}", visible(&role), visible(&name)),
            )
        }
        UserAction::RevokeRole { name, role } => {
            let revoke = pb::AuthUserRevokeRoleRequest { name: name.clone(), role: role.clone() };
            let done = client.with_timeout(server.user_revoke_role(revoke)).await?;
            Answer::new(
                done.header,
                format!("Role {} is revoked from user {}", visible(&role), visible(&name)),
            )
        }
    };
    Ok(client.output(stdout).answer(&answer)?)
}

async fn get_user(
    server: &mut Connection,
    client: &ClientArgs,
    name: &str,
    is_detailed: bool,
) -> Result<Answer, Failure> {
    let get = pb::AuthUserGetRequest { name: name.to_owned() };
    let user = client.with_timeout(server.user_get(get)).await?;
    let mut words = format!("User: {}", visible(name));
    if is_detailed {
        for role in &user.roles {
            let get = pb::AuthRoleGetRequest { role: role.clone() };
            let permissions = client.with_timeout(server.role_get(get)).await?.perm;
            words += &format!("\n\n{}", shown(role, &permissions));
        }
    } else {
        words += &format!("\nRoles: {}", listed(&user.roles, " "));
    }
    Ok(named(Answer::new(user.header, words).with_message(&user), ("roles", "Roles"), &user.roles))
}

pub(super) async fn role(
    args: RoleArgs,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let mut server = client.connect().await?;
    let answer = match args.action {
        RoleAction::Add { name } => {
            let add = pb::AuthRoleAddRequest { name: name.clone() };
            let done = client.with_timeout(server.role_add(add)).await?;
            Answer::new(done.header, format!("Role {} created", visible(&name)))
        }
        RoleAction::Delete { name } => {
            let delete = pb::AuthRoleDeleteRequest { role: name.clone() };
            let done = client.with_timeout(server.role_delete(delete)).await?;
            Answer::new(done.header, format!("Role {} deleted", visible(&name)))
        }
        RoleAction::Get { name } => {
            let get = pb::AuthRoleGetRequest { role: name.clone() };
            let role = client.with_timeout(server.role_get(get)).await?;
            allowed(
                Answer::new(role.header, shown(&name, &role.perm)).with_message(&role),
                &role.perm,
            )
        }
        RoleAction::List => {
            let list = client.with_timeout(server.role_list(pb::AuthRoleListRequest {})).await?;
            let answer = Answer::new(list.header, listed(&list.roles, "\n")).with_message(&list);
            named(answer, ("roles", "Roles"), &list.roles)
        }
        RoleAction::GrantPermission { name, kind, keys } => {
            let (key, range_end) = keys.range();
            let perm_type = match kind {
                Kind::Read => Type::Read,
                Kind::Write => Type::Write,
                Kind::ReadWrite => Type::Readwrite,
            };
            let (key, range_end) = (key.into(), range_end.into());
            let perm = Some(Permission { perm_type: perm_type.into(), key, range_end });
            let grant = pb::AuthRoleGrantPermissionRequest { name: name.clone(), perm };
            let done = client.with_timeout(server.role_grant_permission(grant)).await?;
            Answer::new(done.header, format!("Role {} updated", visible(&name)))
        }
        RoleAction::RevokePermission { name, keys } => {
            let (key, range_end) = keys.range();
            let noun = if range_end.is_empty() { "key" } else { "range" };
            let shown = range(keys.key.as_bytes(), &range_end);
            let revoke = pb::AuthRoleRevokePermissionRequest {
                role: name.clone(),
                key: key.into(),
                range_end: range_end.into(),
            };
            let done = client.with_timeout(server.role_revoke_permission(revoke)).await?;
            Answer::new(
                done.header,
                format!("Permission of {noun} {shown} is revoked from role {}", visible(&name)),
            )
        }
    };
    Ok(client.output(stdout).answer(&answer)?)
}

fn listed(names: &[String], between: &str) -> String {
    names.iter().map(visible).collect::<Vec<_>>().join(between)
}

/// Adds a list of names, as a named field in `json` and `fields`.
fn named(answer: Answer, (json, field): (&'static str, &str), names: &[String]) -> Answer {
    let line: Vec<String> = names.iter().map(|name| quoted(name.as_bytes())).collect();
    answer.with_line(field, line.join(" ")).with(json, names)
}

/// Adds the permissions of a role.
fn allowed(mut answer: Answer, permissions: &[Permission]) -> Answer {
    for permission in permissions {
        answer = answer
            .with_line("PermType", format!(" {}", permission.perm_type().as_str_name()))
            .with_line("Key", quoted(&permission.key))
            .with_line("RangeEnd", quoted(&permission.range_end));
    }
    answer.with_permissions(permissions)
}

fn range(key: &[u8], end: &[u8]) -> String {
    let key = visible(key);
    match end {
        [] => key,
        [0] => format!("[{key}, <open ended>"),
        end => format!("[{key}, {})", visible(end)),
    }
}

/// Formats the permissions of a role as etcdctl does.
fn shown(name: &str, permissions: &[Permission]) -> String {
    let mut text = format!("Role {}", visible(name));
    for (title, other) in [("KV Read:", Type::Write), ("KV Write:", Type::Read)] {
        text += &format!("\n{title}");
        for permission in permissions.iter().filter(|it| it.perm_type() != other) {
            let Permission { key, range_end, .. } = permission;
            let is_prefix = !key.is_empty() && prefix_end(key) == range_end[..];
            text += &format!("\n\t{}", range(key, range_end));
            if is_prefix {
                text += &format!(" (prefix {})", visible(key));
            }
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_role_shows_its_keys_as_text_without_control_bytes() {
        for (key, range_end, expected) in [
            ("größe/", "größe0", "[größe/, größe0) (prefix größe/)"),
            ("\x1b[2J", "\x1b[2K", r"[\x1b[2J, \x1b[2K) (prefix \x1b[2J)"),
            ("api key range 1", "", "api key range 1"),
        ] {
            let permission = Permission {
                perm_type: Type::Read.into(),
                key: key.into(),
                range_end: range_end.into(),
            };
            let text = shown("r", &[permission]);
            assert_eq!(text, format!("Role r\nKV Read:\n\t{expected}\nKV Write:"));
        }
    }
}
