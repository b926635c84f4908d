//! JWT authentication (RFC 7519) with operator-supplied keys. External programs can issue tokens
//! with the private key and verify them with the public key.
//!
//! The claims are etcd's: `username`, `revision` (the auth revision at issuance) and `exp`. etcd
//! rejects a token after any change to users or roles. Kontiki checks permissions on every request,
//! so only changing the password or deleting the user invalidates a token early.
//!
//! After a restore, a token is rejected if its `revision` is older than the backup.

use std::{
    collections::HashMap,
    fs,
    path::Path,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, EncodingKey, Header, Validation};
use ring::digest;
use serde::{Deserialize, Serialize};

use super::{AuthState, jwt_keys, jwt_signatures};
use crate::{
    ConfigError, JwtOptions,
    proto::authpb::User,
    status::{self, Failure, Refusal},
};

/// The tolerated clock skew between the issuer and this server.
const CLOCK_SKEW: Duration = Duration::from_secs(60);

/// Above this many cached tokens, those that have expired are removed.
const CACHED_MIN: usize = 1_000;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Claims {
    username: String,
    /// External issuers may encode numbers as floats, as Go does.
    #[serde(deserialize_with = "whole")]
    revision: u64,
    #[serde(deserialize_with = "whole")]
    exp: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    nbf: Option<f64>,
    /// See [`credential`]. Tokens from other issuers do not have it.
    #[serde(rename = "kontiki_credential", skip_serializing_if = "Option::is_none")]
    credential: Option<String>,
}

fn whole<'de, D: serde::Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "the cast rounds down and saturates, which errs towards rejecting the token"
    )]
    f64::deserialize(from).map(|number| number as u64)
}

/// The signing and verification keys, and a cache of verified tokens.
pub(crate) struct JwtTokens {
    algorithm: Algorithm,
    signs: Option<EncodingKey>,
    checks: DecodingKey,
    ttl: Duration,
    /// Cached because verifying a signature takes at least 50 µs.
    checked: Mutex<HashMap<String, Claims>>,
}

impl JwtTokens {
    pub(super) fn new(options: &JwtOptions) -> Result<Self, ConfigError> {
        jwt_signatures::install();
        let JwtOptions { sign_method, public_key_file, private_key_file, ttl } = options;
        let algorithm: Algorithm = sign_method.parse().map_err(|_| {
            let known = "RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384, EdDSA, HS256, HS384, \
                         HS512";
            wrong(format!("sign-method must be one of {known}, not {sign_method:?}"))
        })?;
        let private = private_key_file.as_deref().map(|path| read(path, "priv-key")).transpose()?;
        if algorithm.family() == AlgorithmFamily::Hmac {
            let secret = private.ok_or_else(|| {
                wrong(format!("{sign_method} requires priv-key (the shared secret file)"))
            })?;
            let checks = DecodingKey::from_secret(&secret)
                .map_err(|_| wrong("the priv-key file is empty".to_owned()))?;
            let signs = EncodingKey::from_secret(&secret).ok();
            return Ok(Self { algorithm, signs, checks, ttl: *ttl, checked: Mutex::default() });
        }
        let unfit = |flag: &str, path: &Path, kind: &str| {
            wrong(format!(
                "{flag}: {} contains no PEM {kind} key for {sign_method}",
                path.display()
            ))
        };
        let pair = private.zip(private_key_file.as_deref()).map(|(text, path)| {
            jwt_keys::load(algorithm, &text).ok_or_else(|| unfit("priv-key", path, "private"))
        });
        let (signs, derived) = pair.transpose()?.unzip();
        let from_pem: FromPem<DecodingKey> = match algorithm.family() {
            AlgorithmFamily::Ec => DecodingKey::from_ec_pem,
            AlgorithmFamily::Ed => DecodingKey::from_ed_pem,
            _ => DecodingKey::from_rsa_pem,
        };
        let checks = match public_key_file.as_deref() {
            Some(path) => {
                from_pem(&read(path, "pub-key")?).map_err(|_| unfit("pub-key", path, "public"))?
            }
            None => derived
                .ok_or_else(|| wrong(format!("{sign_method} requires priv-key or pub-key")))?,
        };
        let tokens = Self { algorithm, signs, checks, ttl: *ttl, checked: Mutex::default() };
        tokens.check_pair()?;
        Ok(tokens)
    }

