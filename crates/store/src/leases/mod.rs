//! Leases, which delete their attached keys unless they are renewed in time.
//!
//! The store tracks the leases, their keys, and the log index of each lease's last renewal. It has
//! no clock. An expiry command includes the last renewal that its proposer observed, and takes
//! effect only if there has been no later one:
//!
//! ```text
//!   log      7 grant      12 renew               31 expire, renewed at 12
//!              │            │◄── a full TTL ───►│  on the proposer's clock
//! ```
//!
//! The proposer applied command 12 after it was committed, so the TTL has elapsed, even if the
//! proposer is no longer the leader or its command is delayed. A renewal at index 30 would make the
//! expiry at 31 a no-op.
//!
//! [`tables`](crate::storage::tables) holds the leases and persists them.

mod deadlines;
mod expiry;

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::{
    api::request::{DeleteRangeRequest, PutRequest},
    error::StoreError,
    index::KeyIndex,
    memory::{LEASED_KEY_BYTES, allocated},
    mvcc::{capacity::tombstone_bytes, state::State},
    storage::tables::{LEASE_ENTRY_BYTES, Tables, metadata_entry_bytes},
};

use deadlines::LeaseDeadlines;
pub use deadlines::RENEWAL_SLACK;
pub use expiry::LeaseExpiry;

/// A lease operation. It is replicated like a [`Request`](crate::Request).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LeaseCommand {
    /// Creates a lease.
    Grant {
        /// The lease ID. Must be unique and nonzero.
        id: i64,
        /// The time to live, in seconds.
        ttl: i64,
    },
    /// Revokes a lease and deletes its keys.
    Revoke {
        /// The lease ID.
        id: i64,
    },
    /// Resets leases to their full TTL.
    #[doc(alias = "keepalive")]
    Renew {
        /// The lease IDs. Leases that no longer exist are skipped.
        ids: Vec<i64>,
    },
    /// Revokes expired leases and deletes their keys.
    Expire {
        /// Pairs of a lease ID and the [`Lease::renewed_at`] index that its deadline was measured
        /// from. A lease that has been renewed since then is skipped.
        leases: Vec<(i64, u64)>,
    },
}

impl LeaseCommand {
    /// Returns the IDs of the leases that the command may change.
    pub fn ids(&self) -> impl Iterator<Item = i64> {
        let (one, several, expired): (_, &[i64], &[(i64, u64)]) = match self {
            Self::Grant { id, .. } | Self::Revoke { id } => (Some(*id), &[], &[]),
            Self::Renew { ids } => (None, ids, &[]),
            Self::Expire { leases } => (None, &[], leases),
        };
        one.into_iter().chain(several.iter().copied()).chain(expired.iter().map(|lease| lease.0))
    }
}

/// The response to a [`LeaseCommand`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LeaseResponse {
    /// A grant, revocation or expiry was applied.
    Done {
        /// The current revision.
        revision: i64,
    },
    /// A renewal was applied.
    Renewed {
        /// The current revision.
        revision: i64,
        /// The TTL of each requested lease in seconds, or `None` if the lease does not exist.
        ttls: Vec<Option<i64>>,
    },
}

/// An active lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Lease {
    /// The lease ID. Never zero.
    pub id: i64,
    /// The time to live, in seconds.
    pub ttl: i64,
    /// The log index of the command that granted or last renewed the lease.
    pub renewed_at: u64,
}

/// The keys that are attached to each lease. Derived from the index, and not persisted.
#[derive(Debug, Default)]
pub(crate) struct LeaseKeys {
    keys: BTreeSet<(i64, Bytes)>,
    bytes: usize,
}

impl LeaseKeys {
    pub(crate) fn keys_of(&self, id: i64) -> impl Iterator<Item = &Bytes> {
        self.keys_from(id, Bytes::new())
    }

    pub(crate) fn keys_from(&self, id: i64, first: Bytes) -> impl Iterator<Item = &Bytes> {
        let from = self.keys.range((id, first)..);
        from.take_while(move |(lease, _)| *lease == id).map(|(_, key)| key)
    }

    /// Moves a key from one lease to another. An ID of 0 means no lease.
    pub(crate) fn move_key(&mut self, key: &[u8], from: i64, to: i64) {
        if from == to {
            return;
        }
        let bytes = LEASED_KEY_BYTES + allocated(key.len());
        let mut entry = (from, Bytes::copy_from_slice(key));
        if from != 0 && self.keys.remove(&entry) {
            self.bytes -= bytes;
        }
        entry.0 = to;
        if to != 0 && self.keys.insert(entry) {
            self.bytes += bytes;
        }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes
    }

    /// Collects the attached keys after recovery or a restore.
    pub(crate) fn from_index(index: &KeyIndex, tables: &Tables) -> Self {
        let mut keys = Self::default();
        if !tables.leases().is_empty() {
            let mut scratch = Vec::new();
            for (key, entry) in index.after(None) {
                if let Some(version) = entry.live().filter(|version| version.lease != 0) {
                    keys.move_key(key.load(&mut scratch), 0, version.lease);
                }
            }
        }
        keys
    }
}

