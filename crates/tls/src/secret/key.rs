//! Derives the Ed25519 key of a secret. `docs/internals/peer-protocol.md` specifies the derivation.

use std::collections::BTreeSet;

use ring::hkdf::{HKDF_SHA256, Salt};
use rustls::{
    crypto::ring::sign::any_eddsa_type,
    pki_types::{CertificateDer, PrivatePkcs8KeyDer},
    sign::CertifiedKey,
};

use super::SecretError;

const SALT: &[u8] = b"kontiki peer secret";
const INFO: &[u8] = b"ed25519 seed 1";

/// As hexadecimal digits, these are 128 bits.
const CHARACTERS_MIN: usize = 32;
/// Rejects padding such as `aaaa`. Fewer than one in ten million random secrets have fewer.
const DISTINCT_MIN: usize = 8;

/// The PKCS #8 encoding of an Ed25519 private key, up to its seed (RFC 8410, 7).
const PKCS8_PREFIX: [u8; 16] =
    [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

/// Returns the private key, with its public key in place of a certificate.
pub(super) fn derive(secret: &[u8]) -> Result<CertifiedKey, SecretError> {
    let text = normalize(secret)?;
    let mut seed = [0; 32];
    let extracted = Salt::new(HKDF_SHA256, SALT).extract(text.as_bytes());
    let expanded = extracted.expand(&[INFO], HKDF_SHA256).and_then(|key| key.fill(&mut seed));
    expanded.expect("a seed is as long as a SHA-256 digest");
    let encoded = PrivatePkcs8KeyDer::from([&PKCS8_PREFIX[..], &seed].concat());
    let key = any_eddsa_type(&encoded).expect("every seed is an Ed25519 key");
    let public = key.public_key().expect("an Ed25519 key has a public key").to_vec();
    Ok(CertifiedKey::new(vec![CertificateDer::from(public)], key))
}

/// Removes what editors and shells add, so that every copy of a secret yields the same key.
fn normalize(secret: &[u8]) -> Result<String, SecretError> {
    let text = std::str::from_utf8(secret).map_err(|_| SecretError::NotText)?;
    let text: String = text.trim_start_matches('\u{feff}').split_ascii_whitespace().collect();
    if text.contains(char::is_control) {
        return Err(SecretError::NotText);
    }
    let distinct: BTreeSet<char> = text.chars().collect();
    if text.chars().count() < CHARACTERS_MIN || distinct.len() < DISTINCT_MIN {
        return Err(SecretError::Weak);
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Members of different releases must derive the same key. OpenSSL has computed this one.
    #[test]
    fn the_derivation_is_stable() {
        let key = derive(b"0123456789abcdef0123456789abcdef").unwrap();
        let public: String = key.cert[0].iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(
            public,
            "302a300506032b65700321003f68f91473d963ae1ffdad698716f245a2d92ac9477829fccfdf4b1f94142028"
        );
    }
}