    /// Rejects a mismatched key pair, whose tokens would never verify.
    fn check_pair(&self) -> Result<(), ConfigError> {
        if self.signs.is_none() {
            return Ok(());
        }
        let token = self.sign(&Claims::default());
        if token.is_some_and(|token| self.decode(&token).is_some()) {
            return Ok(());
        }
        Err(wrong("priv-key does not match pub-key".to_owned()))
    }

    fn sign(&self, claims: &Claims) -> Option<String> {
        jsonwebtoken::encode(&Header::new(self.algorithm), claims, self.signs.as_ref()?).ok()
    }

    fn decode(&self, token: &str) -> Option<Claims> {
        let mut validation = Validation::new(self.algorithm);
        validation.required_spec_claims.clear(); // `Claims` requires `exp`, and accepts fractions
        validation.validate_aud = false; // any audience is accepted
        validation.validate_exp = false; // checked on every use, together with `nbf`
        Some(jsonwebtoken::decode(token, &self.checks, &validation).ok()?.claims)
    }

    /// Issues a token for an existing user.
    pub(super) fn issue(
        &self,
        state: &AuthState,
        user: &str,
        unix_time: Duration,
    ) -> Result<String, Failure> {
        let claims = Claims {
            username: user.to_owned(),
            revision: state.table.public_revision(),
            exp: unix_time.saturating_add(self.ttl).as_secs(),
            nbf: None,
            credential: state.user(user).map(credential),
        };
        self.sign(&claims).ok_or_else(|| status::only_checks_tokens().into())
    }

    /// Returns the user that a token belongs to.
    pub(super) fn verify(
        &self,
        state: &AuthState,
        token: &str,
        unix_time: Duration,
    ) -> Result<String, Failure> {
        let claims = self.claims(token, unix_time).ok_or(Refusal::InvalidAuthToken)?;
        let user = state.user(&claims.username).ok_or(Refusal::InvalidAuthToken)?;
        let is_current = claims.credential.is_none_or(|claimed| claimed == credential(user));
        if !is_current || claims.revision < state.table.password_revision(&claims.username) {
            return Err(Refusal::AuthRevisionIsOld.into());
        }
        Ok(claims.username)
    }

    fn claims(&self, token: &str, now: Duration) -> Option<Claims> {
        let is_valid = |claims: &Claims| {
            now.as_secs() < claims.exp.saturating_add(CLOCK_SKEW.as_secs())
                && claims.nbf.is_none_or(|nbf| nbf <= (now + CLOCK_SKEW).as_secs_f64())
        };
        let mut checked = self.checked.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(claims) = checked.get(token) {
            return Some(claims.clone()).filter(is_valid);
        }
        let claims = self.decode(token).filter(is_valid)?;
        if CACHED_MIN <= checked.len() && checked.len().is_power_of_two() {
            checked.retain(|_, claims| is_valid(claims));
        }
        checked.insert(token.to_owned(), claims.clone());
        Some(claims)
    }
}

type FromPem<K> = fn(&[u8]) -> jsonwebtoken::errors::Result<K>;

fn wrong(why: String) -> ConfigError {
    ConfigError::new("auth-token", why)
}

fn read(path: &Path, key: &str) -> Result<Vec<u8>, ConfigError> {
    fs::read(path).map_err(|error| {
        ConfigError::file("auth-token", format!("{key}: cannot read {}: {error}", path.display()))
    })
}

/// A digest of the salted password hash. It ties a token to one password even after a restore has
/// rolled the auth revision back.
fn credential(user: &User) -> String {
    URL_SAFE_NO_PAD.encode(&digest::digest(&digest::SHA256, &user.password).as_ref()[..12])
}
