//! `--auth-token`: selects the type of authentication token, in etcd's syntax.

use kontiki_server::JwtOptions;

use crate::duration;

/// The value of the flag. `None` is `simple`.
#[derive(Clone, Debug)]
pub(super) struct AuthToken(pub(super) Option<JwtOptions>);

/// Parses `simple`, or `jwt,sign-method=RS256,pub-key=FILE,priv-key=FILE,ttl=10m`.
pub(super) fn parse(text: &str) -> Result<AuthToken, String> {
    let mut parts = text.split(',').map(str::trim);
    match parts.next() {
        Some("simple" | "") => return Ok(AuthToken(None)),
        Some("jwt") => {}
        _ => return Err("expected `simple` or `jwt,sign-method=METHOD,pub-key=FILE,…`".to_owned()),
    }
    let mut jwt = JwtOptions::default();
    for part in parts.filter(|part| !part.is_empty()) {
        let (name, value) = part.split_once('=').unwrap_or((part, ""));
        if value.is_empty() {
            return Err(format!("{name} has no value; expected NAME=VALUE"));
        }
        match name {
            "sign-method" => value.clone_into(&mut jwt.sign_method),
            "pub-key" => jwt.public_key_file = Some(value.into()),
            "priv-key" => jwt.private_key_file = Some(value.into()),
            "ttl" => jwt.ttl = duration::parse(value)?,
            _ => {
                let known = "sign-method, pub-key, priv-key and ttl";
                return Err(format!(
                    "unknown JWT option {name}; the supported options are {known}"
                ));
            }
        }
    }
    Ok(AuthToken(Some(jwt)))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_flag_is_parsed_as_in_etcd() {
        assert!(parse("simple").unwrap().0.is_none());
        let jwt = parse("jwt,pub-key=app.pub, priv-key=app.key,sign-method=RS512,ttl=10m");
        let jwt = jwt.unwrap().0.unwrap();
        assert_eq!(jwt.public_key_file, Some("app.pub".into()));
        assert_eq!(jwt.private_key_file, Some("app.key".into()));
        assert_eq!((jwt.sign_method.as_str(), jwt.ttl), ("RS512", Duration::from_secs(600)));
        for wrong in ["x", "jwt,pub-key", "jwt,key=a", "jwt,ttl=x"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }
}
