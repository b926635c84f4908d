//! Authenticates a connection with the credentials from the flags, the environment or stdin.

use std::{env, sync::OnceLock};

use clap::Args;
use kontiki_server::status::Refusal;
use tonic::Status;

use super::Connection;
use crate::{failure::Failure, password, program::Program};

/// The flags that identify the user.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct LoginArgs {
    /// User name for authentication (default: the variable KONTIKI_USER)
    #[arg(long, global = true, value_name = "NAME[:PASSWORD]")]
    user: Option<String>,

    /// Password for --user (default: the variable KONTIKI_PASSWORD, or else a prompt or the first
    /// line of stdin)
    #[arg(long, global = true, value_name = "PASSWORD")]
    password: Option<String>,

    /// JWT to authenticate with, instead of a password
    #[arg(long, global = true, value_name = "TOKEN", conflicts_with = "user")]
    auth_jwt_token: Option<String>,

    #[arg(skip = Variables::read())]
    variables: Variables,

    /// The password from stdin, which can be read only once.
    #[arg(skip)]
    entered: OnceLock<String>,
}

/// clap does not read these, because it would let them conflict with the flags.
#[derive(Clone, Debug, Default)]
struct Variables {
    user: Option<String>,
    password: Option<String>,
}

impl Variables {
    fn read() -> Self {
        // `etcdctl` has its own variables, which become flags.
        if Program::current() != Program::Kontiki {
            return Self::default();
        }
        let read = |name: &str| {
            let value = env::var_os(name).filter(|value| !value.is_empty())?;
            Some(value.to_string_lossy().into_owned())
        };
        Self { user: read("KONTIKI_USER"), password: read("KONTIKI_PASSWORD") }
    }

    /// The password of one user is never sent for another.
    fn password_of(&self, name: &str) -> Option<&str> {
        match self.user.as_deref().map(split_user) {
            Some((owner, _)) if owner != name => None,
            Some((_, Some(inline))) => Some(inline),
            _ => self.password.as_deref(),
        }
    }
}

/// Splits `NAME[:PASSWORD]`.
fn split_user(user: &str) -> (&str, Option<&str>) {
    user.split_once(':').map_or((user, None), |(name, password)| (name, Some(password)))
}

impl LoginArgs {
    /// The credentials for another cluster, to which the variables do not apply.
    pub(super) fn new(user: Option<String>, password: Option<String>) -> Self {
        Self { password: password.filter(|_| user.is_some()), user, ..Self::default() }
    }

    fn token(&self) -> Option<&str> {
        self.auth_jwt_token.as_deref().filter(|token| !token.is_empty())
    }

    /// The name of the user, and the password if a flag has it.
    fn given(&self) -> Option<(&str, Option<&str>)> {
        let password = self.password.as_deref();
        let Some(user) = self.user.as_deref() else {
            let user = self.variables.user.as_deref().filter(|_| self.token().is_none())?;
            return Some((split_user(user).0, password));
        };
        if user.is_empty() {
            return None;
        }
        // In etcdctl, --password lets the name contain a colon.
        if Program::current() == Program::Etcdctl && password.is_some_and(|text| !text.is_empty()) {
            return Some((user, password));
        }
        let (name, inline) = split_user(user);
        Some((name, inline.or(password)))
    }

    pub(crate) fn user_name(&self) -> Option<&str> {
        self.given().map(|(name, _)| name)
    }

    /// Whether a new connection gets a new token. One from `--auth-jwt-token` cannot be replaced.
    pub(crate) fn can_log_in(&self) -> bool {
        self.given().is_some()
    }

    /// The password of the user, without prompting for it.
    pub(crate) fn known_password(&self) -> Option<&str> {
        let (name, password) = self.given()?;
        password.or(self.variables.password_of(name)).or(self.entered.get().map(String::as_str))
    }

    /// The name and the password. Reads the password if it is unknown.
    fn credentials(&self) -> Result<Option<(&str, &str)>, Failure> {
        let Some(name) = self.user_name() else {
            if self.password.is_some() && self.user.is_none() {
                return Err(Failure::usage("--password requires --user"));
            }
            return Ok(None);
        };
        if let Some(password) = self.known_password() {
            return Ok(Some((name, password)));
        }
        let password = password::read_existing(name)?;
        Ok(Some((name, self.entered.get_or_init(|| password))))
    }

    /// Returns the request that authenticates `server`. Any prompt comes first, so that a timeout of
    /// the request does not limit the typing.
    pub(crate) fn log_in(
        &self,
        server: &mut Connection,
    ) -> Result<impl Future<Output = Result<(), Status>>, Failure> {
        if let Some(token) = self.token() {
            let token = token.parse().map_err(|_| Failure::usage("--auth-jwt-token is malformed"));
            server.set_token(token?);
        }
        let credentials = self.credentials()?;
        Ok(async move {
            let Some((name, password)) = credentials else { return Ok(()) };
            server.log_in(name, password).await
        })
    }
}

/// Whether a login has failed because the password is wrong or unreadable. Every other endpoint
/// would fail in the same way.
pub(crate) fn is_bad_password(failure: &Failure) -> bool {
    failure.is_input() || failure.message() == Some(Refusal::AuthFailed.message())
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches as _};

    use super::*;

    fn parse(flags: &str, user: Option<&str>, password: Option<&str>) -> LoginArgs {
        let command = LoginArgs::augment_args(Command::new("login")).no_binary_name(true);
        let matches = command.try_get_matches_from(flags.split_whitespace()).unwrap();
        let variables =
            Variables { user: user.map(str::to_owned), password: password.map(str::to_owned) };
        LoginArgs { variables, ..LoginArgs::from_arg_matches(&matches).unwrap() }
    }

    #[test]
    fn flags_take_precedence_over_the_variables() {
        for (flags, user, password, expected) in [
            ("", Some("root"), Some("a:b"), (Some("root"), Some("a:b"))),
            ("", Some("root:inline"), None, (Some("root"), Some("inline"))),
            ("", None, Some("set"), (None, None)),
            ("--user root", None, Some("set"), (Some("root"), Some("set"))),
            ("--user root", Some("root:inline"), None, (Some("root"), Some("inline"))),
            ("--user root:flag", Some("root"), Some("set"), (Some("root"), Some("flag"))),
            ("--password flag", Some("root:inline"), None, (Some("root"), Some("flag"))),
            ("--user app", Some("root"), Some("set"), (Some("app"), None)),
            ("--user=", Some("root"), Some("set"), (None, None)),
            ("--auth-jwt-token t", Some("root"), Some("set"), (None, None)),
        ] {
            let login = parse(flags, user, password);
            assert_eq!((login.user_name(), login.known_password()), expected, "{flags} {user:?}");
        }
    }

    #[test]
    fn a_password_without_a_user_is_a_usage_error() {
        assert!(parse("--password p", None, None).credentials().unwrap_err().is_usage());
    }
}
