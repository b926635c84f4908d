//! A `jsonwebtoken` crypto provider backed by ring, which TLS already uses. The built-in providers
//! would add a second cryptography library.

use jsonwebtoken::{
    Algorithm, AlgorithmFamily, DecodingKey, EncodingKey,
    crypto::{CryptoProvider, JwtSigner, JwtVerifier, KeyUtils},
    errors::{Error, ErrorKind},
    signature::{Error as SignatureError, Signer, Verifier},
};
use ring::{
    hmac,
    rand::SystemRandom,
    signature::{self, EcdsaKeyPair, Ed25519KeyPair, RsaKeyPair, UnparsedPublicKey},
};

static RING: CryptoProvider = CryptoProvider {
    signer_factory: signer,
    verifier_factory: verifier,
    key_utils: KeyUtils::new_unimplemented(), // only for JWK, which are not used
};

/// Installs ring as the process-wide provider.
pub(super) fn install() {
    // Fails harmlessly if a provider is already installed.
    let _installed = RING.install_default();
}

/// A signing key and its algorithm.
enum PrivateKey {
    Hmac(hmac::Key),
    Rsa(RsaKeyPair, &'static dyn signature::RsaEncoding),
    Ecdsa(EcdsaKeyPair),
    Ed25519(Ed25519KeyPair),
}

struct RingSigner(Algorithm, PrivateKey);

fn signer(algorithm: &Algorithm, key: &EncodingKey) -> Result<Box<dyn JwtSigner>, Error> {
    let (bytes, random) = (key.as_bytes(), SystemRandom::new());
    let rsa = |encoding| {
        let pair = RsaKeyPair::from_der(bytes);
        let pair = pair.map_err(|why| ErrorKind::InvalidRsaKey(why.to_string()))?;
        Ok::<_, Error>(PrivateKey::Rsa(pair, encoding))
    };
    let ecdsa = |curve| {
        let pair = EcdsaKeyPair::from_pkcs8(curve, bytes, &random);
        pair.map(PrivateKey::Ecdsa).map_err(|_| ErrorKind::InvalidEcdsaKey)
    };
    if key.family() != algorithm.family() {
        return Err(ErrorKind::InvalidKeyFormat.into());
    }
    let private = match algorithm {
        Algorithm::RS256 => rsa(&signature::RSA_PKCS1_SHA256)?,
        Algorithm::RS384 => rsa(&signature::RSA_PKCS1_SHA384)?,
        Algorithm::RS512 => rsa(&signature::RSA_PKCS1_SHA512)?,
        Algorithm::PS256 => rsa(&signature::RSA_PSS_SHA256)?,
        Algorithm::PS384 => rsa(&signature::RSA_PSS_SHA384)?,
        Algorithm::PS512 => rsa(&signature::RSA_PSS_SHA512)?,
        Algorithm::ES256 => ecdsa(&signature::ECDSA_P256_SHA256_FIXED_SIGNING)?,
        Algorithm::ES384 => ecdsa(&signature::ECDSA_P384_SHA384_FIXED_SIGNING)?,
        Algorithm::EdDSA => {
            let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(bytes);
            PrivateKey::Ed25519(pair.map_err(|_| ErrorKind::InvalidEddsaKey)?)
        }
        other => PrivateKey::Hmac(hmac::Key::new(hmac_of(*other)?, bytes)),
    };
    Ok(Box::new(RingSigner(*algorithm, private)))
}

fn hmac_of(algorithm: Algorithm) -> Result<hmac::Algorithm, Error> {
    match algorithm {
        Algorithm::HS256 => Ok(hmac::HMAC_SHA256),
        Algorithm::HS384 => Ok(hmac::HMAC_SHA384),
        Algorithm::HS512 => Ok(hmac::HMAC_SHA512),
        _ => Err(ErrorKind::InvalidAlgorithm.into()),
    }
}

impl Signer<Vec<u8>> for RingSigner {
    fn try_sign(&self, message: &[u8]) -> Result<Vec<u8>, SignatureError> {
        let random = SystemRandom::new();
        Ok(match &self.1 {
            PrivateKey::Hmac(key) => hmac::sign(key, message).as_ref().to_vec(),
            PrivateKey::Rsa(pair, encoding) => {
                let mut signature = vec![0; pair.public().modulus_len()];
                let signed = pair.sign(*encoding, &random, message, &mut signature);
                signed.map_err(|_| SignatureError::new())?;
                signature
            }
            PrivateKey::Ecdsa(pair) => {
                let signed = pair.sign(&random, message).map_err(|_| SignatureError::new())?;
                signed.as_ref().to_vec()
            }
            PrivateKey::Ed25519(pair) => pair.sign(message).as_ref().to_vec(),
        })
    }
}

impl JwtSigner for RingSigner {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}

/// A verification key or shared secret, and its algorithm.
enum PublicKey {
    Hmac(hmac::Key),
    Other(UnparsedPublicKey<Vec<u8>>),
}

struct RingVerifier(Algorithm, PublicKey);

fn verifier(algorithm: &Algorithm, key: &DecodingKey) -> Result<Box<dyn JwtVerifier>, Error> {
    let bytes = key.try_get_as_bytes()?;
    if key.family() != algorithm.family() {
        return Err(ErrorKind::InvalidKeyFormat.into());
    }
    let public = if algorithm.family() == AlgorithmFamily::Hmac {
        PublicKey::Hmac(hmac::Key::new(hmac_of(*algorithm)?, bytes))
    } else {
        let checks: &'static dyn signature::VerificationAlgorithm = match algorithm {
            Algorithm::RS256 => &signature::RSA_PKCS1_2048_8192_SHA256,
            Algorithm::RS384 => &signature::RSA_PKCS1_2048_8192_SHA384,
            Algorithm::RS512 => &signature::RSA_PKCS1_2048_8192_SHA512,
            Algorithm::PS256 => &signature::RSA_PSS_2048_8192_SHA256,
            Algorithm::PS384 => &signature::RSA_PSS_2048_8192_SHA384,
            Algorithm::PS512 => &signature::RSA_PSS_2048_8192_SHA512,
            Algorithm::ES256 => &signature::ECDSA_P256_SHA256_FIXED,
            Algorithm::ES384 => &signature::ECDSA_P384_SHA384_FIXED,
            Algorithm::EdDSA => &signature::ED25519,
            _ => return Err(ErrorKind::InvalidAlgorithm.into()),
        };
        PublicKey::Other(UnparsedPublicKey::new(checks, bytes.to_vec()))
    };
    Ok(Box::new(RingVerifier(*algorithm, public)))
}

impl Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), SignatureError> {
        let checked = match &self.1 {
            PublicKey::Hmac(key) => hmac::verify(key, message, signature),
            PublicKey::Other(key) => key.verify(message, signature),
        };
        checked.map_err(|_| SignatureError::new())
    }
}

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}
