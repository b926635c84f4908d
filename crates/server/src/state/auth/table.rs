//! The table of users and roles, and its stored forms.
//!
//! The store has one metadata record per user and role, plus a header. A change thus writes only the
//! affected records, and does not advance the key-value revision. Backups use etcd's buckets.

use std::{collections::BTreeMap, io};

use bytes::Bytes;
use prost::{DecodeError, Message as _};

use super::{ROOT, legacy, text};
use crate::{
    archive::RestorePoint,
    proto::authpb::{Role, User},
    status::Refusal,
};

/// The common prefix of the metadata keys below.
pub(super) const PREFIX: &[u8] = b"auth/";
const HEADER_KEY: &[u8] = b"auth/header";
const USER_PREFIX: &[u8] = b"auth/user/";
const ROLE_PREFIX: &[u8] = b"auth/role/";

/// All users and roles. Its encoding is the [`legacy`] form.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct AuthTable {
    #[prost(bool, tag = "1")]
    pub(crate) is_enabled: bool,
    /// Counts changes to users and roles.
    #[prost(uint64, tag = "2")]
    pub(crate) revision: u64,
    #[prost(message, repeated, tag = "3")]
    pub(crate) users: Vec<User>,
    #[prost(message, repeated, tag = "4")]
    pub(crate) roles: Vec<Role>,
    /// The signing key for simple tokens.
    #[prost(bytes = "bytes", tag = "5")]
    pub(crate) secret: Bytes,
    /// The public revision at which each user's password was set. Older tokens are rejected.
    #[prost(btree_map = "string, uint64", tag = "6")]
    pub(crate) passwords: BTreeMap<String, u64>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct HeaderRecord {
    #[prost(bool, tag = "1")]
    is_enabled: bool,
    #[prost(uint64, tag = "2")]
    revision: u64,
    #[prost(bytes = "bytes", tag = "3")]
    secret: Bytes,
    #[prost(int64, tag = "4")]
    version: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct UserRecord {
    #[prost(message, required, tag = "1")]
    user: User,
    #[prost(uint64, tag = "2")]
    password_revision: u64,
}

impl AuthTable {
    /// The revision that clients see. etcd's starts at 1.
    pub(crate) fn public_revision(&self) -> u64 {
        self.revision + 1
    }

    /// Records that the change being prepared sets this user's password.
    pub(crate) fn note_password(&mut self, name: &str) {
        self.passwords.insert(name.to_owned(), self.public_revision() + 1);
    }

    /// The public revision at which a user's password was set. Backups do not record it, so assume the
    /// latest possible one: a restore must not revive tokens for an earlier password.
    pub(crate) fn password_revision(&self, name: &str) -> u64 {
        self.passwords.get(name).copied().unwrap_or(self.public_revision())
    }

    /// Records the revisions that `previous` assumed, so that they do not advance with this change.
    pub(crate) fn pin_password_revisions(&mut self, previous: &Self) {
        for user in &self.users {
            self.passwords.entry(text(&user.name)).or_insert(previous.public_revision());
        }
    }

    pub(crate) fn user(&mut self, name: &str) -> Result<&mut User, Refusal> {
        self.users.iter_mut().find(|user| user.name == name).ok_or(Refusal::UserNotFound)
    }

    pub(crate) fn role(&mut self, name: &str) -> Result<&mut Role, Refusal> {
        self.roles.iter_mut().find(|role| role.name == name).ok_or(Refusal::RoleNotFound)
    }

    /// Rejects a change to `root` that would lock out all administrators.
    pub(crate) fn keep_root(&self, name: &str) -> Result<(), Refusal> {
        let is_needed = self.is_enabled && name == ROOT;
        if is_needed { Err(Refusal::InvalidAuthManagement) } else { Ok(()) }
    }

    /// The number of users, roles, role assignments and permissions.
    pub(super) fn entry_count(&self) -> usize {
        let users = self.users.iter().map(|user| 1 + user.roles.len());
        users.chain(self.roles.iter().map(|role| 1 + role.key_permission.len())).sum()
    }

    /// Encodes the table as metadata records.
    pub(super) fn to_records(&self, version: i64) -> BTreeMap<Bytes, Bytes> {
        let Self { is_enabled, revision, .. } = *self;
        let header = HeaderRecord { is_enabled, revision, secret: self.secret.clone(), version };
        let users = self.users.iter().map(|user| {
            let password_revision = self.password_revision(&text(&user.name));
            let record = UserRecord { user: user.clone(), password_revision };
            ([USER_PREFIX, &user.name].concat(), record.encode_to_vec())
        });
        let roles = self
            .roles
            .iter()
            .map(|role| ([ROLE_PREFIX, &role.name].concat(), role.encode_to_vec()));
        let records = users.chain(roles).chain([(HEADER_KEY.to_vec(), header.encode_to_vec())]);
        records.map(|(key, value)| (key.into(), value.into())).collect()
    }

    /// Decodes sorted metadata records into the table and its version. Returns `None` if the
    /// table is not stored in that form.
    pub(crate) fn from_records(
        records: Vec<(Bytes, Bytes)>,
    ) -> Result<Option<(Self, i64)>, DecodeError> {
        let (mut table, mut header) = (Self::default(), None);
        for (key, value) in records {
            if key == HEADER_KEY {
                header = Some(HeaderRecord::decode(value)?);
            } else if key.starts_with(USER_PREFIX) {
                let UserRecord { user, password_revision } = UserRecord::decode(value)?;
                table.passwords.insert(text(&user.name), password_revision);
                table.users.push(user);
            } else if key.starts_with(ROLE_PREFIX) {
                table.roles.push(Role::decode(value)?);
            }
        }
        Ok(header.map(|HeaderRecord { is_enabled, revision, secret, version }| {
            (Self { is_enabled, revision, secret, ..table }, version)
        }))
    }

    /// Whether a metadata key belongs to the table.
    pub(crate) fn is_record(key: &[u8]) -> bool {
        key.starts_with(PREFIX)
    }

    /// Removes the signing key from a record. With it, a reader of a backup could issue
    /// tokens for the running cluster.
    pub(crate) fn without_secret(key: &[u8], value: &[u8]) -> Vec<u8> {
        if key != HEADER_KEY {
            return value.to_vec();
        }
        let strip = |header| HeaderRecord { secret: Bytes::new(), ..header }.encode_to_vec();
        // An undecodable table must fail the restore instead of disabling authentication.
        HeaderRecord::decode(value).map_or_else(|_| value.to_vec(), strip)
    }

    /// The table of a restore point, as a backup file would hold it.
    pub(crate) fn of_point(point: &RestorePoint) -> Result<Self, DecodeError> {
        let table =
            match Self::from_records(point.tables.auth_records.clone().into_iter().collect())? {
                Some((table, _)) => table,
                None => legacy::decode(&point.tables.legacy_auth)?,
            };
        Ok(Self { passwords: BTreeMap::new(), ..table })
    }

    /// Writes one of etcd's auth buckets.
    pub(crate) fn write(
        &self,
        put: &mut dyn FnMut(Vec<u8>, Vec<u8>) -> io::Result<()>,
        bucket: &str,
    ) -> io::Result<()> {
        match bucket {
            "authUsers" => {
                self.users.iter().try_for_each(|it| put(it.name.to_vec(), it.encode_to_vec()))
            }
            "authRoles" => {
                self.roles.iter().try_for_each(|it| put(it.name.to_vec(), it.encode_to_vec()))
            }
            _ => {
                put(b"authEnabled".to_vec(), vec![u8::from(self.is_enabled)])?;
                put(b"authRevision".to_vec(), self.public_revision().to_be_bytes().to_vec())
            }
        }
    }

    /// Reads one pair from one of etcd's auth buckets.
    /// Members of one cluster may be restored by different versions, so the result must not change.
    pub(crate) fn read(&mut self, bucket: &str, key: &[u8], value: &[u8]) -> io::Result<()> {
        match (bucket, key) {
            ("authUsers", _) => self.users.push(User::decode(value)?),
            ("authRoles", _) => self.roles.push(Role::decode(value)?),
            (_, b"authEnabled") => self.is_enabled = value == [1],
            (_, b"authRevision") => {
                let revision = value.first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes));
                self.revision = revision.saturating_sub(1);
            }
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_table_has_the_released_encoding_and_stable_password_revisions() {
        let mut restored = AuthTable::default();
        restored.read("auth", b"authRevision", &8_u64.to_be_bytes()).unwrap();
        restored.read("authUsers", b"a", b"\x0a\x01a").unwrap();
        assert_eq!(restored.encode_to_vec(), b"\x10\x07\x1a\x03\x0a\x01a");
        let mut changed = AuthTable { revision: 8, ..restored.clone() };
        changed.pin_password_revisions(&restored);
        assert_eq!([restored, changed].map(|table| table.password_revision("a")), [8, 8]);
    }
}
