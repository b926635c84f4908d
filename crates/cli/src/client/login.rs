//! Authenticates a connection with the credentials from the flags or from a prompt.

use std::io::{self, BufRead as _};

use console::Term;

use super::{ClientArgs, Connection};
use crate::{failure::Failure, program::Program};

impl ClientArgs {
    /// The name in `--user`.
    pub(crate) fn user_name(&self) -> Option<&str> {
        self.user.as_ref()?.split(':').next()
    }

    /// Whether a new connection gets a new token. One from `--auth-jwt-token` cannot be replaced.
    pub(crate) fn can_log_in(&self) -> bool {
        self.user.as_ref().is_some_and(|user| !user.is_empty())
    }

    /// The password of `--user`, without prompting for it.
    pub(crate) fn known_password(&self) -> Option<&str> {
        let Self { user, password, asked, .. } = self;
        let inline = user.as_ref()?.split_once(':').map(|(_, password)| password);
        inline.or(password.as_deref()).or(asked.get().map(String::as_str))
    }

    pub(super) async fn log_in(&self, mut server: Connection) -> Result<Connection, Failure> {
        if let Some(token) = self.auth_jwt_token.as_ref().filter(|token| !token.is_empty()) {
            server.set_token(
                token.parse().map_err(|_| Failure::usage("--auth-jwt-token is malformed"))?,
            );
        }
        let Some(user) = self.user.as_ref().filter(|user| !user.is_empty()) else {
            return Ok(server);
        };
        let (name, password) = match (user.split_once(':'), &self.password) {
            // In etcdctl, --password lets the name contain a colon.
            (_, Some(password))
                if Program::current() == Program::Etcdctl && !password.is_empty() =>
            {
                (&**user, password.clone())
            }
            (Some((name, password)), _) => (name, password.to_owned()),
            (None, Some(password)) => (&**user, password.clone()),
            (None, None) => (&**user, self.prompted_password(user)?),
        };
        self.with_timeout(server.log_in(name, &password)).await?;
        Ok(server)
    }

    /// Prompts for a user's password once.
    fn prompted_password(&self, user: &str) -> Result<String, Failure> {
        if let Some(known) = self.asked.get() {
            return Ok(known.clone());
        }
        let password = prompt_password(user, false)?;
        Ok(self.asked.get_or_init(|| password).clone())
    }
}

/// Prompts for the password of `what`, twice if it is new, or reads a line from stdin.
pub(crate) fn prompt_password(what: &str, is_new: bool) -> Result<String, Failure> {
    let term = Term::stderr();
    if !term.features().is_attended() {
        return read_line();
    }
    let ask = |text: String| -> io::Result<String> {
        term.write_str(&text)?;
        term.read_secure_line()
    };
    let password = ask(format!("Password of {what}: "))?;
    if is_new && ask(format!("Type password of {what} again for confirmation: "))? != password {
        return Err(Failure::new("the passwords do not match; nothing was changed"));
    }
    Ok(password)
}

pub(crate) fn read_line() -> Result<String, Failure> {
    let mut line = String::new();
    io::stdin().lock().read_line(&mut line)?;
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}
