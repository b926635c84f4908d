//! Selects the keys, leases and users from a backup file or a restore point.

use std::{collections::BTreeMap, io, ops::RangeInclusive};

use kontiki_store::{LatestEvents, RestoreError, StoreLoader, StoredEvent};
use prost::Message as _;

use super::{Meter, revision};
use crate::{
    archive::{RestorePoint, UNKNOWN_LEASE_TTL},
    proto::key_value,
    state::{
        auth::{AuthTable, legacy},
        backup::{KeptLease, borrowed},
        members::hash_of,
    },
    storage::bolt::BoltReader,
};

/// An upper estimate of what the store adds to each key and value.
pub(super) const KEY_OVERHEAD_BYTES: u64 = 64;

/// The events that a new store receives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Extent {
    /// The latest event of each key.
    Latest,
    /// All events of a file. Loading fails with [`io::ErrorKind::OutOfMemory`] beyond the limit.
    History { memory_bytes_max: u64 },
}

/// A backup that has been scanned.
pub(super) struct Contents<'a> {
    events: Events<'a>,
    /// The size of the events.
    pub(super) length: u64,
    /// The revisions that can be restored.
    pub(super) history: RangeInclusive<i64>,
    pub(super) revision: i64,
    /// The revision of the last compaction, or -1.
    pub(super) compact_revision: i64,
    /// An upper estimate of a store with all events.
    pub(super) history_bytes: u64,
    /// The TTL of each lease.
    pub(super) leases: BTreeMap<i64, i64>,
    auth: AuthTable,
}

enum Events<'a> {
    File(BoltReader, LatestEvents),
    Point(&'a RestorePoint),
}

impl<'a> Contents<'a> {
    pub(super) fn of_point(point: &'a RestorePoint) -> io::Result<Self> {
        let (revision, leases, auth) =
            (point.point().revision, point.leases().clone(), AuthTable::of_point(point)?);
        Ok(Self {
            events: Events::Point(point),
            length: point.bytes(),
            history: revision..=revision,
            revision,
            compact_revision: revision,
            history_bytes: point.bytes(),
            leases,
            auth,
        })
    }

    pub(super) const fn point(&self) -> Option<&'a RestorePoint> {
        if let Events::Point(point) = self.events { Some(point) } else { None }
    }

    /// Distinguishes backups, given the `digest` of the loaded events. Members that are restored from
    /// different data must not form a cluster, even if only a lease or a user differs.
    pub(super) fn fingerprint(&self, digest: u64) -> u64 {
        hash_of(format!("{digest} {:?}", self.leases).as_bytes())
    }

    /// Finds the latest event of each key up to the revision `at`, in a backup of `length` bytes.
    pub(super) fn scan(
        reader: BoltReader,
        length: u64,
        at: Option<i64>,
        meter: &mut Meter<'_>,
    ) -> io::Result<Self> {
        let mut compact_revision = -1;
        let mut newest = 1;
        let mut history_bytes = 0;
        let latest = LatestEvents::find(length, |each_key| {
            history_bytes = 0;
            reader.bucket("key", &mut |key, value| {
                history_bytes += value.len() as u64 + KEY_OVERHEAD_BYTES;
                if meter.done < length {
                    meter.add(key.len() + value.len());
                }
                newest = newest.max(revision(key)?.0);
                if at.is_none_or(|at| newest <= at) {
                    each_key(key_value::decode(value)?.key);
                }
                Ok(())
            })
        })?;
        reader.bucket("meta", &mut |key, value| {
            // After `compact 0`, etcd records revision 0, which no key can have.
            let is_compaction = key == b"finishedCompactRev" || key == b"scheduledCompactRev";
            if is_compaction && !value.starts_with(&[0; 8]) {
                compact_revision = compact_revision.max(revision(value)?.0);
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
        let oldest = compact_revision.max(1);
        let history = oldest..=newest.max(oldest);
        let revision = at.unwrap_or(*history.end());
        if revision < *history.end() {
            // Leases have no history, and a key must not become permanent because its lease ended later.
            let mut count = 0;
            reader.bucket("key", &mut |_, value| {
                let lease = key_value::decode(value)?.lease;
                if latest.contains(count) && lease != 0 {
                    leases.entry(lease).or_insert(UNKNOWN_LEASE_TTL);
                }
                count += 1;
                Ok(())
            })?;
        }
        let events = Events::File(reader, latest);
        Ok(Self {
            events,
            length,
            history,
            revision,
            compact_revision,
            history_bytes,
            leases,
            auth,
        })
    }

    /// Visits the events of `extent`, with their sub revisions and whether each is the latest of its key.
    pub(super) fn for_each(
        &self,
        extent: Extent,
        meter: &mut Meter<'_>,
        each: &mut dyn FnMut(StoredEvent<'_>, u32, bool) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut count = 0;
        match &self.events {
            Events::Point(point) => point.for_each_event(&mut |kv, sub| {
                meter.add(kv.key.len() + kv.value.len());
                each(borrowed(&kv), sub, true)
            }),
            Events::File(reader, latest) => reader.bucket("key", &mut |key, value| {
                meter.add(key.len() + value.len());
                let (main, sub, is_deletion) = revision(key)?;
                count += 1;
                let is_latest = latest.contains(count - 1);
                if !is_latest && extent == Extent::Latest {
                    return Ok(());
                }
                let mut kv = key_value::decode(value)?;
                kv.mod_revision = main;
                if !is_deletion && kv.version == 0 && !kv.key.is_empty() {
                    return Err(io::Error::other(RestoreError::Damaged("invalid event")));
                }
                each(
                    if is_deletion {
                        StoredEvent::new(kv.key, &[], main).with_history(0, 0)
                    } else {
                        kv
                    },
                    sub,
                    is_latest,
                )
            }),
        }
    }

    /// Loads a store at revision `upto`, and returns the number of live keys. A watch can start at
    /// that revision, so its deletions are always included.
    pub(super) fn load(
        &self,
        loader: &mut StoreLoader,
        extent: Extent,
        upto: i64,
        meter: &mut Meter<'_>,
    ) -> Result<u64, RestoreError> {
        let (mut keys, mut last) = (0, (0, 0));
        let loaded = self.for_each(extent, meter, &mut |event, sub, is_latest| {
            let is_old_deletion = event.version == 0 && event.mod_revision != upto;
            // The empty key only records the revision.
            if event.key.is_empty() || (is_old_deletion && extent == Extent::Latest) {
                return Ok(());
            }
            keys += u64::from(is_latest && event.version != 0);
            last = (event.mod_revision, sub);
            let is_orphan = is_latest && !self.leases.contains_key(&event.lease);
            let event = if is_orphan { event.with_lease(0) } else { event };
            loader.put(event, sub).map_err(io::Error::other)?;
            if let Extent::History { memory_bytes_max } = extent
                && memory_bytes_max < loader.memory_bytes()
            {
                return Err(io::ErrorKind::OutOfMemory.into());
            }
            Ok(())
        });
        loaded.map_err(|error| error.downcast().unwrap_or_else(RestoreError::Read))?;
        if self.auth != AuthTable::default() {
            let sub = if last.0 == upto { last.1.saturating_add(1) } else { 0 };
            legacy::store(&self.auth, upto, |event| loader.put(event, sub))?;
        }
        Ok(keys)
    }
}
