//! Writes the state as a backup file in the format of `etcdctl snapshot save`.
//!
//! A backup contains the keys at one revision, without earlier history, and all leases, users and
//! roles. The SHA-256 of the pages follows them.

use std::{
    fs::{self, File},
    io::{self, Read as _},
    path::Path,
};

use bytes::Bytes;
use kontiki_store::{StoreSnapshot, StoredEvent};
use prost::Message as _;
use ring::digest::{Context, SHA256};

use crate::{
    proto::{API_VERSION, mvccpb},
    state::auth::AuthTable,
    storage::bolt::BoltWriter,
};

/// Length of the checksum at the end.
pub(crate) const SUM_BYTES: u64 = 32;

/// etcd's stored lease record.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct KeptLease {
    #[prost(int64, tag = "1")]
    pub(crate) id: i64,
    #[prost(int64, tag = "2")]
    pub(crate) ttl: i64,
    #[prost(int64, tag = "3")]
    pub(crate) remaining_ttl: i64,
}

/// Writes a snapshot in etcd's backend format to an unlinked temporary file.
pub(crate) fn write(taken: &StoreSnapshot, dir: &Path) -> io::Result<(File, u64)> {
    let path = dir.join("backup.tmp");
    let file = File::options().read(true).write(true).create(true).truncate(true).open(&path)?;
    fs::remove_file(&path)?;
    let mut out = BoltWriter::new(file)?;
    let revision = taken.revision();
    let mut table = AuthTable::default();
    taken.keys(&mut |event, place| {
        if event.key.is_empty() {
            table = AuthTable::decode(event.value).map_err(io::Error::other)?;
            return Ok(());
        }
        out.put(revision_key(event.mod_revision, place), kept(&event).encode_to_vec())
    })?;
    out.end_bucket("key")?;
    if let Some((current, _)) = AuthTable::from_records(taken.metadata()?)? {
        table = current;
    }
    for lease in taken.leases()? {
        let kept = KeptLease { id: lease.id, ttl: lease.ttl, remaining_ttl: 0 };
        out.put(lease.id.to_be_bytes().to_vec(), kept.encode_to_vec())?;
    }
    out.end_bucket("lease")?;
    let (index, term) = taken.applied();
    let compacted = revision_key(revision, 0);
    for (key, value) in [
        ("consistent_index", index.to_be_bytes().to_vec()),
        ("finishedCompactRev", compacted.clone()),
        ("scheduledCompactRev", compacted),
        ("storageVersion", API_VERSION.as_bytes().to_vec()),
        ("term", term.to_be_bytes().to_vec()),
    ] {
        out.put(key.into(), value)?;
    }
    out.end_bucket("meta")?;
    table.write(&mut |key, value| out.put(key, value), "auth")?;
    out.end_bucket("auth")?;
    table.write(&mut |key, value| out.put(key, value), "authUsers")?;
    out.end_bucket("authUsers")?;
    table.write(&mut |key, value| out.put(key, value), "authRoles")?;
    out.end_bucket("authRoles")?;
    for empty in ["alarm", "cluster", "members", "members_removed"] {
        out.end_bucket(empty)?;
    }
    out.finish()
}

/// Encodes a main and sub revision as a key of etcd's `key` bucket.
fn revision_key(main: i64, place: u32) -> Vec<u8> {
    [&main.to_be_bytes()[..], b"_", &i64::from(place).to_be_bytes()].concat()
}

fn kept(event: &StoredEvent<'_>) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: Bytes::copy_from_slice(event.key),
        value: Bytes::copy_from_slice(event.value),
        create_revision: event.create_revision,
        mod_revision: event.mod_revision,
        version: event.version,
        lease: event.lease,
    }
}

/// The SHA-256 of the next `length` bytes of a file.
pub(crate) fn sum_of(file: &File, length: u64) -> io::Result<Vec<u8>> {
    let mut sum = Context::new(&SHA256);
    let mut rest = io::Read::take(file, length);
    let mut chunk = vec![0; 1 << 20];
    loop {
        match rest.read(&mut chunk)? {
            0 => return Ok(sum.finish().as_ref().to_vec()),
            count => sum.update(&chunk[..count]),
        }
    }
}
