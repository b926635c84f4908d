//! The ECDSA variants that Go supports and ring lacks: P-521, and SHA-512 on any curve. The
//! RustCrypto crates implement them. All other algorithms use ring.

use std::sync::{Arc, LazyLock};

use p521::{
    ecdsa::signature::{Signer as _, hazmat::PrehashVerifier as _},
    pkcs8::{DecodePrivateKey as _, EncodePublicKey as _},
};
use ring::digest::{self, SHA256, SHA384, SHA512};
use rustls::{
    Error, SignatureAlgorithm, SignatureScheme,
    crypto::{CryptoProvider, WebPkiSupportedAlgorithms},
    pki_types::{
        AlgorithmIdentifier, InvalidSignature, PrivateKeyDer, SignatureVerificationAlgorithm,
        SubjectPublicKeyInfoDer, alg_id,
    },
    sign::{Signer, SigningKey},
};

type Algorithm = &'static dyn SignatureVerificationAlgorithm;

/// ring's provider, without the additions of this module.
#[expect(deprecated, reason = "the recommended provider takes minutes and cmake to build")]
pub(crate) fn ring() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// All supported signature verification algorithms.
pub(crate) fn algorithms() -> WebPkiSupportedAlgorithms {
    // In TLS 1.3 a scheme also names the curve, and rustls then uses only the first algorithm.
    static WITH_SHA512: [Algorithm; 3] = [
        &Verifier(Curve::P521, Hash::Sha512),
        &Verifier(Curve::P384, Hash::Sha512),
        &Verifier(Curve::P256, Hash::Sha512),
    ];
    static ALL: LazyLock<Vec<Algorithm>> = LazyLock::new(|| {
        let p521: [Algorithm; 2] =
            [&Verifier(Curve::P521, Hash::Sha256), &Verifier(Curve::P521, Hash::Sha384)];
        [ring().signature_verification_algorithms.all, &WITH_SHA512, &p521].concat()
    });
    static MAPPING: LazyLock<Vec<(SignatureScheme, &[Algorithm])>> = LazyLock::new(|| {
        // First, because a TLS 1.2 peer with a P-521 key signs with the first ECDSA scheme.
        let added = (SignatureScheme::ECDSA_NISTP521_SHA512, &WITH_SHA512[..]);
        [&[added], ring().signature_verification_algorithms.mapping].concat()
    });
    WebPkiSupportedAlgorithms { all: &ALL, mapping: &MAPPING }
}

#[derive(Clone, Copy, Debug)]
enum Curve {
    P256,
    P384,
    P521,
}

#[derive(Clone, Copy, Debug)]
enum Hash {
    Sha256,
    Sha384,
    Sha512,
}

#[derive(Debug)]
struct Verifier(Curve, Hash);

impl SignatureVerificationAlgorithm for Verifier {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let hash = match self.1 {
            Hash::Sha256 => &SHA256,
            Hash::Sha384 => &SHA384,
            Hash::Sha512 => &SHA512,
        };
        let digest = digest::digest(hash, message);
        let digest = digest.as_ref();
        macro_rules! verify {
            ($curve:ident, $digest:expr) => {
                $curve::ecdsa::VerifyingKey::from_sec1_bytes(public_key).and_then(|key| {
                    key.verify_prehash($digest, &$curve::ecdsa::Signature::from_der(signature)?)
                })
            };
        }
        let verified = match self.0 {
            Curve::P256 => verify!(p256, digest),
            Curve::P384 => verify!(p384, digest),
            // The digest is an integer, so leading zeros do not change it. The crate may reject a
            // digest that is much shorter than the field.
            Curve::P521 => verify!(p521, &[&[0; 64][digest.len()..], digest].concat()),
        };
        verified.map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        match self.0 {
            Curve::P256 => alg_id::ECDSA_P256,
            Curve::P384 => alg_id::ECDSA_P384,
            Curve::P521 => alg_id::ECDSA_P521,
        }
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        match self.1 {
            Hash::Sha256 => alg_id::ECDSA_SHA256,
            Hash::Sha384 => alg_id::ECDSA_SHA384,
            Hash::Sha512 => alg_id::ECDSA_SHA512,
        }
    }
}

/// Loads a P-521 key in PKCS #8 or SEC 1 format.
pub(crate) fn load_p521(der: &PrivateKeyDer<'_>) -> Option<Arc<dyn SigningKey>> {
    let secret = match der {
        PrivateKeyDer::Pkcs8(der) => {
            p521::SecretKey::from_pkcs8_der(der.secret_pkcs8_der()).ok()?
        }
        PrivateKeyDer::Sec1(der) => p521::SecretKey::from_sec1_der(der.secret_sec1_der()).ok()?,
        _ => return None,
    };
    let public = secret.public_key().to_public_key_der().ok()?.into_vec();
    Some(Arc::new(P521Key { secret: secret.into(), public }))
}

#[derive(Clone, Debug)]
struct P521Key {
    /// Its `Debug` output omits the key.
    secret: p521::ecdsa::SigningKey,
    public: Vec<u8>,
}

impl SigningKey for P521Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered.contains(&self.scheme()).then(|| Box::new(self.clone()) as Box<dyn Signer>)
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(self.public.as_slice().into())
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for P521Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature: p521::ecdsa::Signature =
            self.secret.try_sign(message).map_err(|error| Error::General(error.to_string()))?;
        Ok(signature.to_der().as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        SignatureScheme::ECDSA_NISTP521_SHA512
    }
}
