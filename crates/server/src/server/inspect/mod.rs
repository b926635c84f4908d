//! Reads the history hash and the users from a backup file.

pub(crate) mod member;

use std::{collections::BTreeMap, io, path::Path};

use prost::Message as _;

use super::restore::{BackupError, open, revision};
use crate::{
    proto::{authpb::User, mvccpb::KeyValue},
    storage::bolt::BoltReader,
};

/// The hash of the key history in a backup, computed as in `etcdutl hashkv`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupHash {
    /// The CRC-32C of the events.
    pub hash: u32,
    /// The last revision that the hash includes.
    pub hash_revision: i64,
    /// The compact revision, or -1 if the history was never compacted.
    pub compact_revision: i64,
}

impl BackupHash {
    /// Hashes the history up to `revision`, or all of it if `revision` is 0. The file needs no
    /// checksum.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable or corrupt, or does not contain `revision`.
    pub fn of(path: &Path, revision: i64) -> Result<Self, BackupError> {
        let (reader, _) = open(path, false)?;
        hash(&reader, revision)
            .map_err(|source| BackupError::Read { path: path.to_owned(), source })
    }
}

fn hash(reader: &BoltReader, wanted: i64) -> io::Result<BackupHash> {
    let mut compact_revision = -1;
    reader.bucket("meta", &mut |key, value| {
        if let (b"finishedCompactRev" | b"scheduledCompactRev", Some(main)) =
            (key, value.first_chunk())
        {
            compact_revision = i64::from_be_bytes(*main).max(compact_revision);
        }
        Ok(())
    })?;
    let (mut current, mut live) = (compact_revision.max(1), BTreeMap::new());
    reader.bucket("key", &mut |key, value| {
        let (main, sub, is_deletion) = revision(key)?;
        current = current.max(main);
        if wanted <= 0 || main <= wanted {
            let key = KeyValue::decode(value)?.key;
            if is_deletion {
                live.remove(&key)
            } else {
                live.insert(key, (main, sub))
            };
        }
        Ok(())
    })?;
    let hash_revision = if wanted <= 0 { current } else { wanted };
    if !(compact_revision..=current).contains(&hash_revision) {
        let first = compact_revision.max(1);
        let why = format!("revision {wanted} is outside the file's range of {first} to {current}");
        return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
    }
    // Of the compacted history, etcd hashes the versions that are live at the hash revision.
    let mut live: Vec<(i64, u32)> = live.into_values().collect();
    live.sort_unstable();
    let mut hash = crc32c::crc32c(b"key");
    reader.bucket("key", &mut |key, value| {
        let (main, sub, is_deletion) = revision(key)?;
        let is_kept = compact_revision < main
            || if live.is_empty() {
                !is_deletion
            } else {
                live.binary_search(&(main, sub)).is_ok()
            };
        if main <= hash_revision && is_kept {
            hash = crc32c::crc32c_append(crc32c::crc32c_append(hash, key), value);
        }
        Ok(())
    })?;
    Ok(BackupHash { hash, hash_revision, compact_revision })
}

/// Returns the users in a backup, including their password hashes.
///
/// # Errors
///
/// Fails if the file cannot be read, or its checksum is missing or wrong.
pub fn backup_users(path: &Path) -> Result<Vec<User>, BackupError> {
    let (reader, _) = open(path, true)?;
    let mut users = Vec::new();
    let read = reader.bucket("authUsers", &mut |_, value| {
        users.push(User::decode(value)?);
        Ok(())
    });
    read.map_err(|source| BackupError::Read { path: path.to_owned(), source })?;
    Ok(users)
}