impl State {
    /// Rejects a put with a lease that does not exist.
    pub(crate) fn check_lease(&self, put: &PutRequest) -> Result<(), StoreError> {
        let exists = put.lease == 0 || self.intact_lease(put.lease).is_some();
        if exists { Ok(()) } else { Err(StoreError::LeaseNotFound) }
    }

    /// Applies a lease command at log index `index`.
    pub(crate) fn apply_lease(
        &mut self,
        index: u64,
        command: &LeaseCommand,
    ) -> Result<LeaseResponse, StoreError> {
        match command {
            &LeaseCommand::Grant { id, ttl } => {
                if self.tables.leases().contains_key(&id) {
                    return Err(StoreError::LeaseExists);
                }
                self.reserve(LEASE_ENTRY_BYTES as u64)?;
                self.tables.set_lease(id, Some(Lease { id, ttl, renewed_at: index }));
            }
            &LeaseCommand::Revoke { id } => {
                if !self.tables.leases().contains_key(&id) {
                    return Err(StoreError::LeaseNotFound);
                }
                let mut reserved = self.revocation_bytes(id);
                self.check_deletion(reserved)?;
                self.reserve(reserved)?;
                self.end_lease(id, &mut reserved)?;
            }
            LeaseCommand::Renew { ids } => {
                self.reserve(0)?;
                let mut ttls = Vec::with_capacity(ids.len());
                for id in ids {
                    let lease = self.intact_lease(*id);
                    ttls.push(lease.map(|lease| lease.ttl));
                    if let Some(lease) = lease {
                        self.tables.set_lease(*id, Some(Lease { renewed_at: index, ..lease }));
                    }
                }
                return Ok(LeaseResponse::Renewed { revision: self.position.revision, ttls });
            }
            LeaseCommand::Expire { leases } => self.expire(leases)?,
        }
        Ok(LeaseResponse::Done { revision: self.position.revision })
    }

    /// Ends the leases that were not renewed. This must make progress even if their tombstones exceed
    /// a frame or the command's limit. The leader proposes it again for the leases that remain.
    fn expire(&mut self, leases: &[(i64, u64)]) -> Result<(), StoreError> {
        // Log entries without a limit must keep their results when they are replayed.
        let is_limited = self.limits.deletion_bytes != u64::MAX;
        let mark_bytes =
            if is_limited { metadata_entry_bytes(&expired_key(0), &[]) as u64 } else { 0 };
        let needed: u64 = leases.iter().map(|&(id, _)| self.revocation_bytes(id)).sum();
        let first_keys = leases.iter().filter_map(|&(id, _)| self.leases.keys_of(id).next());
        let bytes_max =
            first_keys.map(|key| tombstone_bytes(key)).fold(self.limits.deletion_bytes, u64::max);
        let total = needed.min(bytes_max).min(self.command_bytes_max().saturating_sub(mark_bytes));
        self.reserve(total + mark_bytes)?;
        let mut reserved = total;
        for &(id, renewed_at) in leases {
            let is_due =
                self.tables.leases().get(&id).is_some_and(|it| it.renewed_at == renewed_at);
            // A lease that fits into a command of its own is never split.
            if !is_due || (is_limited && reserved < total && reserved < self.revocation_bytes(id)) {
                continue;
            }
            self.end_lease(id, &mut reserved)?;
            if is_limited && self.tables.leases().contains_key(&id) {
                self.tables.set_metadata(&expired_key(id), Some(&[]));
            }
        }
        Ok(())
    }

    /// Returns a lease, unless its expiry has deleted some of its keys.
    fn intact_lease(&self, id: i64) -> Option<Lease> {
        let lease = self.tables.leases().get(&id).copied();
        lease.filter(|_| !self.tables.metadata().contains_key(&expired_name(id)[..]))
    }

    pub(crate) fn revocation_bytes(&self, id: i64) -> u64 {
        self.leases.keys_of(id).map(|key| tombstone_bytes(key)).sum()
    }

    /// Deletes as many keys of a lease as `reserved` allows, in one revision. Removes the lease
    /// if none remain.
    fn end_lease(&mut self, id: i64, reserved: &mut u64) -> Result<(), StoreError> {
        self.write(|write| {
            while let Some(key) = write.first_key_of(id)
                && let Some(left) = reserved.checked_sub(tombstone_bytes(&key))
            {
                *reserved = left;
                let delete = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
                assert_eq!(write.delete_range(&delete)?.deleted, 1, "a leased key is live");
            }
            Ok(())
        })?;
        if self.leases.keys_of(id).next().is_none() {
            self.tables.set_lease(id, None);
            self.tables.set_metadata(&expired_key(id), None);
        }
        Ok(())
    }
}

/// The key of the metadata record that marks a lease as partly expired.
fn expired_name(id: i64) -> [u8; 16] {
    let mut name = *b"\0expired\0\0\0\0\0\0\0\0";
    name[8..].copy_from_slice(&id.to_be_bytes());
    name
}

fn expired_key(id: i64) -> Bytes {
    Bytes::copy_from_slice(&expired_name(id))
}

#[cfg(test)]
mod tests;
