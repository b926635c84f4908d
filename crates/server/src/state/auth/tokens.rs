//! Authentication tokens, which clients obtain with a password and send with each request.
//!
//! A simple token contains the user name and issue time. Its HMAC is keyed with the cluster secret
//! and also covers the password hash. Any member can therefore verify it without replication, and a
//! password change invalidates it. Each use extends its lifetime on the member that receives it.

use std::{
    collections::HashMap,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use data_encoding::HEXLOWER_PERMISSIVE as HEX;
use ring::hmac;

use super::{AuthState, jwt::JwtTokens, text};
use crate::{
    ConfigError, ServerOptions,
    environment::Env,
    status::{Failure, Refusal},
};

/// etcd's default `--auth-token-ttl`.
const TTL: Duration = Duration::from_secs(300);

/// The tolerated clock skew between members.
const CLOCK_SKEW: Duration = Duration::from_secs(60);

/// Above this many tracked tokens, expired ones are removed.
const REMEMBERED_MIN: usize = 1_000;

/// The token provider selected by `--auth-token`.
pub(crate) enum Tokens {
    Simple(SimpleTokens),
    Jwt(Box<JwtTokens>),
}

impl Tokens {
    /// Creates the provider, loading the JWT keys if configured.
    pub(crate) fn new(options: &ServerOptions) -> Result<Self, ConfigError> {
        Ok(match &options.jwt {
            Some(jwt) => Self::Jwt(Box::new(JwtTokens::new(jwt)?)),
            None => Self::Simple(SimpleTokens::new(options.auth_token_ttl.unwrap_or(TTL))),
        })
    }

    /// Issues a token for an existing user.
    pub(crate) fn issue(
        &self,
        env: &Env,
        state: &AuthState,
        user: &str,
    ) -> Result<String, Failure> {
        match self {
            Self::Simple(_) => Ok(SimpleTokens::issue(state, user, env.unix_time())),
            Self::Jwt(tokens) => tokens.issue(state, user, env.unix_time()),
        }
    }

    /// Verifies a token and returns its user.
    pub(crate) fn verify(
        &self,
        env: &Env,
        state: &AuthState,
        token: &str,
    ) -> Result<String, Failure> {
        match self {
            Self::Simple(tokens) => tokens
                .read(state, token, env.unix_time(), env.now())
                .ok_or_else(|| Refusal::InvalidAuthToken.into()),
            Self::Jwt(tokens) => tokens.verify(state, token, env.unix_time()),
        }
    }
}

/// Verifies simple tokens and tracks their use on this member.
pub(crate) struct SimpleTokens {
    ttl: Duration,
    /// The time of each token's last use.
    used: Mutex<HashMap<String, Duration>>,
}

impl SimpleTokens {
    fn new(ttl: Duration) -> Self {
        Self { ttl, used: Mutex::default() }
    }

    fn issue(state: &AuthState, user: &str, unix_time: Duration) -> String {
        let now = unix_time.as_secs();
        let signature = HEX.encode(sign(state, user, now).as_ref());
        format!("{}.{now:x}.{signature}", HEX.encode(user.as_bytes()))
    }

    fn read(
        &self,
        state: &AuthState,
        token: &str,
        unix_time: Duration,
        now: Duration,
    ) -> Option<String> {
        let mut parts = token.splitn(3, '.');
        let (user, issued, signature) = (parts.next()?, parts.next()?, parts.next()?);
        let user = text(&HEX.decode(user.as_bytes()).ok()?);
        let issued = u64::from_str_radix(issued, 16).ok()?;
        state.user(&user)?;
        if state.table.secret.is_empty() {
            return None; // restored from a backup: the first login generates the secret
        }
        let key = hmac::Key::new(hmac::HMAC_SHA256, &state.table.secret);
        hmac::verify(&key, &signed(state, &user, issued), &HEX.decode(signature.as_bytes()).ok()?)
            .ok()?;

        let end = Duration::from_secs(issued).checked_add(self.ttl)?;
        let is_fresh = unix_time < end + CLOCK_SKEW;
        let mut used = self.used.lock().unwrap_or_else(PoisonError::into_inner);
        let is_in_use = used.get(token).is_some_and(|&last| now < last + self.ttl);
        if !is_fresh && !is_in_use {
            used.remove(token);
            return None;
        }
        if REMEMBERED_MIN <= used.len() && used.len().is_power_of_two() {
            used.retain(|_, last| now < *last + self.ttl);
        }
        match used.get_mut(token) {
            Some(last) => *last = now,
            None => drop(used.insert(token.to_owned(), now)),
        }
        Some(user)
    }
}

fn signed(state: &AuthState, user: &str, issued: u64) -> Vec<u8> {
    let password = state.user(user).map(|user| &user.password[..]).unwrap_or_default();
    [user.as_bytes(), &[0], &issued.to_be_bytes(), password].concat()
}

fn sign(state: &AuthState, user: &str, issued: u64) -> hmac::Tag {
    let key = hmac::Key::new(hmac::HMAC_SHA256, &state.table.secret);
    hmac::sign(&key, &signed(state, user, issued))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::{super::AuthTable, *};
    use crate::proto::authpb::User;

    fn state(password: &'static str) -> AuthState {
        let user = User { name: "ann".into(), password: password.into(), ..User::default() };
        let secret = Bytes::from_static(&[7; 32]);
        AuthState::new(AuthTable { users: vec![user], secret, ..AuthTable::default() }, 1)
    }

    #[test]
    fn a_token_expires_when_idle_or_when_the_password_changes() {
        let at = Duration::from_secs;
        let (tokens, before) = (SimpleTokens::new(at(300)), state("a"));
        let token = SimpleTokens::issue(&before, "ann", at(0));
        let is_good = |token: &str, now| tokens.read(&before, token, at(now), at(now)).is_some();
        assert!(!is_good(&token, 86_400), "never used");
        assert!(is_good(&token, 0));
        assert!(tokens.read(&state("b"), &token, at(0), at(0)).is_none(), "another password");
        for wrong in
            ["", ".", "616e6e.1.00", &token[1..], &format!("{token}0"), &format!("{token}.x")]
        {
            assert!(!is_good(wrong, 0), "{wrong:?}");
        }
        for now in [299, 598, 897] {
            assert!(is_good(&token, now));
        }
        assert!(!is_good(&token, 897 + 301));
    }
}
