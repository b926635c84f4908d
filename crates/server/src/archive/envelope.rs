//! Compresses, encrypts and checksums one object.
//!
//! The checksum and the authentication tag cover the object's name, so objects cannot be exchanged.

use std::{
    fmt,
    fs::File,
    io::{self, Read as _},
    path::Path,
};

use bytes::Bytes;
use ring::{
    aead::{AES_256_GCM, Aad, LessSafeKey, Nonce},
    hkdf,
};

use super::DamageKind;

const MAGIC: &[u8; 8] = b"ktkarchv";
const VERSION: u8 = 1;

/// The magic, the version, the cipher and the salt.
const HEADER_BYTES: usize = 42;
const PLAIN: u8 = 0;
const AES_GCM: u8 = 1;

/// LZ4 cannot expand its input by more than this factor.
const EXPANSION_MAX: usize = 255;

const SECRET_BYTES_MIN: usize = 32;
const SECRET_BYTES_MAX: u64 = 4096;

/// The secret from which the key of each object is derived.
#[derive(Clone)]
pub(crate) struct Key(Bytes);

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Key").finish_non_exhaustive()
    }
}

impl Key {
    pub(super) fn read(path: &Path) -> io::Result<Self> {
        let mut content = Vec::new();
        File::open(path)?.take(SECRET_BYTES_MAX + 1).read_to_end(&mut content)?;
        Self::parse(&content)
    }

    /// Ignores what an editor adds to text: a byte order mark and surrounding whitespace.
    pub(crate) fn parse(content: &[u8]) -> io::Result<Self> {
        let secret = content.strip_prefix(b"\xef\xbb\xbf").unwrap_or(content).trim_ascii();
        if secret.len() < SECRET_BYTES_MIN
            || SECRET_BYTES_MAX < content.len() as u64
            || !secret.iter().all(u8::is_ascii_graphic)
        {
            return Err(io::Error::other(
                "expected one line of at least 32 ASCII characters without spaces, as from `openssl rand -hex 32`; check the key, and save the file as UTF-8",
            ));
        }
        Ok(Self(Bytes::copy_from_slice(secret)))
    }

    /// The header has a random salt, so each key is used once and the nonce can be constant.
    fn derive(&self, header: &[u8]) -> (LessSafeKey, Nonce) {
        let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, header).extract(&self.0);
        let key = secret.expand(&[], &AES_256_GCM).expect("HKDF can produce 32 bytes");
        (LessSafeKey::new(key.into()), Nonce::assume_unique_for_key([0; 12]))
    }
}

fn checksum(name: &str, bytes: &[u8]) -> [u8; 4] {
    crc32c::crc32c_append(crc32c::crc32c(name.as_bytes()), bytes).to_le_bytes()
}

pub(super) fn seal(key: Option<&Key>, name: &str, salt: [u8; 32], content: &[u8]) -> Bytes {
    let header =
        [&MAGIC[..], &[VERSION, if key.is_some() { AES_GCM } else { PLAIN }], &salt].concat();
    let mut payload = lz4_flex::block::compress_prepend_size(content);
    let tag = key.map(|key| {
        let (key, nonce) = key.derive(&header);
        key.seal_in_place_separate_tag(nonce, Aad::from(name), &mut payload)
            .expect("an object is smaller than 64 GiB")
    });
    let mut object =
        [&header[..], &payload, tag.as_ref().map_or(&[], AsRef::as_ref), &[0; 4]].concat();
    let (covered, sum) = object.split_last_chunk_mut().expect("the checksum has a placeholder");
    *sum = checksum(name, covered);
    object.into()
}

pub(super) fn open(key: Option<&Key>, name: &str, object: Bytes) -> Result<Bytes, DamageKind> {
    let mut object = Vec::from(object);
    let (covered, sum) = object.split_last_chunk_mut().ok_or(DamageKind::Checksum)?;
    if *sum != checksum(name, covered)
        || covered.len() < HEADER_BYTES
        || !covered.starts_with(MAGIC)
    {
        return Err(DamageKind::Checksum);
    }
    let (header, payload) = covered.split_at_mut(HEADER_BYTES);
    let payload = match (header[8], header[9], key) {
        (VERSION, PLAIN, None) => payload,
        (VERSION, PLAIN, Some(_)) => return Err(DamageKind::NotEncrypted),
        (VERSION, AES_GCM, None) => return Err(DamageKind::NeedsKey),
        (VERSION, AES_GCM, Some(key)) => {
            let (key, nonce) = key.derive(header);
            key.open_in_place(nonce, Aad::from(name), payload).map_err(|_| DamageKind::WrongKey)?
        }
        _ => return Err(DamageKind::Version),
    };
    let length = payload.first_chunk().map(|bytes| u32::from_le_bytes(*bytes) as usize);
    length.filter(|length| length / EXPANSION_MAX <= payload.len()).ok_or(DamageKind::Invalid)?;
    lz4_flex::block::decompress_size_prepended(payload)
        .map(Into::into)
        .map_err(|_| DamageKind::Invalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(byte: u8) -> Key {
        Key::parse(&[byte; 32]).unwrap()
    }

    #[test]
    fn every_truncation_bit_flip_and_rename_is_detected() {
        for key in [None, Some(&key(b'a'))] {
            let object = seal(key, "name", [1; 32], &[7; 500]);
            assert!(object.len() < 100);
            assert_eq!(open(key, "name", object.clone()).unwrap(), [7; 500][..]);
            assert_eq!(open(key, "other", object.clone()), Err(DamageKind::Checksum));
            for at in 0..object.len() {
                let mut flipped = object.to_vec();
                flipped[at] ^= 1;
                for broken in [object.slice(..at), flipped.into()] {
                    assert_eq!(open(key, "name", broken), Err(DamageKind::Checksum));
                }
            }
        }
    }

    #[test]
    fn an_encrypted_object_cannot_be_forged_with_a_valid_checksum() {
        let object = seal(Some(&key(b'a')), "name", [1; 32], b"secret");
        assert!(!object.windows(6).any(|it| it == b"secret"));
        assert_eq!(open(None, "name", object.clone()), Err(DamageKind::NeedsKey));
        assert_eq!(open(Some(&key(b'b')), "name", object.clone()), Err(DamageKind::WrongKey));
        let covered = &object[..object.len() - 4];
        let forge = |name, bytes: &[u8]| {
            open(Some(&key(b'a')), name, [bytes, &checksum(name, bytes)].concat().into())
        };
        assert_eq!(forge("other", covered), Err(DamageKind::WrongKey));
        for at in 0..covered.len() {
            let mut altered = covered.to_vec();
            altered[at] ^= 1;
            forge("name", &altered).unwrap_err();
        }
    }

    #[test]
    fn a_key_survives_an_editor() {
        let secret = "0123456789abcdef".repeat(2);
        assert_eq!(Key::parse(format!("\u{feff}{secret} \r\n").as_bytes()).unwrap().0, secret);
        for invalid in ["", &secret[1..], &format!("{secret}\n{secret}"), &secret.repeat(200)] {
            Key::parse(invalid.as_bytes()).unwrap_err();
        }
    }

    #[test]
    fn a_key_in_utf_16_is_rejected_with_the_remedy() {
        let text = format!("\u{feff}{}\r\n", "0123456789abcdef".repeat(2));
        let content = Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
        let error = Key::parse(&content).unwrap_err().to_string();
        assert!(error.contains("save the file as UTF-8"), "{error}");
    }
}
