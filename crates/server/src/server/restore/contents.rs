//! Selects the current keys, leases and users from the buckets of a backup.

use std::{collections::BTreeMap, io};

use kontiki_store::{LatestEvents, RestoreError, StoreLoader, StoredEvent};
use prost::Message as _;

use super::{Meter, revision};
use crate::{
    proto::mvccpb,
    state::{auth::AuthTable, backup::KeptLease},
    storage::bolt::BoltReader,
};

/// A backup that has been scanned.
pub(super) struct Contents {
    reader: BoltReader,
    latest: LatestEvents,
    pub(super) revision: i64,
    /// The TTL of each lease.
    pub(super) leases: BTreeMap<i64, i64>,
    auth: AuthTable,
}

/// `mvccpb.KeyValue` without the fields that the scan does not need.
#[derive(prost::Message)]
struct Key {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
}

impl Contents {
    /// Finds the latest event of each key in a backup of `length` bytes.
    pub(super) fn scan(reader: BoltReader, length: u64, meter: &mut Meter<'_>) -> io::Result<Self> {
        let mut newest = 1;
        let latest = LatestEvents::find(length, |each_key| {
            reader.bucket("key", &mut |key, value| {
                if meter.done < length {
                    meter.add(key.len() + value.len());
                }
                newest = newest.max(revision(key)?.0);
                each_key(&Key::decode(value)?.key);
                Ok(())
            })
        })?;
        reader.bucket("meta", &mut |key, value| {
            // After `compact 0`, etcd records revision 0, which no key can have.
            let is_compaction = key == b"finishedCompactRev" || key == b"scheduledCompactRev";
            if is_compaction && !value.starts_with(&[0; 8]) {
                newest = newest.max(revision(value)?.0);
            }
            Ok(())
        })?;
        let (mut leases, mut auth) = (BTreeMap::new(), AuthTable::default());
        reader.bucket("lease", &mut |_, value| {
            let lease = KeptLease::decode(value)?;
            if lease.id != 0 && 0 < lease.ttl {
                leases.insert(lease.id, lease.ttl);
            }
            Ok(())
        })?;
        for bucket in ["auth", "authUsers", "authRoles"] {
            reader.bucket(bucket, &mut |key, value| auth.read(bucket, key, value))?;
        }
        Ok(Self { reader, latest, revision: newest, leases, auth })
    }

    /// Loads the live keys into a store at revision `upto`, and returns their number. A watch can
    /// start at that revision, so its deletions are included.
    pub(super) fn load(
        &self,
        loader: &mut StoreLoader,
        upto: i64,
        meter: &mut Meter<'_>,
    ) -> Result<u64, RestoreError> {
        let (mut count, mut keys, mut last) = (0, 0, (0, 0));
        let loaded = self.reader.bucket("key", &mut |key, value| {
            meter.add(key.len() + value.len());
            let (main, sub, is_deletion) = revision(key)?;
            let is_latest = self.latest.contains(count);
            count += 1;
            if !is_latest || (is_deletion && main != upto) {
                return Ok(());
            }
            let kv = mvccpb::KeyValue::decode(value)?;
            if kv.key.is_empty() {
                return Ok(()); // it only records the revision
            }
            let event = if is_deletion {
                StoredEvent::new(&kv.key, &[], main).with_history(0, 0)
            } else {
                keys += 1;
                StoredEvent::new(&kv.key, &kv.value, main)
                    .with_history(kv.create_revision, kv.version)
                    .with_lease(if self.leases.contains_key(&kv.lease) { kv.lease } else { 0 })
            };
            last = (main, sub);
            loader.put(event, sub).map_err(io::Error::other)
        });
        loaded.map_err(|error| error.downcast().unwrap_or_else(RestoreError::Read))?;
        if self.auth != AuthTable::default() {
            let value = self.auth.encode_to_vec();
            let sub = if last.0 == upto { last.1.saturating_add(1) } else { 0 };
            loader.put(StoredEvent::new(&[], &value, upto), sub)?;
        }
        Ok(keys)
    }
}
