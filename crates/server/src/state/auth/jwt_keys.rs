//! Loads the private key for JWT signing, and derives its public key.

use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, EncodingKey};
use ring::{
    rand::SystemRandom,
    signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _, RsaKeyPair},
};
use simple_asn1::{ASN1Block, OID, oid};

/// Returns `None` unless `text` contains a PEM private key for `algorithm`.
pub(super) fn load(algorithm: Algorithm, text: &[u8]) -> Option<(EncodingKey, DecodingKey)> {
    // `openssl ecparam -genkey` writes the curve's parameters before the key.
    let blocks = pem::parse_many(text).ok()?;
    let block = blocks.iter().find(|block| block.tag().ends_with("PRIVATE KEY"))?;
    let der = block.contents();
    match algorithm.family() {
        AlgorithmFamily::Ec => {
            let (signing, curve) = match algorithm {
                Algorithm::ES256 => {
                    (&signature::ECDSA_P256_SHA256_FIXED_SIGNING, oid!(1, 2, 840, 10045, 3, 1, 7))
                }
                _ => (&signature::ECDSA_P384_SHA384_FIXED_SIGNING, oid!(1, 3, 132, 0, 34)),
            };
            let is_sec1 = block.tag() == "EC PRIVATE KEY";
            let der = if is_sec1 { to_pkcs8(der, curve)? } else { der.to_vec() };
            let pair = EcdsaKeyPair::from_pkcs8(signing, &der, &SystemRandom::new()).ok()?;
            Some((
                EncodingKey::from_ec_der(&der),
                DecodingKey::from_ec_der(pair.public_key().as_ref()),
            ))
        }
        AlgorithmFamily::Ed => {
            let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(der).ok()?;
            Some((
                EncodingKey::from_ed_der(der),
                DecodingKey::from_ed_der(pair.public_key().as_ref()),
            ))
        }
        _ => {
            let private = EncodingKey::from_rsa_pem(pem::encode(block).as_bytes()).ok()?;
            let pair = RsaKeyPair::from_der(private.as_bytes()).ok()?;
            Some((private, DecodingKey::from_rsa_der(pair.public_key().as_ref())))
        }
    }
}

/// Wraps a SEC 1 key in a PKCS #8 `PrivateKeyInfo` (RFC 5915).
fn to_pkcs8(sec1: &[u8], curve: OID) -> Option<Vec<u8>> {
    let algorithm =
        [oid!(1, 2, 840, 10045, 2, 1), curve].map(|it| ASN1Block::ObjectIdentifier(0, it));
    let fields = vec![
        ASN1Block::Integer(0, 0.into()),
        ASN1Block::Sequence(0, algorithm.into()),
        ASN1Block::OctetString(0, sec1.to_vec()),
    ];
    simple_asn1::to_der(&ASN1Block::Sequence(0, fields)).ok()
}
